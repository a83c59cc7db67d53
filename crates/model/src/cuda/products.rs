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
    gpu::{Buffer, Gpu, sized},
};
use tina_model_files::Result;

/// The type of y, and whether the result is added to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Out {
    /// The result is rounded to bf16.
    Bf16,
    F32,
    /// The result is f32, and is added to earlier values.
    Sum,
    /// The result is added to earlier values in bf16.
    HalfSum,
}

impl Out {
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
pub(super) struct Shape {
    pub(super) rows: usize,
    pub(super) inner: usize,
    pub(super) outer: usize,
    /// The distances from one row to the next in W, x and y.
    pub(super) pitches: [usize; 3],
    /// Whether W is stored as `[inner, outer]`, and x as `[inner, rows]`.
    pub(super) transposed: [bool; 2],
    pub(super) out: Out,
}

/// The addresses of a product's matrices.
#[derive(Clone, Copy, Debug)]
pub(super) struct Factors {
    pub(super) w: u64,
    pub(super) x: u64,
    /// The factor on x Wᵀ.
    pub(super) scale: f32,
    /// The values to which a sum is added, in the layout of y. They may be y itself.
    pub(super) before: u64,
    pub(super) y: u64,
}

impl Factors {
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
const PLANS: usize = 4096;

/// The number of rows for which a weight matrix's only algorithm is chosen. A large batch decodes that many. Algorithms
/// for more rows have larger tiles, so that only few blocks would read the weights while a batch decodes.
const TYPICAL_ROWS: usize = 256;
/// Larger passes may have any number of rows. Their algorithm is the one for the next multiple of this number, so that
/// cuBLASLt isn't asked again in almost every pass.
const ALIKE_ROWS: usize = 128;
/// The size of the workspace for algorithms, if there is none that does without.
const WORKSPACE: usize = 32 << 20;
/// GPUs (by compute capability) on which all of cuBLASLt's algorithms sum in the same order. On other GPUs an algorithm
/// may split a sum within a block.
const ONE_ORDER: [(i32, i32); 2] = [(9, 0), (10, 0)];

/// cuBLASLt with its plans for products.
#[derive(Debug)]
pub(super) struct Products {
    handle: sys::cublasLtHandle_t,
    plans: HashMap<Shape, Plan>,
    /// The algorithms that products with different numbers of rows share, by the product for which they were chosen.
    algorithms: HashMap<Shape, Algorithm>,
    one_order: bool,
    /// The memory for a matrix in bf16 whose weights are stored in blocks.
    pub(super) widened: Option<Buffer<bf16>>,
    /// Decoding steps are recorded with its address, so it is allocated only once.
    workspace: Option<Buffer<u8>>,
}

// SAFETY: none of its parts is bound to a thread.
unsafe impl Send for Products {}

#[derive(Debug)]
struct Plan {
    product: sys::cublasLtMatmulDesc_t,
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

impl Products {
    pub(super) fn new(gpu: &Gpu) -> Result<Self> {
        gpu.stream()?;
        Ok(Self {
            handle: result::create_handle()?,
            plans: HashMap::new(),
            algorithms: HashMap::new(),
            one_order: ONE_ORDER.contains(&gpu.capability()?),
            widened: None,
            workspace: None,
        })
    }

    /// Forgets all plans if there are too many. This must be called before a pass and never within one, because a
    /// decoding step is recorded with the plans that it has just used.
    pub(super) fn forget_when_full(&mut self) {
        if self.plans.len() >= PLANS {
            self.plans.clear();
        }
    }

