//! Allocates large vectors in huge pages, if the system supports them. A decoding step reads every
//! weight and writes every logit once, so with 4 KiB pages it would incur a TLB miss for each page.

#[cfg(target_os = "linux")]
use std::ffi::{c_int, c_void};
use std::{
    alloc::{Layout, alloc_zeroed, handle_alloc_error},
    mem::MaybeUninit,
    ops::Range,
};

use crate::task_size::for_each_range;

const HUGE: usize = 2 << 20;
/// One thread zeroes fewer bytes in the time that it takes to start the others.
const PARALLEL_ZEROING_BYTES: usize = 64 << 10;
/// The allocator returns untouched pages of zeros only up to this alignment.
const MALLOC_ALIGNMENT: usize = 16;

#[cfg(target_os = "linux")]
unsafe extern "C" {
    /// The system call madvise(2), which the standard library links.
    fn madvise(at: *mut c_void, bytes: usize, advice: c_int) -> c_int;
}
/// The `madvise` flag that requests huge pages. Its value is the same on every Linux architecture
/// that Rust's standard library supports.
#[cfg(target_os = "linux")]
const MADV_HUGEPAGE: c_int = 14;

/// Returns a vector of `len` copies of `value`, with no spare capacity.
pub fn filled<T: Copy>(value: T, len: usize) -> Vec<T> {
    let mut new = Vec::with_capacity(len);
    advise(new.spare_capacity_mut().as_mut_ptr_range());
    new.resize(len, value);
    new
}

/// Marks numeric types whose zero value is represented by all-zero bytes.
///
/// # Safety
/// All-zero bytes must be a valid value of the type.
pub unsafe trait ZeroBytes: Copy + Send {}

// SAFETY: all-zero bytes are the f32 value 0.0.
unsafe impl ZeroBytes for f32 {}
// SAFETY: all-zero bytes are the bf16 value 0.0.
unsafe impl ZeroBytes for half::bf16 {}
// SAFETY: all-zero bytes are the f16 value 0.0.
unsafe impl ZeroBytes for half::f16 {}

/// Returns a vector of `len` zeros, with no spare capacity. The operating system zeroes large
/// allocations lazily, on the first write to each page. The threads that compute the values
/// therefore share that work, whereas [`filled`] writes everything on one thread.
pub fn zeros<T: ZeroBytes>(len: usize) -> Vec<T> {
    let Ok(layout) = Layout::array::<T>(len) else {
        handle_alloc_error(Layout::new::<T>())
    };
    if layout.size() == 0 {
        return Vec::new();
    }
    if layout.align() > MALLOC_ALIGNMENT {
        // `alloc_zeroed` would write the zeros itself, and so get small pages before the advice.
        // SAFETY: all-zero bytes are a valid `T`.
        return filled(unsafe { std::mem::zeroed() }, len);
    }
    // SAFETY: the layout is non-empty and matches a vector of `len` values, and all-zero bytes are
    // a valid `T`.
    let mut new = unsafe {
        let start = alloc_zeroed(layout);
        if start.is_null() {
            handle_alloc_error(layout);
        }
        Vec::from_raw_parts(start.cast::<T>(), len, len)
    };
    advise(new.as_mut_ptr_range());
    new
}

/// Resizes `buffer` to `n` elements with unspecified values. If it has to grow, it gets no spare
/// capacity.
#[track_caller]
pub fn resize_buffer<T: ZeroBytes>(buffer: &mut Vec<T>, n: usize) {
    if buffer.capacity() < n {
        // The old memory is freed first, and its values are not copied.
        *buffer = Vec::new();
        *buffer = zeros(n);
    }
    let before = buffer.len();
    if n <= before {
        buffer.truncate(n);
        return;
    }
    append_zeros(buffer, n - before);
}

/// Does the same as [`zeros`] for a vector that is soon freed again. The allocator recycles such
/// memory, and would zero it on one thread.
#[track_caller]
pub fn temporary_zeros<T: ZeroBytes>(len: usize) -> Vec<T> {
    let mut new = Vec::with_capacity(len);
    append_zeros(&mut new, len);
    new
}

/// Fills `count` elements of the spare capacity with zeros, on all threads if there are many.
#[track_caller]
fn append_zeros<T: ZeroBytes>(buffer: &mut Vec<T>, count: usize) {
    // SAFETY: the pointer is valid for the slice's length.
    let zero =
        |part: &mut [MaybeUninit<T>]| unsafe { part.as_mut_ptr().write_bytes(0, part.len()) };
    let spare = &mut buffer.spare_capacity_mut()[..count];
    if size_of_val(spare) < PARALLEL_ZEROING_BYTES {
        zero(spare);
    } else {
        for_each_range(spare, |_, part| zero(part));
    }
    // SAFETY: the new elements are all-zero bytes, which are a valid `T`.
    unsafe { buffer.set_len(buffer.len() + count) };
}

/// Requests transparent huge pages for memory that hasn't been written yet. Systems without them
/// ignore this.
fn advise<T>(bytes: Range<*mut T>) {
    let first = bytes.start.addr().next_multiple_of(HUGE);
    let end = bytes.end.addr() / HUGE * HUGE;
    #[cfg(target_os = "linux")]
    if first < end {
        let at = bytes.start.with_addr(first).cast();
        // SAFETY: the pages lie inside the vector's allocation, and this advice doesn't change
        // their contents.
        unsafe { madvise(at, end - first, MADV_HUGEPAGE) };
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (first, end);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vector_of_any_size_holds_its_values() {
        for len in [0, 3, HUGE / 8, HUGE + 5] {
            assert_eq!(filled(7u32, len), vec![7u32; len]);
            assert_eq!(zeros::<f32>(len), vec![0.0; len]);
            assert_eq!(temporary_zeros::<f32>(len), vec![0.0; len]);
        }
    }
}
