//! Runs mutations of every target's seeds, and checks for panics, excessive memory and
//! timeouts. Each failing input is saved to a file that cargo-fuzz can replay.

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

use tina_fuzz::{TARGETS, Target, mutate::mutation};

/// The fixed part of the memory limit for processing one input. The limit also grows with the
/// input's size. JSON needs the most memory per byte: each 3-byte `[],` in `[[],[],...` takes 72
/// bytes.
const BASE_MEMORY: usize = 16 << 20;
const MEMORY_PER_INPUT_BYTE: usize = 256;
/// The time limit per input. It is generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Wraps the system allocator to track current and peak memory.
struct Counting;

static HELD: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

fn record_allocation(bytes: usize) {
    let held = HELD.fetch_add(bytes, Ordering::Relaxed) + bytes;
    PEAK.fetch_max(held, Ordering::Relaxed);
}

#[allow(unsafe_code, reason = "an allocator can't be written without")]
// SAFETY: every call is forwarded unchanged to `System`, which upholds the `GlobalAlloc` contract.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size());
        // SAFETY: `GlobalAlloc::alloc` guarantees that `layout` has a non-zero size.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size());
        // SAFETY: `GlobalAlloc::alloc_zeroed` guarantees that `layout` has a non-zero size.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: `at` was allocated by `System` with this layout, because all allocations are
        // forwarded to it.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record_allocation(size);
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: `at` was allocated by `System` with this layout, and `GlobalAlloc::realloc`
        // guarantees a valid non-zero size.
        unsafe { System.realloc(at, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Saves a failing input to a temporary file, and returns its path.
fn keep(name: &str, number: u64, bytes: &[u8]) -> std::path::PathBuf {
    let path = std::env::temp_dir().join(format!("tina-fuzz-{name}-{number}"));
    fs::write(&path, bytes).unwrap();
    path
}

/// Serializes the tests, because the allocator counts the memory of the whole process.
static ALONE: Mutex<()> = Mutex::new(());

fn alone() -> MutexGuard<'static, ()> {
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// `TINA_FUZZ_MUTATIONS` is a number, or `all` as in the nightly run. Without it, each target runs
/// the first fiftieth of its mutations, to keep the test suite quick.
fn mutation_count(target: &Target) -> u64 {
    match std::env::var("TINA_FUZZ_MUTATIONS").as_deref() {
        Ok("all") => target.mutations,
        Ok(count) => count.parse().unwrap(),
        Err(_) => target.mutations / 50,
    }
}

#[test]
fn mutated_inputs_cause_no_panic_timeout_or_excess_memory() {
    let _alone = alone();
    let only = std::env::var("TINA_FUZZ_TARGET").ok();
    // Some dependencies panic and Tina catches it. Silence the hook, so that only uncaught panics
    // are reported.
    panic::set_hook(Box::new(|_| {}));
    let mut failures = Vec::new();
    for target in TARGETS {
        if only.as_deref().is_some_and(|only| only != target.name) {
            continue;
        }
        let began = Instant::now();
        let seeds = (target.seeds)();
        // Run the seeds first, so that lazy initialization doesn't count towards a mutation's
        // memory.
        for seed in &seeds {
            let _ = (target.run)(seed);
        }
        let (mut longest, mut largest) = (Duration::ZERO, 0);
        for number in 0..mutation_count(target) {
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
                format!("panicked: {}", text.unwrap_or("(no message)"))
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
            "{}: {:.1} s; at most {longest:?} and {largest} bytes per input",
            target.name,
            began.elapsed().as_secs_f64()
        );
    }
    drop(panic::take_hook());
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// The seeds must be accepted, because mutating an already invalid input would test little.
#[test]
fn valid_inputs_are_accepted() {
    let _alone = alone();
    for target in TARGETS {
        for (at, seed) in (target.seeds)().iter().enumerate() {
            // For the `safetensors` and `shard_index` targets, only the first seed has to be a
            // complete model.
            let in_part = ["safetensors", "shard_index"].contains(&target.name) && at > 0;
            let taken = (target.run)(seed).is_some();
            assert!(taken || in_part, "{}: input {at}", target.name);
        }
    }
}

/// Writes the seed inputs for cargo-fuzz to `TINA_FUZZ_CORPUS` (relative to this package's folder),
/// or else to a temporary folder. Every fuzz target needs its own folder with at least one input.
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
