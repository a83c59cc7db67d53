//! The calls to cuBLASLt for one matmul shape: finding algorithms, checking one, and running it.
//!
//! cuBLASLt is column-major, so it computes `yᵀ = W xᵀ`.

use std::ffi::c_void;

use cudarc::{
    cublaslt::{result::CublasError, sys},
    driver::CudaStream,
};

use crate::cuda::{
    driver::cublaslt as result,
    ops::matmul::{MatmulOperands, MatmulShape, OutputMode},
};
use tina_model_files::Result;

/// The workspace size in bytes that NVIDIA recommends for Hopper, and that PyTorch uses there.
pub(crate) const WORKSPACE: usize = 32 << 20;
/// The number of algorithms that one query asks the heuristic for.
const MAX_CANDIDATES: usize = 8;

#[derive(Debug)]
pub(crate) struct Handle(sys::cublasLtHandle_t);

// SAFETY: a cuBLASLt handle isn't tied to a thread, and this struct owns it.
unsafe impl Send for Handle {}

impl Handle {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self(result::create_handle()?))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // SAFETY: this struct owns the handle, which is never used after this call.
        let _ = unsafe { result::destroy_handle(self.0) };
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Algorithm([u64; 8]);

impl Algorithm {
    fn raw(self) -> sys::cublasLtMatmulAlgo_t {
        sys::cublasLtMatmulAlgo_t { data: self.0 }
    }
}

/// A matmul shape in cuBLASLt's terms.
#[derive(Debug)]
pub(crate) struct MatmulDescriptor {
    descriptor: sys::cublasLtMatmulDesc_t,
    /// The layouts of W, x and y.
    layouts: [sys::cublasLtMatrixLayout_t; 3],
    pub(crate) shape: MatmulShape,
}

// SAFETY: cuBLASLt's descriptors aren't tied to a thread, and this struct owns them.
unsafe impl Send for MatmulDescriptor {}

impl MatmulDescriptor {
    pub(crate) fn new(shape: MatmulShape) -> Result<Self> {
        use sys::{
            cublasLtMatmulDescAttributes_t::{
                CUBLASLT_MATMUL_DESC_TRANSA, CUBLASLT_MATMUL_DESC_TRANSB,
            },
            cudaDataType_t::{CUDA_R_16BF, CUDA_R_32F},
        };
        let MatmulShape {
            rows,
            in_features,
            out_features,
            ..
        } = shape;
        let (strides, transposed) = (shape.strides, shape.transposed);
        let layout = |kind, rows: usize, columns: usize, stride: usize| {
            result::create_matrix_layout(kind, rows as u64, columns as u64, stride as i64)
        };
        let y_layout = match shape.out {
            OutputMode::Bf16 | OutputMode::AccumulateBf16 => CUDA_R_16BF,
            OutputMode::F32 | OutputMode::AccumulateF32 => CUDA_R_32F,
        };
        let factor = |rows: usize, transposed: bool, stride: usize| {
            let [rows, columns] = if transposed {
                [rows, in_features]
            } else {
                [in_features, rows]
            };
            layout(CUDA_R_16BF, rows, columns, stride)
        };
        let descriptor =
            result::create_matmul_desc(sys::cublasComputeType_t::CUBLAS_COMPUTE_32F, CUDA_R_32F)?;
        let described = Self {
            descriptor,
            layouts: [
                factor(out_features, transposed[0], strides[0])?,
                factor(rows, transposed[1], strides[1])?,
                layout(y_layout, out_features, rows, strides[2])?,
            ],
            shape,
        };
        for (attribute, value) in [
            (CUBLASLT_MATMUL_DESC_TRANSA, &u32::from(!transposed[0])),
            (CUBLASLT_MATMUL_DESC_TRANSB, &u32::from(transposed[1])),
        ] {
            let value = std::ptr::from_ref(value).cast::<c_void>();
            // SAFETY: the descriptor is live, and both attributes are 4-byte integers, as `value`
            // is.
            unsafe { result::set_matmul_desc_attribute(descriptor, attribute, value, 4) }?;
        }
        Ok(described)
    }

