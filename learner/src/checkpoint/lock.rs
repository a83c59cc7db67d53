//! Lets two learners take turns in one folder of checkpoints.
//!
//! If the coordinator is killed, its learner saves a last checkpoint before it exits. A prompt
//! `--resume` can start the next learner by then, and each would delete the other's temporary folder.

use std::{
    fs::{File, TryLockError},
    path::Path,
    thread,
    time::{Duration, Instant},
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A learner that holds the lock for this long is taken to be frozen.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for the folder's lock, which is held until the result is dropped. Returns `None` without it,
/// because a checkpoint matters more than the lock, and some file systems can't lock a folder.
pub(super) fn lock(folder: &Path) -> Option<File> {
    let file = File::open(folder).ok()?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Some(file),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                thread::sleep(POLL_INTERVAL)
            }
            Err(_) => return None,
        }
    }
}
