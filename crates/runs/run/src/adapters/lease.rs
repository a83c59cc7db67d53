//! Keeps a run from deleting an adapter that another process serves. The lease is a shared lock on the
//! adapter's folder, so it writes nothing, and ends with its process.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::Path,
};

#[derive(Debug)]
pub struct AdapterLease {
    _folder: File,
}

impl AdapterLease {
    /// Returns `None` if the adapter is being deleted, or if its file system has no locks.
    pub fn take(adapter: &Path) -> Option<Self> {
        let folder = File::open(adapter).ok()?;
        folder.try_lock_shared().ok()?;
        Some(Self { _folder: folder })
    }
}

pub(super) fn remove_unless_leased(adapter: &Path) -> io::Result<()> {
    let folder = File::open(adapter)?;
    match folder.try_lock() {
        Err(TryLockError::WouldBlock) => Ok(()),
        Ok(()) | Err(TryLockError::Error(_)) => fs::remove_dir_all(adapter),
    }
}
