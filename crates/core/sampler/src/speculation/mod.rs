//! Speculative decoding without a draft model.
//!
//! RL repeats itself: a completion resembles its prompt, the others of its group, and those of
//! earlier steps. So a table of n-grams can often guess the next few tokens. The engine computes
//! these draft tokens in the same forward pass as the last sampled one, samples at each position as
//! usual, and keeps the draft as far as the samples agree with it. The random numbers depend only on
//! the position, so drafts change no token and no log-prob.
//!
//! - `ngrams` predicts tokens, and estimates how likely they are to be accepted.
//! - `roofline` estimates what further rows add to the time of a pass.
//! - [`Drafter`] weighs the two against each other for each pass.

mod ngrams;
mod roofline;

use self::ngrams::NgramTable;
pub use self::{
    ngrams::{DraftContext, DraftScope},
    roofline::Roofline,
};

/// The default for the most tokens that a sequence drafts in one pass.
pub const DEFAULT_DRAFT_TOKENS: usize = 8;

/// A draft token that is less likely to be accepted isn't worth drafting, however cheap its row is.
const MIN_ACCEPTANCE: f64 = 0.05;

/// A sequence that decodes in the next pass.
#[derive(Clone, Copy, Debug)]
pub struct DraftRequest<'a> {
    pub context: &'a DraftContext,
    /// The most tokens that the sequence has room for.
    pub limit: usize,
}

/// The tokens that a pass has sampled for one sequence.
#[derive(Clone, Copy, Debug)]
pub struct SampledTokens<'a> {
    /// The sequence's context before these tokens.
    pub context: DraftContext,
    pub tokens: &'a [u32],
}

/// Chooses the draft tokens of each pass. It does no I/O and reads no clock.
#[derive(Debug)]
pub struct Drafter {
    table: NgramTable,
    max_tokens: usize,
    /// The completions from which a sequence may draft.
    pub scope: DraftScope,
    pub roofline: Roofline,
}

/// A possible draft token.
struct Candidate {
    sequence: usize,
    token: u32,
    /// The probability that this token and all draft tokens before it are accepted.
    acceptance: f64,
}

impl Drafter {
    pub fn new(max_tokens: usize, roofline: Roofline) -> Self {
        Self {
            table: NgramTable::new(),
            max_tokens,
            scope: DraftScope::All,
            roofline,
        }
    }

    /// Learns a prompt, unless it is known already. Completions often quote their prompt.
    pub fn learn_prompt(&mut self, prompt: &[u32]) {
        self.table.learn_prompt(prompt);
    }

    /// Learns the tokens of one pass, whether they were drafted or not.
    pub fn learn(&mut self, pass: &[SampledTokens<'_>]) {
        // All predictions are scored first, because no draft can know tokens of its own pass.
        for (context, token) in pass.iter().flat_map(SampledTokens::positions) {
            self.table.score(&context, token);
        }
        for (context, token) in pass.iter().flat_map(SampledTokens::positions) {
            self.table.learn(&context, token, self.scope);
        }
    }

    /// Returns the acceptance rate above which one more row pays, in a pass of `rows` rows. A row pays
    /// if its chance of being useful exceeds its cost relative to the average row.
    fn acceptance_threshold(&self, useful_rows: f64, rows: usize) -> f64 {
        let now = self.roofline.time(rows);
        let next = self.roofline.time(rows + 1);
        (useful_rows * (next - now) / now).max(MIN_ACCEPTANCE)
    }

    /// Returns a draft for each sequence, such that the pass is expected to make the most progress
    /// per second. `rows` is the size of the pass without drafts.
    pub fn draft(&self, sequences: &[DraftRequest<'_>], rows: usize) -> Vec<Vec<u32>> {
        let mut candidates = Vec::new();
        let lowest = self.acceptance_threshold(rows as f64, rows);
        for (sequence, request) in sequences.iter().enumerate() {
            self.add_candidates(sequence, request, lowest, &mut candidates);
        }
        // The sort is stable, so the tokens of each draft stay in their order.
        candidates.sort_by(|a, b| b.acceptance.total_cmp(&a.acceptance));

        let mut drafts = vec![Vec::new(); sequences.len()];
        let mut useful_rows = rows as f64;
        for (rows, candidate) in (rows..).zip(candidates) {
            if candidate.acceptance <= self.acceptance_threshold(useful_rows, rows) {
                break;
            }
            useful_rows += candidate.acceptance;
            drafts[candidate.sequence].push(candidate.token);
        }
        drafts
    }

    fn add_candidates(
        &self,
        sequence: usize,
        request: &DraftRequest<'_>,
        lowest: f64,
        candidates: &mut Vec<Candidate>,
    ) {
        let mut context = *request.context;
        let mut acceptance = 1.0;
        for _ in 0..request.limit.min(self.max_tokens) {
            let Some(prediction) = self.table.predict(&context) else {
                return;
            };
            acceptance *= prediction.acceptance;
            if acceptance <= lowest {
                return;
            }
            candidates.push(Candidate {
                sequence,
                token: prediction.token,
                acceptance,
            });
            context.push(prediction.token);
        }
    }
}

impl SampledTokens<'_> {
    /// Returns each token with the context that precedes it.
    fn positions(&self) -> impl Iterator<Item = (DraftContext, u32)> {
        self.tokens.iter().scan(self.context, |context, &token| {
            let before = *context;
            context.push(token);
            Some((before, token))
        })
    }
}

#[cfg(test)]
mod tests;
