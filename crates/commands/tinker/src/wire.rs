//! The SDK's protobuf messages and tensor encoding. Field numbers are those of the `tinker_public`
//! package in the SDK's wheel.

use std::collections::HashMap;

use half::bf16;
use prost::Message;
use tina_net::http::HttpError;

use crate::loss::NamedLoss;

/// The request body of the Tinker API's `forward_backward` call.
#[derive(Clone, PartialEq, Message)]
pub struct ForwardBackwardRequest {
    #[prost(string, tag = "1")]
    pub model_id: String,
    /// The call's sequence number within its model.
    #[prost(int32, tag = "2")]
    pub seq_id: i32,
    #[prost(message, repeated, tag = "3")]
    pub data: Vec<Datum>,
    #[prost(string, tag = "4")]
    pub loss_fn: String,
    /// The legacy version of `loss_fn_config_v2`.
    #[prost(map = "string, double", tag = "5")]
    pub loss_fn_config: HashMap<String, f64>,
    /// Whether to compute only the log-probs, without gradients.
    #[prost(bool, tag = "6")]
    pub forward_only: bool,
    /// The hyperparameters of the loss, by name.
    #[prost(map = "string, message", tag = "7")]
    pub loss_fn_config_v2: HashMap<String, Setting>,
    /// The losses of additional output heads, still encoded. They are only read to be refused.
    #[prost(bytes = "vec", repeated, tag = "8")]
    pub head_losses: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Setting {
    /// The setting's numeric value, or `None` if the client sent a string.
    #[prost(double, optional, tag = "1")]
    pub number: Option<f64>,
}

/// One training example: a token sequence and the per-token inputs of the loss function.
#[derive(Clone, PartialEq, Message)]
pub struct Datum {
    /// The sequence's tokens, split into chunks that the server concatenates.
    #[prost(message, repeated, tag = "1")]
    pub model_input: Vec<Chunk>,
    /// The inputs of the loss function by name, such as `target_tokens` or `advantages`. Each
    /// tensor has one row per token of the sequence.
    #[prost(map = "string, message", tag = "2")]
    pub loss_fn_inputs: HashMap<String, Tensor>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Chunk {
    /// The chunk's text tokens, or `None` if the chunk is an image or audio.
    #[prost(message, optional, tag = "1")]
    pub encoded_text: Option<EncodedText>,
}

/// A chunk of tokenized text.
#[derive(Clone, PartialEq, Message)]
pub struct EncodedText {
    /// The token ids as little-endian i32 values.
    #[prost(bytes = "vec", tag = "1")]
    pub tokens: Vec<u8>,
}

/// A dense or sparse tensor whose values are encoded as little-endian bytes.
#[derive(Clone, PartialEq, Message)]
pub struct Tensor {
    #[prost(bytes = "vec", optional, tag = "1")]
    pub dense: Option<Vec<u8>>,
    /// The nonzero values in CSR format, as an alternative to `dense`.
    #[prost(message, optional, tag = "2")]
    pub sparse_csr: Option<SparseCsr>,
    /// The element type: 1 is f32, 2 is i64, 3 is i32 and 4 is bf16.
    #[prost(int32, tag = "3")]
    pub dtype: i32,
    /// The tensor's shape, either `[N]` or `[N, K]`.
    #[prost(int64, repeated, tag = "4")]
    pub shape: Vec<i64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SparseCsr {
    #[prost(bytes = "vec", tag = "1")]
    pub values: Vec<u8>,
    /// The CSR row pointers, as in PyTorch: the index of each row's first value, followed by the
    /// total number of values. All indices are i64.
    #[prost(bytes = "vec", tag = "2")]
    pub crow_indices: Vec<u8>,
    /// The column of each value.
    #[prost(bytes = "vec", tag = "3")]
    pub col_indices: Vec<u8>,
}

/// The result of `forward_backward`.
#[derive(Clone, PartialEq, Message)]
pub struct ForwardBackwardOutput {
    /// The type name of the outputs, which is always `ArrayRecord`.
    #[prost(string, tag = "1")]
    pub loss_fn_output_type: String,
    /// The outputs of the loss function. Tina always sends one record, which has the field
    /// `logprobs`.
    #[prost(message, repeated, tag = "2")]
    pub loss_fn_outputs: Vec<ArrayRecord>,
    /// The metrics of the call. Each key has the form `name:reduction`, such as `loss:sum`.
    #[prost(map = "string, double", tag = "3")]
    pub metrics: HashMap<String, f64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ArrayRecord {
    #[prost(map = "string, message", tag = "2")]
    pub fields: HashMap<String, BatchedTensor>,
    #[prost(int64, tag = "3")]
    pub num_datums: i64,
}

/// Several tensors, stored one after the other.
#[derive(Clone, PartialEq, Message)]
pub struct BatchedTensor {
    /// The values as f32.
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    /// The byte offset at which each tensor starts in `data`, followed by the total length, as i64
    /// values.
    #[prost(bytes = "vec", tag = "2")]
    pub offsets: Vec<u8>,
    /// The element type, with the same codes as [`Tensor::dtype`].
    #[prost(int32, tag = "3")]
    pub dtype: i32,
    /// The tensors' dimensions after the first. For tensors of the shape `[N, K]`, it is `[K]`.
    #[prost(int64, repeated, tag = "4")]
    pub trailing_shape: Vec<i64>,
}

/// The response to `asample`, the Tinker API's sampling call.
#[derive(Clone, PartialEq, Message)]
pub struct SampleResponse {
    #[prost(message, repeated, tag = "1")]
    pub sequences: Vec<SampledSequence>,
    /// The log-prob of each prompt token, as f32. A token without a log-prob, such as the first,
    /// has NaN.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub prompt_logprobs: Option<Vec<u8>>,
    /// The top-k log-probs at each position of the prompt.
    #[prost(message, optional, tag = "3")]
    pub topk_prompt_logprobs: Option<TopkLogprobs>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SampledSequence {
    /// Why generation stopped: 0 means a stop token or stop string, and 1 means the length limit.
    #[prost(int32, tag = "1")]
    pub stop_reason: i32,
    /// The generated token ids, as i32 values.
    #[prost(bytes = "vec", tag = "2")]
    pub tokens: Vec<u8>,
    /// The log-prob of each generated token, as f32 values.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub logprobs: Option<Vec<u8>>,
    /// The top-k log-probs at each position of the completion.
    #[prost(message, optional, tag = "4")]
    pub topk_sampled_logprobs: Option<TopkLogprobs>,
}

/// The top-k tokens and log-probs at each position, as `length` × `k` matrices.
#[derive(Clone, PartialEq, Message)]
pub struct TopkLogprobs {
    /// The top-k token ids, as i32 values. Unused entries of the matrix are 0.
    #[prost(bytes = "vec", tag = "1")]
    pub token_ids: Vec<u8>,
    /// The top-k log-probs, as f32 values. Unused entries of the matrix are −99999.
    #[prost(bytes = "vec", tag = "2")]
    pub logprobs: Vec<u8>,
    #[prost(uint32, tag = "3")]
    pub k: u32,
    #[prost(uint32, tag = "4")]
    pub length: u32,
}

impl ForwardBackwardRequest {
    pub(crate) fn loss(&self) -> Result<NamedLoss, HttpError> {
        let mut constants = self.loss_fn_config.clone();
        for (name, setting) in &self.loss_fn_config_v2 {
            let Some(value) = setting.number else {
                return Err(HttpError::bad_request(format!(
                    "loss_fn_config: {name} is not a number"
                )));
            };
            constants.insert(name.clone(), value);
        }
        let loss = NamedLoss::new(&self.loss_fn, &constants)
            .map_err(|error| HttpError::bad_request(error.to_string()))?;
        self.check_nothing_is_ignored(&loss)?;
        Ok(loss)
    }

