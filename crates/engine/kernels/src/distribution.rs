//! Sampling a token from a row of logits, and log-probs of given tokens.
//!
//! The rollout worker samples and the learner recomputes log-probs with the same functions, so on a
//! CPU their results are bit-identical. The logits are processed in this order: the
//! [`AllowedTokens`] mask, temperature, min-p, top-k, top-p. The probabilities of the remaining
//! tokens are renormalized.

mod allowed;
mod top_k;

use std::cell::RefCell;

use half::bf16;

pub use self::{
    allowed::AllowedTokens,
    top_k::{MIN_LOGPROB, TopKClasses, likeliest_tokens},
};
use crate::{
    elementwise::scaled_to_bf16,
    math::{self, CHUNK, ExpSum},
    thread_pool,
};

/// A parameter of a [`Distribution`] is out of range.
#[derive(Debug, thiserror::Error)]
#[error("out of range: {0}")]
pub struct OutOfRange(pub String);

/// A sampling distribution over the vocabulary.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Distribution {
    /// The sampling temperature, by which logits are divided. 0 means greedy decoding, with ties
    /// going to the lowest token id.
    pub temperature: f32,
    /// Nucleus sampling keeps the smallest set of most likely tokens whose total probability
    /// reaches `top_p`. 1 keeps all tokens.
    pub top_p: f32,
    /// Top-k sampling keeps only the `top_k` most likely tokens. 0 keeps all tokens.
    pub top_k: u32,
    /// Min-p sampling keeps only tokens whose probability is at least `min_p` times that of the
    /// most likely token. 0 keeps all tokens.
    pub min_p: f32,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sampled {
    pub token: u32,
    /// The token's log-prob under the distribution that it was sampled from.
    pub logprob: f32,
}

/// Everything that is needed, apart from the logits, to sample a sequence's next token.
#[derive(Clone, Debug)]
pub struct SampleSpec {
    pub distribution: Distribution,
    /// The token mask for constrained decoding.
    pub allowed: AllowedTokens,
    /// A uniform random number in [0, 1), which selects the token by inverse CDF.
    pub uniform: f64,
}

/// The output of a forward pass for a sequence's next token.
#[derive(Clone, Copy, Debug)]
pub enum NextToken<'a> {
    /// The CPU backend returns logits `[vocab]`, so that the token can be sampled on any thread.
    Logits(&'a [f32]),
    /// The GPU backend has already sampled the token.
    Sampled(Sampled),
}

impl NextToken<'_> {
    /// Returns the sampled token. `spec` must be the same as the one given to the forward pass.
    pub fn token(self, spec: &SampleSpec, scratch: &mut SamplingScratch) -> Sampled {
        match self {
            Self::Logits(logits) if spec.allowed == AllowedTokens::ALL => {
                spec.distribution.sample(logits, spec.uniform, scratch)
            }
            Self::Logits(logits) => {
                let mut cut = std::mem::take(&mut scratch.masked_logits);
                cut.clear();
                cut.extend_from_slice(logits);
                spec.allowed.mask_logits(&mut cut);
                let sampled = spec.distribution.sample(&cut, spec.uniform, scratch);
                scratch.masked_logits = cut;
                sampled
            }
            Self::Sampled(sampled) => sampled,
        }
    }
}

/// The number of logits that are compared with the cutoff in one batch, when collecting candidate
/// token ids for truncation.
const SCANNED: usize = 128;

/// A token's log-prob, and the entropy of the distribution, in nats.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TokenLogProb {
    /// The natural log of the token's probability.
    pub logprob: f32,
    pub entropy: f32,
}

/// Scratch memory for computing the softmax of one row of logits. Each thread has its own.
#[derive(Debug, Default)]
pub struct SamplingScratch {
    exps: Vec<f32>,
    sums: Vec<f64>,
    kept: Vec<u32>,
    /// A copy of a row's logits with the token mask applied, or a part of their gradient.
    masked_logits: Vec<f32>,
}

