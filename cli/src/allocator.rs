//! Configures glibc's allocator for the processes that train and sample.

use tina_base::device::DeviceName;

/// Makes each training step reuse the memory that the previous one has freed.
///
/// By default each thread allocates from its own arena, and can't use what is free in another.
/// Steps run on whichever blocking thread is idle, so the process would grow by a step's buffers
/// for each of these threads.
///
/// Once a GPU has the model, the only large buffers on the host are adapters and gradients, whose
/// sizes never change. Faulting in new pages for them takes four times as long as copying them, so
/// they come from the heap too.
///
/// This must be called before any thread starts.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code, reason = "mallopt is a C function")]
pub(crate) fn reuse_freed_memory(device: DeviceName) {
    use std::env;

    /// Smaller buffers come from the heap, whose pages the kernel needn't clear again.
    const MMAP_THRESHOLD_BYTES: i32 = 32 << 20;
    /// Up to this much free memory at the end of the heap is kept for the next step.
    const TRIM_THRESHOLD_BYTES: i32 = 256 << 20;

    // The user's own settings take precedence.
    if env::var("GLIBC_TUNABLES").is_ok_and(|tunables| tunables.contains("glibc.malloc.")) {
        return;
    }

    let mut settings = vec![
        ("MALLOC_ARENA_MAX", libc::M_ARENA_MAX, 1),
        (
            "MALLOC_MMAP_THRESHOLD_",
            libc::M_MMAP_THRESHOLD,
            MMAP_THRESHOLD_BYTES,
        ),
    ];
    let mut trim_threshold = TRIM_THRESHOLD_BYTES;
    if device.is_gpu() && env::var_os("MALLOC_MMAP_THRESHOLD_").is_none() {
        settings.push(("MALLOC_MMAP_MAX_", libc::M_MMAP_MAX, 0));
        trim_threshold = i32::MAX;
    }
    settings.push((
        "MALLOC_TRIM_THRESHOLD_",
        libc::M_TRIM_THRESHOLD,
        trim_threshold,
    ));

    for (variable, parameter, value) in settings {
        if env::var_os(variable).is_none() {
            // SAFETY: `mallopt` takes only integers, and no other thread is allocating yet.
            unsafe { libc::mallopt(parameter, value) };
        }
    }
}

/// Other allocators keep their defaults.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn reuse_freed_memory(_device: DeviceName) {}
