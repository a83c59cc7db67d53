//! Products `y = x Wᵀ` by cuBLASLt, in bf16 with sums in f32. Gradients also need products of transposed matrices.
//!
//! cuBLASLt stores matrices by columns, so it computes `yᵀ = W xᵀ`. Its choice of an algorithm is stored for each
//! shape.

use std::{
    collections::{HashMap, hash_map::Entry},
    ffi::c_void,
};

use cudarc::cublaslt::{result::CublasError, sys};

use half::bf16;

use super::{
    cublaslt as result,
    gpu::{Buffer, Gpu, resize_buffer},
};
use tina_model_files::Result;

/// The type of y, and whether the result is added to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum OutputMode {
    /// The result is rounded to bf16.
    Bf16,
    F32,
    /// The result is f32, and is added to earlier values.
    Sum,
    /// The result is added to earlier values in bf16.
    HalfSum,
}

impl OutputMode {
    /// The size of a number in y.
    pub(super) fn size(self) -> usize {
        match self {
            Self::Bf16 | Self::HalfSum => size_of::<bf16>(),
            Self::F32 | Self::Sum => size_of::<f32>(),
        }
    }
}

/// The shape of a product with x `[rows, inner]`, W `[outer, inner]` and y `[rows, outer]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct MatmulShape {
    pub(super) rows: usize,
    pub(super) inner: usize,
    pub(super) outer: usize,
    /// The distances from one row to the next in W, x and y.
    pub(super) pitches: [usize; 3],
    /// Whether W is stored as `[inner, outer]`, and x as `[inner, rows]`.
    pub(super) transposed: [bool; 2],
    pub(super) out: OutputMode,
}

/// The addresses of a product's matrices.
#[derive(Clone, Copy, Debug)]
pub(super) struct MatmulOperands {
    pub(super) w: u64,
    pub(super) x: u64,
    /// The factor on x Wᵀ.
    pub(super) scale: f32,
    /// The values to which a sum is added, in the layout of y. They may be y itself.
    pub(super) before: u64,
    pub(super) y: u64,
}

impl MatmulOperands {
    /// The matrices of a product without a factor. A sum is added to y itself.
    pub(super) fn new(w: u64, x: u64, y: u64) -> Self {
        Self {
            w,
            x,
            scale: 1.0,
            before: y,
            y,
        }
    }
}

/// The most plans that are stored. Learning passes may have any number of rows.
const MAX_PLANS: usize = 4096;

/// The number of rows for which a weight matrix's only algorithm is chosen. A large batch decodes that many. Algorithms
/// for more rows have larger tiles, so that only few blocks would read the weights while a batch decodes.
const TYPICAL_ROWS: usize = 256;
/// Larger passes may have any number of rows. Their algorithm is the one for the next multiple of this number, so that
/// cuBLASLt isn't asked again in almost every pass.
const ROW_BUCKET: usize = 128;
/// The size of the workspace for algorithms, if there is none that does without.
const WORKSPACE: usize = 32 << 20;
/// GPUs (by compute capability) on which all of cuBLASLt's algorithms sum in the same order. On other GPUs an algorithm
/// may split a sum within a block.
const ONE_ORDER: [(i32, i32); 2] = [(9, 0), (10, 0)];

/// cuBLASLt with its plans for products.
#[derive(Debug)]
pub(super) struct Matmuls {
    handle: sys::cublasLtHandle_t,
    plans: HashMap<MatmulShape, MatmulPlan>,
    /// The algorithms that products with different numbers of rows share, by the product for which they were chosen.
    algorithms: HashMap<MatmulShape, Algorithm>,
    one_order: bool,
    /// The memory for a matrix in bf16 whose weights are stored in blocks.
    pub(super) dequantized: Option<Buffer<bf16>>,
    /// Decoding steps are recorded with its address, so it is allocated only once.
    workspace: Option<Buffer<u8>>,
}

