use std::assert_matches;

use serde_json::{Value, json};

use super::*;

mod files;
mod gemma;

fn smollm2() -> Value {
    json!({
        "architectures": ["LlamaForCausalLM"], "attention_bias": false, "bos_token_id": 1,
        "eos_token_id": 2, "hidden_act": "silu", "hidden_size": 576, "intermediate_size": 1536,
        "is_llama_config": true, "max_position_embeddings": 8192, "mlp_bias": false,
        "model_type": "llama", "num_attention_heads": 9, "num_hidden_layers": 30,
        "num_key_value_heads": 3, "pretraining_tp": 1, "rms_norm_eps": 1e-5,
        "rope_interleaved": false, "rope_scaling": null, "rope_theta": 100000,
        "tie_word_embeddings": true, "torch_dtype": "bfloat16", "vocab_size": 49152
    })
}

fn with(mut config: Value, changes: Value) -> Result<ModelConfig> {
    for (key, value) in changes.as_object().unwrap() {
        config[key] = value.clone();
    }
    ModelConfig::from_hf_json(&config.to_string())
}

#[test]
fn llama_is_read_with_every_field() {
    let config = with(smollm2(), json!({})).unwrap();
    assert_eq!(
        config,
        ModelConfig {
            transformers: None,
            architecture: Architecture::Llama,
            vocab_size: 49152,
            hidden_size: 576,
            intermediate_size: 1536,
            layers: 30,
            heads: 9,
            kv_heads: 3,
            head_dim: 64,
            rotary_dim: 64,
            max_positions: 8192,
            rms_eps: 1e-5,
            rope_theta: 1e5,
            rope_scaling: RopeScaling::None,
            tied_embeddings: true,
            qkv_bias: false,
            qk_norm: false,
            value_norm: false,
            attention_gate: false,
            recurrent: None,
            window: None,
            shared_kv: None,
            per_layer_input_size: 0,
            layer_scalars: false,
            logit_softcap: None,
            activation: Activation::Silu,
            post_norms: false,
            no_rope_layers: Vec::new(),
            query_scaling: None,
            multipliers: Multipliers::default(),
        }
    );
    assert_eq!(config.parameter_count(), 134_515_008);
}

#[test]
fn qwen_families_differ_in_bias_and_norms() {
    // The following configs are those of Qwen2.5-0.5B and Qwen3-0.6B.
    let qwen = json!({
        "architectures": ["Qwen2ForCausalLM"], "model_type": "qwen2", "hidden_size": 896,
        "intermediate_size": 4864, "num_attention_heads": 14, "num_hidden_layers": 24,
        "num_key_value_heads": 2, "use_sliding_window": false, "sliding_window": 32768,
        "max_window_layers": 24, "max_position_embeddings": 32768, "vocab_size": 151936,
        "rope_theta": 1000000.0, "rms_norm_eps": 1e-6, "tie_word_embeddings": true
    });
    let config = with(qwen.clone(), json!({})).unwrap();
    assert!(config.qkv_bias && !config.qk_norm);
    assert_eq!(config.parameter_count(), 494_032_768);
    let config = with(
        qwen,
        json!({
            "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "hidden_size": 1024,
            "intermediate_size": 3072, "num_attention_heads": 16, "num_hidden_layers": 28,
            "num_key_value_heads": 8, "head_dim": 128, "attention_bias": false,
            "rope_parameters": {"rope_type": "default", "rope_theta": 5000000.0}
        }),
    )
    .unwrap();
    assert!(!config.qkv_bias && config.qk_norm);
    assert_eq!(config.rope_theta, 5e6);
    assert_eq!(config.parameter_count(), 596_049_920);
}

