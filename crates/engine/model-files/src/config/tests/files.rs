//! Parses the real `config.json` of one model per architecture, both as published on the Hub and as
//! re-saved by transformers 5.

use serde_json::{Value, json};

use crate::config::ModelConfig;

/// A model's `config.json`, without the keys that don't affect its architecture.
#[derive(Clone)]
struct File {
    name: &'static str,
    hub: Value,
    /// The keys that change when transformers 5 re-saves the file. `null` means that the key is
    /// removed.
    saved: Value,
    /// PyTorch's parameter count, without the vision encoder.
    parameters: u64,
}

/// The `rope_parameters` that transformers 5 writes for unscaled RoPE.
fn rope(theta: f64) -> Value {
    json!({"rope_theta": theta, "rope_type": "default"})
}

fn llama_files() -> Vec<File> {
    let llama3 = json!({
        "factor": 32.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192,
        "rope_type": "llama3",
    });
    let mut llama3_saved = llama3.clone();
    llama3_saved["rope_theta"] = 5e5.into();
    vec![
        File {
            name: "Llama 3.2 1B",
            hub: json!({
                "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 2048, "head_dim": 64,
                "intermediate_size": 8192, "num_hidden_layers": 16, "num_attention_heads": 32, "num_key_value_heads": 8,
                "vocab_size": 128_256, "max_position_embeddings": 131_072, "rms_norm_eps": 1e-5, "rope_theta": 5e5,
                "rope_scaling": llama3, "tie_word_embeddings": true, "attention_bias": false, "mlp_bias": false,
                "hidden_act": "silu", "eos_token_id": [128_001, 128_008, 128_009], "torch_dtype": "bfloat16",
            }),
            saved: json!({"rope_theta": null, "rope_scaling": null, "rope_parameters": llama3_saved}),
            parameters: 1_235_814_400,
        },
        File {
            name: "Mistral 7B v0.3",
            hub: json!({
                "architectures": ["MistralForCausalLM"], "model_type": "mistral", "hidden_size": 4096,
                "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 8,
                "vocab_size": 32768, "max_position_embeddings": 32768, "rms_norm_eps": 1e-5, "rope_theta": 1e6,
                "sliding_window": null, "tie_word_embeddings": false, "hidden_act": "silu", "eos_token_id": 2,
            }),
            saved: json!({"rope_theta": null, "rope_parameters": rope(1e6), "head_dim": 128}),
            parameters: 7_248_023_552,
        },
        File {
            name: "SmolLM3 3B",
            hub: json!({
                "architectures": ["SmolLM3ForCausalLM"], "model_type": "smollm3", "hidden_size": 2048,
                "intermediate_size": 11008, "num_hidden_layers": 36, "num_attention_heads": 16, "num_key_value_heads": 4,
                "vocab_size": 128_256, "max_position_embeddings": 65536, "rms_norm_eps": 1e-6, "rope_theta": 5e6,
                "rope_scaling": null, "layer_types": vec!["full_attention"; 36], "no_rope_layer_interval": 4,
                "no_rope_layers": ([1, 1, 1, 0].repeat(9)), "sliding_window": null, "use_sliding_window": false,
                "max_window_layers": 28, "attention_bias": false, "mlp_bias": false, "hidden_act": "silu",
            }),
            saved: json!({"rope_theta": null, "rope_parameters": rope(5e6), "tie_word_embeddings": true}),
            parameters: 3_075_098_624,
        },
    ]
}

