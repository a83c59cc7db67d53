//! Finds the available memory on macOS, which has no `/proc`.

use std::{ffi::CStr, ptr};

/// Counts the pages that are free, or that the system can reclaim without compressing or swapping.
pub(super) fn available_bytes() -> Option<usize> {
    let free = sysctl(c"vm.page_free_count")?;
    let file_backed = sysctl(c"vm.page_pageable_external_count").unwrap_or(0);
    let purgeable = sysctl(c"vm.page_purgeable_count").unwrap_or(0);
    Some((free + file_backed + purgeable) * sysctl(c"vm.pagesize")?)
}

pub(super) fn total_bytes() -> Option<usize> {
    sysctl(c"hw.memsize")
}

/// Reads an integer of 32 or 64 bits. Both fit the same buffer, because every Mac is little-endian.
#[allow(unsafe_code, reason = "sysctlbyname is a C function")]
fn sysctl(name: &CStr) -> Option<usize> {
    let mut value = 0_usize;
    let mut size = size_of_val(&value);
    let buffer = (&raw mut value).cast();
    // SAFETY: `name` ends with NUL, the call writes at most `size` bytes to `value`, and it sets nothing.
    let status =
        unsafe { libc::sysctlbyname(name.as_ptr(), buffer, &raw mut size, ptr::null_mut(), 0) };
    (status == 0).then_some(value)
}
