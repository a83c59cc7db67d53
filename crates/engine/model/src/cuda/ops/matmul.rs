//! Matmuls (GEMM) `y = x Wᵀ` with cuBLASLt, in bf16 with f32 accumulation. The backward pass also
//! uses transposed operands.
//!
//! Each shape uses the first of the heuristic's algorithms that runs, because one that passes
//! cuBLASLt's check may still fail. That choice is cached.

use std::{collections::HashMap, fmt};

use half::bf16;
use tracing::{debug, warn};

use crate::cuda::{
    MATMUL,
    driver::{Buffer, Gpu, Work, resize_buffer},
    ops::matmul_descriptor::{Algorithm, Handle, MatmulDescriptor, WORKSPACE},
};
use tina_model_files::{ModelError, Result};

/// The dtype of a matmul's output, and whether the result is accumulated into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum OutputMode {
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
    pub(crate) fn size(self) -> usize {
        match self {
            Self::Bf16 | Self::AccumulateBf16 => size_of::<bf16>(),
            Self::F32 | Self::AccumulateF32 => size_of::<f32>(),
        }
    }
}

/// The shape of a matmul with x `[rows, in_features]`, W `[out_features, in_features]` and y `[rows, out_features]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct MatmulShape {
    pub(crate) rows: usize,
    pub(crate) in_features: usize,
    pub(crate) out_features: usize,
    /// The row strides (leading dimensions) of W, x and y.
    pub(crate) strides: [usize; 3],
    /// Whether W is stored as `[in_features, out_features]`, and x as `[in_features, rows]`.
    pub(crate) transposed: [bool; 2],
    pub(crate) out: OutputMode,
}

impl MatmulShape {
    fn with_rows(self, rows: usize) -> Self {
        Self { rows, ..self }
    }

    fn work(self) -> Work {
        let inputs = self.in_features * (self.rows + self.out_features);
        Work {
            bytes: size_of::<bf16>() * inputs + self.out.size() * self.rows * self.out_features,
            flops: 2 * self.rows * self.in_features * self.out_features,
        }
    }
}

impl fmt::Display for MatmulShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{MATMUL} {} x {} x {}",
            self.rows, self.in_features, self.out_features
        )
    }
}

/// The GPU addresses of a matmul's matrices.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MatmulOperands {
    pub(crate) w: u64,
    pub(crate) x: u64,
    /// x Wᵀ is multiplied by this factor (alpha in BLAS).
    pub(crate) scale: f32,
    /// The matrix to which the result is added (C in BLAS). It has the layout of y, and may be y
    /// itself.
    pub(crate) residual: u64,
    pub(crate) y: u64,
}

impl MatmulOperands {
    /// Creates operands with a scale of 1 that accumulate into y itself.
    pub(crate) fn new(w: u64, x: u64, y: u64) -> Self {
        Self {
            w,
            x,
            scale: 1.0,
            residual: y,
            y,
        }
    }

