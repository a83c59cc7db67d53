//! Weights in one or many safetensors files.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use candle_core::{DType, Device, Tensor};
use itertools::Itertools as _;
use safetensors::{Dtype, SafeTensors};
use serde::Deserialize;

use super::mapped::MappedFile;
use super::{Table, TableValues, Weights, check_shape, missing};
use crate::error::{ModelError, Result};
use crate::source::read_text;

/// The tensors of one or many mapped files.
#[derive(Debug, Default)]
pub struct SafetensorsWeights {
    files: Vec<Arc<MappedFile>>,
    tensors: BTreeMap<String, TensorEntry>,
}

#[derive(Debug)]
struct TensorEntry {
    file: Arc<MappedFile>,
    dtype: Dtype,
    shape: Vec<usize>,
    bytes: Range<usize>,
}

impl SafetensorsWeights {
    pub fn open(path: &Path) -> Result<Self> {
        let mut weights = Self::default();
        weights.add(path)?;
        Ok(weights)
    }

    /// Maps all files that an index (`model.safetensors.index.json`) names.
    pub fn open_sharded(index: &Path) -> Result<Self> {
        let mut weights = Self::default();
        let shards = shards(index)?;
        let folder = index.parent().unwrap_or(Path::new("."));
        for (shard, names) in &shards {
            let path = folder.join(shard);
            let file = weights.add(&path)?;
            let here = |name: &&String| {
                let stored = weights.tensors.get(*name);
                stored.is_some_and(|stored| Arc::ptr_eq(&stored.file, &file))
            };
            if let Some(name) = names.iter().find(|name| !here(name)) {
                let message =
                    format!("tensor `{name}` is not in this shard, although the index says so");
                return Err(ModelError::bad_file(&path, message));
            }
        }
        Ok(weights)
    }

    /// Replaces the name of each tensor.
    pub fn rename(&mut self, name: impl Fn(&str) -> String) {
        let tensors = std::mem::take(&mut self.tensors).into_iter();
        self.tensors = tensors.map(|(own, stored)| (name(&own), stored)).collect();
    }

    /// Whether the two tensors in `names` both exist and have different contents.
    pub fn differ(&self, names: [&str; 2]) -> bool {
        let [one, other] = names.map(|name| {
            let stored = self.tensors.get(name)?;
            Some(&stored.file[stored.bytes.clone()])
        });
        one.zip(other).is_some_and(|(one, other)| one != other)
    }

    pub fn files(&self) -> &[Arc<MappedFile>] {
        &self.files
    }

    pub fn shapes(&self) -> BTreeMap<&str, &[usize]> {
        self.tensors
            .iter()
            .map(|(name, stored)| (name.as_str(), &stored.shape[..]))
            .collect()
    }

    /// Finds a tensor of floats with the expected shape.
    fn find(&self, name: &str, expected: &[usize]) -> Result<(&TensorEntry, DType)> {
        let Some(stored) = self.tensors.get(name) else {
            let mut paths = self.files.iter().map(|file| file.path().display());
            return Err(missing(name, expected, &paths.join(", ")));
        };
        check_shape(name, &stored.shape, expected)?;
        let dtype = match stored.dtype {
            Dtype::F32 => DType::F32,
            Dtype::F16 => DType::F16,
            Dtype::BF16 => DType::BF16,
            other => {
                let message =
                    format!("tensor `{name}` is of type {other}, expected F32, BF16 or F16");
                return Err(ModelError::bad_file(stored.file.path(), message));
            }
        };
        Ok((stored, dtype))
    }

    fn add(&mut self, path: &Path) -> Result<Arc<MappedFile>> {
        let file = Arc::new(MappedFile::open(path)?);
        let (header, metadata) = SafeTensors::read_metadata(&file).map_err(|error| {
            let message = format!("not a safetensors file, or truncated: {error}");
            ModelError::bad_file(path, message)
        })?;
        // The first eight bytes hold the length of the header.
        let start = 8 + header;
        for (name, info) in metadata.tensors() {
            let (from, to) = info.data_offsets;
            let stored = TensorEntry {
                file: Arc::clone(&file),
                dtype: info.dtype,
                shape: info.shape.clone(),
                bytes: start + from..start + to,
            };
            if let Some(other) = self.tensors.insert(name.clone(), stored) {
                let message = format!("tensor `{name}` is in {}, too", other.file.path().display());
                return Err(ModelError::bad_file(path, message));
            }
        }
        self.files.push(Arc::clone(&file));
        Ok(file)
    }
}

impl Weights for SafetensorsWeights {
    fn is_wide(&self, name: &str) -> bool {
        let stored = self.tensors.get(name);
        stored.is_some_and(|stored| stored.dtype != Dtype::BF16)
    }

    fn load(&self, name: &str, expected: &[usize]) -> Result<Tensor> {
        let (stored, dtype) = self.find(name, expected)?;
        let bytes = &stored.file[stored.bytes.clone()];
        let tensor = Tensor::from_raw_buffer(bytes, dtype, &stored.shape, &Device::Cpu)?;
        stored.file.release(stored.bytes.clone());
        Ok(tensor)
    }

    fn table(&self, name: &str, expected: [usize; 2]) -> Result<Table> {
        let (stored, dtype) = self.find(name, &expected)?;
        Ok(Table {
            values: TableValues::Mapped {
                file: Arc::clone(&stored.file),
                start: stored.bytes.start,
                dtype,
            },
            width: expected[1],
        })
    }
}

