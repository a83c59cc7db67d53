//! Loads the NCCL library at run time, and resolves the functions that weight sync uses.
//!
//! cudarc looks for `libnccl.so`, which only development packages have. The library's own name is `libnccl.so.2`.

use std::{
    ffi::{CStr, c_char, c_int, c_uint, c_void},
    path::PathBuf,
};

use cudarc::nccl::sys::{cudaStream_t, ncclComm_t, ncclDataType_t, ncclResult_t, ncclUniqueId};
use tina_base::device::nvidia_libraries;

use super::NcclError;

pub(super) const NAME: &str = "libnccl.so.2";

/// `ncclConfig_t` as of NCCL 2.14, which introduced it. Later versions read its size and version, and
/// use their defaults for the fields that they have added.
#[repr(C)]
pub(super) struct Config {
    size: usize,
    magic: c_uint,
    version: c_uint,
    blocking: c_int,
    /// NCCL copies these bytes into its next field, for which `c_int::MIN` means undefined.
    padding: c_int,
}

impl Config {
    pub(super) const NONBLOCKING: Self = Self {
        size: size_of::<Self>(),
        magic: 0xcafe_beef,
        version: 21_400,
        blocking: 0,
        padding: c_int::MIN,
    };
}

/// Function pointers with the signatures declared in `nccl.h`.
pub(super) struct NcclLibrary {
    /// The C function `ncclGetUniqueId`.
    pub(super) get_unique_id: unsafe extern "C" fn(*mut ncclUniqueId) -> ncclResult_t,
    /// The C function `ncclCommInitRankConfig`.
    pub(super) comm_init_rank_config: unsafe extern "C" fn(
        *mut ncclComm_t,
        c_int,
        ncclUniqueId,
        c_int,
        *mut Config,
    ) -> ncclResult_t,
    /// The C function `ncclCommGetAsyncError`.
    pub(super) comm_get_async_error:
        unsafe extern "C" fn(ncclComm_t, *mut ncclResult_t) -> ncclResult_t,
    /// The C function `ncclBroadcast`.
    pub(super) broadcast: unsafe extern "C" fn(
        *const c_void,
        *mut c_void,
        usize,
        ncclDataType_t,
        c_int,
        ncclComm_t,
        cudaStream_t,
    ) -> ncclResult_t,
    /// The C function `ncclCommAbort`.
    pub(super) comm_abort: unsafe extern "C" fn(ncclComm_t) -> ncclResult_t,
    /// The C function `ncclGetErrorString`.
    get_error_string: unsafe extern "C" fn(ncclResult_t) -> *const c_char,
}

impl NcclLibrary {
    /// Loads the library. It is never unloaded.
    pub(super) fn open() -> Result<Self, NcclError> {
        let library = nvidia_libraries(&[NAME])
            .find_map(load)
            .ok_or(NcclError::NoLibrary)?;
        let library = Box::leak(Box::new(library));
        // SAFETY: each field's type matches the function's declaration in `nccl.h`, and the library
        // is leaked, so the pointers stay valid.
        unsafe {
            Ok(Self {
                get_unique_id: find(library, "ncclGetUniqueId")?,
                comm_init_rank_config: find(library, "ncclCommInitRankConfig")?,
                comm_get_async_error: find(library, "ncclCommGetAsyncError")?,
                broadcast: find(library, "ncclBroadcast")?,
                comm_abort: find(library, "ncclCommAbort")?,
                get_error_string: find(library, "ncclGetErrorString")?,
            })
        }
    }

    /// Converts the result code of an NCCL function into an error. A call that is still in progress
    /// hasn't failed.
    pub(super) fn check(
        &self,
        result: ncclResult_t,
        function: &'static str,
    ) -> Result<(), NcclError> {
        if matches!(
            result,
            ncclResult_t::ncclSuccess | ncclResult_t::ncclInProgress
        ) {
            return Ok(());
        }
        // SAFETY: `ncclGetErrorString` returns a static, NUL-terminated string for every result
        // code.
        let text = unsafe { CStr::from_ptr((self.get_error_string)(result)) };
        let message = text.to_string_lossy().into_owned();
        Err(NcclError::Call { function, message })
    }
}

fn load(place: PathBuf) -> Option<libloading::Library> {
    // SAFETY: the path names NCCL, whose initialization and termination routines have no
    // preconditions.
    unsafe { libloading::Library::new(place) }.ok()
}

/// # Safety
/// `F` must be the function pointer type of the symbol `name`, and the pointer must not outlive
/// `library`.
unsafe fn find<F: Copy>(library: &libloading::Library, name: &'static str) -> Result<F, NcclError> {
    // SAFETY: `F` is the function pointer type of the symbol `name`, as this function's contract
    // requires.
    let function = unsafe { library.get::<F>(name) };
    function
        .map(|function| *function)
        .map_err(|source| NcclError::NoSymbol { name, source })
}
