//! Loads folders that transformers has saved from a multimodal Hub model, either whole or as its
//! text model.

use std::{collections::HashMap, path::Path};

use candle_core::Tensor;
use serde_json::{Value, json};
use tina_model::{MapWeights, ModelConfig, ModelSource, OpenedModel, open};

const TOKENIZER: &str = r#"{"version": "1.0", "added_tokens": [],
    "model": {"type": "BPE", "vocab": {"a": 0, "b": 1}, "merges": []}}"#;

/// Creates the text config of a Ministral 3 model, with or without tied embeddings.
fn config(tied: bool) -> Value {
    json!({
        "model_type": "ministral3", "vocab_size": 6, "hidden_size": 4, "intermediate_size": 6, "num_hidden_layers": 2,
        "num_attention_heads": 2, "num_key_value_heads": 1, "tie_word_embeddings": tied,
    })
}

/// A model's tensors under Llama's names.
fn tensors(config: &Value) -> HashMap<String, Tensor> {
    let config = ModelConfig::from_hf_json(&config.to_string()).unwrap();
    MapWeights::random(&config, 3)
        .unwrap()
        .0
        .into_iter()
        .collect()
}

fn opened(folder: &Path, config: &Value, tensors: &HashMap<String, Tensor>) -> OpenedModel {
    std::fs::write(folder.join("config.json"), config.to_string()).unwrap();
    std::fs::write(folder.join("tokenizer.json"), TOKENIZER).unwrap();
    candle_core::safetensors::save(tensors, folder.join("model.safetensors")).unwrap();
    open(&ModelSource::Folder(folder.to_path_buf())).unwrap()
}

fn values(tensor: &Tensor) -> Vec<f32> {
    tensor.flatten_all().unwrap().to_vec1().unwrap()
}

#[test]
fn tensors_are_found_under_any_name_prefix() {
    let folder = tempfile::tempdir().unwrap();
    let text = config(false);
    let outer = json!({"model_type": "mistral3", "text_config": text});
    let expected = tensors(&text);
    let prefixes = [
        ("model.", "lm_head."),
        ("language_model.model.", "language_model.lm_head."),
        ("model.language_model.", "lm_head."),
    ];
    for config in [&text, &outer] {
        for (body, head) in prefixes {
            let renamed = expected.iter().map(|(name, tensor)| {
                let name = match name.strip_prefix("model.") {
                    Some(rest) => format!("{body}{rest}"),
                    None => name.replace("lm_head.", head),
                };
                (name, tensor.clone())
            });
            let mut stored: HashMap<String, Tensor> = renamed.collect();
            // The folder also contains a vision tower, which must be ignored.
            let images = format!(
                "{}vision_tower.ln_pre.weight",
                body.replace("language_model.", "")
            );
            stored.insert(images, expected["model.norm.weight"].clone());
            let model = opened(folder.path(), config, &stored);
            for (name, tensor) in &expected {
                let found = model.weights.load(name, tensor.dims()).unwrap();
                assert_eq!(values(&found), values(tensor), "{body}, {name}");
            }
        }
    }
}

#[test]
fn an_output_projection_of_its_own_is_taken_though_the_config_says_that_there_is_none() {
    let folder = tempfile::tempdir().unwrap();
    let text = config(false);
    // transformers 5 writes `tie_word_embeddings: true` in the outer config, even for untied
    // models.
    let saved = json!({"model_type": "mistral3", "text_config": text, "tie_word_embeddings": true});
    let mut stored = tensors(&text);
    let model = opened(folder.path(), &saved, &stored);
    assert!(!model.text.config.tied_embeddings);
    let head = model.weights.load("lm_head.weight", &[6, 4]).unwrap();
    assert_eq!(values(&head), values(&stored["lm_head.weight"]));

    // An LM head that is a copy of the embedding counts as tied.
    stored.insert(
        "lm_head.weight".to_owned(),
        stored["model.embed_tokens.weight"].clone(),
    );
    let model = opened(folder.path(), &saved, &stored);
    assert!(model.text.config.tied_embeddings);
}
