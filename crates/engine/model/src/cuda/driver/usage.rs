//! Measures the memory in use on a GPU.

use cudarc::driver::sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_INTEGRATED;

use super::Gpu;

impl Gpu {
    /// Returns the bytes that all processes use. Unlike [`Gpu::free_bytes`], this neither waits for the
    /// stream nor empties the pool. A GPU that shares the host's memory would count the page cache, so
    /// it has no such figure.
    pub(crate) fn used_bytes(&self) -> Option<u64> {
        let context = self.stream().ok()?.context();
        if context.attribute(CU_DEVICE_ATTRIBUTE_INTEGRATED).ok()? != 0 {
            return None;
        }
        let (free, total) = context.mem_get_info().ok()?;
        Some(total.saturating_sub(free) as u64)
    }
}