fn qwen_files() -> Vec<File> {
    let kinds = ["linear_attention", "full_attention"];
    let kinds = (0..24).map(|layer| kinds[usize::from(layer % 4 == 3)]);
    let qwen35 = json!({
        "model_type": "qwen3_5_text", "hidden_size": 1024, "intermediate_size": 3584, "num_hidden_layers": 24,
        "num_attention_heads": 8, "num_key_value_heads": 2, "head_dim": 256, "vocab_size": 248_320,
        "max_position_embeddings": 262_144, "rms_norm_eps": 1e-6, "attn_output_gate": true, "full_attention_interval": 4,
        "layer_types": kinds.collect::<Vec<_>>(),
        "linear_conv_kernel_dim": 4, "linear_key_head_dim": 128, "linear_num_key_heads": 16,
        "linear_num_value_heads": 16, "linear_value_head_dim": 128, "mtp_num_hidden_layers": 1,
        "rope_parameters": {
            "mrope_interleaved": true, "mrope_section": [11, 11, 10], "rope_type": "default", "rope_theta": 10_000_000,
            "partial_rotary_factor": 0.25,
        },
        "tie_word_embeddings": true, "attention_bias": false, "hidden_act": "silu", "eos_token_id": 248_044,
    });
    vec![
        File {
            name: "Qwen2.5 0.5B",
            hub: json!({
                "architectures": ["Qwen2ForCausalLM"], "model_type": "qwen2", "hidden_size": 896,
                "intermediate_size": 4864, "num_hidden_layers": 24, "num_attention_heads": 14, "num_key_value_heads": 2,
                "vocab_size": 151_936, "max_position_embeddings": 32768, "rms_norm_eps": 1e-6, "rope_theta": 1e6,
                "sliding_window": 32768, "use_sliding_window": false, "max_window_layers": 21,
                "tie_word_embeddings": true, "hidden_act": "silu",
            }),
            saved: json!({
                "rope_theta": null, "rope_parameters": rope(1e6), "sliding_window": null,
                "layer_types": vec!["full_attention"; 24],
            }),
            parameters: 494_032_768,
        },
        File {
            name: "Qwen3 0.6B",
            hub: json!({
                "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "hidden_size": 1024, "head_dim": 128,
                "intermediate_size": 3072, "num_hidden_layers": 28, "num_attention_heads": 16, "num_key_value_heads": 8,
                "vocab_size": 151_936, "max_position_embeddings": 40960, "rms_norm_eps": 1e-6, "rope_theta": 1_000_000,
                "rope_scaling": null, "sliding_window": null, "use_sliding_window": false, "max_window_layers": 28,
                "attention_bias": false, "tie_word_embeddings": true, "hidden_act": "silu",
            }),
            saved: json!({
                "rope_theta": null, "rope_parameters": rope(1e6), "layer_types": vec!["full_attention"; 28],
            }),
            parameters: 596_049_920,
        },
        File {
            name: "Qwen3.5 0.8B",
            hub: json!({
                "architectures": ["Qwen3_5ForConditionalGeneration"], "model_type": "qwen3_5", "text_config": qwen35,
                "tie_word_embeddings": true, "vision_config": {"model_type": "qwen3_5"},
            }),
            saved: json!({"vision_config": {"model_type": "qwen3_5_vision", "hidden_size": 1152}}),
            parameters: 752_393_024,
        },
        // A multimodal model that is fine-tuned without its vision encoder is saved with a
        // text-only config.
        File {
            name: "Qwen3.5 0.8B without images",
            hub: qwen35,
            saved: json!({"architectures": ["Qwen3_5ForCausalLM"], "bos_token_id": null}),
            parameters: 752_393_024,
        },
    ]
}

/// Builds a Ministral 3 config. `tied` is `tie_word_embeddings` in its `text_config`.
fn ministral(name: &'static str, sizes: [usize; 3], tied: bool, parameters: u64) -> File {
    let [hidden, mlp, layers] = sizes;
    File {
        name,
        hub: json!({
            "architectures": ["Mistral3ForConditionalGeneration"], "model_type": "mistral3",
            "text_config": {
                "model_type": "ministral3", "hidden_size": hidden, "intermediate_size": mlp, "num_hidden_layers": layers,
                "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128, "vocab_size": 131_072,
                "max_position_embeddings": 262_144, "rms_norm_eps": 1e-5, "hidden_act": "silu", "sliding_window": null,
                "tie_word_embeddings": tied,
                "rope_parameters": {
                    "beta_fast": 32.0, "beta_slow": 1.0, "factor": 16.0, "llama_4_scaling_beta": 0.1, "mscale": 1.0,
                    "mscale_all_dim": 1.0, "original_max_position_embeddings": 16384, "rope_theta": 1e6,
                    "rope_type": "yarn", "type": "yarn",
                },
            },
            "vision_config": {"model_type": "pixtral"},
        }),
        // After transformers 5 re-saves the config, the top-level `tie_word_embeddings` is `true`
        // even for untied models. So `source::folder` detects tying by comparing the embedding with
        // the LM head.
        saved: if tied {
            json!({"tie_word_embeddings": true})
        } else {
            json!({})
        },
        parameters,
    }
}

