//! Every target's valid inputs, broken some thousands of times: no panic, memory in proportion to
//! the input, an end in bounded time. What fails is written to a file that cargo-fuzz takes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    collections::BTreeSet,
    fs,
    panic::{self, AssertUnwindSafe},
    path::Path,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use tina_fuzz::{TARGETS, mutate::mutation};

/// Memory that an input may take: so much whatever it is, and so much for each of its bytes. JSON
/// takes the most: `[[],[],...` is 72 bytes for 3.
const BASE_MEMORY: usize = 16 << 20;
const MEMORY_PER_INPUT_BYTE: usize = 256;
/// No input may take longer, on however busy a machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The system's allocator, with a count.
struct Counting;

static HELD: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

fn took(bytes: usize) {
    let held = HELD.fetch_add(bytes, Ordering::Relaxed) + bytes;
    PEAK.fetch_max(held, Ordering::Relaxed);
}

#[allow(unsafe_code, reason = "an allocator can't be written without")]
// SAFETY: every call is handed to the system's allocator as it came.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        took(layout.size());
        // SAFETY: the caller's promises are this call's.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        took(layout.size());
        // SAFETY: the caller's promises are this call's.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller's promises are this call's.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        took(size);
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller's promises are this call's.
        unsafe { System.realloc(at, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Where failing inputs go.
fn keep(name: &str, number: u64, bytes: &[u8]) -> std::path::PathBuf {
    let path = std::env::temp_dir().join(format!("tina-fuzz-{name}-{number}"));
    fs::write(&path, bytes).unwrap();
    path
}

/// One test at a time: what is counted is the whole process's memory.
static ALONE: Mutex<()> = Mutex::new(());

fn alone() -> MutexGuard<'static, ()> {
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

#[test]
fn whatever_arrives_is_answered() {
    let _alone = alone();
    let only = std::env::var("TINA_FUZZ_TARGET").ok();
    let wanted = std::env::var("TINA_FUZZ_MUTATIONS").ok();
    let wanted: Option<u64> = wanted.map(|count| count.parse().unwrap());
    // Some libraries assert, and their callers catch it: only what isn't caught is told.
    panic::set_hook(Box::new(|_| {}));
    let mut failures = Vec::new();
    for target in TARGETS {
        if only.as_deref().is_some_and(|only| only != target.name) {
            continue;
        }
        let began = Instant::now();
        let seeds = (target.seeds)();
        // What is made once is made now.
        for seed in &seeds {
            let _ = (target.run)(seed);
        }
        let (mut longest, mut largest) = (Duration::ZERO, 0);
        for number in 0..wanted.unwrap_or(target.mutations) {
            let bytes = mutation(&seeds, number);
            let before = HELD.load(Ordering::Relaxed);
            PEAK.store(before, Ordering::Relaxed);
            let started = Instant::now();
            let ended = panic::catch_unwind(AssertUnwindSafe(|| (target.run)(&bytes)));
            let took = started.elapsed();
            let memory = PEAK.load(Ordering::Relaxed).saturating_sub(before);
            (longest, largest) = (longest.max(took), largest.max(memory));
            let problem = if let Err(panic) = ended {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
                format!("panicked: {}", text.unwrap_or("without a word"))
            } else if memory > BASE_MEMORY + MEMORY_PER_INPUT_BYTE * bytes.len() {
                format!("{} bytes of input took {memory} bytes", bytes.len())
            } else if took > TIMEOUT {
                format!("took {took:?}")
            } else {
                continue;
            };
            let path = keep(target.name, number, &bytes);
            failures.push(format!(
                "{}: mutation {number} ({}): {problem}",
                target.name,
                path.display()
            ));
            if failures.len() > 20 {
                break;
            }
        }
        println!(
            "{}: {:.1} s; one took at most {longest:?} and {largest} bytes",
            target.name,
            began.elapsed().as_secs_f64()
        );
    }
    drop(panic::take_hook());
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Valid inputs are valid: breaking what is broken already would test little.
#[test]
fn valid_inputs_are_taken() {
    let _alone = alone();
    for target in TARGETS {
        for (at, seed) in (target.seeds)().iter().enumerate() {
            // Of these the last has a few tensors alone.
            let in_part = ["safetensors", "shard_index"].contains(&target.name) && at > 0;
            let taken = (target.run)(seed).is_some();
            assert!(taken || in_part, "{}: input {at}", target.name);
        }
    }
}

/// Writes the valid inputs for cargo-fuzz to `TINA_FUZZ_CORPUS` (relative to this package's folder), or else to a temporary
/// folder. Every target needs a folder of its own with at least one input.
#[test]
fn corpus() {
    let _alone = alone();
    let temporary = tempfile::tempdir().unwrap();
    let corpus = std::env::var_os("TINA_FUZZ_CORPUS").unwrap_or_else(|| temporary.path().into());
    let mut names = BTreeSet::new();
    for target in TARGETS {
        assert!(
            names.insert(target.name),
            "two targets are named {}",
            target.name
        );
        let folder = Path::new(&corpus).join(target.name);
        fs::create_dir_all(&folder).unwrap();
        for (at, seed) in (target.seeds)().iter().enumerate() {
            fs::write(folder.join(format!("seed-{at}")), seed).unwrap();
        }
        assert!(
            folder.join("seed-0").is_file(),
            "{} has no input",
            target.name
        );
    }
}
