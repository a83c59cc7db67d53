//! Exposes the tensors of every architecture under Llama's names.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use candle_core::Tensor;

use super::{Table, Weights, blocks::Blocks, check_shape, missing};
use crate::{
    config::{ModelConfig, StoredTensor, TensorNames},
    error::Result,
    tensors::in_f32,
};

/// Looks up tensors by their Llama names in checkpoints that use other names or fused tensors.
pub struct RenamedWeights {
    files: Box<dyn Weights>,
    places: BTreeMap<String, StoredRows>,
    names: TensorNames,
    folder: Option<PathBuf>,
}

/// The row range of a stored tensor that corresponds to one Llama tensor.
#[derive(Debug)]
struct StoredRows {
    stored: String,
    /// The shape of the whole stored tensor.
    shape: Vec<usize>,
    first: usize,
    rows: usize,
}

impl RenamedWeights {
    pub fn new(files: impl Weights + 'static, config: &ModelConfig) -> Self {
        let mut places = BTreeMap::new();
        for StoredTensor { name, shape, parts } in config.stored_tensors() {
            let mut first = 0;
            for (part, own) in parts {
                let place = StoredRows {
                    stored: name.clone(),
                    shape: shape.clone(),
                    first,
                    rows: own[0],
                };
                first += own[0];
                places.insert(part, place);
            }
        }
        Self {
            files: Box::new(files),
            places,
            names: config.architecture.family().names,
            folder: None,
        }
    }

    /// Records the folder that the files are in.
    #[must_use]
    pub fn in_folder(mut self, folder: &Path) -> Self {
        self.folder = Some(folder.to_owned());
        self
    }
}

impl Weights for RenamedWeights {
    fn folder(&self) -> Option<&Path> {
        self.folder.as_deref()
    }

    fn load(&self, name: &str, expected: &[usize]) -> Result<Tensor> {
        let place = self.places.get(name);
        let place = place.ok_or_else(|| missing(name, expected, "the model's files"))?;
        let whole = self.files.load(&place.stored, &place.shape)?;
        let part = whole.narrow(0, place.first, place.rows)?;
        check_shape(name, part.dims(), expected)?;
        if self.names.is_stored_minus_one(name) {
            return Ok((in_f32(&part.contiguous()?)? + 1.0)?);
        }
        Ok(part.contiguous()?)
    }

    fn blocks(&self, name: &str, expected: &[usize]) -> Result<Option<Blocks>> {
        match self.places.get(name) {
            Some(place) if place.shape == expected => self.files.blocks(&place.stored, expected),
            _ => Ok(None),
        }
    }

    fn table(&self, name: &str, expected: [usize; 2]) -> Result<Table> {
        let place = self.places.get(name);
        let place = place.ok_or_else(|| missing(name, &expected, "the model's files"))?;
        self.files.table(&place.stored, expected)
    }

    fn is_quantised(&self, name: &str) -> bool {
        let place = self.places.get(name);
        place.is_some_and(|place| self.files.is_quantised(&place.stored))
    }

    fn is_wide(&self, name: &str) -> bool {
        let place = self.places.get(name);
        place.is_some_and(|place| self.files.is_wide(&place.stored))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::{weights::MapWeights, weights::safetensors::SafetensorsWeights};

    fn config(model_type: &str) -> ModelConfig {
        let sizes = serde_json::json!({
            "vocab_size": 11, "hidden_size": 8, "intermediate_size": 6, "shared_intermediate_size": 6,
            "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 1,
        });
        let mut json = sizes.clone();
        json["model_type"] = model_type.into();
        json["text_config"] = match model_type {
            "mistral3" => sizes,
            _ => serde_json::Value::Null,
        };
        ModelConfig::from_hf_json(&json.to_string()).unwrap()
    }

    #[test]
    fn tensors_are_found_whatever_a_family_calls_them() {
        let names = [
            (
                "granitemoehybrid",
                "model.layers.1.shared_mlp.input_linear.weight",
            ),
            (
                "mistral3",
                "language_model.model.layers.1.mlp.up_proj.weight",
            ),
            ("llama", "model.layers.1.mlp.up_proj.weight"),
        ];
        for (model_type, name) in names {
            let config = config(model_type);
            let expected = MapWeights::random(&config, 3).unwrap().0;
            let stored = config.stored_tensors().into_iter().map(|tensor| {
                let parts = tensor.parts.iter().map(|(name, _)| &expected[name]);
                let whole = Tensor::cat(&parts.collect::<Vec<_>>(), 0).unwrap();
                assert_eq!(whole.dims(), tensor.shape);
                (tensor.name, whole)
            });
            let stored: HashMap<String, Tensor> = stored.collect();
            assert!(stored.contains_key(name), "{name}");

            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("model.safetensors");
            candle_core::safetensors::save(&stored, &path).unwrap();
            let weights = RenamedWeights::new(SafetensorsWeights::open(&path).unwrap(), &config);
            let values = |t: &Tensor| t.flatten_all().unwrap().to_vec1::<f32>().unwrap();
            for (name, shape) in config.tensors() {
                let found = weights.load(&name, &shape).unwrap();
                assert_eq!(values(&found), values(&expected[&name]), "{name}");
                assert!(weights.is_wide(&name));
            }
        }
    }
}