fn granite_files() -> Vec<File> {
    let granite = json!({
        "embedding_multiplier": 12, "residual_multiplier": 0.22, "attention_multiplier": 0.015_625, "logits_scaling": 8.0,
        "architectures": ["GraniteForCausalLM"], "model_type": "granite", "hidden_size": 2048,
        "intermediate_size": 8192, "num_hidden_layers": 40, "num_attention_heads": 32, "num_key_value_heads": 8,
        "vocab_size": 49159, "max_position_embeddings": 131_072, "rms_norm_eps": 1e-5, "rope_theta": 1e7,
        "rope_scaling": null, "attention_bias": false, "mlp_bias": false, "tie_word_embeddings": true,
        "hidden_act": "silu",
    });
    let granite4 = json!({
        "embedding_multiplier": 12, "residual_multiplier": 0.246, "attention_multiplier": 0.015_625, "logits_scaling": 4,
        "architectures": ["GraniteMoeHybridForCausalLM"], "model_type": "granitemoehybrid", "hidden_size": 1024,
        "intermediate_size": 2048, "shared_intermediate_size": 2048, "num_hidden_layers": 28, "num_attention_heads": 16,
        "num_key_value_heads": 4, "vocab_size": 100_352, "max_position_embeddings": 32768, "rms_norm_eps": 1e-5,
        "rope_theta": 10_000_000, "rope_scaling": null, "position_embedding_type": "rope",
        "layer_types": vec!["attention"; 28], "num_local_experts": 0, "num_experts_per_tok": 0, "mamba_d_head": 16,
        "attention_bias": false, "tie_word_embeddings": true, "hidden_act": "silu",
    });
    vec![
        File {
            name: "Granite 3.3 2B",
            hub: granite,
            saved: json!({"rope_theta": null, "rope_parameters": rope(1e7)}),
            parameters: 2_533_539_840,
        },
        File {
            name: "Granite 4 350M",
            hub: granite4,
            saved: json!({
                "rope_theta": null, "rope_parameters": rope(1e7), "layer_types": vec!["full_attention"; 28],
                "time_step_limit": [0.0, {"__float__": "Infinity"}],
            }),
            parameters: 352_379_904,
        },
    ]
}

fn phi() -> File {
    let factors = vec![1.0; 48];
    let hub = json!({
        "architectures": ["Phi3ForCausalLM"], "model_type": "phi3", "hidden_size": 3072, "intermediate_size": 8192,
        "num_hidden_layers": 32, "num_attention_heads": 24, "num_key_value_heads": 8, "vocab_size": 200_064,
        "max_position_embeddings": 131_072, "original_max_position_embeddings": 4096, "partial_rotary_factor": 0.75,
        "rms_norm_eps": 1e-5, "rope_theta": 10000.0, "sliding_window": 262_144, "tie_word_embeddings": true,
        "rope_scaling": {"long_factor": factors, "short_factor": factors, "type": "longrope"},
        "attention_bias": false, "mlp_bias": false, "lm_head_bias": false, "full_attn_mod": 1, "hidden_act": "silu",
    });
    File {
        name: "Phi-4-mini",
        hub,
        saved: json!({
            "rope_theta": null, "rope_scaling": null,
            "rope_parameters": {
                "long_factor": factors, "short_factor": factors, "type": "longrope", "rope_type": "longrope",
                "original_max_position_embeddings": 4096, "partial_rotary_factor": 0.75, "rope_theta": 10000.0,
            },
        }),
        parameters: 3_836_021_760,
    }
}

