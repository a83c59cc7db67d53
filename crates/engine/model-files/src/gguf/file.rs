//! A memory-mapped GGUF file, with its metadata and tensor offsets.

use std::{
    collections::{BTreeMap, HashMap},
    io::Cursor,
    panic::catch_unwind,
    path::Path,
    sync::Arc,
};

use candle_core::quantized::{
    GgmlDType,
    gguf_file::{Content, Value},
};

use crate::{
    error::{ModelError, Result},
    weights::mapped::MappedFile,
};

/// The dtype, shape and byte range of a tensor.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct TensorInfo {
    pub(super) dtype: GgmlDType,
    /// The tensor's shape in PyTorch's order, with the number of rows first. GGUF stores the
    /// dimensions in reverse.
    pub(super) shape: Vec<usize>,
    /// The offset of the first byte in the file.
    start: usize,
    /// The offset after the last byte.
    end: usize,
}

impl TensorInfo {
    pub(super) fn rows(&self, first: usize, count: usize) -> Self {
        let all = self.shape.first().copied().unwrap_or(0);
        let row = (self.end - self.start) / all.max(1);
        let (first, count) = (first.min(all), count.min(all.saturating_sub(first)));
        let start = self.start + first * row;
        let mut shape = self.shape.clone();
        shape.iter_mut().take(1).for_each(|rows| *rows = count);
        Self {
            dtype: self.dtype,
            shape,
            start,
            end: start + count * row,
        }
    }
}

/// A GGUF file whose header has been read.
#[derive(Debug)]
pub(super) struct GgufFile {
    pub(super) file: Arc<MappedFile>,
    pub(super) metadata: HashMap<String, Value>,
    pub(super) tensors: BTreeMap<String, TensorInfo>,
}

impl GgufFile {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let file = Arc::new(MappedFile::open(path)?);
        let bad = |message: String| ModelError::bad_file(path, message);
        // candle panics on an alignment of 0.
        let content = catch_unwind(|| Content::read(&mut Cursor::new(&file[..])))
            .map_err(|_| bad("its GGUF header is broken".to_owned()))?
            .map_err(|error| {
                let error = match error {
                    // Drop the backtrace, which doesn't help the user with a bad file.
                    candle_core::Error::WithBacktrace { inner, .. } => *inner,
                    other => other,
                };
                let error = error.to_string();
                match error.split_once("unknown dtype for tensor ") {
                    Some((_, number)) => bad(format!(
                        "unsupported quantization (ggml type {number}): use the model in Q4_K_M, \
                         Q8_0 or F16"
                    )),
                    None => bad(format!("not a GGUF file, or truncated: {error}")),
                }
            })?;
        let mut tensors = BTreeMap::new();
        for (name, info) in content.tensor_infos {
            let (dtype, shape) = (info.ggml_dtype, info.shape.into_dims());
            let start = content.tensor_data_offset.checked_add(info.offset);
            let tensor = located(dtype, shape, start, file.len())
                .map_err(|error| bad(format!("tensor `{name}`: {error}")))?;
            tensors.insert(name, tensor);
        }
        Ok(Self {
            file,
            metadata: content.metadata,
            tensors,
        })
    }

    pub(super) fn bytes(&self, info: &TensorInfo) -> &[u8] {
        &self.file[info.start..info.end]
    }

    /// Releases the memory of a tensor that was read.
    pub(super) fn release(&self, info: &TensorInfo) {
        self.file.release(info.start..info.end);
    }

    pub(super) fn bad(&self, message: impl Into<String>) -> ModelError {
        ModelError::bad_file(self.file.path(), message)
    }

    pub(super) fn missing_key_error(&self, key: &str) -> ModelError {
        self.bad(format!("metadata `{key}` is missing"))
    }

    /// Looks up a metadata key and converts its value with `read`. Returns `None` if the file
    /// doesn't have the key.
    fn value<'a, T>(
        &'a self,
        key: &str,
        expected: &str,
        read: impl Fn(&'a Value) -> Option<T>,
    ) -> Result<Option<T>> {
        let wrong = || self.bad(format!("metadata `{key}` is not {expected}"));
        let value = self.metadata.get(key);
        value.map(|v| read(v).ok_or_else(wrong)).transpose()
    }

    pub(super) fn string(&self, key: &str) -> Result<Option<&str>> {
        self.value(key, "a string", text)
    }

    pub(super) fn need_string(&self, key: &str) -> Result<&str> {
        self.string(key)?.ok_or_else(|| self.missing_key_error(key))
    }

    /// Reads an integer. Some files store it as an array with the same value for each layer.
    pub(super) fn integer(&self, key: &str) -> Result<Option<i64>> {
        self.value(key, "a single integer", |value| match value {
            Value::Array(all) => {
                let first = integer(all.first()?)?;
                let is_same = |other| integer(other) == Some(first);
                all.iter().all(is_same).then_some(first)
            }
            one => integer(one),
        })
    }

    pub(super) fn bool(&self, key: &str) -> Result<Option<bool>> {
        self.value(key, "true or false", |value| value.to_bool().ok())
    }

    pub(super) fn float(&self, key: &str) -> Result<Option<f32>> {
        self.value(key, "a number", |value| match value {
            Value::F32(number) => Some(*number),
            Value::F64(number) => Some(*number as f32),
            other => integer(other).map(|number| number as f32),
        })
    }

    pub(super) fn strings(&self, key: &str) -> Result<Vec<&str>> {
        let list = self.value(key, "a list of strings", |value| list(value, text))?;
        list.ok_or_else(|| self.missing_key_error(key))
    }

    pub(super) fn bools(&self, key: &str) -> Result<Option<Vec<bool>>> {
        let read = |value| list(value, |value| value.to_bool().ok());
        self.value(key, "a list of booleans", read)
    }

    pub(super) fn integers(&self, key: &str) -> Result<Option<Vec<i64>>> {
        self.value(key, "a list of integers", |value| list(value, integer))
    }

    /// The id of a special token, such as `bos`.
    pub(super) fn token(&self, name: &str) -> Result<Option<u32>> {
        let key = format!("tokenizer.ggml.{name}_token_id");
        self.value(&key, "a token id", |value| {
            integer(value).and_then(|id| u32::try_from(id).ok())
        })
    }
}

