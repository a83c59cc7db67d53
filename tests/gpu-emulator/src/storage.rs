//! The host memory that holds the contents of a device allocation.

use std::ops::{Deref, DerefMut};

use memmap2::{MmapMut, MmapOptions};

/// Smaller allocations are on the heap even in the dry mode, because a mapping takes system calls.
const MIN_SPARSE_BYTES: usize = 1 << 16;

pub(crate) enum Storage {
    Dense(Vec<u8>),
    /// Only the pages that are touched take memory, so a GPU can be larger than the host.
    Sparse {
        mapping: MmapMut,
        len: usize,
    },
}

impl Storage {
    /// Returns `len` zeros, which can grow to `capacity` bytes.
    pub(crate) fn new(len: usize, capacity: usize) -> Self {
        if crate::dry::is_on()
            && capacity >= MIN_SPARSE_BYTES
            && let Ok(mapping) = MmapOptions::new()
                .len(capacity)
                .no_reserve_swap()
                .map_anon()
        {
            // This fails only if the kernel has no huge pages, which is just as good.
            #[cfg(target_os = "linux")]
            let _ = mapping.advise(memmap2::Advice::NoHugePage);
            return Self::Sparse { mapping, len };
        }
        Self::Dense(vec![0; len])
    }

    pub(crate) fn resize(&mut self, new_len: usize) {
        match self {
            Self::Dense(bytes) if new_len == 0 => *bytes = Vec::new(),
            Self::Dense(bytes) => bytes.resize(new_len, 0),
            Self::Sparse { len, .. } => *len = new_len,
        }
    }
}

impl Deref for Storage {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Dense(bytes) => bytes,
            Self::Sparse { mapping, len } => &mapping[..*len],
        }
    }
}

impl DerefMut for Storage {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Dense(bytes) => bytes,
            Self::Sparse { mapping, len } => &mut mapping[..*len],
        }
    }
}
