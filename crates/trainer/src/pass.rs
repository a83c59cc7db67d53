//! One forward and backward pass.
//!
//! A [`Pass`] holds everything that its gradient depends on beside the model, the adapter and the loss. So any
//! process that has these computes the same bits.

use std::{collections::HashMap, time::Instant};

use tina_grammar::GrammarCompiler;
use tina_model::{
    Adapter, AllowedTokens, Decoder, Distribution, Dropout, ForwardOptions, Gradients, Keep,
    PackedRows, PassShape, Tape, Target, TokenLogProb,
};
use tracing::warn;

use crate::{
    TrainError, TrainingSequence,
    loss::{Loss, LossStats},
    memory::StepMemory,
    micro_batch::MicroBatch,
};

/// Sequences that go through the model together.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Pass {
    /// In the order of their rows.
    pub groups: Vec<PassGroup>,
}

/// Sequences that begin alike. Their common beginning is computed once.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct PassGroup {
    /// Tokens of the common beginning. Completions begin with their prompt.
    pub shared: usize,
    /// Never empty.
    pub sequences: Vec<TrainingSequence>,
}

/// What a pass gives beside its gradient.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct PassOutcome {
    /// Sums over its tokens.
    pub stats: LossStats,
    /// Sum of the entropies over its tokens.
    pub entropy: f64,
    /// Rows that went through a forward pass.
    pub rows: u64,
    /// Log-probs under the adapter, sequence by sequence.
    pub logprobs: Vec<f32>,
    /// Log-probs under the base model, if the pass had to compute them.
    pub base_logprobs: Option<Vec<f32>>,
    /// Time of the forward pass and the loss.
    pub seconds_forward: f64,
    pub seconds_backward: f64,
}

impl Pass {
    pub(crate) fn new(sequences: &[TrainingSequence], cut: &MicroBatch) -> Self {
        let group = |part: &crate::micro_batch::Part| PassGroup {
            shared: part.shared,
            sequences: (part.sequences.iter())
                .map(|index| sequences[*index].clone())
                .collect(),
        };
        Self {
            groups: cut.parts.iter().map(group).collect(),
        }
    }

    pub fn sequences(&self) -> impl Iterator<Item = &TrainingSequence> {
        self.groups.iter().flat_map(|group| &group.sequences)
    }

    /// Log-probs that it gives.
    pub fn target_count(&self) -> usize {
        self.sequences().map(TrainingSequence::target_count).sum()
    }

    /// What all of its tokens were sampled from.
    pub fn distribution(&self) -> Distribution {
        let first = self.sequences().next();
        first.map_or(Distribution::FULL, |first| first.distribution)
    }

    /// The first and the second half of its sequences; none of one alone.
    fn halves(&self) -> Option<[Self; 2]> {
        let mut left = self.sequences().count() / 2;
        if left == 0 {
            return None;
        }
        let [mut first, mut second] = [const { Vec::new() }; 2];
        for group in &self.groups {
            let own = left.min(group.sequences.len());
            left -= own;
            let (before, behind) = group.sequences.split_at(own);
            let of = |sequences: &[TrainingSequence]| PassGroup {
                shared: group.shared,
                sequences: sequences.to_vec(),
            };
            first.extend((!before.is_empty()).then(|| of(before)));
            second.extend((!behind.is_empty()).then(|| of(behind)));
        }
        Some([first, second].map(|groups| Self { groups }))
    }

    /// Rows that it computes.
    pub fn rows(&self) -> usize {
        let group = |group: &PassGroup| {
            let sequences = group.sequences.iter();
            let own = sequences.map(|sequence| sequence.rows_after(group.shared));
            group.shared + own.sum::<usize>()
        };
        self.groups.iter().map(group).sum()
    }
}

impl PassOutcome {
    /// Adds that of the pass behind it.
    fn extend(&mut self, other: Self) {
        self.stats.add(&other.stats);
        self.entropy += other.entropy;
        self.rows += other.rows;
        self.logprobs.extend(other.logprobs);
        let both = self.base_logprobs.take().zip(other.base_logprobs);
        self.base_logprobs = both.map(|(a, b)| [a, b].concat());
        self.seconds_forward += other.seconds_forward;
        self.seconds_backward += other.seconds_backward;
    }
}

/// Computes the passes of one gradient.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PassComputer<'a> {
    pub(crate) decoder: &'a Decoder,
    pub(crate) adapter: &'a Adapter,
    pub(crate) loss: &'a Loss,
    pub(crate) dropout: Option<Dropout>,
    /// See [`TrainerOptions::memory`](crate::TrainerOptions::memory).
    pub(crate) memory: Option<usize>,
    /// Rows of the largest pass that this process computes: memory that one worked in stays.
    pub(crate) most_rows: usize,
    /// Passes of the whole gradient.
    pub(crate) passes: usize,
    /// See [`TrainerOptions::grammars`](crate::TrainerOptions::forms).
    pub(crate) grammars: Option<&'a GrammarCompiler>,
}

