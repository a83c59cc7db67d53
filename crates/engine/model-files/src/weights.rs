//! Loads tensors by name, independently of the file format.

use std::{collections::BTreeMap, path::Path};

use candle_core::{DType, Device, Tensor};

use crate::config::{ModelConfig, is_unused_tensor};
use crate::error::{ModelError, Result, unsupported};
use crate::tensors::in_f32;

pub use tina_kernels::blocks;

use self::{blocks::Blocks, table::TableValues};
pub use self::{random::uniform, table::Table};

pub mod mapped;
mod random;
pub mod renamed;
pub mod safetensors;
mod table;

/// A model's weights. Their names are those of Llama's files, such as
/// `model.layers.0.self_attn.q_proj.weight`.
pub trait Weights: Send + Sync {
    /// Loads a contiguous CPU tensor in its stored dtype: F32, BF16 or F16. Quantized tensors are
    /// dequantized to F32.
    ///
    /// Fails if there is no such tensor, its shape is not `expected`, or its file is damaged. The
    /// error names the tensor, what was expected and what was found.
    fn load(&self, name: &str, expected: &[usize]) -> Result<Tensor>;

    /// Loads a quantized matrix without dequantizing it. Returns `None` if the kernels don't
    /// support its format.
    fn blocks(&self, _name: &str, _expected: &[usize]) -> Result<Option<Blocks>> {
        Ok(None)
    }

    /// Opens a matrix for looking up its rows. Fails like [`Weights::load`].
    fn table(&self, name: &str, expected: [usize; 2]) -> Result<Table> {
        let values = in_f32(&self.load(name, &expected)?)?
            .flatten_all()?
            .to_vec1()?;
        Ok(Table {
            values: TableValues::Owned(values),
            width: expected[1],
        })
    }

    /// Whether a tensor is stored in quantised blocks.
    fn is_quantised(&self, _name: &str) -> bool {
        false
    }

    /// Whether a tensor is stored in F32 or F16, which have more significant bits than bf16.
    fn is_wide(&self, name: &str) -> bool;

    /// The folder from which transformers can load the same weights, if there is one.
    fn folder(&self) -> Option<&Path> {
        None
    }
}

/// Weights held in memory.
#[derive(Clone, Debug, Default)]
pub struct MapWeights(pub BTreeMap<String, Tensor>);

impl Weights for MapWeights {
    fn load(&self, name: &str, expected: &[usize]) -> Result<Tensor> {
        let tensor = self.0.get(name);
        let tensor = tensor.ok_or_else(|| missing(name, expected, "memory"))?;
        check_shape(name, tensor.dims(), expected)?;
        Ok(tensor.to_device(&Device::Cpu)?.contiguous()?)
    }

    fn is_wide(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|t| t.dtype() != DType::BF16)
    }
}

pub fn missing(name: &str, expected: &[usize], place: &str) -> ModelError {
    ModelError::MissingTensor {
        name: name.to_owned(),
        expected: expected.to_vec(),
        place: place.to_owned(),
    }
}

pub fn check_shape(name: &str, found: &[usize], expected: &[usize]) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(ModelError::Other(format!(
        "tensor `{name}` has shape {found:?}, expected {expected:?}"
    )))
}

/// Checks that a model's files have all tensors that the model needs, and no unknown ones, before
/// any is loaded.
pub(crate) fn check_tensors(
    config: &ModelConfig,
    found: &BTreeMap<&str, &[usize]>,
    path: &Path,
) -> Result<()> {
    let place = path.display().to_string();
    let stored = config.stored_tensors().into_iter();
    let expected: BTreeMap<_, _> = stored.map(|tensor| (tensor.name, tensor.shape)).collect();
    for (name, shape) in &expected {
        match found.get(name.as_str()) {
            Some(found) => check_shape(name, found, shape)?,
            None => return Err(missing(name, shape, &place)),
        }
    }
    // A tied model may store its embedding twice, and old Llama checkpoints store their RoPE
    // frequencies.
    let ignored = |name: &str| {
        name.ends_with("lm_head.weight")
            || name.ends_with("rotary_emb.inv_freq")
            || is_unused_tensor(name)
            || config.is_replaced_by_shared_kv(name)
    };
    let is_unknown = |name: &&str| !expected.contains_key(*name) && !ignored(name);
    match found.keys().copied().find(is_unknown) {
        None => Ok(()),
        Some(name) => unsupported(format!(
            "tensor `{name}` in {place}: the architecture {} as configured has no such tensor",
            config.architecture.model_type()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tensor_in_memory_is_given_only_under_its_name_and_shape() {
        let tensor = Tensor::arange(0f32, 6f32, &Device::Cpu)
            .unwrap()
            .reshape((2, 3))
            .unwrap();
        let transposed = tensor.t().unwrap();
        let weights = MapWeights(BTreeMap::from([
            ("norm.weight".to_owned(), tensor),
            ("head.weight".to_owned(), transposed),
        ]));
        let loaded = weights.load("head.weight", &[3, 2]).unwrap();
        assert!(loaded.is_contiguous());
        assert_eq!(loaded.dtype(), DType::F32);
        assert_eq!(
            loaded.flatten_all().unwrap().to_vec1::<f32>().unwrap(),
            [0., 3., 1., 4., 2., 5.]
        );

        let wrong = weights
            .load("norm.weight", &[3, 2])
            .unwrap_err()
            .to_string();
        assert_eq!(
            wrong,
            "tensor `norm.weight` has shape [2, 3], expected [3, 2]"
        );
        let none = weights
            .load("lm_head.weight", &[7])
            .unwrap_err()
            .to_string();
        assert_eq!(
            none,
            "tensor `lm_head.weight` is missing: expected shape [7] in memory"
        );
    }
}
