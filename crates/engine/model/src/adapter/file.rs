//! Writes and hashes an adapter's file, PEFT's `adapter_model.safetensors`.
//!
//! The digest seeds the next step's completions, so the device idles until it is known. It is therefore
//! computed from the weights in place, for which the `safetensors` crate has no function.

use std::collections::HashMap;

use candle_core::Tensor;
use safetensors::{
    Dtype,
    tensor::{Metadata, TensorInfo},
};
use tina_base::digest::{Digest, Sha256};
use tina_model_files::{ModelError, Result, tensors::with_slices};

use super::Adapter;

/// The file starts with the length of its header, which is padded to a multiple of this many bytes.
const ALIGNMENT: usize = size_of::<u64>();

impl Adapter {
    /// Writes PEFT's `adapter_model.safetensors`. The same weights give the same bytes.
    ///
    /// # Errors
    /// Fails if the weights aren't f32 tensors in host memory.
    pub fn to_safetensors(&self) -> Result<Vec<u8>> {
        self.with_file_parts(|parts| parts.concat())
    }

    /// Returns the SHA-256 of [`Adapter::to_safetensors`], without copying the weights.
    ///
    /// # Errors
    /// See [`Adapter::to_safetensors`].
    pub fn file_digest(&self) -> Result<Digest> {
        self.with_file_parts(|parts| {
            let mut hash = Sha256::default();
            parts.iter().for_each(|part| hash.update(part));
            hash.finish()
        })
    }

    /// Returns the length of [`Adapter::to_safetensors`], without copying the weights.
    ///
    /// # Errors
    /// See [`Adapter::to_safetensors`].
    pub fn file_len(&self) -> Result<usize> {
        self.with_file_parts(|parts| parts.iter().map(|part| part.len()).sum())
    }

    fn with_file_parts<T>(&self, read: impl FnOnce(&[&[u8]]) -> T) -> Result<T> {
        let names = self.parameter_names().into_iter();
        let mut named: Vec<(String, &Tensor)> = names.zip(self.matrices.iter()).collect();
        named.sort_by(|a, b| a.0.cmp(&b.0));
        let header = header(&named)?;
        let header_len = (header.len() as u64).to_le_bytes();

        let matrices: Vec<&Tensor> = named.iter().map(|(_, matrix)| *matrix).collect();
        Ok(with_slices(&matrices, |values| {
            let mut parts = vec![&header_len[..], &header];
            parts.extend(values.iter().map(|one| bytemuck::cast_slice::<_, u8>(one)));
            read(&parts)
        })?)
    }
}

fn header(matrices: &[(String, &Tensor)]) -> Result<Vec<u8>> {
    let mut tensors = Vec::with_capacity(matrices.len());
    let mut start = 0;
    for (name, matrix) in matrices {
        let end = start + size_of::<f32>() * matrix.elem_count();
        let info = TensorInfo {
            dtype: Dtype::F32,
            shape: matrix.dims().to_vec(),
            data_offsets: (start, end),
        };
        tensors.push((name.clone(), info));
        start = end;
    }

    let format = HashMap::from([("format".to_owned(), "pt".to_owned())]);
    let metadata = Metadata::new(Some(format), tensors).map_err(unwritable)?;
    let mut header = serde_json::to_vec(&metadata).map_err(unwritable)?;
    header.resize(header.len().next_multiple_of(ALIGNMENT), b' ');
    Ok(header)
}

fn unwritable(error: impl std::error::Error) -> ModelError {
    ModelError::Adapter(format!("cannot be written: {error}"))
}

#[cfg(test)]
mod tests {
    use tina_base::digest::sha256;
    use tina_model_files::ModelConfig;

    use super::*;

    #[test]
    fn the_file_and_its_digest_are_those_of_the_safetensors_crate() {
        // With 11 layers, the order of the names isn't that of the parameters.
        let json = serde_json::json!({
            "model_type": "llama", "vocab_size": 48, "hidden_size": 32, "intermediate_size": 48,
            "num_hidden_layers": 11, "num_attention_heads": 2, "num_key_value_heads": 1,
            "max_position_embeddings": 64, "rms_norm_eps": 1e-6, "hidden_act": "silu",
        });
        let config = ModelConfig::from_hf_json(&json.to_string()).unwrap();
        for rank in 1..=4 {
            let adapter = Adapter::random(rank, &config, 3).unwrap();
            let named = adapter
                .parameter_names()
                .into_iter()
                .zip(adapter.parameters());
            let format = HashMap::from([("format".to_owned(), "pt".to_owned())]);
            let expected = safetensors::serialize(named, Some(format)).unwrap();

            assert!(adapter.to_safetensors().unwrap() == expected);
            assert_eq!(adapter.file_digest().unwrap(), sha256(&expected));
            assert_eq!(adapter.file_len().unwrap(), expected.len());
        }
    }
}