    /// Returns the algorithms that need at most `workspace` bytes, the best first. There may be none.
    ///
    /// Gradients needn't be batch-invariant, and LoRA's are too thin to fill a GPU, so the backward pass
    /// may use split-K. Its parts are added in f32 by a second kernel, whose order is fixed.
    pub(crate) fn find_algorithms(
        &self,
        handle: &Handle,
        workspace: usize,
    ) -> Result<Vec<Algorithm>> {
        use sys::cublasLtMatmulPreferenceAttributes_t::{
            CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES, CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES,
            CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_B_BYTES, CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_C_BYTES,
            CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_D_BYTES, CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK,
        };
        let workspace = workspace as u64;
        let reductions = if self.shape.transposed[0] {
            sys::cublasLtReductionScheme_t::CUBLASLT_REDUCTION_SCHEME_COMPUTE_TYPE as u64
        } else {
            0
        };
        // Submatrices start at multiples of 8 columns, so only 16-byte alignment is guaranteed.
        let preferences = [
            (CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES, workspace, 8),
            (CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK, reductions, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_B_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_C_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_D_BYTES, 16, 4),
        ];
        let mut choices = [empty_heuristic(); MAX_CANDIDATES];
        let mut count = 0;
        let [w_layout, x_layout, y_layout] = self.layouts;
        // SAFETY: each attribute has the given size (on little-endian machines the first 4 bytes of
        // a `u64` are its `u32` value), `choices` has room for all results, and `preference` isn't
        // used after it is destroyed.
        let found = unsafe {
            let preference = result::create_matmul_pref()?;
            let configured = preferences.iter().try_for_each(|(attribute, value, size)| {
                let value = std::ptr::from_ref(value).cast::<c_void>();
                result::set_matmul_pref_attribute(preference, *attribute, value, *size)
            });
            let found = configured.and_then(|()| {
                result::find_algorithms(
                    handle.0,
                    self.descriptor,
                    w_layout,
                    x_layout,
                    y_layout,
                    y_layout,
                    preference,
                    MAX_CANDIDATES as i32,
                    choices.as_mut_ptr(),
                    &mut count,
                )
            });
            result::destroy_matmul_pref(preference)?;
            found
        };
        if found
            == Err(CublasError(
                sys::cublasStatus_t::CUBLAS_STATUS_NOT_SUPPORTED,
            ))
        {
            return Ok(Vec::new());
        }
        found?;

        let choices = choices.iter().take(count as usize);
        let usable = choices.filter(|choice| choice.state.result().is_ok());
        Ok(usable.map(|choice| Algorithm(choice.algo.data)).collect())
    }

    /// Returns the workspace bytes that an algorithm needs for this shape, or `None` if it doesn't
    /// support the shape. An algorithm that passes this check may still fail when it runs.
    pub(crate) fn check(&self, handle: &Handle, algorithm: Algorithm) -> Option<usize> {
        let [w_layout, x_layout, y_layout] = self.layouts;
        let mut found = empty_heuristic();
        // SAFETY: the descriptor and layouts are live, and the call writes only one result, to
        // `found`.
        let checked = unsafe {
            result::check_algorithm(
                handle.0,
                self.descriptor,
                w_layout,
                x_layout,
                y_layout,
                y_layout,
                &algorithm.raw(),
                &mut found,
            )
        };
        (checked.is_ok() && found.workspaceSize <= WORKSPACE).then_some(found.workspaceSize)
    }

    /// Launches the matmul. `workspace` is the address of [`WORKSPACE`] bytes, or 0 if the algorithm
    /// needs none.
    pub(crate) fn launch(
        &self,
        handle: &Handle,
        stream: &CudaStream,
        algorithm: Algorithm,
        workspace: u64,
        operands: MatmulOperands,
    ) -> Result<()> {
        let adds = matches!(
            self.shape.out,
            OutputMode::AccumulateF32 | OutputMode::AccumulateBf16
        );
        let beta = if adds { 1f32 } else { 0.0 };
        let c = if adds { operands.residual } else { operands.y };
        let number = |x: &f32| std::ptr::from_ref(x).cast::<c_void>();
        let [w_layout, x_layout, y_layout] = self.layouts;
        // SAFETY: the layouts describe the operands, whose addresses point into live `Buffer`s, and
        // the workspace has the size that is passed.
        let launched = unsafe {
            result::matmul(
                handle.0,
                self.descriptor,
                number(&operands.scale),
                operands.w as *const c_void,
                w_layout,
                operands.x as *const c_void,
                x_layout,
                number(&beta),
                c as *const c_void,
                y_layout,
                operands.y as *mut c_void,
                y_layout,
                &algorithm.raw(),
                workspace as *mut c_void,
                if workspace == 0 { 0 } else { WORKSPACE },
                stream.cu_stream().cast(),
            )
        };
        Ok(launched?)
    }
}

/// Creates a heuristic result in the state "not supported", for cuBLASLt to overwrite.
fn empty_heuristic() -> sys::cublasLtMatmulHeuristicResult_t {
    sys::cublasLtMatmulHeuristicResult_t {
        algo: sys::cublasLtMatmulAlgo_t { data: [0; 8] },
        workspaceSize: 0,
        state: sys::cublasStatus_t::CUBLAS_STATUS_NOT_SUPPORTED,
        wavesCount: 0.0,
        reserved: [0; 4],
    }
}

impl Drop for MatmulDescriptor {
    fn drop(&mut self) {
        // SAFETY: this struct owns its descriptor and layouts, and destroys each of them once.
        unsafe {
            let _ = result::destroy_matmul_desc(self.descriptor);
            for layout in self.layouts {
                let _ = result::destroy_matrix_layout(layout);
            }
        }
    }
}
