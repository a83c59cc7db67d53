//! Bindings for the cuBLASLt functions that matmuls need, under the names that cudarc uses.
//!
//! cudarc's own bindings use the first cuBLASLt that the system finds, even if it is incompatible
//! with the driver. The bindings here use the copy that the `libraries` module has chosen.

use std::{ffi::c_void, ptr, sync::OnceLock};

use cudarc::cublaslt::{result::CublasError, sys::*};
use libloading::Library;

/// The loaded cuBLASLt library and its version.
pub(crate) static CHOSEN: OnceLock<(Library, usize)> = OnceLock::new();

/// Looks up a function in the loaded library.
///
/// # Safety
/// `F` must be a function pointer with the signature that the C header declares for `name`.
unsafe fn find<F: Copy>(name: &str) -> Result<F, CublasError> {
    let missing = CublasError(cublasStatus_t::CUBLAS_STATUS_NOT_INITIALIZED);
    let (library, _) = CHOSEN.get().ok_or(missing)?;
    // SAFETY: `F` has the symbol's C signature, and the library is never unloaded from `CHOSEN`.
    let found = unsafe { library.get::<F>(name.as_bytes()) };
    found.map(|function| *function).map_err(|_| missing)
}

/// Declares unsafe wrappers for cuBLASLt functions.
macro_rules! functions {
    ($($name:ident = $symbol:ident($($argument:ident: $type:ty),*);)*) => {$(
        pub(crate) unsafe fn $name($($argument: $type),*) -> Result<(), CublasError> {
            // SAFETY: the signature is that of `cublasLt.h`, and callers of this unsafe wrapper
            // must pass live handles and valid pointers.
            unsafe {
                let function: unsafe extern "C" fn($($type),*) -> cublasStatus_t = find(stringify!($symbol))?;
                function($($argument),*).result()
            }
        }
    )*};
}

/// Declares wrappers for cuBLASLt functions that return a new handle through their first parameter.
macro_rules! constructors {
    ($($name:ident = $symbol:ident($($argument:ident: $type:ty),*) -> $created:ty;)*) => {$(
        pub(crate) fn $name($($argument: $type),*) -> Result<$created, CublasError> {
            let mut created = ptr::null_mut();
            // SAFETY: the signature is that of `cublasLt.h`, and the function writes only one
            // pointer, to `created`.
            unsafe {
                let function: unsafe extern "C" fn(*mut $created, $($type),*) -> cublasStatus_t =
                    find(stringify!($symbol))?;
                function(&mut created, $($argument),*).result()?;
            }
            Ok(created)
        }
    )*};
}

type Handle = cublasLtHandle_t;
type MatmulDesc = cublasLtMatmulDesc_t;
type Layout = cublasLtMatrixLayout_t;
type Preference = cublasLtMatmulPreference_t;
type Algorithm = *const cublasLtMatmulAlgo_t;
type HeuristicResults = *mut cublasLtMatmulHeuristicResult_t;
type Value = *const c_void;

constructors! {
    create_handle = cublasLtCreate() -> Handle;
    create_matmul_desc = cublasLtMatmulDescCreate(compute: cublasComputeType_t, scale: cudaDataType_t) -> MatmulDesc;
    create_matrix_layout = cublasLtMatrixLayoutCreate(
        kind: cudaDataType, rows: u64, columns: u64, stride: i64
    ) -> Layout;
    create_matmul_pref = cublasLtMatmulPreferenceCreate() -> Preference;
}

functions! {
    destroy_handle = cublasLtDestroy(handle: Handle);
    destroy_matmul_desc = cublasLtMatmulDescDestroy(descriptor: MatmulDesc);
    destroy_matrix_layout = cublasLtMatrixLayoutDestroy(layout: Layout);
    destroy_matmul_pref = cublasLtMatmulPreferenceDestroy(preference: Preference);
    set_matmul_desc_attribute = cublasLtMatmulDescSetAttribute(
        descriptor: MatmulDesc, attribute: cublasLtMatmulDescAttributes_t, value: Value, size: usize
    );
    set_matmul_pref_attribute = cublasLtMatmulPreferenceSetAttribute(
        preference: Preference, attribute: cublasLtMatmulPreferenceAttributes_t, value: Value, size: usize
    );
    find_algorithms = cublasLtMatmulAlgoGetHeuristic(
        handle: Handle, descriptor: MatmulDesc, a: Layout, b: Layout, c: Layout, d: Layout, preference: Preference,
        wanted: i32, results: HeuristicResults, found: *mut i32
    );
    check_algorithm = cublasLtMatmulAlgoCheck(
        handle: Handle, descriptor: MatmulDesc, a: Layout, b: Layout, c: Layout, d: Layout, algorithm: Algorithm,
        heuristic: HeuristicResults
    );
    matmul = cublasLtMatmul(
        handle: Handle, descriptor: MatmulDesc, alpha: Value, a: Value, a_layout: Layout, b: Value, b_layout: Layout, beta: Value,
        c: Value, c_layout: Layout, d: *mut c_void, d_layout: Layout, algorithm: Algorithm, workspace: *mut c_void,
        workspace_size: usize, stream: cudaStream_t
    );
}