/// The softmax statistics of a row of logits. Its exponentials are in the scratch memory.
struct SoftmaxRow {
    all: ExpSum,
    /// The sum of exponentials over the tokens that top-k, top-p and min-p keep, or `None` if no
    /// token is removed.
    kept: Option<f64>,
    inverse_temperature: f32,
}

impl SoftmaxRow {
    fn total(&self) -> f64 {
        self.kept.unwrap_or(self.all.sum)
    }

    /// Returns the log-prob of a token with logit x at temperature T: `x/T − max − ln Σ exp(x/T −
    /// max)`.
    fn logprob(&self, logit: f32) -> f32 {
        logit.mul_add(self.inverse_temperature, -self.all.max) - self.total().ln() as f32
    }
}

impl Distribution {
    /// The model's own distribution: temperature 1, and every token is kept.
    pub const FULL: Self = Self {
        temperature: 1.0,
        top_p: 1.0,
        top_k: 0,
        min_p: 0.0,
    };

    /// Checks that the sampling parameters are in range. The error names the invalid parameter.
    pub fn check(&self) -> Result<(), OutOfRange> {
        let Self {
            temperature,
            top_p,
            min_p,
            ..
        } = self;
        let problem = if !(temperature.is_finite() && *temperature >= 0.0) {
            format!("temperature {temperature}: must be a finite number, 0 or more")
        } else if !(*top_p > 0.0 && *top_p <= 1.0) {
            format!("top_p {top_p}: must be greater than 0 and at most 1")
        } else if !(0.0..1.0).contains(min_p) {
            format!("min_p {min_p}: must be at least 0 and less than 1")
        } else {
            return Ok(());
        };
        Err(OutOfRange(problem))
    }

    /// Whether top-p, top-k or min-p truncation is enabled.
    pub fn truncates(&self) -> bool {
        self.top_p < 1.0 || self.top_k > 0 || self.min_p > 0.0
    }

    /// Returns the distribution under which log-probs are computed. That is `self`, except that
    /// greedy decoding uses the untruncated distribution at temperature 1, [`Distribution::FULL`].
    pub fn scored(&self) -> Self {
        if self.temperature > 0.0 {
            *self
        } else {
            Self::FULL
        }
    }

    /// Samples a token by inverse CDF in token id order, using `uniform` in [0, 1).
    pub fn sample(&self, logits: &[f32], uniform: f64, scratch: &mut SamplingScratch) -> Sampled {
        if self.temperature <= 0.0 {
            let token = argmax(logits);
            let logprob = self.log_prob(logits, token, scratch).logprob;
            return Sampled { token, logprob };
        }
        let row = self.row(logits, None, scratch);
        let goal = uniform * row.total();
        let token = if row.kept.is_some() {
            let mut sum = 0f64;
            let found = scratch.kept.iter().find(|id| {
                sum += f64::from(scratch.exps[**id as usize]);
                sum > goal
            });
            found.or(scratch.kept.last()).copied()
        } else {
            inverse_cdf(&scratch.exps, &scratch.sums, goal)
        };
        let token = token.unwrap_or_else(|| argmax(logits));
        Sampled {
            token,
            logprob: row.logprob(logits[token as usize]),
        }
    }

    /// The log-prob of `token`. The token counts as kept even if truncation would remove it,
    /// because GPU rounding can shift the cutoff by one token between the worker and the learner.
    pub fn log_prob(
        &self,
        logits: &[f32],
        token: u32,
        scratch: &mut SamplingScratch,
    ) -> TokenLogProb {
        let row = self.scored().row(logits, Some(token), scratch);
        let total = row.total();
        // The entropy is `ln Z − Σ p (x − max)`, where Z is the softmax denominator and the sum
        // covers the tokens that truncation keeps.
        let weighted = match row.kept {
            None => row.all.weighted,
            Some(_) => {
                let term = |id: &u32| {
                    let d = logits[*id as usize].mul_add(row.inverse_temperature, -row.all.max);
                    f64::from(scratch.exps[*id as usize]) * f64::from(d)
                };
                scratch.kept.iter().map(term).sum()
            }
        };
        TokenLogProb {
            logprob: row.logprob(logits[token as usize]),
            entropy: (total.ln() - weighted / total) as f32,
        }
    }