#[test]
fn families_have_parts_of_their_own() {
    let read = |change: Value| with(smollm2(), change).unwrap();
    let smollm3 = read(json!({"model_type": "smollm3", "num_hidden_layers": 9}));
    assert_eq!(smollm3.no_rope_layers, [3, 7]);
    let named =
        read(json!({"model_type": "smollm3", "num_hidden_layers": 3, "no_rope_layers": [0, 1, 0]}));
    assert_eq!(named.no_rope_layers, [0, 2]);

    let mistral = read(json!({"model_type": "mistral", "sliding_window": null}));
    let llama = read(json!({}));
    assert_eq!(
        ModelConfig {
            architecture: Architecture::Llama,
            ..mistral
        },
        llama
    );

    let yarn = json!({
        "rope_type": "yarn", "rope_theta": 1e6, "factor": 16.0, "original_max_position_embeddings": 16,
        "beta_fast": 32.0, "beta_slow": 1.0, "mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.1
    });
    let ministral = read(json!({"model_type": "ministral3", "rope_parameters": yarn}));
    let scaling = ministral.query_scaling.unwrap();
    assert_eq!(scaling.at(15), 1.0);
    assert_eq!(scaling.at(16), 1.0 + 0.1 * 2f32.ln());
    assert_eq!(scaling.at(47), 1.0 + 0.1 * 3f32.ln());

    let granite = read(json!({
        "model_type": "granite", "embedding_multiplier": 12, "attention_multiplier": 0.015625,
        "residual_multiplier": 0.25, "logits_scaling": 8
    }));
    assert_eq!(
        (granite.embedding_scale(), granite.stream_eps()),
        (48.0, 16e-5)
    );
    // Attention already scales by 1/8 for a head size of 64, so only the remaining factor goes into
    // RoPE.
    assert_eq!(granite.rope_variants()[0].factor, 0.125f32.sqrt());

    let phi = read(json!({
        "model_type": "phi3", "partial_rotary_factor": 0.75, "original_max_position_embeddings": 4096,
        "max_position_embeddings": 131_072, "sliding_window": 262_144,
        "rope_scaling": {"type": "longrope", "short_factor": vec![2.0; 24], "long_factor": vec![3.0; 24]},
    }));
    assert_eq!((phi.rotary_dim, phi.max_positions), (48, 4096));
    let rotation = &phi.rope_variants()[0];
    assert_eq!(rotation.frequencies[0], 0.5);
    // The expected value is LongRoPE's attention factor, √(1 + ln 32 / ln 4096).
    assert!((rotation.factor - 1.190_238).abs() < 1e-6);

    let qwen35 = read(json!({
        "model_type": "qwen3_5_text", "num_hidden_layers": 5, "head_dim": 256,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1e7},
    }));
    assert_eq!((qwen35.rotary_dim, qwen35.attention_gate), (64, true));
    let net = qwen35.recurrent.as_ref().unwrap();
    assert_eq!(
        (&net.layers[..], net.heads.unwrap().values),
        (&[0, 1, 2, 4][..], 32)
    );
    // Layer 3 has gated attention, so its q projection outputs queries and gates. Layer 4 is a
    // gated delta net, so its q projection outputs the delta net's queries.
    assert_eq!(qwen35.widths(3, LoraModule::Q), (576, 2 * 9 * 256));
    assert_eq!(qwen35.widths(4, LoraModule::Q), (576, 16 * 128));

    for config in [smollm3, named, ministral, granite, qwen35] {
        let written = Value::Object(config.to_hf_json().unwrap()).to_string();
        assert_eq!(ModelConfig::from_hf_json(&written).unwrap(), config);
    }
}

#[test]
fn windows_are_read_with_the_layers_that_have_them() {
    let window = |change: Value| with(smollm2(), change).unwrap().window;
    // Mistral's default window is 4,096 tokens.
    let mistral = window(json!({"model_type": "mistral"})).unwrap();
    assert_eq!(
        (mistral.layers.len(), mistral.tokens, mistral.rope_theta),
        (30, 4096, None)
    );
    assert_eq!(
        window(json!({"model_type": "mistral", "sliding_window": null})),
        None
    );
    // Llama ignores the `sliding_window` key.
    assert_eq!(window(json!({"sliding_window": 64})), None);
    assert_eq!(
        window(json!({"model_type": "phi3", "sliding_window": 8192})),
        None
    );
    assert!(window(json!({"model_type": "phi3", "sliding_window": 64})).is_some());
    let qwen = json!({"model_type": "qwen2", "sliding_window": 64, "max_window_layers": 28});
    assert_eq!(window(qwen.clone()), None);
    let mut switched_on = qwen;
    switched_on["use_sliding_window"] = true.into();
    assert_eq!(window(switched_on).unwrap().layers, [28, 29]);

    // Gemma 3 is read both in the Hub's format and in that of transformers 5.
    let gemma = json!({
        "model_type": "gemma3_text", "hidden_act": null, "hidden_activation": "gelu_pytorch_tanh",
        "num_hidden_layers": 7, "sliding_window": 512, "head_dim": 256, "tie_word_embeddings": null,
        "query_pre_attn_scalar": 256, "rope_theta": 1e6, "rope_local_base_freq": 2e4,
    });
    let old = with(smollm2(), gemma.clone()).unwrap();
    let window = old.window.as_ref().unwrap();
    assert_eq!(
        (&window.layers[..], window.rope_theta),
        (&[0, 1, 2, 3, 4, 6][..], Some(2e4))
    );
    assert!(old.tied_embeddings && old.post_norms);
    assert_eq!([old.rope_index(4), old.rope_index(5)], [1, 0]);
    assert_eq!(old.rope_variants()[0].factor, 1.0);
    let mut new = gemma;
    new["rope_theta"] = Value::Null;
    new["rope_local_base_freq"] = Value::Null;
    new["rope_parameters"] = json!({
        "full_attention": {"rope_type": "default", "rope_theta": 1e6},
        "sliding_attention": {"rope_type": "default", "rope_theta": 2e4},
    });
    assert_eq!(with(smollm2(), new).unwrap(), old);
    let written = Value::Object(old.to_hf_json().unwrap()).to_string();
    assert_eq!(ModelConfig::from_hf_json(&written).unwrap(), old);
}

