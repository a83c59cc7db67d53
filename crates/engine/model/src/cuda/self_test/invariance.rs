//! Checks whether cuBLASLt gives a row the same bits in batches of any size, in each matmul of sampling.

use half::bf16;
use tina_model_files::{ModelConfig, Result};

use crate::{
    cuda::{
        Buffer, Gpu,
        ops::{
            copy::copy_columns,
            matmul::{MatmulOperands, MatmulShape, Matmuls, OutputMode},
        },
        passes::workspace::padded,
        weights::{
            GATE_UP, PER_LAYER_GATE, PER_LAYER_PROJECTION, QKV, ROW_ALIGNMENT, fused_modules,
            matmul_columns,
        },
    },
    vectors::signed_values,
};

/// These batch sizes always run, because an algorithm may fail for some of them. The last exceeds the
/// size for which most GPUs choose their one algorithm.
const ROW_COUNTS: [usize; 7] = [1, 4, 16, 32, 64, 128, 272];
/// This is a pass with the most slots that a worker can have, and a chunk of prefill.
const MAX_ROWS: usize = 4608;
/// This limits the rows of the LM head, which gets only those that need logits.
const MAX_OUTPUT_BYTES: usize = 512 << 20;
/// Four of these bytes are an f32 of 6e-10. It survives only if it is added after the dot product.
const RESIDUAL_BYTE: u8 = 0x30;
/// A model can get any adapter later, so the paper's rank on all modules stands for them.
const RANK: usize = 32;

pub(super) fn cublaslt_is_batch_invariant(gpu: &Gpu, config: &ModelConfig) -> Result<bool> {
    let mut matmuls = Matmuls::without_warnings(gpu)?;
    for shape in sampling_shapes(config) {
        if !has_equal_bits(gpu, &mut matmuls, shape)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the matmuls of one row, with and without an adapter.
fn sampling_shapes(config: &ModelConfig) -> Vec<MatmulShape> {
    let lm_head = one_row(config.hidden_size, 0, config.vocab_size, OutputMode::F32);
    let mut shapes = vec![lm_head];
    if config.per_layer_input_size > 0 {
        shapes.push(one_row(
            config.hidden_size,
            0,
            config.per_layer_input_row(),
            OutputMode::F32,
        ));
    }
    for layer in 0..config.layers {
        for (which, modules) in fused_modules(config).iter().enumerate() {
            let inputs = config.widths(layer, modules[0]).0;
            let outputs = matmul_columns(config, layer, modules);
            let out = match which {
                GATE_UP => OutputMode::Bf16,
                QKV | PER_LAYER_GATE | PER_LAYER_PROJECTION => OutputMode::F32,
                _ if config.post_norms => OutputMode::F32,
                _ => OutputMode::AccumulateF32,
            };
            let present = modules
                .iter()
                .filter(|module| config.has_module(layer, **module));
            for lora_cols in [0, RANK * present.count()] {
                let shape = one_row(inputs, lora_cols, outputs, out);
                if !shapes.contains(&shape) {
                    shapes.push(shape);
                }
            }
        }
    }
    shapes
}

fn one_row(inputs: usize, lora_cols: usize, outputs: usize, out: OutputMode) -> MatmulShape {
    let w_stride = inputs + lora_cols.next_multiple_of(ROW_ALIGNMENT);
    MatmulShape {
        rows: 1,
        in_features: inputs + lora_cols,
        out_features: outputs,
        strides: [w_stride, inputs + lora_cols, outputs],
        transposed: [false; 2],
        out,
    }
}

/// Returns [`ROW_COUNTS`], and a batch size for each further algorithm that a pass can get.
fn row_counts(matmuls: &mut Matmuls, shape: MatmulShape) -> Result<Vec<usize>> {
    let mut counts = Vec::new();
    let mut algorithms = Vec::new();
    let max_rows = MAX_ROWS.min(MAX_OUTPUT_BYTES / (shape.out_features * shape.out.size()));
    let others = (1..=max_rows).filter(|rows| padded(*rows) == *rows);
    for rows in ROW_COUNTS.into_iter().chain(others) {
        let algorithm = matmuls.preferred_algorithm(MatmulShape { rows, ..shape })?;
        if counts.len() < ROW_COUNTS.len() || !algorithms.contains(&algorithm) {
            counts.push(rows);
            algorithms.push(algorithm);
        }
    }
    Ok(counts)
}

/// Multiplies batches of equal rows, and compares the first and the last row of all results.
fn has_equal_bits(gpu: &Gpu, matmuls: &mut Matmuls, shape: MatmulShape) -> Result<bool> {
    let operands = CancellingOperands::new(gpu, shape)?;
    let row_bytes = shape.out_features * shape.out.size();
    let mut expected = None;
    for rows in row_counts(matmuls, shape)? {
        let x = operands.x(gpu, rows)?;
        let y = match shape.out {
            OutputMode::AccumulateF32 => {
                Buffer::from_slice(gpu, &vec![RESIDUAL_BYTE; rows * row_bytes])?
            }
            _ => Buffer::new(gpu, rows * row_bytes)?,
        };
        let at = MatmulOperands::new(operands.w.at(0), x.at(0), y.at(0));
        matmuls.run(gpu, MatmulShape { rows, ..shape }, at)?;

        for row in [0, rows - 1] {
            let mut bits = vec![0; row_bytes];
            y.read(row * row_bytes, &mut bits)?;
            if *expected.get_or_insert_with(|| bits.clone()) != bits {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// The second half of each dot product cancels the first, so a result consists of rounding errors.
/// Another order of summation then shows even in bf16.
struct CancellingOperands {
    w: Buffer<bf16>,
    x_row: Buffer<bf16>,
}

impl CancellingOperands {
    fn new(gpu: &Gpu, shape: MatmulShape) -> Result<Self> {
        let half = shape.in_features / 2;
        let mut x_row = noise(half, 2);
        x_row.extend(noise(half, 2).into_iter().map(|value| -value));

        // The rows are overlapping windows of one sequence, which spares the host millions of values.
        let (rows, stride) = (shape.out_features, shape.strides[0]);
        let repeated = noise(half, 1).into_iter().cycle();
        let sequence = Buffer::from_slice(gpu, &Vec::from_iter(repeated.take(8 * rows + stride)))?;
        let w = Buffer::new(gpu, rows * stride)?;
        copy_columns(gpu, (sequence.at(0), 8), (w.at(0), stride), stride, rows)?;
        Ok(Self {
            w,
            x_row: Buffer::from_slice(gpu, &x_row)?,
        })
    }

    fn x(&self, gpu: &Gpu, rows: usize) -> Result<Buffer<bf16>> {
        let columns = self.x_row.len();
        let x = Buffer::new(gpu, rows * columns)?;
        copy_columns(
            gpu,
            (self.x_row.at(0), 0),
            (x.at(0), columns),
            columns,
            rows,
        )?;
        Ok(x)
    }
}

/// The magnitudes of these values differ, so that sums of their products are inexact.
fn noise(len: usize, seed: u64) -> Vec<bf16> {
    let values = signed_values(len, seed).into_iter();
    values.map(|value| bf16::from_f32(value.powi(3))).collect()
}
