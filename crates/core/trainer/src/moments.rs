//! Saves and loads the optimizer state as safetensors, with `first.NAME` and `second.NAME` for
//! every parameter.

use std::collections::HashMap;

use candle_core::{DType, Device, Tensor};

use crate::{OptimizerStateError, adamw::Moments};

impl Moments {
    /// Serializes the moments deterministically.
    pub(crate) fn to_safetensors(&self, names: &[String]) -> Result<Vec<u8>, OptimizerStateError> {
        let mut named = Vec::with_capacity(2 * names.len());
        for (prefix, tensors) in [("first", &self.first), ("second", &self.second)] {
            for (name, tensor) in names.iter().zip(tensors) {
                named.push((format!("{prefix}.{name}"), tensor));
            }
        }
        Ok(safetensors::serialize(named, None)?)
    }

    /// Reads a file of moments for these parameters. An error names the moment that is missing or
    /// has another shape.
    pub(crate) fn from_safetensors(
        bytes: &[u8],
        updates: u64,
        names: &[String],
        parameters: &[Tensor],
    ) -> Result<Self, OptimizerStateError> {
        let mut file = candle_core::safetensors::load_buffer(bytes, &Device::Cpu)
            .map_err(|error| OptimizerStateError::Read(Box::new(error)))?;
        Ok(Self {
            updates,
            first: take_moment(&mut file, "first", names, parameters)?,
            second: take_moment(&mut file, "second", names, parameters)?,
        })
    }
}

/// Removes the tensors of one moment from `file`, and checks them against the parameters.
fn take_moment(
    file: &mut HashMap<String, Tensor>,
    prefix: &str,
    names: &[String],
    parameters: &[Tensor],
) -> Result<Vec<Tensor>, OptimizerStateError> {
    let mut tensors = Vec::with_capacity(names.len());
    for (name, parameter) in names.iter().zip(parameters) {
        let key = format!("{prefix}.{name}");
        let Some(tensor) = file.remove(&key) else {
            return Err(OptimizerStateError::Missing { key });
        };
        if tensor.dims() != parameter.dims() || tensor.dtype() != DType::F32 {
            return Err(OptimizerStateError::Mismatch {
                key,
                dtype: tensor.dtype(),
                shape: tensor.dims().to_vec(),
                expected: parameter.dims().to_vec(),
            });
        }
        tensors.push(tensor);
    }
    Ok(tensors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_come_back_bit_by_bit_and_mismatches_are_named() {
        let tensor =
            |values: &[f32]| Tensor::from_slice(values, values.len(), &Device::Cpu).unwrap();
        let names = vec!["b".to_owned(), "a".to_owned()];
        let first = [tensor(&[1.0, f32::MIN_POSITIVE]), tensor(&[0.1])];
        let second = [tensor(&[3.0, -0.0]), tensor(&[0.7])];
        let written = Moments {
            updates: 3,
            first: first.to_vec(),
            second: second.to_vec(),
        };
        let bytes = written.to_safetensors(&names).unwrap();
        assert_eq!(bytes, written.to_safetensors(&names).unwrap());
        let read = Moments::from_safetensors(&bytes, 3, &names, &first).unwrap();
        assert_eq!(read.updates, 3);
        let bits = |t: &Tensor| -> Vec<u32> {
            t.to_vec1::<f32>()
                .unwrap()
                .into_iter()
                .map(f32::to_bits)
                .collect()
        };
        for (read, written) in read
            .first
            .iter()
            .chain(&read.second)
            .zip(first.iter().chain(&second))
        {
            assert_eq!(bits(read), bits(written));
        }
        let misfit = [tensor(&[1.0]), tensor(&[0.1])];
        let error = Moments::from_safetensors(&bytes, 3, &names, &misfit).unwrap_err();
        let error = error.to_string();
        assert!(
            error.contains("first.b") && error.contains("[2]"),
            "{error}"
        );
        let other = vec!["b".to_owned(), "c".to_owned()];
        let error = Moments::from_safetensors(&bytes, 3, &other, &first).unwrap_err();
        let error = error.to_string();
        assert!(error.contains("first.c is missing"), "{error}");
    }
}