#[test]
fn lfm2_says_how_wide_its_mlp_would_be_without_a_gate() {
    // The following values are those of LFM2-1.2B.
    let changes = json!({
        "model_type": "lfm2", "hidden_size": 2048, "block_ff_dim": 12288, "num_attention_heads": 32,
        "num_key_value_heads": 8, "num_hidden_layers": 16, "vocab_size": 65536, "norm_eps": 1e-5,
        "block_auto_adjust_ff_dim": true, "block_ffn_dim_multiplier": 1.0, "block_multiple_of": 256,
        "full_attn_idxs": [2, 5, 8, 10, 12, 14],
    });
    let config = with(smollm2(), changes).unwrap();
    assert_eq!(
        (config.intermediate_size, config.cached_layers().count()),
        (8192, 6)
    );
    assert_eq!(config.parameter_count(), 1_170_340_608);
    let written = Value::Object(config.to_hf_json().unwrap()).to_string();
    assert_eq!(ModelConfig::from_hf_json(&written).unwrap(), config);
}

#[test]
fn the_text_part_of_a_model_that_reads_images_is_read() {
    let mut text = smollm2();
    text["model_type"] = "ministral3".into();
    text["architectures"] = Value::Null;
    let outer = json!({
        "architectures": ["Mistral3ForConditionalGeneration"], "model_type": "mistral3",
        "text_config": text, "tie_word_embeddings": false, "vision_config": {"hidden_size": 32},
    });
    let config = ModelConfig::from_hf_json(&outer.to_string()).unwrap();
    assert_eq!((config.hidden_size, config.tied_embeddings), (576, false));
    assert_eq!(stop_token_ids(&outer.to_string(), None).unwrap(), [2]);
    // Without its vision encoder, the model is a Ministral 3.
    text["tie_word_embeddings"] = false.into();
    let alone = ModelConfig::from_hf_json(&text.to_string()).unwrap();
    assert_eq!(config.for_text(), alone);
}

#[test]
fn what_is_not_served_is_refused_by_name() {
    let cases = [
        (
            json!({"model_type": "qwen3_next"}),
            "architecture `qwen3_next`, which needs mixtures of experts; the closest supported \
             model is hf:Qwen/Qwen3.5-4B",
        ),
        (
            json!({"model_type": "olmo"}),
            "architecture `olmo`; supported architectures: llama, mistral, qwen2, qwen3, smollm3, \
             ministral3, mistral3, phi3, granite, granitemoehybrid, qwen3_5_text, qwen3_5, lfm2, \
             gemma3_text, gemma3, gemma4_text, gemma4",
        ),
        (
            json!({"layer_types": ["full_attention", "linear_attention"]}),
            "linear_attention",
        ),
        (
            json!({"model_type": "granitemoehybrid", "layer_types": ["attention", "mamba"]}),
            "`mamba`, which Tina can't run in granitemoehybrid models: use a Granite 4 without \
             `h` in its name",
        ),
        (
            json!({"model_type": "granitemoehybrid", "num_local_experts": 62}),
            "num_local_experts is 62",
        ),
        (json!({"mlp_bias": true}), "mlp_bias"),
        (json!({"hidden_act": "gelu"}), "hidden_act `gelu`"),
        (
            json!({"rope_scaling": {"type": "dynamic", "factor": 2.0}}),
            "type `dynamic`",
        ),
        (json!({"rope_interleaved": true}), "rope_interleaved"),
        (
            json!({"partial_rotary_factor": 0.5}),
            "partial_rotary_factor is 0.5",
        ),
        (
            json!({"quantization_config": {"quant_method": "gptq"}}),
            "gptq",
        ),
        (
            json!({"architectures": ["LlamaForSequenceClassification"]}),
            "ForCausalLM",
        ),
    ];
    for (change, expected) in cases {
        let error = with(smollm2(), change.clone()).unwrap_err();
        assert_matches!(error, ModelError::Unsupported(_), "{change}: {error}");
        assert!(error.to_string().contains(expected), "{change}: {error}");
    }
}