// SAFETY: none of its parts is bound to a thread.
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
    /// The number of bytes that it needs.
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

    /// Forgets all plans if there are too many. This must be called before a pass and never within one, because a
    /// decoding step is recorded with the plans that it has just used.
    pub(super) fn forget_when_full(&mut self) {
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
        let adds = matches!(shape.out, OutputMode::Sum | OutputMode::HalfSum);
        let beta = if adds { 1f32 } else { 0.0 };
        let c = if adds { operands.before } else { operands.y };
        let number = |x: &f32| std::ptr::from_ref(x).cast::<c_void>();
        let [w_layout, x_layout, y_layout] = plan.layouts;
        // SAFETY: the layouts belong to the matrices, which are `Buffer`s.
        unsafe {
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
        }?;
        Ok(())
    }

    /// Makes a plan for a shape. The bits of a row must not depend on the number of rows. So all products with a weight
    /// matrix use the same algorithm, if algorithms may differ in the order of sums. Other products share it with those
    /// of almost as many rows, also where the rows are what is summed.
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
            let inner = shape.inner.next_multiple_of(ROW_BUCKET);
            MatmulShape { inner, ..shape }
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
    /// Describes the matrices of a product, without an algorithm.
    fn lay_out(shape: MatmulShape) -> Result<Self> {
        use sys::{
            cublasLtMatmulDescAttributes_t::{
                CUBLASLT_MATMUL_DESC_TRANSA, CUBLASLT_MATMUL_DESC_TRANSB,
            },
            cudaDataType_t::{CUDA_R_16BF, CUDA_R_32F},
        };
        let MatmulShape {
            rows, inner, outer, ..
        } = shape;
        let (pitches, transposed) = (shape.pitches, shape.transposed);
        let layout = |kind, rows: usize, columns: usize, pitch: usize| {
            result::create_matrix_layout(kind, rows as u64, columns as u64, pitch as i64)
        };
        let y_layout = match shape.out {
            OutputMode::Bf16 | OutputMode::HalfSum => CUDA_R_16BF,
            OutputMode::F32 | OutputMode::Sum => CUDA_R_32F,
        };
        let factor = |rows: usize, transposed: bool, pitch: usize| {
            let [rows, columns] = if transposed {
                [rows, inner]
            } else {
                [inner, rows]
            };
            layout(CUDA_R_16BF, rows, columns, pitch)
        };
        let descriptor =
            result::create_matmul_desc(sys::cublasComputeType_t::CUBLAS_COMPUTE_32F, CUDA_R_32F)?;
        let plan = Self {
            descriptor,
            layouts: [
                factor(outer, transposed[0], pitches[0])?,
                factor(rows, transposed[1], pitches[1])?,
                layout(y_layout, outer, rows, pitches[2])?,
            ],
            algorithm: Algorithm::from(&empty_heuristic()),
        };
        for (attribute, value) in [
            (CUBLASLT_MATMUL_DESC_TRANSA, &u32::from(!transposed[0])),
            (CUBLASLT_MATMUL_DESC_TRANSB, &u32::from(transposed[1])),
        ] {
            let value = std::ptr::from_ref(value).cast::<c_void>();
            // SAFETY: both attributes are numbers of four bytes.
            unsafe { result::set_matmul_desc_attribute(descriptor, attribute, value, 4) }?;
        }
        Ok(plan)
    }

    /// Whether an algorithm that was chosen for another number of rows can compute this product in the same workspace.
    fn accepts(&self, handle: sys::cublasLtHandle_t, algorithm: &Algorithm) -> bool {
        let [w_layout, x_layout, y_layout] = self.layouts;
        let mut found = empty_heuristic();
        // SAFETY: the layouts belong to this product, and `found` has space for the answer.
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

    /// Chooses an algorithm that doesn't split a sum between blocks, if possible one without a workspace.
    fn choose(&self, handle: sys::cublasLtHandle_t) -> Result<Algorithm, CublasError> {
        self.choose_within(handle, 0)
            .or_else(|_| self.choose_within(handle, WORKSPACE))
    }

    /// Chooses the first algorithm that needs at most so many bytes of workspace.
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
        // Parts of a matrix begin at columns that are multiples of 8.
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
        // SAFETY: the attributes have the given sizes (little-endian, so 4 of 8 bytes are the number), there is space
        // for one choice, and what is freed isn't used again.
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
        // If there is no choice, `choice` is still `no_answer`.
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

/// An empty answer of cuBLASLt about an algorithm.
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
        // SAFETY: nothing else uses these.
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
        // SAFETY: as above.
        let _ = unsafe { result::destroy_handle(self.handle) };
    }
}
