//! CUPTI's activity records. They are declared here, so that building needs no CUDA toolkit.
//!
//! Each struct is the beginning of a record, which is the same in CUDA 12 and 13.

use std::{
    ffi::{CStr, c_char},
    io::{self, Write},
};

const MEMCPY: u32 = 1;
const MEMSET: u32 = 2;
const CONCURRENT_KERNEL: u32 = 10;
pub(crate) const KINDS: [u32; 3] = [MEMCPY, MEMSET, CONCURRENT_KERNEL];

/// All three kinds of record begin like this.
#[repr(C)]
struct Activity {
    kind: u32,
    /// In a copy, this is a `CUpti_ActivityMemcpyKind`.
    direction: u8,
    _sizes: u64,
    start: u64,
    end: u64,
}

/// This is `CUpti_ActivityKernel9`, or a later version.
#[repr(C)]
struct Kernel {
    _activity: Activity,
    _completed: u64,
    _device_context_and_stream: [u32; 3],
    grid: [i32; 3],
    _block: [i32; 3],
    _memory_and_correlation: [u32; 5],
    _grid_id: i64,
    name: *const c_char,
    _reserved_queued_and_submitted: [u64; 3],
    _launch_type_and_shared_memory: [u32; 2],
    /// This is 0 outside of a graph.
    graph_node: u64,
}

/// Writes a record as a line of the trace.
///
/// # Safety
/// `record` must point to an activity record of one of [`KINDS`].
pub(crate) unsafe fn write(
    record: *const u8,
    clock_offset: u64,
    trace: &mut impl Write,
) -> io::Result<()> {
    // SAFETY: these records begin like `Activity`, and CUPTI aligns them to 8 bytes.
    let activity = unsafe { &*record.cast::<Activity>() };
    // Work that was unfinished when the process exited has no times.
    if activity.start == 0 || activity.end < activity.start {
        return Ok(());
    }
    let start = activity.start.wrapping_add(clock_offset);
    let end = activity.end.wrapping_add(clock_offset);

    if activity.kind != CONCURRENT_KERNEL {
        let name = match (activity.kind, activity.direction) {
            (MEMSET, _) => "memset",
            (_, 1) => "copy to the GPU",
            (_, 2) => "copy to the host",
            _ => "copy on the GPU",
        };
        return writeln!(trace, "{start}\t{end}\t\t\t{name}");
    }

    // SAFETY: the record is a kernel's, whose name is a C string that CUPTI keeps.
    let (kernel, name) = unsafe {
        let kernel = &*record.cast::<Kernel>();
        (kernel, CStr::from_ptr(kernel.name).to_string_lossy())
    };
    let launch = if kernel.graph_node == 0 {
        "direct"
    } else {
        "graph"
    };
    let [x, y, z] = kernel.grid;
    writeln!(trace, "{start}\t{end}\t{launch}\t{x}x{y}x{z}\t{name}")
}
