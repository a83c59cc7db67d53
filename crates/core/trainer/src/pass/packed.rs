//! Lays out a micro-batch for the model: its input rows, and the targets that they predict.

use std::collections::HashMap;

use tina_grammar::GrammarCompiler;
use tina_model::{
    Adapter, AllowedTokens, Decoder, Distribution, ForwardOptions, PackedRows, PassFlops,
    PassShape, Target, TokenLogProb,
};

use super::{Pass, PassGroup};
use crate::TrainError;

/// The packed input tokens of one micro-batch, and the positions that predict its target tokens.
pub(super) struct PackedPass {
    pub(super) rows: PackedRows,
    pub(super) targets: Vec<Target>,
    /// The tokens that the grammar allowed for each target. The list is empty if nothing was
    /// constrained.
    pub(super) allowed: Vec<AllowedTokens>,
    /// Maps each sequence's targets to indices in `targets`. Sequences with a shared prefix may
    /// share targets.
    pub(super) places: Vec<usize>,
    pub(super) distribution: Distribution,
    /// The number of the teacher's top tokens at each target, or 0.
    top_k: usize,
}

impl PackedPass {
    /// Packs the tokens of a micro-batch. If the decoder can branch several sequences from one
    /// prefix, a prefix that different groups have in common is also computed only once.
    pub(super) fn new(
        pass: &Pass,
        grammars: Option<&GrammarCompiler>,
        decoder: &Decoder,
    ) -> Result<Self, TrainError> {
        let mut rows = PackedRows::new();
        let groups = pass.groups.iter();
        let rows_of_texts: Vec<Vec<u32>> = if decoder.supports_branches() {
            rows.push_texts(&groups.flat_map(PassGroup::inputs).collect::<Vec<_>>())
        } else {
            groups
                .flat_map(|group| rows.push_with_shared_prefix(&group.inputs(), group.shared))
                .collect()
        };

        let teacher = pass
            .sequences()
            .find_map(|sequence| sequence.teacher.as_ref());
        let mut packed = Self {
            rows,
            targets: Vec::new(),
            allowed: Vec::new(),
            places: Vec::new(),
            distribution: pass.distribution(),
            top_k: teacher.map_or(0, |teacher| teacher.top_k.k),
        };
        let has_grammars = pass
            .sequences()
            .any(|sequence| !sequence.grammars.is_empty());
        let row_uses = count_row_uses(pass, &rows_of_texts, packed.rows.len());
        let mut known = HashMap::new();

        for (number, (sequence, sequence_rows)) in pass.sequences().zip(&rows_of_texts).enumerate()
        {
            let allowed = if has_grammars {
                sequence.allowed_for_targets(grammars.ok_or(TrainError::NoGrammarCompiler)?)?
            } else {
                Vec::new()
            };

            // Constrained sequences don't share targets, because different grammars give the same
            // token different probabilities. Nor do those with a teacher's top tokens, which a server
            // may rank differently for the same text.
            let has_own_targets = !sequence.grammars.is_empty() || sequence.teacher.is_some();
            let owner = has_own_targets.then_some(number);
            for (at, target) in sequence.placed_targets().enumerate() {
                let row = sequence_rows[target.row as usize];
                let next = packed.targets.len();
                // A GPU waits for this loop, and most rows have only one target, which needs no lookup.
                let place = if row_uses[row as usize] > 1 {
                    *known.entry((row, target.token, owner)).or_insert(next)
                } else {
                    next
                };
                packed.places.push(place);
                if place == next {
                    packed.targets.push(Target { row, ..target });
                    packed.allowed.extend(allowed.get(at).cloned());
                }
            }
        }
        Ok(packed)
    }

    pub(super) fn shape(&self) -> PassShape {
        PassShape {
            top_k: self.top_k,
            ..PassShape::for_rows(&self.rows, self.targets.len())
        }
    }

    pub(super) fn flops(&self, decoder: &Decoder, adapter: Option<&Adapter>) -> PassFlops {
        let Some(work) = decoder.work() else {
            return PassFlops::default();
        };
        work.training_flops(adapter.map(Adapter::config), &self.rows, self.targets.len())
    }

    pub(super) fn log_probs(&self, scored: &[TokenLogProb]) -> Vec<f32> {
        self.places.iter().map(|at| scored[*at].logprob).collect()
    }

    /// Runs a forward pass that no backward pass follows, and returns each target's result.
    pub(super) fn score(
        &self,
        decoder: &Decoder,
        adapter: Option<&Adapter>,
    ) -> Result<Vec<TokenLogProb>, TrainError> {
        let mut tape = decoder.forward(&self.rows, adapter, &ForwardOptions::default())?;
        let scored = decoder.constrained_log_probs(
            &mut tape,
            &self.targets,
            &self.allowed,
            &self.distribution,
        )?;
        Ok(scored)
    }
}

/// Counts the targets that each of the `row_count` packed rows predicts.
fn count_row_uses(pass: &Pass, rows_of_texts: &[Vec<u32>], row_count: usize) -> Vec<u32> {
    let mut uses = vec![0; row_count];
    for (sequence, rows) in pass.sequences().zip(rows_of_texts) {
        for target in sequence.placed_targets() {
            uses[rows[target.row as usize] as usize] += 1;
        }
    }
    uses
}