    fn check_nothing_is_ignored(&self, loss: &NamedLoss) -> Result<(), HttpError> {
        if !self.head_losses.is_empty() {
            return Err(HttpError::bad_request(
                "head_losses is not supported by Tina: leave it out",
            ));
        }
        // Other inputs can't change the log-probs, which are all that a forward pass is for.
        if self.forward_only {
            return Ok(());
        }
        let is_used = |name: &str| name == "target_tokens" || loss.inputs.contains(&name);
        for (index, datum) in self.data.iter().enumerate() {
            if let Some(name) = datum
                .loss_fn_inputs
                .keys()
                .filter(|name| !is_used(name))
                .min()
            {
                return Err(HttpError::bad_request(format!(
                    "data[{index}]: the loss {} has no input {name:?}; remove it, and apply a mask by \
                     zeros in the {}",
                    self.loss_fn,
                    if is_used("weights") {
                        "weights"
                    } else {
                        "advantages"
                    }
                )));
            }
        }
        Ok(())
    }
}

pub(crate) fn f32_bytes(values: &[f32]) -> Vec<u8> {
    let bytes = |value: &f32| value.to_le_bytes();
    values.iter().flat_map(bytes).collect()
}

pub(crate) fn token_bytes(tokens: &[u32]) -> Vec<u8> {
    let bytes = |token: &u32| token.to_le_bytes();
    tokens.iter().flat_map(bytes).collect()
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TensorError {
    #[error("invalid shape {0:?}")]
    NegativeShape(Vec<i64>),
    #[error("unsupported shape {0:?}; expected [N] or [N, K]")]
    Dimensions(Vec<i64>),
    #[error("shape {shape:?} is too large: at most {max_values} values are allowed")]
    TooLarge { shape: Vec<i64>, max_values: usize },
    #[error("unsupported element type {0}; send a tensor of float32, bfloat16, int32 or int64")]
    ElementType(i32),
    #[error("the tensor's {bytes} bytes are not a multiple of the element size {element}")]
    PartialElement { bytes: usize, element: usize },
    #[error("the tensor's {values} values don't match the shape {shape:?}")]
    ValueCount { values: usize, shape: Vec<i64> },
    #[error("a sparse tensor's index is out of bounds")]
    SparseIndex,
}

fn numbers<const N: usize>(
    bytes: &[u8],
    read: impl Fn([u8; N]) -> f64,
) -> Result<Vec<f64>, TensorError> {
    let (values, rest) = bytes.as_chunks::<N>();
    if !rest.is_empty() {
        return Err(TensorError::PartialElement {
            bytes: bytes.len(),
            element: N,
        });
    }
    Ok(values.iter().map(|value| read(*value)).collect())
}

fn indices(bytes: &[u8]) -> Result<Vec<f64>, TensorError> {
    numbers(bytes, |value| i64::from_le_bytes(value) as f64)
}

impl Tensor {
    /// Returns the number of rows and columns. The shape `[N]` counts as `[N, 1]`.
    fn size(&self) -> Result<(usize, usize), TensorError> {
        let shape = &self.shape;
        let of = |size: i64| {
            usize::try_from(size).map_err(|_| TensorError::NegativeShape(shape.clone()))
        };
        match shape[..] {
            [rows] => Ok((of(rows)?, 1)),
            [rows, columns] => Ok((of(rows)?, of(columns)?)),
            _ => Err(TensorError::Dimensions(shape.clone())),
        }
    }

    fn values(&self, bytes: &[u8]) -> Result<Vec<f64>, TensorError> {
        match self.dtype {
            1 => numbers(bytes, |value| f32::from_le_bytes(value).into()),
            2 => indices(bytes),
            3 => numbers(bytes, |value| i32::from_le_bytes(value).into()),
            4 => numbers(bytes, |value| bf16::from_le_bytes(value).into()),
            other => Err(TensorError::ElementType(other)),
        }
    }

    /// Returns the values in row-major order, and the number of columns. `most` limits the number
    /// of values, so that a small sparse tensor can't cause a huge allocation.
    pub(crate) fn read(&self, most: usize) -> Result<(Vec<f64>, usize), TensorError> {
        let shape = &self.shape;
        let (rows, columns) = self.size()?;
        let size = rows.checked_mul(columns).filter(|size| *size <= most);
        let size = size.ok_or_else(|| TensorError::TooLarge {
            shape: shape.clone(),
            max_values: most,
        })?;
        let values = match (&self.dense, &self.sparse_csr) {
            (None, None) => Vec::new(),
            (Some(bytes), _) => self.values(bytes)?,
            (None, Some(sparse)) => {
                let starts = indices(&sparse.crow_indices)?;
                let places = indices(&sparse.col_indices)?;
                let (values, mut all) = (self.values(&sparse.values)?, vec![0.0; size]);
                for (row, &[start, end]) in starts.array_windows().enumerate() {
                    for at in start as usize..(end as usize).min(values.len()) {
                        let column = places
                            .get(at)
                            .filter(|at| (0.0..columns as f64).contains(at));
                        let cell = column.and_then(|at| all.get_mut(row * columns + *at as usize));
                        *cell.ok_or(TensorError::SparseIndex)? = values[at];
                    }
                }
                all
            }
        };
        if values.len() != size {
            return Err(TensorError::ValueCount {
                values: values.len(),
                shape: shape.clone(),
            });
        }
        Ok((values, columns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn i64s(values: &[i64]) -> Vec<u8> {
        values
            .iter()
            .flat_map(|value| value.to_le_bytes())
            .collect()
    }

    #[test]
    fn tensors_are_read_dense_and_sparse_and_never_beyond_their_shape() {
        let dense = |dtype, shape: &[i64], bytes: Vec<u8>| Tensor {
            dense: Some(bytes),
            sparse_csr: None,
            dtype,
            shape: shape.to_vec(),
        };
        let all = dense(2, &[3], i64s(&[5, 0, -1])).read(9).unwrap();
        assert_eq!(all, (vec![5.0, 0.0, -1.0], 1));
        let two = dense(1, &[1, 2], f32_bytes(&[0.5, 2.0])).read(9).unwrap();
        assert_eq!(two, (vec![0.5, 2.0], 2));
        let sparse = |columns: &[i64]| {
            let sparse = SparseCsr {
                values: f32_bytes(&[7.0, 8.0]),
                crow_indices: i64s(&[0, 1, 1, 2]),
                col_indices: i64s(columns),
            };
            let tensor = Tensor {
                dense: None,
                sparse_csr: Some(sparse),
                dtype: 1,
                shape: vec![3, 2],
            };
            tensor.read(9)
        };
        assert_eq!(sparse(&[1, 0]).unwrap().0, [0.0, 7.0, 0.0, 0.0, 8.0, 0.0]);
        for outside in [[1, 9], [2, 0], [-1, 0]] {
            assert!(sparse(&outside).is_err(), "{outside:?}");
        }
        for (wrong, says) in [
            (dense(1, &[3], vec![0; 8]), "2 values"),
            (dense(1, &[3], vec![0; 11]), "11 bytes"),
            (dense(1, &[1 << 40, 1 << 40], vec![]), "at most"),
            (dense(1, &[-1], vec![]), "shape"),
            (dense(9, &[1], vec![0; 4]), "type 9"),
        ] {
            let error = wrong.read(9).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }
}