#[test]
fn impossible_values_are_errors_that_name_the_key() {
    let cases = [
        (
            json!({"num_attention_heads": 0}),
            "num_attention_heads is 0",
        ),
        (
            json!({"num_key_value_heads": 2}),
            "num_key_value_heads, 2, does not divide",
        ),
        (
            json!({"num_attention_heads": 7, "num_key_value_heads": 7}),
            "head_dim is not given",
        ),
        (json!({"head_dim": 63}), "head_dim is 63"),
        (
            json!({"vocab_size": 1u64 << 40}),
            "vocab_size is 1099511627776",
        ),
        (json!({"hidden_size": -1}), "config.json"),
        (json!({"hidden_size": null}), "config.json"),
        (
            json!({"intermediate_size": null}),
            "missing field `intermediate_size`",
        ),
        (json!({"rms_norm_eps": 0.0}), "rms_norm_eps is 0"),
        (json!({"rope_theta": -5.0}), "rope_theta is -5"),
        (
            json!({"rope_scaling": {"rope_type": "linear"}}),
            "rope_scaling has no factor",
        ),
        (
            json!({"rope_scaling": {"rope_type": "llama3", "factor": 8.0,
                   "low_freq_factor": 4.0, "high_freq_factor": 1.0}}),
            "high_freq_factor is 1",
        ),
        (json!({"model_type": null}), "no model_type"),
    ];
    for (change, expected) in cases {
        let error = with(smollm2(), change.clone()).unwrap_err();
        assert_matches!(error, ModelError::Config(_), "{change}: {error}");
        assert!(error.to_string().contains(expected), "{change}: {error}");
    }
    assert!(ModelConfig::from_hf_json("{").is_err());
}

#[test]
fn a_llama_with_attention_bias_has_qkv_bias() {
    assert!(
        with(smollm2(), json!({"attention_bias": true}))
            .unwrap()
            .qkv_bias
    );
}

#[test]
fn stop_tokens_come_from_both_files_as_number_or_list() {
    let ids = |config: Value, generation: Option<Value>| {
        stop_token_ids(
            &config.to_string(),
            generation.map(|g| g.to_string()).as_deref(),
        )
    };
    let config = json!({"eos_token_id": 151645});
    let generation = json!({"eos_token_id": [151645, 151643]});
    assert_eq!(
        ids(config.clone(), Some(generation)).unwrap(),
        [151643, 151645]
    );
    assert_eq!(ids(config, None).unwrap(), [151645]);
    assert_eq!(ids(json!({"eos_token_id": null}), None).unwrap(), [0u32; 0]);
    let error = ids(json!({}), Some(json!({"eos_token_id": [1, "x"]}))).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("generation_config.json: eos_token_id holds \"x\"")
    );
}

#[test]
fn rope_frequencies_are_those_of_transformers() {
    // Each case compares four of the 32 RoPE frequencies with `transformers`: indices 0, 10, 16 and
    // 25. Index 16 lies in the range where Llama 3's scaling interpolates.
    let cases = [
        (
            json!({"rope_type": "linear", "factor": 4.0, "rope_theta": 10000.0}),
            (1.0, [0.25, 0.0140585, 0.0025, 0.000187474]),
        ),
        (
            json!({
                "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0,
                "high_freq_factor": 4.0, "original_max_position_embeddings": 8192,
                "rope_theta": 500000.0
            }),
            (1.0, [1.0, 0.0165604, 0.000524846, 4.41153e-06]),
        ),
        (
            json!({
                "rope_type": "yarn", "factor": 4.0, "rope_theta": 1000000.0,
                "original_max_position_embeddings": 32768
            }),
            (1.13863, [1.0, 0.0133352, 0.000583333, 5.13381e-06]),
        ),
    ];
    for (parameters, (factor, expected)) in cases {
        let config = with(smollm2(), json!({"rope_parameters": parameters})).unwrap();
        let (found, found_factor) = config.rope_frequencies();
        assert_eq!(found.len(), 32);
        assert!((found_factor - factor).abs() < 1e-5);
        for (at, expected) in [0, 10, 16, 25].into_iter().zip(expected) {
            assert!(
                (found[at] / expected - 1.0).abs() < 1e-5,
                "{at}: {} {expected}",
                found[at]
            );
        }
    }
    // GGUF files store RoPE scaling as one divisor per frequency.
    let mut config = with(smollm2(), json!({})).unwrap();
    let plain = config.rope_frequencies().0;
    config.rope_scaling = RopeScaling::Factors {
        factors: vec![2.0; 32],
    };
    assert_eq!(config.rope_frequencies().0[3], plain[3] / 2.0);
}

#[test]
fn yarn_takes_the_top_level_original_context_and_derives_a_missing_factor() {
    let changes = json!({
        "max_position_embeddings": 8192, "original_max_position_embeddings": 1024,
        "rope_scaling": {"rope_type": "yarn", "factor": null, "original_max_position_embeddings": 4096},
    });
    std::assert_matches!(
        with(smollm2(), changes).unwrap().rope_scaling,
        RopeScaling::Yarn {
            factor: 8.0,
            original_max_positions: 1024,
            ..
        }
    );
}
