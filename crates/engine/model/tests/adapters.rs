//! Adapters from other programs either behave like Tina's own, or fail with an actionable error.

use std::{collections::HashMap, path::Path};

use candle_core::{DType, Tensor};
use serde_json::{Value, json};
use tina_model::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, AdapterFolder, Device, ModelSource};

use super::export::{log_probs, write_adapter, write_model};

type Tensors = HashMap<String, Tensor>;

/// A test fixture with a tiny model and an ordinary LoRA adapter for it.
struct AdapterFixture {
    folder: tempfile::TempDir,
    source: ModelSource,
    tensors: Tensors,
    config: Value,
}

impl AdapterFixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let model = folder.path().join("model");
        write_model(&model, "llama", DType::F32);
        let source = ModelSource::Folder(model);
        let adapter = folder.path().join("adapter");
        write_adapter(&adapter, &source);
        let config = std::fs::read_to_string(adapter.join(ADAPTER_CONFIG)).unwrap();
        Self {
            tensors: load(&adapter.join(ADAPTER_WEIGHTS)),
            config: serde_json::from_str(&config).unwrap(),
            folder,
            source,
        }
    }

    /// Saves an adapter with these tensors and one changed config key. Returns the model's
    /// log-probs with it, or the load error.
    fn log_probs_with(
        &self,
        tensors: &Tensors,
        key: &str,
        value: Value,
    ) -> Result<Vec<f32>, String> {
        let folder = self.folder.path().join("other");
        std::fs::create_dir_all(&folder).unwrap();
        let mut config = self.config.clone();
        config[key] = value;
        std::fs::write(folder.join(ADAPTER_CONFIG), config.to_string()).unwrap();
        candle_core::safetensors::save(tensors, folder.join(ADAPTER_WEIGHTS)).unwrap();
        let adapter = AdapterFolder::open(&folder).map_err(|error| error.to_string())?;
        let model = tina_model::open(&self.source).unwrap().text.config;
        let loaded = adapter.load(&model, &Device::Cpu);
        loaded.map_err(|error| error.to_string())?;
        Ok(log_probs(&self.source, Some(&adapter)))
    }
}

fn load(path: &Path) -> Tensors {
    candle_core::safetensors::load(path, &candle_core::Device::Cpu).unwrap()
}

#[test]
fn names_and_patterns_of_other_programs_are_understood() {
    let fixture = AdapterFixture::new();
    let plain = fixture
        .log_probs_with(&fixture.tensors, "revision", json!(null))
        .unwrap();
    let named = fixture.tensors.iter();
    let named =
        named.map(|(name, tensor)| (name.replace(".weight", ".default.weight"), tensor.clone()));
    assert_eq!(
        fixture
            .log_probs_with(&named.collect(), "revision", json!(null))
            .unwrap(),
        plain
    );
    let pattern = json!("(?:.*?(?:language|text).*?(?:self_attn|mlp).*?(?:q_proj|k_proj))");
    assert_eq!(
        fixture
            .log_probs_with(&fixture.tensors, "target_modules", pattern)
            .unwrap(),
        plain
    );
}

#[test]
fn some_layers_may_have_no_adapter() {
    let fixture = AdapterFixture::new();
    let is_second = |name: &str| name.contains("layers.1.");
    let (mut second, mut zeroed) = (Tensors::new(), Tensors::new());
    for (name, tensor) in &fixture.tensors {
        if is_second(name) {
            second.insert(name.clone(), tensor.clone());
        }
        let own = if is_second(name) {
            tensor.clone()
        } else {
            tensor.zeros_like().unwrap()
        };
        zeroed.insert(name.clone(), own);
    }
    let expected = fixture
        .log_probs_with(&zeroed, "revision", json!(null))
        .unwrap();
    assert_eq!(
        fixture
            .log_probs_with(&second, "layers_to_transform", json!([1]))
            .unwrap(),
        expected
    );
    let error = fixture
        .log_probs_with(&second, "layers_to_transform", json!(null))
        .unwrap_err();
    assert!(
        error.contains("layers.0.") && error.contains("is missing"),
        "{error}"
    );
}

#[test]
fn a_layer_that_the_config_names_by_its_path_must_be_in_the_file() {
    let fixture = AdapterFixture::new();
    let mut second = fixture.tensors.clone();
    second.retain(|name, _| name.contains("layers.1."));
    let paths = |tensors: &Tensors| {
        let names = tensors
            .keys()
            .map(|name| name.split_once(".lora_").unwrap().0);
        json!(Vec::from_iter(
            names.map(|name| name.trim_start_matches("base_model.model."))
        ))
    };

    let with_targets = |targets| fixture.log_probs_with(&second, "target_modules", targets);
    with_targets(paths(&second)).unwrap();
    let error = with_targets(paths(&fixture.tensors)).unwrap_err();
    assert!(
        error.contains("layers.0.") && error.contains("is missing"),
        "{error}"
    );
}

#[test]
fn embeddings_beside_an_adapter_must_be_the_base_models() {
    let fixture = AdapterFixture::new();
    let plain = fixture
        .log_probs_with(&fixture.tensors, "revision", json!(null))
        .unwrap();
    let model = load(&fixture.folder.path().join("model/model.safetensors"));
    let embedding = &model["model.embed_tokens.weight"];
    let with = |embedding: Tensor| {
        let mut tensors = fixture.tensors.clone();
        tensors.insert(
            "base_model.model.model.embed_tokens.weight".to_owned(),
            embedding,
        );
        fixture.log_probs_with(&tensors, "revision", json!(null))
    };
    assert_eq!(with(embedding.clone()).unwrap(), plain);
    assert_eq!(
        with(embedding.to_dtype(DType::BF16).unwrap()).unwrap(),
        plain
    );
    let error = with((embedding * 1.5).unwrap()).unwrap_err();
    assert!(
        error.contains("was trained too") && error.contains("merge_and_unload"),
        "{error}"
    );
    let error = with(Tensor::cat(&[embedding, embedding], 0).unwrap()).unwrap_err();
    assert!(
        error.contains("shape [96, 64]") && error.contains("merge_and_unload"),
        "{error}"
    );
}

#[test]
fn a_folder_without_an_adapter_says_where_it_is_or_how_to_make_it() {
    let fixture = AdapterFixture::new();
    let folder = fixture.folder.path();
    let refused = |folder: &Path| AdapterFolder::open(folder).unwrap_err().to_string();
    let error = refused(folder);
    assert!(error.ends_with("/adapter"), "{error}");
    let adapter = folder.join("adapter");
    std::fs::rename(
        adapter.join(ADAPTER_WEIGHTS),
        adapter.join("adapter_model.bin"),
    )
    .unwrap();
    let error = refused(&adapter);
    assert!(
        error.contains("save_file(torch.load('adapter_model.bin'"),
        "{error}"
    );
    let mlx = json!({"fine_tune_type": "lora", "lora_parameters": {"rank": 8, "scale": 20.0}});
    std::fs::write(adapter.join(ADAPTER_CONFIG), mlx.to_string()).unwrap();
    let error = refused(&adapter);
    assert!(error.contains("mlx_lm.fuse"), "{error}");
}
