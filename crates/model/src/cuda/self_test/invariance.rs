//! Checks whether cuBLASLt gives a row the same bits in batches of any size, with a model's matrices.

use half::bf16;
use tina_model_files::{ModelConfig, Result};

use crate::{
    cuda::{
        Buffer, Gpu,
        ops::{
            copy::copy_columns,
            matmul::{MatmulOperands, MatmulShape, Matmuls, OutputMode},
        },
        weights::{FUSED_MODULES, matmul_columns},
    },
    vectors::signed_values,
};

/// Each of these batch sizes tends to get other tiles. The last exceeds the size for which an algorithm
/// is chosen.
const ROW_COUNTS: [usize; 7] = [1, 4, 16, 32, 64, 128, 272];
/// Another order of summation changes most sums, so a few of them show it.
const COMPARED: usize = 64;

pub(super) fn cublaslt_is_batch_invariant(gpu: &Gpu, config: &ModelConfig) -> Result<bool> {
    let mut sizes = Vec::new();
    for layer in 0..config.layers {
        for modules in FUSED_MODULES {
            let size = [
                config.widths(layer, modules[0]).0,
                matmul_columns(config, layer, modules),
            ];
            if !sizes.contains(&size) {
                sizes.push(size);
            }
        }
    }

    let mut matmuls = Matmuls::without_warnings(gpu)?;
    for size in sizes {
        if !has_equal_bits(gpu, &mut matmuls, size)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn has_equal_bits(
    gpu: &Gpu,
    matmuls: &mut Matmuls,
    [in_features, out_features]: [usize; 2],
) -> Result<bool> {
    let most_rows = ROW_COUNTS[ROW_COUNTS.len() - 1];
    let w = noise(gpu, out_features, in_features, 1)?;
    let x = noise(gpu, most_rows, in_features, 2)?;
    let y = Buffer::<u32>::new(gpu, most_rows * out_features)?;

    let mut results = Vec::new();
    for rows in ROW_COUNTS {
        let shape = MatmulShape {
            rows,
            in_features,
            out_features,
            strides: [in_features, in_features, out_features],
            transposed: [false; 2],
            out: OutputMode::F32,
        };
        matmuls.run(gpu, shape, MatmulOperands::new(w.at(0), x.at(0), y.at(0)))?;
        let mut bits = vec![0; COMPARED.min(out_features)];
        y.read(0, &mut bits)?;
        results.push(bits);
    }
    Ok(results.iter().all(|bits| *bits == results[0]))
}

/// Returns a matrix whose rows are overlapping windows of one random sequence, which spares the host
/// from making millions of values. Their magnitudes differ, so that sums of products are inexact.
fn noise(gpu: &Gpu, rows: usize, columns: usize, seed: u64) -> Result<Buffer<bf16>> {
    let values = signed_values(8 * rows + columns, seed);
    let values: Vec<bf16> = values
        .iter()
        .map(|value| bf16::from_f32(value.powi(3)))
        .collect();
    let sequence = Buffer::from_slice(gpu, &values)?;
    let matrix = Buffer::new(gpu, rows * columns)?;
    copy_columns(
        gpu,
        (sequence.at(0), 8),
        (matrix.at(0), columns),
        columns,
        rows,
    )?;
    Ok(matrix)
}