    /// Replaces the logits by the gradient of `d * log_prob(token)` with respect to them: `d / T *
    /// (1[i = token] − p_i)` for kept tokens, and 0 for the others.
    pub fn log_prob_gradient(
        &self,
        logits: &mut [f32],
        token: u32,
        d: f32,
        scratch: &mut SamplingScratch,
    ) {
        let row = self.scored().row(logits, Some(token), scratch);
        let factor = d * row.inverse_temperature;
        let share = -(f64::from(factor) / row.total()) as f32;
        if row.kept.is_some() {
            logits.fill(0.0);
            for id in &scratch.kept {
                logits[*id as usize] = share * scratch.exps[*id as usize];
            }
        } else {
            math::scale(share, &scratch.exps, logits);
        }
        logits[token as usize] += factor;
    }

    fn row(
        &self,
        logits: &[f32],
        include: Option<u32>,
        scratch: &mut SamplingScratch,
    ) -> SoftmaxRow {
        let n = logits.len();
        scratch.exps.resize(n, 0.0);
        scratch.sums.resize(n.div_ceil(CHUNK), 0.0);
        let inverse_temperature = 1.0 / self.temperature;
        let all = math::exp_sum(
            logits,
            inverse_temperature,
            &mut scratch.exps,
            &mut scratch.sums,
        );
        let kept = self
            .truncates()
            .then(|| self.truncate(logits, all, include, scratch));
        SoftmaxRow {
            all,
            kept,
            inverse_temperature,
        }
    }

    /// Writes the token probabilities, in bf16, of the logits that were most recently processed
    /// with `scratch`. Tokens removed by truncation get 0.
    pub fn probabilities(&self, scratch: &SamplingScratch, out: &mut [bf16]) {
        if self.scored().truncates() {
            let share = (1.0 / sum_of(&scratch.exps, &scratch.kept)) as f32;
            out.fill(bf16::ZERO);
            for id in &scratch.kept {
                out[*id as usize] = bf16::from_f32(scratch.exps[*id as usize] * share);
            }
        } else {
            let total: f64 = scratch.sums.iter().sum();
            scaled_to_bf16(&scratch.exps, (1.0 / total) as f32, out);
        }
    }

    /// Finds a lower bound on the scaled logits of the kept tokens, so that the whole vocabulary
    /// need not be sorted. The tokens that top-k or top-p keep are usually within a few nats of the
    /// likeliest token.
    fn bound(&self, logits: &[f32], all: ExpSum, scratch: &SamplingScratch) -> f32 {
        // The margin of 1e-4 on top-p covers the rounding differences from summing probabilities in
        // another order.
        let goal = (f64::from(self.top_p) + 1e-4) * all.sum;
        let enough = |bound: &f32| {
            let inverse_temperature = 1.0 / self.temperature;
            let within = math::within(logits, inverse_temperature, *bound, &scratch.exps);
            if self.top_k > 0 {
                within.count >= self.top_k as usize
            } else {
                within.sum >= goal
            }
        };
        // With min-p the search for a cutoff is skipped, because min-p already gives a lower bound
        // on the logits of kept tokens.
        let applies = self.min_p == 0.0 && (self.top_k > 0 || self.top_p < 1.0);
        if !applies {
            return f32::NEG_INFINITY;
        }
        let nats = [2.0, 4.0, 8.0, 12.0, 16.0, 24.0];
        let mut bounds = nats.into_iter().map(|nats| all.max - nats);
        bounds.find(enough).unwrap_or(f32::NEG_INFINITY)
    }

