//! Repeats the passes on which noise is measured. A defect whose results vary from call to call, such as
//! a data race, would otherwise count as noise, and widen the tolerance that should catch it.
//!
//! Tina's own backends give equal bits for equal inputs: their atomics only add integers, and cuBLASLt
//! gets one stream, and adds the parts of a split-K in a fixed order. PyTorch doesn't promise that, so its
//! passes aren't repeated.

use candle_core::Tensor;
use tina_model_files::{Result, tensors::with_slices};

use super::{Comparison, Part, inputs::Inputs};
use crate::{Adapter, Device};

/// A row of logits, or the gradient of a matrix.
pub(super) trait Values {
    /// Returns how many values have other bits in `other`.
    fn differences(&self, other: &Self) -> Result<usize>;
}

impl Values for Vec<f32> {
    fn differences(&self, other: &Self) -> Result<usize> {
        Ok(count_differences(self, other))
    }
}

impl Values for Tensor {
    fn differences(&self, other: &Self) -> Result<usize> {
        let count = with_slices(&[self, other], |pair| count_differences(pair[0], pair[1]))?;
        Ok(count)
    }
}

fn count_differences(first: &[f32], second: &[f32]) -> usize {
    let pairs = first.iter().zip(second);
    pairs.filter(|(a, b)| a.to_bits() != b.to_bits()).count()
}

/// Returns the result of `pass` with the check's adapter, and whether the pass could be repeated.
pub(super) fn repeat<T: Values>(
    inputs: &Inputs<'_>,
    part: Part,
    pass: impl Fn(&Adapter) -> Result<Vec<T>>,
) -> Result<(Vec<T>, Option<Comparison>)> {
    if matches!(inputs.decoder.device(), Device::Torch(_)) {
        return Ok((pass(&inputs.adapter)?, None));
    }

    // The device loads the adapter anew for each pass, as it does when the noise is measured.
    let (result, differences) = until_repeated(|| pass(&inputs.adapter.without_copies()?))?;
    let comparison = Comparison {
        part,
        error: differences as f32,
        tolerance: 0.0,
    };
    Ok((result, Some(comparison)))
}

/// Returns the last result, and how many of its values differ from those of the one before. The first
/// pass may have replaced a cuBLASLt algorithm halfway, so only a second difference counts.
fn until_repeated<T: Values>(mut pass: impl FnMut() -> Result<Vec<T>>) -> Result<(Vec<T>, usize)> {
    let mut last = pass()?;
    let mut differences = 0;
    for _ in 0..2 {
        let next = pass()?;
        let pairs = last.iter().zip(&next);
        differences = pairs.map(|(a, b)| a.differences(b)).sum::<Result<_>>()?;
        last = next;
        if differences == 0 {
            break;
        }
    }
    Ok((last, differences))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_pass_may_differ() {
        let differences = |results: &[f32]| {
            let mut results = results.iter();
            let pass = || Ok(vec![vec![0.0, *results.next().unwrap()]]);
            until_repeated(pass).unwrap().1
        };
        assert_eq!(differences(&[1.0, 1.0]), 0);
        assert_eq!(differences(&[2.0, 1.0, 1.0]), 0);
        assert_eq!(differences(&[1.0, 2.0, 1.0]), 1);
    }
}
