//! Measures whether a model was trained on a token, from its LM head or its embedding.
//!
//! A token that never occurs in the training data only gets the gradient that pushes down all wrong
//! tokens, and weight decay shrinks its random start. So the rows of such tokens end up nearly equal.
//! Their logits then are too, whatever the layers below compute, and no adapter can single one out.

use candle_core::Tensor;

use crate::{
    ModelConfig, ModelSource,
    error::{ModelError, Result},
    kernels::math::{add, dot, squared_distances},
    source::{DownloadScope, ModelLocation, locate, open, stored_weights},
    tensors::{in_f32, with_slices},
    weights::Weights as _,
};

/// One near row isn't enough, because people initialise a new token with a copy of a trained one.
const MIN_TWINS: usize = 2;
/// A matrix is converted to f32 in parts of this many rows, which saves gigabytes.
const ROWS_PER_PART: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenMatrix {
    /// The model reads tokens with this.
    Embedding,
    /// The model writes tokens with this.
    Head,
}

/// The files of a model on this machine.
#[derive(Debug)]
pub struct TokenRows<'a> {
    location: ModelLocation,
    model: &'a ModelConfig,
}

impl<'a> TokenRows<'a> {
    /// With [`DownloadScope::Text`], a model on the Hub can only be measured if its weights are cached.
    pub fn locate(
        source: &ModelSource,
        download: DownloadScope,
        model: &'a ModelConfig,
    ) -> Result<Self> {
        let location = locate(source, download)?;
        Ok(Self { location, model })
    }

    /// Returns how far each token's row is from a cluster of other rows, relative to the RMS distance of all
    /// rows from their mean. That is about 1 for a common token, and nearly 0 for an untrained one.
    pub fn distances(&self, matrix: TokenMatrix, tokens: &[u32]) -> Result<Vec<f32>> {
        let config = self.model;
        let rows = match &self.location {
            ModelLocation::Folder(path) => {
                in_folder(&ModelSource::Folder(path.clone()), config, matrix)?
            }
            ModelLocation::Gguf(path) => {
                let name = if matrix == TokenMatrix::Head && !config.tied_embeddings {
                    "lm_head.weight"
                } else {
                    "model.embed_tokens.weight"
                };
                let weights = open(&ModelSource::Gguf(path.clone()))?.weights;
                weights.load(name, &[config.vocab_size, config.hidden_size])?
            }
        };
        twin_distances(&rows, tokens)
    }
}

/// Finds the matrix by its shape, so that this also works for models that only transformers implements.
fn in_folder(folder: &ModelSource, config: &ModelConfig, matrix: TokenMatrix) -> Result<Tensor> {
    let weights = stored_weights(folder, config.architecture.family().names)?;
    let shape = [config.vocab_size, config.hidden_size];
    let mut matrices = weights.shapes();
    matrices.retain(|_, own| *own == shape);

    let with_part = |parts: &[&str]| {
        let mut names = matrices.keys();
        names.find(|name| parts.iter().any(|part| name.contains(part)))
    };
    let embedding = with_part(&["embed_tokens", "embed_in", "embedding", "wte"]);
    let name = match matrix {
        TokenMatrix::Embedding => embedding,
        TokenMatrix::Head => with_part(&["lm_head", "embed_out"]).or(embedding),
    };
    let missing = || ModelError::Other("no tensor is known to be the model's embedding".to_owned());
    weights.load(name.ok_or_else(missing)?, &shape)
}

fn twin_distances(matrix: &Tensor, tokens: &[u32]) -> Result<Vec<f32>> {
    let (rows, width) = matrix.dims2()?;
    // The distances from the origin give the rows' variance.
    let mut points = vec![vec![0.0; width]];
    for token in tokens {
        points.push(in_f32(&matrix.get(*token as usize)?)?.to_vec1::<f32>()?);
    }

    let mut sum = vec![0.0; width];
    let mut squares = vec![vec![0.0; rows]; points.len()];
    for first in (0..rows).step_by(ROWS_PER_PART) {
        let part = in_f32(&matrix.narrow(0, first, ROWS_PER_PART.min(rows - first))?)?;
        with_slices(&[&part], |values| {
            values[0].chunks(width).for_each(|row| add(row, &mut sum));
            for (point, squares) in points.iter().zip(&mut squares) {
                squared_distances(point, values[0], &mut squares[first..]);
            }
        })?;
    }

    let mean_square = squares[0].iter().copied().map(f64::from).sum::<f64>() / rows as f64;
    let variance = mean_square as f32 - dot(&sum, &sum) / (rows as f32).powi(2);
    let mut distances = Vec::new();
    for squares in &mut squares[1..] {
        // The token's own row is the nearest, at index 0.
        let (_, square, _) =
            squares.select_nth_unstable_by(MIN_TWINS.min(rows - 1), f32::total_cmp);
        distances.push((*square / variance).sqrt());
    }
    Ok(distances)
}

#[cfg(test)]
mod tests {
    use candle_core::{DType, Device};

    use super::*;

    #[test]
    fn only_rows_in_a_cluster_are_near_wherever_the_rows_are_centred() {
        const WIDTH: usize = 64;
        let rows = ROWS_PER_PART + 10;
        let last = rows - 1;
        let random = |at: usize| ((at as f64).sin() * 43758.5453).rem_euclid(1.0) as f32 - 0.5;
        for offset in [0.0, 5.0] {
            let mut values = Vec::from_iter((0..rows * WIDTH).map(|at| offset + random(at)));
            // Rows 1, 2 and the last are a cluster, row 4 has left it, and row 6 is a copy of row 5.
            for (row, like, noise) in [(2, 1, 0.02), (last, 1, 0.02), (4, 1, 0.4), (6, 5, 0.0)] {
                for column in 0..WIDTH {
                    let at = row * WIDTH + column;
                    values[at] = values[like * WIDTH + column] + noise * random(at);
                }
            }

            let head = Tensor::from_vec(values, (rows, WIDTH), &Device::Cpu).unwrap();
            for dtype in [DType::F32, DType::BF16, DType::F16] {
                let head = head.to_dtype(dtype).unwrap();
                let found = twin_distances(&head, &[1, last as u32, 4, 0, 6]).unwrap();
                assert!(found[..2].iter().all(|near| *near < 0.07), "{found:?}");
                assert!((found[2] - 0.4).abs() < 0.1, "{found:?}");
                assert!(found[3..].iter().all(|far| *far > 0.6), "{found:?}");
            }
        }
    }
}
