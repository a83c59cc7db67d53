//! Reads the published configs of Gemma 3 4B and Gemma 4, without the keys of their encoders.

use std::assert_matches;

use serde_json::{Value, json};

use crate::{LoraConfig, LoraModule, ModelConfig, ModelError, Result, config::RopeScaling};

fn gemma4(layers: usize, period: usize, sizes: &Value) -> Value {
    let kinds = ["sliding_attention", "full_attention"];
    let kinds = Vec::from_iter((1..=layers).map(|layer| kinds[usize::from(layer % period == 0)]));
    let text = json!({
        "model_type": "gemma4_text", "vocab_size": 262_144, "vocab_size_per_layer_input": 262_144,
        "hidden_size_per_layer_input": 256, "num_hidden_layers": layers, "layer_types": kinds,
        "num_attention_heads": 8, "head_dim": 256, "global_head_dim": 512, "num_global_key_value_heads": null,
        "sliding_window": 512, "max_position_embeddings": 131_072, "final_logit_softcapping": 30.0,
        "hidden_activation": "gelu_pytorch_tanh", "attention_k_eq_v": false, "enable_moe_block": false,
        "use_bidirectional_attention": null, "rope_parameters": {
            "full_attention": {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6},
            "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
        },
    });
    let file = json!({
        "architectures": ["Gemma4ForConditionalGeneration"], "model_type": "gemma4", "text_config": text,
    });
    changed(file, sizes)
}

fn e2b() -> Value {
    let sizes = json!({
        "hidden_size": 1536, "intermediate_size": 6144, "num_key_value_heads": 1,
        "num_kv_shared_layers": 20, "use_double_wide_mlp": true,
    });
    gemma4(35, 5, &sizes)
}

fn e4b() -> Value {
    let sizes = json!({
        "hidden_size": 2560, "intermediate_size": 10240, "num_key_value_heads": 2,
        "num_kv_shared_layers": 18, "use_double_wide_mlp": false,
    });
    gemma4(42, 6, &sizes)
}

fn gemma3_4b() -> Value {
    json!({
        "architectures": ["Gemma3ForConditionalGeneration"], "model_type": "gemma3", "text_config": {
            "model_type": "gemma3_text", "hidden_size": 2560, "intermediate_size": 10240,
            "num_hidden_layers": 34, "sliding_window": 1024,
            "rope_scaling": {"rope_type": "linear", "factor": 8.0},
        },
    })
}

fn changed(mut file: Value, changes: &Value) -> Value {
    for (key, value) in changes.as_object().unwrap() {
        file["text_config"][key] = value.clone();
    }
    file
}

fn read(file: &Value) -> Result<ModelConfig> {
    ModelConfig::from_hf_json(&file.to_string())
}

#[test]
fn the_text_models_have_the_parameters_that_pytorch_counts_and_are_written_back() {
    for (file, parameters) in [
        (e2b(), 4_628_569_344),
        (e4b(), 7_463_013_376),
        (gemma3_4b(), 3_880_263_168),
    ] {
        let config = read(&file).unwrap();
        let scalars = u64::from(config.layer_scalars) * config.layers as u64;
        assert_eq!(config.parameter_count() - scalars, parameters);

        let text = config.for_text();
        assert_eq!(read(&text.to_hf_json().unwrap().into()).unwrap(), text);
    }
    let scaling = read(&gemma3_4b()).unwrap().rope_scaling;
    assert_eq!(scaling, RopeScaling::Linear { factor: 8.0 });
}

#[test]
fn the_layers_of_e2b_differ() {
    let config = read(&e2b()).unwrap();
    assert_eq!(config.kv_sources(), [13, 14]);
    let sources = [14, 15, 19, 33].map(|layer| config.kv_source(layer));
    assert_eq!(sources, [None, Some(13), Some(14), Some(13)]);
    assert_eq!(config.kv_elements_per_token(), 2 * (12 * 256 + 3 * 512));
    assert_eq!(config.widths(14, LoraModule::Down), (6144, 1536));
    assert_eq!(config.widths(15, LoraModule::Down), (12288, 1536));
    let table = config.parameter_count() - config.loaded_parameter_count();
    assert_eq!(table, 262_144 * 35 * 256);

    let variants = config.rope_variants();
    let rotated = |layer| {
        let frequencies = &variants[config.rope_index(layer)].frequencies;
        let count = frequencies
            .iter()
            .filter(|frequency| **frequency > 0.0)
            .count();
        (count, frequencies.len())
    };
    assert_eq!([rotated(3), rotated(4)], [(128, 128), (64, 256)]);
}

#[test]
fn the_head_sizes_that_transformers_saves_by_layer_are_read() {
    let full = (4..35).step_by(5);
    let overrides: Value = full
        .map(|layer| (format!("{layer:02}"), json!({"head_dim": 512})))
        .collect();
    let saved = changed(
        e2b(),
        &json!({"global_head_dim": null, "per_layer_config": overrides}),
    );
    assert_eq!(read(&saved).unwrap(), read(&e2b()).unwrap());
}

#[test]
fn other_variants_are_left_to_pytorch() {
    for changes in [
        json!({"enable_moe_block": true}),
        json!({"attention_k_eq_v": true}),
        json!({"attention_bias": true}),
        json!({"use_bidirectional_attention": "all"}),
        json!({"vocab_size_per_layer_input": 1000}),
        json!({"per_layer_config": {"04": {"head_dim": 512}}}),
        json!({"per_layer_config": {"04": {"num_key_value_heads": 2}}}),
        json!({"rope_parameters": {"full_attention": {}, "sliding_attention": {"rope_type": "linear"}}}),
    ] {
        assert_matches!(
            read(&changed(e2b(), &changes)),
            Err(ModelError::Unsupported(_)),
            "{changes}"
        );
    }

    let no_source = read(&changed(e2b(), &json!({"num_kv_shared_layers": 31})));
    assert!(no_source.unwrap_err().to_string().contains("layer 4"));
}

#[test]
fn only_the_list_of_all_modules_adapts_the_per_layer_embeddings() {
    let config = read(&e2b()).unwrap();
    let last_layer = |target_modules: &[LoraModule]| {
        let lora = LoraConfig {
            rank: 2,
            alpha: 2.0,
            dropout: 0.0,
            rslora: false,
            target_modules: target_modules.to_vec(),
        };
        let targets = lora.targets(&config).unwrap();
        let parameters = targets
            .iter()
            .map(|target| 2 * (target.inner + target.outer));
        assert_eq!(lora.parameter_count(&config), parameters.sum::<usize>());
        let last = targets.iter().filter(|target| target.path.contains(".34."));
        Vec::from_iter(last.map(|target| target.name().to_owned())).join(" ")
    };
    assert_eq!(
        last_layer(&LoraModule::ALL),
        "q_proj o_proj gate_proj up_proj down_proj per_layer_input_gate per_layer_projection"
    );
    assert_eq!(last_layer(&LoraModule::ALL[..4]), "q_proj o_proj");
}