fn text(value: &Value) -> Option<&str> {
    value.to_string().ok().map(String::as_str)
}

fn integer(value: &Value) -> Option<i64> {
    Some(match value {
        Value::U8(number) => (*number).into(),
        Value::I8(number) => (*number).into(),
        Value::U16(number) => (*number).into(),
        Value::I16(number) => (*number).into(),
        Value::U32(number) => (*number).into(),
        Value::I32(number) => (*number).into(),
        Value::U64(number) => i64::try_from(*number).ok()?,
        Value::I64(number) => *number,
        _ => return None,
    })
}

fn list<'a, T>(value: &'a Value, read: impl Fn(&'a Value) -> Option<T>) -> Option<Vec<T>> {
    value.to_vec().ok()?.iter().map(read).collect()
}

#[derive(Debug, thiserror::Error)]
enum TensorLayoutError {
    #[error(
        "rows of {row} values do not fill whole blocks of {} values, which the quantization type \
         {dtype:?} requires",
        .dtype.block_size()
    )]
    PartialBlock { row: usize, dtype: GgmlDType },
    #[error("shape {shape:?} is larger than any file")]
    Overflow { shape: Vec<usize> },
    #[error("the tensor data is misaligned: it begins at byte {start}, not a multiple of 8")]
    Misaligned { start: usize },
    #[error("shape {shape:?} needs {bytes} bytes, but the file is truncated")]
    Truncated { shape: Vec<usize>, bytes: usize },
}

/// Computes the byte range of a tensor that begins at `start`, and validates it against the file
/// size `file`.
fn located(
    dtype: GgmlDType,
    shape: Vec<usize>,
    start: Option<u64>,
    file: usize,
) -> Result<TensorInfo, TensorLayoutError> {
    let (block, row) = (dtype.block_size(), shape.last().copied().unwrap_or(0));
    if !row.is_multiple_of(block) {
        return Err(TensorLayoutError::PartialBlock { row, dtype });
    }
    let product = |size: usize, n: &usize| size.checked_mul(*n);
    let bytes = shape.iter().try_fold(dtype.type_size(), product);
    let Some(bytes) = bytes.map(|bytes| bytes / block) else {
        return Err(TensorLayoutError::Overflow { shape });
    };
    let start = start.and_then(|start| usize::try_from(start).ok());
    match start.and_then(|start| Some((start, start.checked_add(bytes)?))) {
        // Quantized blocks are read in place, which needs this alignment.
        Some((start, _)) if !start.is_multiple_of(8) => {
            Err(TensorLayoutError::Misaligned { start })
        }
        Some((start, end)) if end <= file => Ok(TensorInfo {
            dtype,
            shape,
            start,
            end,
        }),
        _ => Err(TensorLayoutError::Truncated { shape, bytes }),
    }
}

