//! Accounts for the memory that all processes use on an emulated GPU. Each process records its
//! usage in a shared file, so that the others see how much is free.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::context::{current_gpu, setting, total};
use super::{Driver, Failure, Outcome, code};

/// The environment variable that sets the path of the file in which processes record their GPU
/// memory usage. By default the file is next to the emulator's library.
pub(crate) const CARD: &str = "TINA_GPU_EMULATOR_CARD";

/// The path of the file in which processes record their GPU memory usage, or `None` if the emulator
/// is linked into the program instead of loaded as a shared library.
pub(super) static NOTES: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    if let Some(file) = std::env::var_os(CARD) {
        return Some(file.into());
    }
    let maps = std::fs::read_to_string("/proc/self/maps").ok()?;
    let libraries = maps
        .lines()
        .filter_map(|line| Some(&line[line.find('/')?..]));
    let mut libraries = libraries.filter(|path| path.ends_with("libtina_gpu_emulator.so"));
    Some(Path::new(libraries.next()?).with_extension("memory"))
});

/// The memory that one process uses on one GPU.
struct Share {
    process: u32,
    gpu: i32,
    bytes: usize,
}

impl Share {
    fn read(line: &str) -> Option<Self> {
        let mut numbers = line.split(' ');
        Some(Self {
            process: numbers.next()?.parse().ok()?,
            gpu: numbers.next()?.parse().ok()?,
            bytes: numbers.next()?.parse().ok()?,
        })
    }

    /// Whether the process is still running. A GPU reclaims a killed process's memory even while
    /// that process is a zombie.
    fn is_alive(&self) -> bool {
        std::fs::read_link(format!("/proc/{}/exe", self.process)).is_ok()
    }
}

/// Records that this process uses `bytes` of a GPU's memory, unless that would exceed the GPU's
/// capacity. Returns the bytes that all other processes use on that GPU.
fn note(gpu: i32, bytes: usize) -> io::Result<usize> {
    let Some(path) = &*NOTES else { return Ok(0) };
    let options = &mut File::options();
    let mut file = options.read(true).write(true).create(true).open(path)?;
    file.lock()?;
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    let own = std::process::id();
    let mut others: Vec<Share> = text.lines().filter_map(Share::read).collect();
    others.retain(|share| (share.process, share.gpu) != (own, gpu) && share.is_alive());
    let beside = others.iter().filter(|share| share.gpu == gpu);
    let beside = beside.map(|share| share.bytes).sum();
    if beside + bytes <= total() {
        others.push(Share {
            process: own,
            gpu,
            bytes,
        });
        let line = |share: &Share| format!("{} {} {}\n", share.process, share.gpu, share.bytes);
        file.rewind()?;
        file.set_len(0)?;
        file.write_all(others.iter().map(line).collect::<String>().as_bytes())?;
    }
    Ok(beside)
}

impl Driver {
    /// Records the program's current memory usage, and returns that of other processes on the same
    /// GPU.
    pub(super) fn held_by_others(&mut self, gpu: i32) -> Outcome<usize> {
        self.note(gpu, self.held(gpu))
    }

    fn note(&mut self, gpu: i32, bytes: usize) -> Outcome<usize> {
        let failed = |error| {
            Failure::new(
                code::NOT_FOUND,
                format!(
                    "can't update the file that records GPU memory usage (set by {CARD}): {error}"
                ),
            )
        };
        let others = note(gpu, bytes).map_err(failed)?;
        self.context(gpu).noted = bytes;
        if let Some(dry_gpu) = self.dry_gpus.get_mut(&gpu)
            && bytes + others <= total()
        {
            dry_gpu.record_memory(bytes + others);
        }
        Ok(others)
    }

    /// Publishes the program's memory usage to other processes if it has changed.
    pub(super) fn note_changes(&mut self) -> Outcome {
        let gpus: Vec<i32> = self.contexts.keys().copied().collect();
        for gpu in gpus {
            if self.held(gpu) != self.context(gpu).noted {
                self.held_by_others(gpu)?;
            }
        }
        Ok(())
    }

    /// Fails if the GPU has fewer than `bytes` free.
    pub(super) fn check_room(&mut self, bytes: usize) -> Outcome {
        if bytes == 0 {
            return Err(Failure::new(code::INVALID_VALUE, "can't allocate 0 bytes"));
        }
        let gpu = current_gpu()?;
        let held = self.held(gpu);
        let others = self.note(gpu, held + bytes)?;
        let for_windows = setting("TINA_GPU_EMULATOR_WSL_MB").unwrap_or(0) << 20;
        if held + bytes + others + for_windows <= total() {
            return Ok(());
        }
        let code = if for_windows > 0 {
            code::NOT_READY
        } else {
            code::OUT_OF_MEMORY
        };
        let message = format!(
            "can't allocate {bytes} bytes: this process uses {held} bytes and other processes use {others} of the GPU's {}",
            total()
        );
        Err(Failure::new(code, message))
    }

    /// Fails if this allocation is the one that a test has chosen to fail, or its retry.
    pub(super) fn count_allocation(&mut self) -> Outcome {
        let left = self.allocations_until_failure;
        self.allocations_until_failure = left.and_then(|left| left.checked_sub(1));
        let is_retry = std::mem::replace(&mut self.fails_retry, left == Some(0));
        if left == Some(0) || is_retry {
            return Err(Failure::new(
                code::OUT_OF_MEMORY,
                "a test made this allocation fail",
            ));
        }
        Ok(())
    }

    /// Fails a launch if fewer megabytes are free than `variable` demands for loading its code.
    pub(crate) fn check_room_for_code(&mut self, variable: &str) -> Outcome {
        match setting(variable) {
            Some(megabytes) => self.check_room(megabytes << 20),
            None => Ok(()),
        }
    }
}

/// Implements [`crate::fail_allocation`].
#[unsafe(no_mangle)]
extern "C" fn tinaFailAllocation(successes: usize) -> bool {
    let mut earlier = None;
    super::call("tinaFailAllocation", |driver| {
        earlier = driver.allocations_until_failure.replace(successes);
        driver.fails_retry = false;
        Ok(())
    });
    earlier.is_none()
}
