//! The outcome of one comparison, and the part of the computation that it blames.

use std::fmt;

/// A part of the computation, with the sizes at which it was checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// Whether the adapter changes the logits at all. The other comparisons rely on that.
    Adapter,
    Prefill {
        tokens: usize,
    },
    Decoding {
        rows: usize,
        tokens: usize,
    },
    Sampling {
        rows: usize,
    },
    Forward {
        tokens: usize,
    },
    /// The gradient of a module, such as `q_proj`, compared with that of smaller passes.
    Backward {
        module: String,
        tokens: usize,
    },
    /// The gradient of a module, compared with finite differences.
    Gradient {
        module: String,
        tokens: usize,
    },
    /// The likeliest tokens of a micro-batch, compared with those that the CPU finds in the logits.
    TopKSelection {
        tokens: usize,
    },
    /// The log-probs of the classes of top-k distillation.
    TopKForward {
        tokens: usize,
    },
    /// The gradient of a module for those log-probs, compared with that for ordinary ones.
    TopKBackward {
        module: String,
        tokens: usize,
    },
    /// The error of a repeated pass is the number of values that have changed.
    RepeatedForward {
        tokens: usize,
    },
    RepeatedBackward {
        tokens: usize,
    },
}

#[derive(Clone, Debug)]
pub struct Comparison {
    pub part: Part,
    /// It is NaN if a result contains NaN.
    pub error: f32,
    /// The error that rounding explains.
    pub tolerance: f32,
}

impl Comparison {
    pub fn has_passed(&self) -> bool {
        self.error <= self.tolerance
    }

    /// Returns the error as a fraction of the tolerance.
    pub fn share(&self) -> f32 {
        if self.error == 0.0 {
            return 0.0;
        }
        self.error / self.tolerance
    }

    /// Says what was compared. For a part that rounding can't affect, this is the whole message.
    fn write_finding(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.error;
        match &self.part {
            Part::Adapter if self.has_passed() => write!(f, "LoRA changes the logits"),
            Part::Adapter => write!(
                f,
                "LoRA is broken, because a strong adapter leaves the logits unchanged or not finite"
            ),
            Part::RepeatedForward { tokens } => write!(
                f,
                "repeating a forward pass on {tokens} tokens changes {count} logits"
            ),
            Part::RepeatedBackward { tokens } => write!(
                f,
                "repeating a backward pass on {tokens} tokens changes {count} entries of the gradient"
            ),
            Part::Prefill { tokens } => write!(
                f,
                "prefill of {tokens} tokens differs from scoring the same text"
            ),
            Part::Decoding { rows, tokens } => write!(
                f,
                "decoding at position {tokens}, in a batch of {rows} sequences, differs from prefill"
            ),
            Part::Sampling { rows } => write!(
                f,
                "token sampling for {rows} sequences differs from the CPU's"
            ),
            Part::Forward { tokens } => write!(
                f,
                "the forward pass of training on {tokens} tokens differs from scoring each sequence"
            ),
            Part::Backward { module, tokens } => write!(
                f,
                "the backward pass on {tokens} tokens gives {module} a gradient that differs from that of \
                 smaller passes"
            ),
            Part::Gradient { module, tokens } => write!(
                f,
                "the backward pass on {tokens} tokens gives {module} a gradient that differs from finite \
                 differences"
            ),
            Part::TopKSelection { tokens } => write!(
                f,
                "the selection of the top k tokens in a pass on {tokens} tokens differs from the CPU's"
            ),
            Part::TopKForward { tokens } => write!(
                f,
                "the top-k distribution in a pass on {tokens} tokens differs from the full one"
            ),
            Part::TopKBackward { module, tokens } => write!(
                f,
                "the backward pass of distillation on {tokens} tokens gives {module} a gradient that differs \
                 from that of ordinary log-probs"
            ),
        }
    }

    /// Continues the finding with the size of the difference.
    fn write_difference(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (error, tolerance) = (self.error, self.tolerance);
        if error < 1000.0 {
            write!(f, " by {error:.3}")?;
        } else {
            write!(f, " by {error:.0e}")?;
        }
        write!(f, ", where rounding explains up to {tolerance:.3}")
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_finding(f)?;
        match self.part {
            Part::Adapter | Part::RepeatedForward { .. } | Part::RepeatedBackward { .. } => Ok(()),
            _ => self.write_difference(f),
        }
    }
}

/// Turns the rounding noise that was measured on the model into a tolerance.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    /// This covers arithmetic in which a tiny change to the adapter has hardly any effect.
    pub(super) min: f32,
    /// A defect that gives other results each time looks like noise, and must not excuse itself.
    pub(super) max: f32,
}

/// Two healthy computations differ by about as much as the noise, so this leaves a wide margin.
const NOISE_MULTIPLE: f32 = 4.0;

impl Tolerance {
    pub(super) fn for_noise(self, noise: f32) -> f32 {
        (self.min + NOISE_MULTIPLE * noise).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_difference_that_rounding_can_cause_is_shown_with_its_tolerance() {
        let text = |part, error| {
            let comparison = Comparison {
                part,
                error,
                tolerance: 0.5,
            };
            comparison.to_string()
        };
        assert_eq!(text(Part::Adapter, 0.0), "LoRA changes the logits");
        assert_eq!(
            text(Part::RepeatedForward { tokens: 8 }, 3.0),
            "repeating a forward pass on 8 tokens changes 3 logits"
        );
        assert_eq!(
            text(Part::Sampling { rows: 4 }, 2.0),
            "token sampling for 4 sequences differs from the CPU's by 2.000, where rounding explains up to 0.500"
        );
    }
}
