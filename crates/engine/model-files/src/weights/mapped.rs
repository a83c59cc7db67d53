//! Files mapped into memory.

use std::fs::{File, Metadata};
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};

use memmap2::{Mmap, UncheckedAdvice};

use crate::error::{ModelError, Result};

/// The bytes of a file, mapped into memory instead of copied.
#[derive(Debug)]
pub struct MappedFile {
    path: PathBuf,
    metadata: Metadata,
    bytes: Mmap,
}

impl MappedFile {
    pub fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).map_err(ModelError::io(path))?;
        let metadata = file.metadata().map_err(ModelError::io(path))?;
        if !metadata.is_file() || metadata.len() == 0 {
            let message = "expected a file that is not empty";
            return Err(ModelError::bad_file(path, message));
        }
        #[allow(
            unsafe_code,
            reason = "a mapping is the only way to read weights without a copy"
        )]
        // SAFETY: the mapping is private and read-only, and lives as long as its owner. Nothing
        // writes to a model file after it is complete: Tina's caches rename finished files into
        // place, as the Hub's cache does. A user who overwrites the model of a running process
        // breaks that, as with every program that maps its weights. All bytes are checked as they
        // are interpreted.
        let bytes = unsafe { Mmap::map(&file) }.map_err(ModelError::io(path))?;
        Ok(Self {
            path: path.to_path_buf(),
            metadata,
            bytes,
        })
    }

    /// Drops a range that has been read from the process's resident memory. Later reads load it
    /// from the file again.
    pub fn release(&self, part: Range<usize>) {
        let advice = UncheckedAdvice::DontNeed;
        #[allow(
            unsafe_code,
            reason = "this advice discards what was written to memory"
        )]
        // SAFETY: the mapping is read-only, so `MADV_DONTNEED` has no modified pages to discard,
        // and later reads return the same bytes from the file.
        let advised = unsafe {
            self.bytes
                .unchecked_advise_range(advice, part.start, part.len())
        };
        if let Err(error) = advised {
            tracing::debug!(%error, "can't release the pages of a memory-mapped file");
        }
    }

    /// Returns the file's metadata from when it was mapped.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Deref for MappedFile {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}