fn lfm2() -> File {
    let hub = json!({
        "architectures": ["Lfm2ForCausalLM"], "model_type": "lfm2", "hidden_size": 2048, "block_dim": 2048,
        "block_auto_adjust_ff_dim": true, "block_ff_dim": 12288, "block_ffn_dim_multiplier": 1.0,
        "block_multiple_of": 256, "block_norm_eps": 1e-5, "norm_eps": 1e-5, "block_use_swiglu": true,
        "conv_L_cache": 3, "conv_bias": false, "conv_dim": 2048, "full_attn_idxs": [2, 5, 8, 10, 12, 14],
        "num_attention_heads": 32, "num_heads": 32, "num_hidden_layers": 16, "num_key_value_heads": 8,
        "max_position_embeddings": 128_000, "rope_theta": 1e6, "vocab_size": 65536,
    });
    let is_full = |layer| usize::from([2, 5, 8, 10, 12, 14].contains(&layer));
    let kinds = (0..16).map(|layer| ["conv", "full_attention"][is_full(layer)]);
    File {
        name: "LFM2 1.2B",
        hub,
        saved: json!({
            "block_ff_dim": null, "intermediate_size": 12288, "layer_types": kinds.collect::<Vec<_>>(),
            "rope_theta": null, "rope_parameters": rope(1e6), "tie_word_embeddings": true,
        }),
        parameters: 1_170_340_608,
    }
}

fn gemma() -> File {
    let hub = json!({
        "architectures": ["Gemma3ForCausalLM"], "model_type": "gemma3_text", "hidden_size": 1152,
        "intermediate_size": 6912, "num_hidden_layers": 26, "num_attention_heads": 4, "num_key_value_heads": 1,
        "head_dim": 256, "vocab_size": 262_144, "max_position_embeddings": 32768, "rms_norm_eps": 1e-6,
        "rope_theta": 1_000_000, "rope_local_base_freq": 10000, "rope_scaling": null, "sliding_window": 512,
        "sliding_window_pattern": 6, "query_pre_attn_scalar": 256, "hidden_activation": "gelu_pytorch_tanh",
        "attn_logit_softcapping": null, "final_logit_softcapping": null, "attention_bias": false,
    });
    let kinds = ["sliding_attention", "full_attention"];
    let kinds = (0..26).map(|layer| kinds[usize::from(layer % 6 == 5)]);
    File {
        name: "Gemma 3 1B",
        hub,
        saved: json!({
            "_sliding_window_pattern": 6, "layer_types": kinds.collect::<Vec<_>>(),
            "rope_theta": null, "rope_local_base_freq": null, "tie_word_embeddings": true,
            "rope_parameters": {"full_attention": rope(1e6), "sliding_attention": rope(1e4)},
        }),
        parameters: 999_885_952,
    }
}

#[test]
fn a_model_of_each_type_is_read_from_the_hubs_file_and_from_one_saved_again() {
    let mut files = [llama_files(), qwen_files(), granite_files()].concat();
    files.extend([phi(), lfm2(), gemma()]);
    files.extend([
        ministral("Ministral 3 3B", [3072, 9216, 26], true, 3_429_006_336),
        ministral("Ministral 3 8B", [4096, 14336, 34], false, 8_489_553_920),
    ]);
    for File {
        name,
        hub,
        saved,
        parameters,
    } in files
    {
        let read = |json: &Value| {
            let config = ModelConfig::from_hf_json(&json.to_string());
            config.unwrap_or_else(|error| panic!("{name}: {error} in {json}"))
        };
        let config = read(&hub);
        assert_eq!(config.parameter_count(), parameters, "{name}");
        let mut again = hub.as_object().unwrap().clone();
        for (key, value) in saved.as_object().unwrap() {
            match value {
                Value::Null => again.remove(key),
                _ => again.insert(key.clone(), value.clone()),
            };
        }
        assert_eq!(read(&again.into()), config, "{name}, saved again");
    }
}