impl PassComputer<'_> {
    /// Loss and gradient of one pass. One that a GPU has no memory for is divided in two. A single sequence keeps no
    /// activations then.
    pub(crate) fn run(&self, pass: &Pass) -> Result<(Gradients, PassOutcome), TrainError> {
        let done = self.run_whole(pass);
        if !is_out_of_memory(&done) {
            return done;
        }
        self.decoder.free_learning_memory();
        let rows = pass.rows();
        let Some([first, second]) = pass.halves() else {
            let frugal = Self {
                memory: Some(0),
                ..*self
            };
            let done = frugal.run_whole(pass);
            return if is_out_of_memory(&done) {
                Err(self.no_room(pass)?)
            } else {
                done
            };
        };
        warn!(rows, "the GPU has no room for a pass: it is divided in two");
        let (mut gradients, mut outcome) = self.run(&first)?;
        let (more, behind) = self.run(&second)?;
        gradients.add(more)?;
        outcome.extend(behind);
        Ok((gradients, outcome))
    }

    /// Says how much memory a pass needs at least, and how much there is.
    fn no_room(&self, pass: &Pass) -> Result<TrainError, TrainError> {
        self.decoder.free_learning_memory();
        let packed = PackedPass::new(pass, self.grammars, self.decoder)?;
        let shape = PassShape::of(&packed.rows, packed.targets.len());
        let memory = StepMemory::new(self.decoder, self.adapter, self.loss, &shape);
        Ok(TrainError::NoRoom {
            tokens: packed.rows.len(),
            needed: (memory.peak(0) - memory.pass.weights) as f64 / 1e9,
            free: self.decoder.available_bytes().unwrap_or(0) as f64 / 1e9,
        })
    }

    fn run_whole(&self, pass: &Pass) -> Result<(Gradients, PassOutcome), TrainError> {
        let packed = PackedPass::new(pass, self.grammars, self.decoder)?;
        let keep = self.keep(&packed);
        let (tape, slopes, mut outcome) = self.forward(pass, &packed, keep)?;
        let started = Instant::now();
        let mut gradients = self.decoder.gradients();
        self.decoder
            .backward(tape, &slopes, self.adapter, &mut gradients)?;
        outcome.seconds_backward = started.elapsed().as_secs_f64();
        Ok((gradients, outcome))
    }

    /// How many activations the forward pass keeps.
    fn keep(&self, packed: &PackedPass) -> Keep {
        let (decoder, adapter) = (self.decoder, self.adapter);
        if self.memory.is_none() {
            let free = decoder.available_bytes();
            let bytes = free.map_or(usize::MAX, |free| free / 2);
            return Keep::Activations { bytes };
        }
        let shape = PassShape::of(&packed.rows, packed.targets.len());
        let largest = PassShape {
            rows: self.most_rows,
            targets: self.most_rows,
            ..shape
        };
        let own = StepMemory::new(decoder, adapter, self.loss, &shape);
        let mut own = own.with_passes(decoder, adapter, self.passes);
        let largest = decoder.pass_memory(&largest, Some(adapter.config()));
        own.pass = own.pass.beside(&largest);
        let bytes = own.for_activations(self.memory);
        Keep::Activations { bytes }
    }

    /// Loss and log-probs of one pass, without a gradient.
    pub(crate) fn evaluate(&self, pass: &Pass) -> Result<PassOutcome, TrainError> {
        let packed = PackedPass::new(pass, self.grammars, self.decoder)?;
        Ok(self.forward(pass, &packed, Keep::Nothing)?.2)
    }

    /// The forward pass, and the derivatives of the loss in its targets.
    fn forward(
        &self,
        pass: &Pass,
        packed: &PackedPass,
        keep: Keep,
    ) -> Result<(Tape, Vec<f32>, PassOutcome), TrainError> {
        let started = Instant::now();
        let mut outcome = PassOutcome::default();
        let rows = packed.rows.len() as u64;
        let given = pass.sequences().all(|one| one.base_logprobs.is_some());
        if self.loss.kl.in_loss() && !given {
            let scored = packed.forward(self.decoder, None, &ForwardOptions::default())?;
            outcome.base_logprobs = Some(packed.log_probs(&scored.1));
            outcome.rows += rows;
        }
        let dropout = self.dropout;
        let options = ForwardOptions { keep, dropout };
        let (tape, scored) = packed.forward(self.decoder, Some(self.adapter), &options)?;
        outcome.rows += rows;
        let entropies = packed.places.iter().map(|at| scored[*at].entropy);
        outcome.entropy = entropies.map(f64::from).sum();
        outcome.logprobs = packed.log_probs(&scored);

        let mut slopes = vec![0.0; scored.len()];
        let mut first = 0;
        for sequence in pass.sequences() {
            let own = first..first + sequence.target_count();
            first = own.end;
            let computed = outcome.base_logprobs.as_deref();
            let base = match &sequence.base_logprobs {
                _ if !self.loss.kl.in_loss() => None,
                Some(given) if computed.is_none() => Some(&**given),
                _ => computed.map(|base| &base[own.clone()]),
            };
            let new = &outcome.logprobs[own.clone()];
            let found = self.loss.slopes(sequence, new, base, &mut outcome.stats);
            for (at, slope) in packed.places[own].iter().zip(found) {
                slopes[*at] += slope;
            }
        }
        outcome.seconds_forward = started.elapsed().as_secs_f64();
        Ok((tape, slopes, outcome))
    }
}

