//! Matmuls (GEMM) `y = x Wᵀ` with cuBLASLt, in bf16 with f32 accumulation. The backward pass also
//! uses transposed operands.
//!
//! cuBLASLt is column-major, so it computes `yᵀ = W xᵀ`. The chosen algorithm is cached for each
//! shape.

use std::{
    collections::{HashMap, hash_map::Entry},
    ffi::c_void,
};

use cudarc::cublaslt::{result::CublasError, sys};

use half::bf16;

use super::{
    MATMUL, cublaslt as result,
    gpu::{Buffer, Gpu, resize_buffer},
};
use tina_model_files::Result;

/// The dtype of a matmul's output, and whether the result is accumulated into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum OutputMode {
    /// The result is rounded to bf16.
    Bf16,
    F32,
    /// The result is f32, and is added to the existing values.
    AccumulateF32,
    /// The result is added to the existing values in bf16.
    AccumulateBf16,
}

impl OutputMode {
    /// The size of one output element in bytes.
    pub(super) fn size(self) -> usize {
        match self {
            Self::Bf16 | Self::AccumulateBf16 => size_of::<bf16>(),
            Self::F32 | Self::AccumulateF32 => size_of::<f32>(),
        }
    }
}

/// The shape of a matmul with x `[rows, in_features]`, W `[out_features, in_features]` and y `[rows, out_features]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct MatmulShape {
    pub(super) rows: usize,
    pub(super) in_features: usize,
    pub(super) out_features: usize,
    /// The row strides (leading dimensions) of W, x and y.
    pub(super) strides: [usize; 3],
    /// Whether W is stored as `[in_features, out_features]`, and x as `[in_features, rows]`.
    pub(super) transposed: [bool; 2],
    pub(super) out: OutputMode,
}

/// The GPU addresses of a matmul's matrices.
#[derive(Clone, Copy, Debug)]
pub(super) struct MatmulOperands {
    pub(super) w: u64,
    pub(super) x: u64,
    /// x Wᵀ is multiplied by this factor (alpha in BLAS).
    pub(super) scale: f32,
    /// The matrix to which the result is added (C in BLAS). It has the layout of y, and may be y
    /// itself.
    pub(super) residual: u64,
    pub(super) y: u64,
}

impl MatmulOperands {
    /// Creates operands with a scale of 1 that accumulate into y itself.
    pub(super) fn new(w: u64, x: u64, y: u64) -> Self {
        Self {
            w,
            x,
            scale: 1.0,
            residual: y,
            y,
        }
    }
}

/// The maximum number of cached matmul plans. A limit is needed because training passes can have
/// any number of rows, and each row count has its own plan.
const MAX_PLANS: usize = 4096;

/// The row count (a large decode batch) for which the cuBLASLt algorithm of a weight matrix is
/// chosen. All forward matmuls with that matrix use the same algorithm. One chosen for more rows
/// would have larger tiles, so too few thread blocks would read the weights during decoding.
const TYPICAL_ROWS: usize = 256;
/// When an algorithm is chosen, large row counts are rounded up to a multiple of `ROW_BUCKET`.
/// Otherwise almost every pass would query cuBLASLt's heuristic.
const ROW_BUCKET: usize = 128;
/// The workspace size in bytes, for shapes that have no algorithm without a workspace.
const WORKSPACE: usize = 32 << 20;
/// On GPUs with these compute capabilities, all cuBLASLt algorithms accumulate in the same order.
/// On other GPUs an algorithm may split the reduction within a thread block.
const ONE_ORDER: [(i32, i32); 2] = [(9, 0), (10, 0)];

/// A cuBLASLt handle with a cache of matmul plans.
#[derive(Debug)]
pub(super) struct Matmuls {
    handle: sys::cublasLtHandle_t,
    plans: HashMap<MatmulShape, MatmulPlan>,
    /// Algorithms that are shared across row counts, keyed by the shape for which they were chosen.
    algorithms: HashMap<MatmulShape, Algorithm>,
    one_order: bool,
    /// The buffer into which a quantized matrix is dequantized to bf16.
    pub(super) dequantized: Option<Buffer<bf16>>,
    /// cuBLASLt's scratch memory. It is allocated only once, because CUDA graphs capture its
    /// address.
    workspace: Option<Buffer<u8>>,
}

