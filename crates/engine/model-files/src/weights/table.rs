//! A matrix of which a pass reads only a few rows.

use std::sync::Arc;

use candle_core::DType;
use half::{bf16, f16};

use super::mapped::MappedFile;

/// An embedding table that stays in its file if it has one, so that only the rows in use take memory.
#[derive(Debug)]
pub struct Table {
    pub(super) values: TableValues,
    pub(super) width: usize,
}

#[derive(Debug)]
pub(super) enum TableValues {
    Owned(Vec<f32>),
    Mapped {
        file: Arc<MappedFile>,
        /// The offset of the first row in the file.
        start: usize,
        /// This is F32, F16 or BF16.
        dtype: DType,
    },
}

impl Table {
    pub fn width(&self) -> usize {
        self.width
    }

    /// Copies a row to `out`, which has [`Table::width`] values.
    pub fn read_row(&self, row: usize, out: &mut [f32]) {
        match &self.values {
            TableValues::Owned(values) => {
                out.copy_from_slice(&values[row * self.width..][..self.width]);
            }
            TableValues::Mapped { file, start, dtype } => {
                let size = self.width * dtype.size_in_bytes();
                let bytes = &file[start + row * size..][..size];
                match dtype {
                    DType::BF16 => decode(bytes, out, |bytes| bf16::from_le_bytes(bytes).to_f32()),
                    DType::F16 => decode(bytes, out, |bytes| f16::from_le_bytes(bytes).to_f32()),
                    _ => decode(bytes, out, f32::from_le_bytes),
                }
            }
        }
    }
}

fn decode<const N: usize>(bytes: &[u8], out: &mut [f32], value: impl Fn([u8; N]) -> f32) {
    for (out, bytes) in out.iter_mut().zip(bytes.as_chunks().0) {
        *out = value(*bytes);
    }
}
