//! Schedules work on a GPU, which does one thing at a time for all streams and processes.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use memmap2::MmapRaw;

use super::trace::Interval;

pub(super) struct Queue {
    /// A file that all processes map. It holds the time at which the GPU is free, in nanoseconds.
    shared: MmapRaw,
    own_end: f64,
}

impl Queue {
    pub(super) fn open(folder: &Path, gpu: i32) -> io::Result<Self> {
        let path = folder.join(format!("gpu-{gpu}.queue"));
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        file.set_len(size_of::<u64>() as u64)?;
        Ok(Self {
            shared: MmapRaw::map_raw(&file)?,
            own_end: 0.0,
        })
    }

    /// Appends work that the host has submitted at the time `now`, and returns when it runs.
    pub(super) fn push(&mut self, now: f64, seconds: f64) -> Interval {
        // SAFETY: the mapping is aligned to a page and outlives the reference, and every process
        // accesses its eight bytes only atomically.
        let free_at = unsafe { AtomicU64::from_ptr(self.shared.as_mut_ptr().cast()) };
        let duration = (seconds * 1e9).round() as u64;
        free_at.fetch_max((now * 1e9) as u64, Ordering::Relaxed);
        let start = free_at.fetch_add(duration, Ordering::Relaxed);

        self.own_end = (start + duration) as f64 / 1e9;
        Interval {
            start: start as f64 / 1e9,
            end: self.own_end,
        }
    }

    /// Returns the time at which the work of this process ends.
    pub(super) fn own_end(&self) -> f64 {
        self.own_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_take_turns_on_one_gpu_but_not_on_two() {
        let folder = tempfile::tempdir().unwrap();
        let [mut first, mut second, mut other_gpu] =
            [0, 0, 1].map(|gpu| Queue::open(folder.path(), gpu).unwrap());
        assert_eq!(first.push(1.0, 2.0).end, 3.0);
        assert_eq!(second.push(2.0, 2.0).end, 5.0);
        assert_eq!(other_gpu.push(2.0, 2.0).end, 4.0);
        assert_eq!(first.own_end(), 3.0);
        assert_eq!(first.push(7.0, 1.0).start, 7.0);
    }
}