// SAFETY: cuBLASLt handles and descriptors aren't tied to a thread, and this struct owns them.
unsafe impl Send for Matmuls {}

#[derive(Debug)]
struct MatmulPlan {
    descriptor: sys::cublasLtMatmulDesc_t,
    /// The layouts of W, x and y.
    layouts: [sys::cublasLtMatrixLayout_t; 3],
    algorithm: Algorithm,
}

#[derive(Clone, Copy, Debug)]
struct Algorithm {
    number: sys::cublasLtMatmulAlgo_t,
    /// The workspace size that the algorithm needs, in bytes.
    workspace: usize,
}

impl Matmuls {
    pub(super) fn new(gpu: &Gpu) -> Result<Self> {
        gpu.stream()?;
        Ok(Self {
            handle: result::create_handle()?,
            plans: HashMap::new(),
            algorithms: HashMap::new(),
            one_order: ONE_ORDER.contains(&gpu.capability()?),
            dequantized: None,
            workspace: None,
        })
    }

    /// Clears the cache of matmul plans if it is full. Call this method only between passes,
    /// because capturing a CUDA graph needs the plans that the decode step has just used.
    pub(super) fn clear_plans_if_full(&mut self) {
        if self.plans.len() >= MAX_PLANS {
            self.plans.clear();
        }
    }

    pub(super) fn run(
        &mut self,
        gpu: &Gpu,
        shape: MatmulShape,
        operands: MatmulOperands,
    ) -> Result<()> {
        let stream = gpu.stream()?.cu_stream();
        if !self.plans.contains_key(&shape) {
            let plan = self.plan(shape)?;
            self.plans.insert(shape, plan);
        }
        let plan = &self.plans[&shape];
        let workspace = match plan.algorithm.workspace {
            0 => 0,
            _ => resize_buffer(gpu, &mut self.workspace, WORKSPACE)?,
        };
        let adds = matches!(
            shape.out,
            OutputMode::AccumulateF32 | OutputMode::AccumulateBf16
        );
        let beta = if adds { 1f32 } else { 0.0 };
        let c = if adds { operands.residual } else { operands.y };
        let number = |x: &f32| std::ptr::from_ref(x).cast::<c_void>();
        let [w_layout, x_layout, y_layout] = plan.layouts;
        // SAFETY: the plan's layouts describe the operands, whose addresses point into live
        // `Buffer`s, and the workspace is as large as the algorithm needs.
        let launched = unsafe {
            result::matmul(
                self.handle,
                plan.descriptor,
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
                &plan.algorithm.number,
                workspace as *mut c_void,
                plan.algorithm.workspace,
                stream.cast(),
            )
        };
        if launched.is_err() {
            // cuBLASLt has one error for too little memory and for the fault of an earlier kernel.
            // Only the driver can tell them apart.
            gpu.finish_launch(MATMUL, gpu.check_for_fault())?;
        }
        gpu.finish_launch(MATMUL, launched.map_err(Into::into))
    }

    /// Creates the cuBLASLt plan (layouts and algorithm) for a matmul shape. On GPUs where
    /// algorithms differ in their accumulation order, all forward matmuls with one weight matrix
    /// use the same algorithm, for batch invariance. All other matmuls share an algorithm with
    /// matmuls of a similar token count, even if tokens are the dimension that is summed over.
    fn plan(&mut self, shape: MatmulShape) -> Result<MatmulPlan> {
        let mut plan = MatmulPlan::lay_out(shape)?;
        let is_forward = shape.transposed == [false; 2];
        let rows = if is_forward && !self.one_order {
            TYPICAL_ROWS
        } else if shape.rows > TYPICAL_ROWS {
            shape.rows.next_multiple_of(ROW_BUCKET)
        } else {
            shape.rows
        };
        let bucket = if shape.transposed[1] {
            let in_features = shape.in_features.next_multiple_of(ROW_BUCKET);
            MatmulShape {
                in_features,
                ..shape
            }
        } else {
            MatmulShape { rows, ..shape }
        };
        if bucket != shape {
            let algorithm = match self.algorithms.entry(bucket) {
                Entry::Occupied(algorithm) => *algorithm.get(),
                Entry::Vacant(place) => {
                    *place.insert(MatmulPlan::lay_out(bucket)?.choose(self.handle)?)
                }
            };
            if plan.accepts(self.handle, &algorithm) {
                plan.algorithm = algorithm;
                return Ok(plan);
            }
        }
        plan.algorithm = plan.choose(self.handle)?;
        Ok(plan)
    }
}

