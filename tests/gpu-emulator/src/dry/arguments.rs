//! Reads the parameters of a launch, and the arrays of integers that they point to.

use crate::coalescing::Span;
use crate::fault::Result;
use crate::launch::Launch;
use crate::memory::Memory;
use crate::ptx::Kernel;

/// The byte offset of the rows' positions and sequences in the struct that describes the KV cache.
pub(super) const CACHE_ROWS: usize = 16;

pub(super) struct Arguments<'a> {
    /// The kernel's name without its numeric suffix.
    pub(super) name: &'a str,
    /// The numeric suffix, which is a head dimension or the bits of a weight. Without one it is 0.
    pub(super) variant: f64,
    pub(super) grid: [f64; 3],
    kernel: &'a Kernel,
    bytes: &'a [u8],
}

impl<'a> Arguments<'a> {
    pub(super) fn new(kernel: &'a Kernel, launch: &'a Launch) -> Self {
        let stem = kernel
            .name
            .trim_end_matches(|letter: char| letter.is_ascii_digit());
        Self {
            name: stem.trim_end_matches('_'),
            variant: kernel.name[stem.len()..].parse().unwrap_or(0.0),
            grid: launch.grid.map(f64::from),
            kernel,
            bytes: &launch.parameters,
        }
    }

    /// Returns the index of the last parameter.
    pub(super) fn last(&self) -> usize {
        self.kernel.parameters.len() - 1
    }

    pub(super) fn int(&self, index: usize) -> f64 {
        self.int_field(index, 0)
    }

    /// Reads the `int` at a byte offset of a parameter that is a struct.
    pub(super) fn int_field(&self, index: usize, offset: usize) -> f64 {
        f64::from(i32::from_le_bytes(self.field(index, offset)))
    }

    pub(super) fn pointer(&self, index: usize) -> u64 {
        self.pointer_field(index, 0)
    }

    pub(super) fn pointer_field(&self, index: usize, offset: usize) -> u64 {
        u64::from_le_bytes(self.field(index, offset))
    }

    fn field<const N: usize>(&self, index: usize, offset: usize) -> [u8; N] {
        let (start, size) = self.kernel.parameters[index];
        let parameter = &self.bytes[start..start + size];
        std::array::from_fn(|byte| parameter[offset + byte])
    }
}

/// Reads an array of `count` structs that each consist of `N` 32-bit integers.
pub(super) fn read_structs<const N: usize>(
    memory: &mut Memory,
    address: u64,
    count: f64,
) -> Result<Vec<[i32; N]>> {
    let bytes = memory.read(address, size_of::<[i32; N]>() * count as usize)?;
    let (words, _) = bytes.as_chunks::<4>();
    let (structs, _) = words.as_chunks::<N>();
    Ok(structs
        .iter()
        .map(|words| words.map(i32::from_le_bytes))
        .collect())
}

/// Reads one element of an array of 32-bit integers.
pub(super) fn read_int(memory: &mut Memory, address: u64, index: i32) -> Result<i32> {
    let address = address.wrapping_add_signed(4 * i64::from(index));
    let mut bytes = [0; 4];
    bytes.copy_from_slice(memory.load(Span::single(address, 4))?);
    Ok(i32::from_le_bytes(bytes))
}