#[cfg(test)]
mod tests {
    use candle_core::{DType, Device, Tensor, quantized::QTensor};

    use super::*;

    /// A file with a value of most types and one tensor `w` of shape [2, 32], Q4_0, 36 bytes.
    fn file() -> Vec<u8> {
        let text = |text: &str| Value::String(text.to_owned());
        let metadata = [
            ("a", text("text")),
            ("b", Value::I32(-7)),
            ("c", Value::Array(vec![text("x"), text("y")])),
            ("d", Value::Array(vec![Value::U32(9)])),
            ("general.alignment", Value::U32(32)),
            ("tokenizer.ggml.bos_token_id", Value::I32(-1)),
        ];
        let metadata: Vec<_> = metadata.iter().map(|(key, value)| (*key, value)).collect();
        let zeros = Tensor::zeros((2, 32), DType::F32, &Device::Cpu).unwrap();
        let w = QTensor::quantize(&zeros, GgmlDType::Q4_0).unwrap();
        let mut out = Cursor::new(Vec::new());
        candle_core::quantized::gguf_file::write(&mut out, &metadata, &[("w", &w)]).unwrap();
        let mut bytes = out.into_inner();
        // Remove the padding after the last tensor.
        bytes.truncate(bytes.len() - 28);
        bytes
    }

    fn open(bytes: &[u8]) -> Result<GgufFile> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model.gguf");
        std::fs::write(&path, bytes).unwrap();
        GgufFile::open(&path)
    }

    #[test]
    fn metadata_and_tensors_are_read() {
        let bytes = file();
        let file = open(&bytes).unwrap();
        assert_eq!(file.string("a").unwrap(), Some("text"));
        assert_eq!(file.integer("b").unwrap(), Some(-7));
        assert_eq!(file.strings("c").unwrap(), ["x", "y"]);
        assert_eq!(file.integers("d").unwrap(), Some(vec![9]));
        assert_eq!(file.integer("d").unwrap(), Some(9));
        assert!(file.integer("c").is_err());
        assert_eq!(file.float("e").unwrap(), None);
        let error = file.token("bos").unwrap_err().to_string();
        assert!(error.contains("bos_token_id` is not a token id"), "{error}");
        let w = &file.tensors["w"];
        assert_eq!((w.dtype, &w.shape[..]), (GgmlDType::Q4_0, &[2, 32][..]));
        assert_eq!((w.start, w.end), (bytes.len() - 36, bytes.len()));
    }

    /// Returns the test file with the first occurrence of `from` overwritten by `to`.
    fn changed(from: &[u8], to: &[u8]) -> Vec<u8> {
        let mut bytes = file();
        let at = bytes
            .windows(from.len())
            .position(|window| window == from)
            .unwrap();
        bytes[at..at + to.len()].copy_from_slice(to);
        bytes
    }

    #[test]
    fn a_malformed_file_is_rejected_with_the_reason() {
        let (whole, alignment) = (file(), b"general.alignment\x04\0\0\0");
        let cases = [
            (
                whole[..whole.len() - 1].to_vec(),
                "tensor `w`: shape [2, 32] needs 36 bytes",
            ),
            (whole[..70].to_vec(), "truncated"),
            (b"PK\x03\x04".to_vec(), "not a GGUF file"),
            (changed(b"GGUF\x02", b"GGUF\x09"), "version"),
            (changed(b"\x02\0\0\0\x01", b"\x02\0\0\0\xff"), "255 tensors"),
            (
                changed(alignment, b"general.alignment\x04\0\0\0\0"),
                "header is broken",
            ),
            (
                changed(alignment, b"general.alignment\x04\0\0\0\x01"),
                "not a multiple of 8",
            ),
            (
                changed(b"\x20\0\0\0\0\0\0\0\x02", b"\x21"),
                "rows of 33 values do not fill",
            ),
            (
                changed(b"\x02\0\0\0\0\0\0\0\x02\0\0\0", &[255; 8]),
                "larger than any file",
            ),
            (
                changed(b"\x02\0\0\0\0\0\0\0\0\0\0\0", b"\x13"),
                "unsupported quantization (ggml type 19)",
            ),
        ];
        for (bytes, expected) in cases {
            let error = open(&bytes).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}, expected {expected}");
        }
    }
}
