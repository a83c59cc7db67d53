//! Loads the NCCL library at run time, and resolves the functions that weight sync uses.
//!
//! cudarc looks for `libnccl.so`, which only development packages have. The library's own name is `libnccl.so.2`.

use std::{
    ffi::{CStr, OsStr, c_char, c_int, c_void},
    path::PathBuf,
};

use cudarc::nccl::sys::{cudaStream_t, ncclComm_t, ncclDataType_t, ncclResult_t, ncclUniqueId};

/// The library's file name, and its path inside Python's `site-packages`.
const NAME: &str = "libnccl.so.2";
const IN_PACKAGES: &str = "nvidia/nccl/lib/libnccl.so.2";

/// Function pointers with the signatures declared in `nccl.h`.
pub(super) struct NcclLibrary {
    /// The C function `ncclGetUniqueId`.
    pub(super) get_unique_id: unsafe extern "C" fn(*mut ncclUniqueId) -> ncclResult_t,
    /// The C function `ncclCommInitRank`.
    pub(super) comm_init_rank:
        unsafe extern "C" fn(*mut ncclComm_t, c_int, ncclUniqueId, c_int) -> ncclResult_t,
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
    /// Loads the library from the system's search path, or else from Python's packages. It is never
    /// unloaded.
    pub(super) fn open() -> Result<Self, String> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let places = std::iter::once(PathBuf::from(NAME)).chain(in_packages(&path));
        let library = places.filter_map(load).next().ok_or_else(|| {
            format!(
                "NCCL ({NAME}) was not found: run `pip install nvidia-nccl-cu12` in the \
                 environment whose `python` is on PATH"
            )
        })?;
        let library = Box::leak(Box::new(library));
        // SAFETY: each field's type matches the function's declaration in `nccl.h`, and the library
        // is leaked, so the pointers stay valid.
        unsafe {
            Ok(Self {
                get_unique_id: find(library, "ncclGetUniqueId")?,
                comm_init_rank: find(library, "ncclCommInitRank")?,
                broadcast: find(library, "ncclBroadcast")?,
                comm_abort: find(library, "ncclCommAbort")?,
                get_error_string: find(library, "ncclGetErrorString")?,
            })
        }
    }

    /// Converts an NCCL result code into an error message that starts with `what`.
    pub(super) fn check(&self, result: ncclResult_t, what: &str) -> Result<(), String> {
        if result == ncclResult_t::ncclSuccess {
            return Ok(());
        }
        // SAFETY: `ncclGetErrorString` returns a static, NUL-terminated string for every result
        // code.
        let text = unsafe { CStr::from_ptr((self.get_error_string)(result)) };
        Err(format!("{what}: {}", text.to_string_lossy()))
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
unsafe fn find<F: Copy>(library: &libloading::Library, name: &str) -> Result<F, String> {
    // SAFETY: `F` is the function pointer type of the symbol `name`, as this function's contract
    // requires.
    let function = unsafe { library.get::<F>(name) };
    function
        .map(|function| *function)
        .map_err(|error| format!("the NCCL library {NAME} has no symbol {name}: {error}"))
}

/// Returns the NCCL libraries installed in the Python environments whose `bin` directory is on
/// `path`.
fn in_packages(path: &OsStr) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for programs in std::env::split_paths(path) {
        let libraries = programs.parent().map(|folder| folder.join("lib"));
        let versions = libraries.and_then(|folder| std::fs::read_dir(folder).ok());
        for version in versions.into_iter().flatten().flatten() {
            for packages in ["site-packages", "dist-packages"] {
                found.push(version.path().join(packages).join(IN_PACKAGES));
            }
        }
    }
    found.retain(|library| library.exists());
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nccl_is_found_in_the_environment_on_path() {
        let folder = tempfile::tempdir().unwrap();
        let packages = folder.path().join("lib/python3.12/site-packages");
        let library = packages.join(IN_PACKAGES);
        std::fs::create_dir_all(library.parent().unwrap()).unwrap();
        std::fs::write(&library, "").unwrap();
        let path = std::env::join_paths(["/nowhere".into(), folder.path().join("bin")]).unwrap();
        assert_eq!(in_packages(&path), [library]);
    }
}