/// Reads a safetensors index, and returns the file name of each shard with the names of the tensors
/// in it.
pub fn shards(index: &Path) -> Result<BTreeMap<String, Vec<String>>> {
    #[derive(Deserialize)]
    struct Index {
        weight_map: BTreeMap<String, String>,
    }
    let text = read_text(index)?;
    let parsed: Index = serde_json::from_str(&text)
        .map_err(|error| ModelError::bad_file(index, format!("not an index of shards: {error}")))?;
    let mut shards = BTreeMap::<String, Vec<String>>::new();
    for (tensor, shard) in parsed.weight_map {
        // The shard name becomes a path, which must not escape the folder.
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if !shard.ends_with(".safetensors") || !shard.chars().all(plain) || shard.starts_with('.') {
            let message = format!(
                "tensor `{tensor}` is mapped to `{shard}`, which is not a safetensors file in the same folder"
            );
            return Err(ModelError::bad_file(index, message));
        }
        shards.entry(shard).or_default().push(tensor);
    }
    if shards.is_empty() {
        return Err(ModelError::bad_file(index, "weight_map is empty"));
    }
    Ok(shards)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file holding one F32 tensor `w` of shape [2, 3], and one I64 tensor `n`.
    fn file() -> Vec<u8> {
        let json = r#"{"__metadata__":{"format":"pt"},
            "w":{"dtype":"F32","shape":[2,3],"data_offsets":[0,24]},
            "n":{"dtype":"I64","shape":[1],"data_offsets":[24,32]}}"#;
        let mut bytes = (json.len() as u64).to_le_bytes().to_vec();
        bytes.extend_from_slice(json.as_bytes());
        (0..6u8).for_each(|n| bytes.extend_from_slice(&f32::from(n).to_le_bytes()));
        bytes.extend_from_slice(&7i64.to_le_bytes());
        bytes
    }

    fn open(bytes: &[u8]) -> Result<SafetensorsWeights> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model.safetensors");
        std::fs::write(&path, bytes).unwrap();
        SafetensorsWeights::open(&path)
    }

    #[test]
    fn tensors_are_read_as_stored() {
        let weights = open(&file()).unwrap();
        let w = weights.load("w", &[2, 3]).unwrap();
        assert_eq!(w.to_vec2::<f32>().unwrap(), [[0., 1., 2.], [3., 4., 5.]]);
    }

    #[test]
    fn a_table_reads_rows_of_any_type_from_the_mapped_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model.safetensors");
        let values = Tensor::new(&[[0f32, 1.5], [-2.0, 3.0], [4.0, -0.25]], &Device::Cpu).unwrap();
        let types = [DType::F32, DType::F16, DType::BF16];
        let tensors = types.map(|dtype| (dtype.as_str(), values.to_dtype(dtype).unwrap()));
        safetensors::serialize_to_file(tensors, None, &path).unwrap();

        for dtype in types {
            let weights = SafetensorsWeights::open(&path).unwrap();
            let table = weights.table(dtype.as_str(), [3, 2]).unwrap();
            drop(weights);
            assert!(matches!(table.values, TableValues::Mapped { .. }));
            let mut row = [0.0; 2];
            table.read_row(2, &mut row);
            assert_eq!(row, [4.0, -0.25], "{dtype:?}");
        }
    }

    #[test]
    fn missing_or_mismatched_tensors_are_named() {
        let weights = open(&file()).unwrap();
        let errors = [
            (
                weights.load("w", &[3, 2]).unwrap_err(),
                "`w` has shape [2, 3], expected [3, 2]",
            ),
            (
                weights.load("v", &[5]).unwrap_err(),
                "`v` is missing: expected shape [5] in ",
            ),
            (
                weights.load("n", &[1]).unwrap_err(),
                "`n` is of type I64, expected F32",
            ),
            (open(&file()[..file().len() - 20]).unwrap_err(), "truncated"),
            (open(&file()[..20]).unwrap_err(), "truncated"),
            (open(b"hello").unwrap_err(), "not a safetensors file"),
            (open(&[255; 64]).unwrap_err(), "not a safetensors file"),
        ];
        for (error, expected) in errors {
            assert!(error.to_string().contains(expected), "{error}");
        }
        let mut swapped = file();
        let at = swapped
            .windows(5)
            .position(|window| window == b"[2,3]")
            .unwrap();
        swapped[at + 3] = b'4';
        let error = open(&swapped).unwrap_err().to_string();
        assert!(error.contains("invalid shape"), "{error}");
    }

    #[test]
    fn shards_are_read_through_their_index_and_must_hold_what_it_says() {
        let folder = tempfile::tempdir().unwrap();
        let index = folder.path().join("model.safetensors.index.json");
        std::fs::write(folder.path().join("a.safetensors"), file()).unwrap();
        let write =
            |map: &str| std::fs::write(&index, format!("{{\"weight_map\":{map}}}")).unwrap();

        write(r#"{"w": "a.safetensors"}"#);
        let weights = SafetensorsWeights::open_sharded(&index).unwrap();
        assert!(weights.load("w", &[2, 3]).is_ok());
        let cases = [
            (
                r#"{"x": "a.safetensors"}"#,
                "tensor `x` is not in this shard",
            ),
            (
                r#"{"x": "../a.safetensors"}"#,
                "not a safetensors file in the same folder",
            ),
            (r#"{"x": "b.safetensors"}"#, "b.safetensors: No such file"),
            ("{}", "weight_map is empty"),
            ("[]", "not an index"),
        ];
        for (map, expected) in cases {
            write(map);
            let error = SafetensorsWeights::open_sharded(&index)
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{map}: {error}");
        }
    }
}
