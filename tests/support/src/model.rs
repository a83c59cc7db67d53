//! A model for tests that only read its config and its tokenizer.

use std::path::{Path, PathBuf};

/// Creates a model directory with a character-level tokenizer. Returns its path.
pub fn model_without_weights(folder: &Path) -> PathBuf {
    let path = folder.join("model");
    std::fs::create_dir_all(&path).unwrap();
    let config = serde_json::json!({
        "model_type": "llama", "vocab_size": 64, "hidden_size": 8, "intermediate_size": 16,
        "num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1,
        "max_position_embeddings": 256, "rms_norm_eps": 1e-5, "rope_theta": 10000.0,
        "tie_word_embeddings": true, "eos_token_id": 0, "hidden_act": "silu",
    });
    std::fs::write(path.join("config.json"), config.to_string()).unwrap();
    let characters = "0123456789 abcdefghijklmnopqrstuvwxyzW+-*?.";
    let mut vocab = serde_json::Map::from_iter([("<e>".to_owned(), 0.into())]);
    for (at, character) in characters.chars().enumerate() {
        vocab.insert(character.to_string(), (at + 1).into());
    }
    let tokenizer = serde_json::json!({
        "version": "1.0", "truncation": null, "padding": null,
        "added_tokens": [{"id": 0, "content": "<e>", "single_word": false, "lstrip": false,
            "rstrip": false, "normalized": false, "special": true}],
        "normalizer": null, "pre_tokenizer": null, "post_processor": null,
        "decoder": {"type": "Fuse"},
        "model": {"type": "BPE", "dropout": null, "unk_token": null,
            "continuing_subword_prefix": null, "end_of_word_suffix": null, "fuse_unk": false,
            "byte_fallback": false, "ignore_merges": false, "vocab": vocab, "merges": []},
    });
    std::fs::write(path.join("tokenizer.json"), tokenizer.to_string()).unwrap();
    path
}