impl MatmulPlan {
    /// Creates the descriptor and matrix layouts of a matmul, without choosing an algorithm.
    fn lay_out(shape: MatmulShape) -> Result<Self> {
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
        let plan = Self {
            descriptor,
            layouts: [
                factor(out_features, transposed[0], strides[0])?,
                factor(rows, transposed[1], strides[1])?,
                layout(y_layout, out_features, rows, strides[2])?,
            ],
            algorithm: Algorithm::from(&empty_heuristic()),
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
        Ok(plan)
    }

    /// Whether an algorithm that was chosen for another row count supports this matmul with the
    /// same workspace.
    fn accepts(&self, handle: sys::cublasLtHandle_t, algorithm: &Algorithm) -> bool {
        let [w_layout, x_layout, y_layout] = self.layouts;
        let mut found = empty_heuristic();
        // SAFETY: the descriptor and layouts are live, and the call writes only one result, to
        // `found`.
        let checked = unsafe {
            result::check_algorithm(
                handle,
                self.descriptor,
                w_layout,
                x_layout,
                y_layout,
                y_layout,
                &algorithm.number,
                &mut found,
            )
        };
        checked.is_ok() && found.workspaceSize <= algorithm.workspace
    }

    /// Chooses an algorithm without split-K, and if possible without a workspace.
    fn choose(&self, handle: sys::cublasLtHandle_t) -> Result<Algorithm, CublasError> {
        self.choose_within(handle, 0)
            .or_else(|_| self.choose_within(handle, WORKSPACE))
    }

    /// Chooses the best algorithm that needs at most `workspace` bytes.
    fn choose_within(
        &self,
        handle: sys::cublasLtHandle_t,
        workspace: usize,
    ) -> Result<Algorithm, CublasError> {
        use sys::cublasLtMatmulPreferenceAttributes_t::{
            CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES, CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES,
            CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_B_BYTES, CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_C_BYTES,
            CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_D_BYTES, CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK,
        };
        let workspace = workspace as u64;
        // Submatrices start at multiples of 8 columns, so only 16-byte alignment is guaranteed.
        let preferences = [
            (CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES, workspace, 8),
            (CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK, 0, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_B_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_C_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_D_BYTES, 16, 4),
        ];
        let (mut choice, mut count) = (empty_heuristic(), 0);
        let [w_layout, x_layout, y_layout] = self.layouts;
        // SAFETY: each attribute has the given size (on little-endian machines the first 4 bytes of
        // a `u64` are its `u32` value), `choice` has room for the one result, and `preference`
        // isn't used after it is destroyed.
        unsafe {
            let preference = result::create_matmul_pref()?;
            let configured = preferences.iter().try_for_each(|(attribute, value, size)| {
                let value = std::ptr::from_ref(value).cast::<c_void>();
                result::set_matmul_pref_attribute(preference, *attribute, value, *size)
            });
            let found = configured.and_then(|()| {
                result::find_algorithms(
                    handle,
                    self.descriptor,
                    w_layout,
                    x_layout,
                    y_layout,
                    y_layout,
                    preference,
                    1,
                    &mut choice,
                    &mut count,
                )
            });
            result::destroy_matmul_pref(preference)?;
            found?;
        }
        // If no algorithm was found, `choice` still has the error state from `empty_heuristic`.
        choice.state.result()?;
        Ok(Algorithm::from(&choice))
    }
}

impl From<&sys::cublasLtMatmulHeuristicResult_t> for Algorithm {
    fn from(heuristic: &sys::cublasLtMatmulHeuristicResult_t) -> Self {
        Self {
            number: heuristic.algo,
            workspace: heuristic.workspaceSize,
        }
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

impl Drop for MatmulPlan {
    fn drop(&mut self) {
        // SAFETY: the plan owns its descriptor and layouts, and destroys each of them once.
        unsafe {
            let _ = result::destroy_matmul_desc(self.descriptor);
            for layout in self.layouts {
                let _ = result::destroy_matrix_layout(layout);
            }
        }
    }
}

impl Drop for Matmuls {
    fn drop(&mut self) {
        // SAFETY: this struct owns the handle, which is never used after this call.
        let _ = unsafe { result::destroy_handle(self.handle) };
    }
}