fn is_out_of_memory<T>(done: &Result<T, TrainError>) -> bool {
    matches!(done, Err(TrainError::Model(error)) if error.is_out_of_memory())
}

/// Computes the log-probs of a pass's targets, without a loss. Without an adapter they are the base model's.
pub(crate) fn log_probs(
    decoder: &Decoder,
    adapter: Option<&Adapter>,
    pass: &Pass,
    grammars: Option<&GrammarCompiler>,
) -> Result<PassOutcome, TrainError> {
    let started = Instant::now();
    let packed = PackedPass::new(pass, grammars, decoder)?;
    let (tape, scored) = packed.forward(decoder, adapter, &ForwardOptions::default())?;
    drop(tape);
    Ok(PassOutcome {
        logprobs: packed.log_probs(&scored),
        rows: packed.rows.len() as u64,
        seconds_forward: started.elapsed().as_secs_f64(),
        ..PassOutcome::default()
    })
}

/// The rows of one pass, and where in them its targets are predicted.
struct PackedPass {
    rows: PackedRows,
    targets: Vec<Target>,
    /// For each target the tokens among which it was chosen, or an empty list if all tokens were allowed.
    allowed: Vec<AllowedTokens>,
    /// For each target of each sequence its place among `targets`: sequences that begin alike may share some.
    places: Vec<usize>,
    distribution: Distribution,
}

impl PackedPass {
    /// Lays out the rows of a pass. If the decoder supports branches, texts of different groups share rows, too.
    fn new(
        pass: &Pass,
        grammars: Option<&GrammarCompiler>,
        decoder: &Decoder,
    ) -> Result<Self, TrainError> {
        let mut rows = PackedRows::new();
        let texts = |group: &PassGroup| -> Vec<Vec<u32>> {
            let sequences = group.sequences.iter();
            sequences.map(TrainingSequence::computed_text).collect()
        };
        let groups = pass.groups.iter();
        let rows_of_texts: Vec<Vec<u32>> = if decoder.supports_branches() {
            rows.push_texts(&groups.flat_map(texts).collect::<Vec<_>>())
        } else {
            groups
                .flat_map(|group| rows.push_alike(&texts(group), group.shared))
                .collect()
        };
        let mut packed = Self {
            rows,
            targets: Vec::new(),
            allowed: Vec::new(),
            places: Vec::new(),
            distribution: pass.distribution(),
        };
        let has_grammars = pass
            .sequences()
            .any(|sequence| !sequence.grammars.is_empty());
        let mut known = HashMap::new();
        for (number, (sequence, rows)) in pass.sequences().zip(&rows_of_texts).enumerate() {
            let allowed = if has_grammars {
                sequence.allowed_for_targets(grammars.ok_or(TrainError::NoGrammarCompiler)?)?
            } else {
                Vec::new()
            };
            // Answers may have had different forms, and so the same token other probabilities.
            let grammar = (!sequence.grammars.is_empty()).then_some(number);
            for (at, target) in sequence.placed_targets().enumerate() {
                let row = rows[target.row as usize];
                let next = packed.targets.len();
                let place = *known.entry((row, target.token, grammar)).or_insert(next);
                packed.places.push(place);
                if place == next {
                    packed.targets.push(Target { row, ..target });
                    packed.allowed.extend(allowed.get(at).cloned());
                }
            }
        }
        Ok(packed)
    }

    fn log_probs(&self, scored: &[TokenLogProb]) -> Vec<f32> {
        self.places.iter().map(|at| scored[*at].logprob).collect()
    }

    fn forward(
        &self,
        decoder: &Decoder,
        adapter: Option<&Adapter>,
        options: &ForwardOptions,
    ) -> Result<(Tape, Vec<TokenLogProb>), TrainError> {
        let mut tape = decoder.forward(&self.rows, adapter, options)?;
        let scored =
            decoder.log_probs_among(&mut tape, &self.targets, &self.allowed, &self.distribution)?;
        Ok((tape, scored))
    }
}

#[cfg(test)]
mod tests;