    /// Skips the first `rows` rows of x and y. x must not be transposed.
    fn skip_rows(self, shape: MatmulShape, rows: usize) -> Self {
        let [_, x_stride, y_stride] = shape.strides;
        let y_offset = (rows * y_stride * shape.out.size()) as u64;
        Self {
            x: self.x + (rows * x_stride * size_of::<bf16>()) as u64,
            residual: self.residual + y_offset,
            y: self.y + y_offset,
            ..self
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
/// For one row, the heuristic may choose a matrix-vector kernel, which sums in another order.
const MIN_QUERIED_ROWS: usize = 2;
/// cuBLASLt has one error for a kernel that can't run and for one that it has no memory to load. With
/// this much free memory, it is the former.
const AMPLE_FREE_BYTES: usize = 1 << 30;
/// On GPUs with these compute capabilities, all cuBLASLt algorithms accumulate in the same order.
/// On other GPUs an algorithm may split the reduction within a thread block.
const ONE_ORDER: [(i32, i32); 2] = [(9, 0), (10, 0)];

/// A cuBLASLt handle with a cache of matmul plans.
#[derive(Debug)]
pub(crate) struct Matmuls {
    handle: Handle,
    plans: HashMap<MatmulShape, Plan>,
    /// The heuristic's answers, which matmuls of several row counts share.
    candidates: HashMap<Query, Vec<Algorithm>>,
    /// The algorithm that has run first with each weight matrix, keyed by its typical shape.
    first_algorithms: HashMap<MatmulShape, Algorithm>,
    one_order: bool,
    warns_of_other_bits: bool,
    has_logged_failure: bool,
    /// The buffer into which a quantized matrix is dequantized to bf16.
    pub(crate) dequantized: Option<Buffer<bf16>>,
    /// cuBLASLt's scratch memory. It is allocated only once, because CUDA graphs capture its
    /// address.
    workspace: Option<Buffer<u8>>,
}

#[derive(Debug)]
enum Plan {
    Whole(Launch),
    /// The weight matrix's algorithm fails for so many rows, so it gets [`TYPICAL_ROWS`] at a time.
    Chunked,
}

#[derive(Debug)]
struct Launch {
    descriptor: MatmulDescriptor,
    algorithm: Algorithm,
    /// The workspace's address, or 0 if the algorithm needs none.
    workspace: u64,
}

/// A question to cuBLASLt's heuristic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Query {
    shape: MatmulShape,
    workspace: usize,
}

impl Matmuls {
    pub(crate) fn new(gpu: &Gpu) -> Result<Self> {
        gpu.stream()?;
        Ok(Self {
            handle: gpu.retry_if_out_of_memory(Handle::new)?,
            plans: HashMap::new(),
            candidates: HashMap::new(),
            first_algorithms: HashMap::new(),
            one_order: ONE_ORDER.contains(&gpu.capability()?),
            warns_of_other_bits: !gpu.uses_sliced_matmul(),
            has_logged_failure: false,
            dequantized: None,
            workspace: None,
        })
    }

    /// Creates a handle for a caller that tests batch invariance itself.
    pub(crate) fn without_warnings(gpu: &Gpu) -> Result<Self> {
        Ok(Self {
            warns_of_other_bits: false,
            ..Self::new(gpu)?
        })
    }

    /// Clears the cache of matmul plans if it is full. Call this method only between passes,
    /// because capturing a CUDA graph needs the plans that the decode step has just used.
    pub(crate) fn clear_plans_if_full(&mut self) {
        if self.plans.len() >= MAX_PLANS {
            self.plans.clear();
        }
        if self.candidates.len() >= MAX_PLANS {
            self.candidates.clear();
        }
    }

    pub(crate) fn run(
        &mut self,
        gpu: &Gpu,
        shape: MatmulShape,
        operands: MatmulOperands,
    ) -> Result<()> {
        let launched = match self.plans.get(&shape) {
            None => return self.choose_and_run(gpu, shape, operands),
            Some(Plan::Chunked) => return self.run_chunks(gpu, shape, operands, 0),
            Some(Plan::Whole(launch)) => self.launch(gpu, launch, operands),
        };
        match launched {
            // Only the capture fails then. A graph with another algorithm would have other bits than
            // the eager pass.
            Err(error) if gpu.is_capturing()? => Err(error),
            Err(error) if is_fault_of_algorithm(gpu, &error) => {
                self.choose_and_run(gpu, shape, operands)
            }
            other => other,
        }
    }

    /// Computes the rows from `start` on, [`TYPICAL_ROWS`] at a time.
    fn run_chunks(
        &mut self,
        gpu: &Gpu,
        shape: MatmulShape,
        operands: MatmulOperands,
        start: usize,
    ) -> Result<()> {
        for first in (start..shape.rows).step_by(TYPICAL_ROWS) {
            let chunk = shape.with_rows(TYPICAL_ROWS.min(shape.rows - first));
            self.run(gpu, chunk, operands.skip_rows(shape, first))?;
        }
        Ok(())
    }

    fn launch(&self, gpu: &Gpu, launch: &Launch, operands: MatmulOperands) -> Result<()> {
        let stream = gpu.stream()?;
        let Launch {
            descriptor,
            algorithm,
            workspace,
        } = launch;
        let enqueue = || descriptor.launch(&self.handle, stream, *algorithm, *workspace, operands);
        let launched = gpu.timed(descriptor.shape, descriptor.shape.work(), || {
            gpu.retry_if_out_of_memory(enqueue)
        });
        if launched.is_err() {
            // cuBLASLt has one error for too little memory and for the fault of an earlier kernel.
            // Only the driver can tell them apart.
            gpu.finish_launch(MATMUL, gpu.check_for_fault())?;
        }
        gpu.finish_launch(MATMUL, launched)
    }

    /// Runs a matmul with the first algorithm that works, and caches its plan.
    fn choose_and_run(
        &mut self,
        gpu: &Gpu,
        shape: MatmulShape,
        operands: MatmulOperands,
    ) -> Result<()> {
        // The heuristic needs the context, and the thread may not have used this GPU yet.
        gpu.stream()?;
        let may_chunk = self.needs_one_algorithm(shape) && shape.rows > TYPICAL_ROWS;
        let mut tried = Vec::new();
        for query in self.queries(shape) {
            for algorithm in self.candidates(query)? {
                if tried.contains(&algorithm) {
                    continue;
                }
                tried.push(algorithm);

                if self.try_algorithm(gpu, shape, operands, algorithm)? {
                    return Ok(());
                }
                let chunk = shape.with_rows(TYPICAL_ROWS);
                if may_chunk && self.try_algorithm(gpu, chunk, operands, algorithm)? {
                    self.plans.insert(shape, Plan::Chunked);
                    return self.run_chunks(gpu, shape, operands, TYPICAL_ROWS);
                }
            }
        }
        Err(ModelError::Other(format!(
            "cuda:{}: none of cuBLASLt's {} algorithms runs a matmul of {} rows, {} inputs and {} outputs. \
             Install a newer cuBLASLt, or use PyTorch with `--set model.backend=torch`",
            gpu.ordinal(),
            tried.len(),
            shape.rows,
            shape.in_features,
            shape.out_features
        )))
    }

    /// Whether batch invariance needs one algorithm for all row counts of this weight matrix.
    fn needs_one_algorithm(&self, shape: MatmulShape) -> bool {
        shape.transposed == [false; 2] && !self.one_order
    }

    /// Lists where to look for an algorithm, in order. Unless a matmul needs the algorithm of its
    /// weight matrix, it shares one with matmuls of a similar token count, even if tokens are the
    /// dimension that is summed over.
    fn queries(&self, shape: MatmulShape) -> Vec<Query> {
        let exact = shape.with_rows(shape.rows.max(MIN_QUERIED_ROWS));
        let typical = shape.with_rows(TYPICAL_ROWS);
        let shapes = if shape.transposed[1] {
            let in_features = shape.in_features.next_multiple_of(ROW_BUCKET);
            vec![
                MatmulShape {
                    in_features,
                    ..exact
                },
                exact,
            ]
        } else if self.needs_one_algorithm(shape) {
            vec![typical, exact]
        } else if shape.rows > TYPICAL_ROWS {
            let bucket = shape.with_rows(shape.rows.next_multiple_of(ROW_BUCKET));
            vec![bucket, exact, typical]
        } else {
            vec![exact, typical]
        };

        let mut queries = Vec::new();
        for shape in shapes {
            queries.extend([WORKSPACE, 0].map(|workspace| Query { shape, workspace }));
        }
        queries
    }

    /// Returns the algorithm that a matmul of this shape tries first, without running it.
    pub(crate) fn preferred_algorithm(&mut self, shape: MatmulShape) -> Result<Option<Algorithm>> {
        for query in self.queries(shape) {
            if let Some(first) = self.candidates(query)?.first() {
                return Ok(Some(*first));
            }
        }
        Ok(None)
    }

    fn candidates(&mut self, query: Query) -> Result<Vec<Algorithm>> {
        if let Some(known) = self.candidates.get(&query) {
            return Ok(known.clone());
        }
        let descriptor = MatmulDescriptor::new(query.shape)?;
        let found = descriptor.find_algorithms(&self.handle, query.workspace)?;
        self.candidates.insert(query, found.clone());
        Ok(found)
    }

    /// Returns whether the matmul has run, and then caches its plan. An algorithm that fails to
    /// launch has written no output, so the next one can take the same operands.
    fn try_algorithm(
        &mut self,
        gpu: &Gpu,
        shape: MatmulShape,
        operands: MatmulOperands,
        algorithm: Algorithm,
    ) -> Result<bool> {
        let descriptor = MatmulDescriptor::new(shape)?;
        let workspace = match descriptor.check(&self.handle, algorithm) {
            None => return Ok(false),
            Some(0) => 0,
            Some(_) => resize_buffer(gpu, &mut self.workspace, WORKSPACE)?,
        };
        let launch = Launch {
            descriptor,
            algorithm,
            workspace,
        };
        match self.launch(gpu, &launch, operands) {
            Ok(()) => {
                self.check_batch_invariance(gpu, shape, algorithm);
                self.plans.insert(shape, Plan::Whole(launch));
                Ok(true)
            }
            Err(error) if is_fault_of_algorithm(gpu, &error) => {
                self.log_failure(shape, &error);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Warns only once, because every new row count may meet the same failure.
    fn log_failure(&mut self, shape: MatmulShape, error: &ModelError) {
        const TEXT: &str = "a cuBLASLt algorithm failed when it ran; trying another";
        if self.has_logged_failure {
            debug!(?shape, ?error, "{TEXT}");
        } else {
            warn!(?shape, ?error, "{TEXT}");
        }
        self.has_logged_failure = true;
    }

    /// Warns once if a weight matrix has needed different algorithms for different row counts.
    fn check_batch_invariance(&mut self, gpu: &Gpu, shape: MatmulShape, algorithm: Algorithm) {
        if !self.warns_of_other_bits || !self.needs_one_algorithm(shape) {
            return;
        }
        let first = self.first_algorithms.entry(shape.with_rows(TYPICAL_ROWS));
        if *first.or_insert(algorithm) == algorithm {
            return;
        }
        gpu.warn_once(format!(
            "on cuda:{}, cuBLASLt needs different algorithms for different batch sizes, so results may \
             not be batch-invariant, or reproducible bit for bit. A newer cuBLASLt may help",
            gpu.ordinal()
        ));
    }
}

/// Whether another algorithm may succeed. A shortage of memory must not change the algorithm, because
/// the bits would then depend on other programs.
fn is_fault_of_algorithm(gpu: &Gpu, error: &ModelError) -> bool {
    if !matches!(error, ModelError::Matmul(_)) {
        return false;
    }
    !error.is_out_of_memory()
        || gpu
            .free_bytes()
            .is_some_and(|free| free >= AMPLE_FREE_BYTES)
}