    /// Applies min-p, top-k and top-p. Writes the remaining token ids to `scratch.kept` in
    /// ascending order, and returns the sum of their exponentials.
    fn truncate(
        &self,
        logits: &[f32],
        all: ExpSum,
        include: Option<u32>,
        scratch: &mut SamplingScratch,
    ) -> f64 {
        let bound = self.bound(logits, all, scratch);
        let SamplingScratch { exps, kept, .. } = scratch;
        kept.clear();
        // The most likely token has `exp(logit-max)=1`, so each token's exponential can be compared
        // directly with min-p.
        let inverse_temperature = 1.0 / self.temperature;
        let within = |x: f32| x * inverse_temperature >= bound;
        for (block, xs) in logits.chunks(SCANNED).enumerate() {
            if !within(math::largest(xs)) {
                continue;
            }
            let first = block * SCANNED;
            let likely = (first..).zip(xs).filter(|(_, x)| within(**x));
            let ids = likely.map(|(id, _)| id as u32);
            kept.extend(ids.filter(|id| exps[*id as usize] >= self.min_p));
        }
        // Sort by descending logit, breaking ties by lower id. The exponentials can't be used for
        // this, because many underflow to 0.
        let order = |a: &u32, b: &u32| {
            logits[*b as usize]
                .total_cmp(&logits[*a as usize])
                .then(a.cmp(b))
        };
        let k = self.top_k as usize;
        if k > 0 && k < kept.len() {
            kept.select_nth_unstable_by(k - 1, order);
            kept.truncate(k);
        }
        if self.top_p < 1.0 {
            kept.sort_unstable_by(order);
            let total = if self.min_p > 0.0 || self.top_k > 0 {
                sum_of(exps, kept)
            } else {
                all.sum
            };
            let goal = f64::from(self.top_p) * total;
            let mut sum = 0f64;
            let reached = kept.iter().position(|id| {
                sum += f64::from(exps[*id as usize]);
                sum >= goal
            });
            kept.truncate(reached.map_or(kept.len(), |at| at + 1));
        }
        if let Some(token) = include.filter(|t| !kept.contains(t)) {
            kept.push(token);
        }
        kept.sort_unstable();
        sum_of(exps, kept)
    }
}

/// Calls `f` for every item, on all threads. Each thread has its own scratch memory.
#[track_caller]
pub fn each_row<T: Send>(items: &mut [T], f: impl Fn(&mut T, &mut SamplingScratch) + Sync) {
    thread_local! {
        static SCRATCH: RefCell<SamplingScratch> = RefCell::default();
    }
    thread_pool::for_each_chunk(items, 1, |_, items| {
        SCRATCH.with_borrow_mut(|scratch| items.iter_mut().for_each(|item| f(item, scratch)));
    });
}

/// Sums the entries of `exps` for the tokens in `ids`, in that order.
fn sum_of(exps: &[f32], ids: &[u32]) -> f64 {
    ids.iter().map(|id| f64::from(exps[*id as usize])).sum()
}

/// Returns the token id with the largest logit. Ties go to the lowest id.
fn argmax(logits: &[f32]) -> u32 {
    let max = math::largest(logits);
    logits.iter().position(|x| *x == max).unwrap_or(0) as u32
}

/// Returns the first token id at which the cumulative sum of `exps` exceeds `goal`. `sums` holds
/// the precomputed sum of each fixed-size chunk of `exps`.
fn inverse_cdf(exps: &[f32], sums: &[f64], goal: f64) -> Option<u32> {
    let mut before = 0f64;
    let mut last = None;
    for (chunk, sum) in sums.iter().enumerate() {
        if before + sum > goal {
            let mut within = before;
            let start = chunk * CHUNK;
            for (i, e) in exps[start..].iter().take(CHUNK).enumerate() {
                within += f64::from(*e);
                if *e > 0.0 {
                    last = Some((start + i) as u32);
                }
                if within > goal {
                    return last;
                }
            }
            // Sums in f32 and f64 differ by rounding, so `goal` may lie just beyond the chunk's last token.
            return last;
        }
        before += sum;
    }
    exps.iter().rposition(|e| *e > 0.0).map(|i| i as u32)
}

#[cfg(test)]
mod tests;