    pub(super) fn run(&mut self, gpu: &Gpu, shape: Shape, factors: Factors) -> Result<()> {
        let stream = gpu.stream()?.cu_stream();
        if !self.plans.contains_key(&shape) {
            let plan = self.plan(shape)?;
            self.plans.insert(shape, plan);
        }
        let plan = &self.plans[&shape];
        let workspace = match plan.algorithm.workspace {
            0 => 0,
            _ => sized(gpu, &mut self.workspace, WORKSPACE)?,
        };
        let adds = matches!(shape.out, Out::Sum | Out::HalfSum);
        let share = if adds { 1f32 } else { 0.0 };
        let c = if adds { factors.before } else { factors.y };
        let number = |x: &f32| std::ptr::from_ref(x).cast::<c_void>();
        let [of_w, of_x, of_y] = plan.layouts;
        // SAFETY: the layouts belong to the matrices, which are `Buffer`s.
        unsafe {
            result::matmul(
                self.handle,
                plan.product,
                number(&factors.scale),
                factors.w as *const c_void,
                of_w,
                factors.x as *const c_void,
                of_x,
                number(&share),
                c as *const c_void,
                of_y,
                factors.y as *mut c_void,
                of_y,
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
    fn plan(&mut self, shape: Shape) -> Result<Plan> {
        let mut plan = Plan::lay_out(shape)?;
        let of_weights = shape.transposed == [false; 2];
        let rows = if of_weights && !self.one_order {
            TYPICAL_ROWS
        } else if shape.rows > TYPICAL_ROWS {
            shape.rows.next_multiple_of(ALIKE_ROWS)
        } else {
            shape.rows
        };
        let alike = if shape.transposed[1] {
            let inner = shape.inner.next_multiple_of(ALIKE_ROWS);
            Shape { inner, ..shape }
        } else {
            Shape { rows, ..shape }
        };
        if alike != shape {
            let algorithm = match self.algorithms.entry(alike) {
                Entry::Occupied(algorithm) => *algorithm.get(),
                Entry::Vacant(place) => *place.insert(Plan::lay_out(alike)?.choose(self.handle)?),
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

impl Plan {
    /// Describes the matrices of a product, without an algorithm.
    fn lay_out(shape: Shape) -> Result<Self> {
        use sys::{
            cublasLtMatmulDescAttributes_t::{
                CUBLASLT_MATMUL_DESC_TRANSA, CUBLASLT_MATMUL_DESC_TRANSB,
            },
            cudaDataType_t::{CUDA_R_16BF, CUDA_R_32F},
        };
        let Shape {
            rows, inner, outer, ..
        } = shape;
        let (pitches, transposed) = (shape.pitches, shape.transposed);
        let layout = |kind, rows: usize, columns: usize, pitch: usize| {
            result::create_matrix_layout(kind, rows as u64, columns as u64, pitch as i64)
        };
        let of_y = match shape.out {
            Out::Bf16 | Out::HalfSum => CUDA_R_16BF,
            Out::F32 | Out::Sum => CUDA_R_32F,
        };
        let factor = |rows: usize, transposed: bool, pitch: usize| {
            let [rows, columns] = if transposed {
                [rows, inner]
            } else {
                [inner, rows]
            };
            layout(CUDA_R_16BF, rows, columns, pitch)
        };
        let product =
            result::create_matmul_desc(sys::cublasComputeType_t::CUBLAS_COMPUTE_32F, CUDA_R_32F)?;
        let plan = Self {
            product,
            layouts: [
                factor(outer, transposed[0], pitches[0])?,
                factor(rows, transposed[1], pitches[1])?,
                layout(of_y, outer, rows, pitches[2])?,
            ],
            algorithm: Algorithm::from(&no_answer()),
        };
        for (attribute, value) in [
            (CUBLASLT_MATMUL_DESC_TRANSA, &u32::from(!transposed[0])),
            (CUBLASLT_MATMUL_DESC_TRANSB, &u32::from(transposed[1])),
        ] {
            let value = std::ptr::from_ref(value).cast::<c_void>();
            // SAFETY: both attributes are numbers of four bytes.
            unsafe { result::set_matmul_desc_attribute(product, attribute, value, 4) }?;
        }
        Ok(plan)
    }

    /// Whether an algorithm that was chosen for another number of rows can compute this product in the same workspace.
    fn accepts(&self, handle: sys::cublasLtHandle_t, algorithm: &Algorithm) -> bool {
        let [of_w, of_x, of_y] = self.layouts;
        let mut found = no_answer();
        // SAFETY: the layouts belong to this product, and `found` has space for the answer.
        let checked = unsafe {
            result::check_algorithm(
                handle,
                self.product,
                of_w,
                of_x,
                of_y,
                of_y,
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
        let wishes = [
            (CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES, workspace, 8),
            (CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK, 0, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_B_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_C_BYTES, 16, 4),
            (CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_D_BYTES, 16, 4),
        ];
        let (mut choice, mut count) = (no_answer(), 0);
        let [of_w, of_x, of_y] = self.layouts;
        // SAFETY: the attributes have the given sizes (little-endian, so 4 of 8 bytes are the number), there is space
        // for one choice, and what is freed isn't used again.
        unsafe {
            let preference = result::create_matmul_pref()?;
            let wished = wishes.iter().try_for_each(|(attribute, value, size)| {
                let value = std::ptr::from_ref(value).cast::<c_void>();
                result::set_matmul_pref_attribute(preference, *attribute, value, *size)
            });
            let found = wished.and_then(|()| {
                result::find_algorithms(
                    handle,
                    self.product,
                    of_w,
                    of_x,
                    of_y,
                    of_y,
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
    fn from(answer: &sys::cublasLtMatmulHeuristicResult_t) -> Self {
        Self {
            number: answer.algo,
            workspace: answer.workspaceSize,
        }
    }
}

/// An empty answer of cuBLASLt about an algorithm.
fn no_answer() -> sys::cublasLtMatmulHeuristicResult_t {
    sys::cublasLtMatmulHeuristicResult_t {
        algo: sys::cublasLtMatmulAlgo_t { data: [0; 8] },
        workspaceSize: 0,
        state: sys::cublasStatus_t::CUBLAS_STATUS_NOT_SUPPORTED,
        wavesCount: 0.0,
        reserved: [0; 4],
    }
}

impl Drop for Plan {
    fn drop(&mut self) {
        // SAFETY: nothing else uses these.
        unsafe {
            let _ = result::destroy_matmul_desc(self.product);
            for layout in self.layouts {
                let _ = result::destroy_matrix_layout(layout);
            }
        }
    }
}

impl Drop for Products {
    fn drop(&mut self) {
        // SAFETY: as above.
        let _ = unsafe { result::destroy_handle(self.handle) };
    }
}
