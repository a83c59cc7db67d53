//! Records every kernel and copy of a process, also inside CUDA graphs, with CUPTI's activity API.
//!
//! The CUDA driver loads this library if `CUDA_INJECTION64_PATH` names it. `trace_format.rs` describes
//! its settings and its output.

#![allow(unsafe_code, reason = "CUPTI has a C interface")]

mod records;
mod trace_format;

use std::{
    env,
    error::Error,
    ffi::c_void,
    fs::{self, File},
    io::{BufWriter, Write as _},
    path::Path,
    process, ptr,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

use libloading::Library;

use self::trace_format::{COMPLETE, CUPTI_VARIABLE, FOLDER_VARIABLE};

const BUFFER_BYTES: usize = 8 << 20;
const SUCCESS: u32 = 0;
/// With this flag, CUPTI also delivers the buffers that have unfinished records.
const FORCED_FLUSH: u32 = 1;

type GiveBuffer = unsafe extern "C" fn(*mut *mut u8, *mut usize, *mut usize);
type TakeBuffer = unsafe extern "C" fn(*mut c_void, u32, *mut u8, usize, usize);

/// These functions have the signatures of `cupti_activity.h`.
struct Cupti {
    register_callbacks: unsafe extern "C" fn(GiveBuffer, TakeBuffer) -> u32,
    enable: unsafe extern "C" fn(u32) -> u32,
    timestamp: unsafe extern "C" fn(*mut u64) -> u32,
    next_record: unsafe extern "C" fn(*mut u8, usize, *mut *mut u8) -> u32,
    dropped_records: unsafe extern "C" fn(*mut c_void, u32, *mut usize) -> u32,
    flush: unsafe extern "C" fn(u32) -> u32,
    _library: Library,
}

struct Profiler {
    cupti: Cupti,
    /// Adding this to a time of CUPTI, with wrapping, gives that of the monotonic clock.
    clock_offset: u64,
    trace: Mutex<Trace>,
}

struct Trace {
    file: BufWriter<File>,
    has_lost_records: bool,
}

static PROFILER: OnceLock<Profiler> = OnceLock::new();

impl Cupti {
    fn load() -> Result<Self, Box<dyn Error>> {
        let path = env::var(CUPTI_VARIABLE)?;
        // SAFETY: CUPTI's initializers have no preconditions. Each field has the type of its
        // function, and the struct keeps the library loaded.
        unsafe {
            let library = Library::new(path)?;
            Ok(Self {
                register_callbacks: *library.get(b"cuptiActivityRegisterCallbacks")?,
                enable: *library.get(b"cuptiActivityEnable")?,
                timestamp: *library.get(b"cuptiGetTimestamp")?,
                next_record: *library.get(b"cuptiActivityGetNextRecord")?,
                dropped_records: *library.get(b"cuptiActivityGetNumDroppedRecords")?,
                flush: *library.get(b"cuptiActivityFlushAll")?,
                _library: library,
            })
        }
    }

    fn clock_offset(&self) -> Result<u64, Box<dyn Error>> {
        let mut timestamp = 0;
        let mut now = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: each call writes only to the variable that it is given.
        unsafe {
            check((self.timestamp)(&mut timestamp))?;
            libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut now);
        }
        let monotonic = now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64;
        Ok(monotonic.wrapping_sub(timestamp))
    }
}

impl Profiler {
    fn trace(&self) -> MutexGuard<'_, Trace> {
        self.trace.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn check(status: u32) -> Result<(), Box<dyn Error>> {
    if status == SUCCESS {
        return Ok(());
    }
    Err(format!("CUPTI returned the error {status}").into())
}

/// The driver calls this when it is initialized. It returns 1 for success.
#[unsafe(export_name = "InitializeInjection")]
pub extern "C" fn initialize_injection() -> i32 {
    let Some(folder) = env::var_os(FOLDER_VARIABLE) else {
        return 0;
    };
    let path = Path::new(&folder).join(process::id().to_string());
    if PROFILER.get().is_none()
        && let Err(error) = start(&path)
    {
        // The reader quotes the last line of an incomplete trace.
        let _ = fs::write(path, error.to_string());
        return 0;
    }
    1
}

fn start(path: &Path) -> Result<(), Box<dyn Error>> {
    let trace = Mutex::new(Trace {
        file: BufWriter::new(File::create(path)?),
        has_lost_records: false,
    });
    let cupti = Cupti::load()?;
    let clock_offset = cupti.clock_offset()?;
    let cupti = &PROFILER
        .get_or_init(|| Profiler {
            cupti,
            clock_offset,
            trace,
        })
        .cupti;

    // SAFETY: the callbacks follow CUPTI's contract, and the driver never unloads this library.
    unsafe {
        check((cupti.register_callbacks)(give_buffer, take_buffer))?;
        for kind in records::KINDS {
            check((cupti.enable)(kind))?;
        }
        libc::atexit(finish);
    }
    Ok(())
}

unsafe extern "C" fn give_buffer(buffer: *mut *mut u8, size: *mut usize, max_records: *mut usize) {
    // SAFETY: CUPTI passes three valid pointers. `malloc` gives the alignment of 8 that it needs,
    // and CUPTI takes a null buffer as a refusal.
    unsafe {
        *buffer = libc::malloc(BUFFER_BYTES).cast();
        *size = BUFFER_BYTES;
        *max_records = 0;
    }
}

unsafe extern "C" fn take_buffer(
    context: *mut c_void,
    stream: u32,
    buffer: *mut u8,
    _size: usize,
    filled: usize,
) {
    let Some(profiler) = PROFILER.get() else {
        return;
    };
    let mut trace = profiler.trace();
    let mut record = ptr::null_mut();
    let mut dropped = 0;
    // SAFETY: the buffer comes from `give_buffer`, and CUPTI has written `filled` bytes of records
    // to it. Nothing uses it after it is freed.
    unsafe {
        while (profiler.cupti.next_record)(buffer, filled, &mut record) == SUCCESS {
            let written = records::write(record, profiler.clock_offset, &mut trace.file);
            trace.has_lost_records |= written.is_err();
        }
        (profiler.cupti.dropped_records)(context, stream, &mut dropped);
        libc::free(buffer.cast());
    }
    trace.has_lost_records |= dropped > 0;
}

extern "C" fn finish() {
    let Some(profiler) = PROFILER.get() else {
        return;
    };
    // SAFETY: the call has no preconditions. It runs `take_buffer`, so the trace isn't locked yet.
    let status = unsafe { (profiler.cupti.flush)(FORCED_FLUSH) };

    let mut trace = profiler.trace();
    if status == SUCCESS && !trace.has_lost_records {
        // The reader notices a failed write by the missing mark.
        let _ = writeln!(trace.file, "{COMPLETE}").and_then(|()| trace.file.flush());
    }
}
