//! The forward and backward pass for one micro-batch.
//!
//! A [`Pass`] holds everything that its gradient depends on, apart from the model, the adapter and
//! the loss. Any rank that has those computes a bit-identical gradient.

mod packed;
mod top_k;

use std::time::Instant;

use tina_grammar::GrammarCompiler;
use tina_model::{
    Adapter, Decoder, Distribution, Dropout, ForwardOptions, Gradients, PassShape, PredictGrads,
    SavePolicy, SavedActivations, TokenLogProb, TopK,
};
use tracing::warn;

use self::packed::PackedPass;
pub(crate) use self::top_k::teacher_top_k;
use crate::{
    TrainError, TrainingSequence,
    loss::{Loss, LossStats, Objective},
    memory::estimate_step,
    micro_batch::MicroBatch,
};

/// The sequences of one micro-batch.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Pass {
    /// The groups, in the order in which their rows are laid out.
    pub groups: Vec<PassGroup>,
}

/// Sequences with a shared prefix, which is computed once.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct PassGroup {
    /// The length of the shared prefix in tokens. For completions the prefix is their prompt.
    pub shared: usize,
    /// The sequences that share the prefix. There is at least one.
    pub sequences: Vec<TrainingSequence>,
}

/// The log-probs and statistics of one micro-batch.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct PassOutcome {
    /// The loss statistics, summed over the micro-batch's tokens.
    pub stats: LossStats,
    /// The sum of the tokens' entropies.
    pub entropy: f64,
    /// The number of token positions that went through a forward pass.
    pub rows: u64,
    /// The log-probs under the current policy, concatenated over all sequences.
    pub logprobs: Vec<f32>,
    /// Log-probs under the reference model, if they had to be computed.
    pub base_logprobs: Option<Vec<f32>>,
    /// The top tokens at each target, if they were asked for.
    pub top_k: Option<TopK>,
    /// Time of the forward pass and the loss.
    pub seconds_forward: f64,
    pub seconds_backward: f64,
    /// The model FLOPs of these passes. They are 0 unless Tina's own GPU kernels ran them.
    pub flops: f64,
    /// The GPU's used memory at the end of the micro-batch, when its buffers are still allocated.
    pub gpu_bytes: Option<u64>,
}

impl Pass {
    pub(crate) fn new(sequences: &[TrainingSequence], micro_batch: &MicroBatch) -> Self {
        let mut groups = Vec::with_capacity(micro_batch.parts.len());
        for part in &micro_batch.parts {
            let members = part.sequences.iter().map(|index| sequences[*index].clone());
            groups.push(PassGroup {
                shared: part.shared,
                sequences: members.collect(),
            });
        }
        Self { groups }
    }

    pub fn sequences(&self) -> impl Iterator<Item = &TrainingSequence> {
        self.groups.iter().flat_map(|group| &group.sequences)
    }

    /// Returns the number of log-probs that the micro-batch produces.
    pub fn target_count(&self) -> usize {
        self.sequences().map(TrainingSequence::target_count).sum()
    }

    /// Returns the sampling distribution, which is the same for all sequences.
    pub fn distribution(&self) -> Distribution {
        let first = self.sequences().next();
        first.map_or(Distribution::FULL, |first| first.distribution)
    }

    /// Splits the sequences into two halves. Returns `None` if there is only one sequence.
    fn halves(&self) -> Option<[Self; 2]> {
        let mut left = self.sequences().count() / 2;
        if left == 0 {
            return None;
        }
        let mut first = Vec::new();
        let mut second = Vec::new();
        for group in &self.groups {
            let taken = left.min(group.sequences.len());
            left -= taken;
            let (head, tail) = group.sequences.split_at(taken);
            if !head.is_empty() {
                first.push(group.with_sequences(head));
            }
            if !tail.is_empty() {
                second.push(group.with_sequences(tail));
            }
        }
        Some([first, second].map(|groups| Self { groups }))
    }

    /// Returns the number of token positions (rows) in the forward pass.
    pub fn rows(&self) -> usize {
        self.groups.iter().map(PassGroup::rows).sum()
    }
}

impl PassGroup {
    fn with_sequences(&self, sequences: &[TrainingSequence]) -> Self {
        Self {
            shared: self.shared,
            sequences: sequences.to_vec(),
        }
    }

    /// Counts the group's token positions (rows). The shared prefix counts once.
    fn rows(&self) -> usize {
        let suffixes = self
            .sequences
            .iter()
            .map(|sequence| sequence.rows_after(self.shared));
        self.shared + suffixes.sum::<usize>()
    }

    /// Returns the input tokens of each sequence.
    fn inputs(&self) -> Vec<Vec<u32>> {
        self.sequences
            .iter()
            .map(TrainingSequence::computed_text)
            .collect()
    }
}

impl PassOutcome {
    /// Appends the outcome of the next micro-batch.
    fn extend(&mut self, other: Self) {
        self.stats.add(&other.stats);
        self.entropy += other.entropy;
        self.rows += other.rows;
        self.logprobs.extend(other.logprobs);
        let both = self.base_logprobs.take().zip(other.base_logprobs);
        self.base_logprobs = both.map(|(a, b)| [a, b].concat());
        if let (Some(top_k), Some(more)) = (&mut self.top_k, other.top_k) {
            top_k.push(&more.tokens, &more.logprobs);
        }
        self.seconds_forward += other.seconds_forward;
        self.seconds_backward += other.seconds_backward;
        self.flops += other.flops;
    }
}

/// Runs the forward and backward passes for the micro-batches of one optimizer update.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PassComputer<'a> {
    pub(crate) decoder: &'a Decoder,
    pub(crate) adapter: &'a Adapter,
    pub(crate) loss: &'a Loss,
    pub(crate) dropout: Option<Dropout>,
    /// See [`TrainerOptions::gradient_filter`](crate::TrainerOptions::gradient_filter).
    pub(crate) gradient_filter: f32,
    /// See [`TrainerOptions::memory`](crate::TrainerOptions::memory).
    pub(crate) memory: Option<usize>,
    /// The token count of this process's largest micro-batch, whose working memory stays allocated.
    pub(crate) max_rows: usize,
    /// The total number of micro-batches over which the gradient is accumulated.
    pub(crate) passes: usize,
    /// See [`TrainerOptions::grammars`](crate::TrainerOptions::grammars).
    pub(crate) grammars: Option<&'a GrammarCompiler>,
}

impl PassComputer<'_> {
    /// Allocates once for the largest micro-batch. The order of the micro-batches stays as it is,
    /// because it determines the bits of the gradient.
    pub(crate) fn reserve_memory(&self) -> Result<(), TrainError> {
        let shape = PassShape::at_most(self.max_rows, self.max_rows);
        let step = estimate_step(self.decoder, self.adapter, self.loss, &shape, self.passes);
        // With activation checkpointing, a smaller micro-batch saves more layers, and may come closer
        // to the budget than the largest one.
        let activations = step
            .for_activations(self.memory)
            .max(step.pass.activations(0))
            .min(step.pass.activations(step.pass.layers));
        let bytes = step.pass.working + activations;
        match self.decoder.reserve_training_memory(bytes) {
            // Each micro-batch then allocates for itself, and is split if it must be.
            Err(error) if error.is_out_of_memory() => Ok(()),
            result => Ok(result?),
        }
    }

    /// Computes the loss and gradient of one micro-batch. If the GPU runs out of memory, the
    /// micro-batch is split in two, and a single sequence is retried with full activation
    /// checkpointing.
    pub(crate) fn run(&self, pass: &Pass) -> Result<(Gradients, PassOutcome), TrainError> {
        let mut done = self.run_whole(pass);
        if is_out_of_memory(&done) {
            // Splitting changes the gradient's bits, so first try without the buffers that are kept
            // for larger micro-batches.
            self.decoder.free_training_memory();
            done = self.run_whole(pass);
        }
        if !is_out_of_memory(&done) {
            return done;
        }
        self.decoder.free_training_memory();
        let rows = pass.rows();
        let Some([first, second]) = pass.halves() else {
            return self.run_with_checkpointing(pass);
        };
        warn!(
            rows,
            "the GPU is out of memory for a micro-batch: splitting it in two"
        );
        let (mut gradients, mut outcome) = self.run(&first)?;
        let (second_gradients, second_outcome) = self.run(&second)?;
        gradients.add(second_gradients)?;
        outcome.extend(second_outcome);
        Ok((gradients, outcome))
    }

    /// Runs a pass with activation checkpointing in every layer, which needs the least memory.
    fn run_with_checkpointing(&self, pass: &Pass) -> Result<(Gradients, PassOutcome), TrainError> {
        let minimal = Self {
            memory: Some(0),
            ..*self
        };
        let mut done = minimal.run_whole(pass);
        if is_out_of_memory(&done) && self.decoder.preempt_sequences() {
            warn!("the GPU is out of memory for one sequence: retrying without the KV cache");
            self.decoder.free_training_memory();
            done = minimal.run_whole(pass);
        }
        if is_out_of_memory(&done) {
            return Err(self.out_of_memory_error(pass)?);
        }
        done
    }

    /// Builds the out-of-memory error, with the minimum memory needed and the memory available.
    fn out_of_memory_error(&self, pass: &Pass) -> Result<TrainError, TrainError> {
        self.decoder.free_training_memory();
        let packed = PackedPass::new(pass, self.grammars, self.decoder)?;
        let shape = packed.shape();
        let memory = estimate_step(self.decoder, self.adapter, self.loss, &shape, 1);
        Ok(TrainError::OutOfMemory {
            tokens: packed.rows.len(),
            needed: (memory.peak(0) - memory.pass.weights) as f64 / 1e9,
            free: self.decoder.available_bytes().unwrap_or(0) as f64 / 1e9,
        })
    }

    fn run_whole(&self, pass: &Pass) -> Result<(Gradients, PassOutcome), TrainError> {
        let packed = PackedPass::new(pass, self.grammars, self.decoder)?;
        let keep = self.keep(&packed);
        let (tape, logprob_grads, mut outcome) = self.forward(pass, &packed, keep)?;
        let started = Instant::now();
        let mut gradients = self.decoder.gradients();
        self.decoder.filtered_backward(
            tape,
            &logprob_grads,
            self.adapter,
            self.gradient_filter,
            &mut gradients,
        )?;
        outcome.seconds_backward += started.elapsed().as_secs_f64();
        outcome.flops += packed.flops(self.decoder, Some(self.adapter)).backward;
        Ok((gradients, outcome))
    }

    /// Returns the activation budget. Layers that exceed it use activation checkpointing.
    fn keep(&self, packed: &PackedPass) -> SavePolicy {
        let decoder = self.decoder;
        let adapter = self.adapter;
        if self.memory.is_none() {
            let free = decoder.available_bytes();
            let bytes = free.map_or(usize::MAX, |free| free / 2);
            return SavePolicy::Activations { bytes };
        }
        let shape = packed.shape();
        let largest_shape = PassShape {
            rows: self.max_rows,
            targets: self.max_rows,
            ..shape
        };
        let mut step = estimate_step(decoder, adapter, self.loss, &shape, self.passes);
        let largest = decoder.pass_memory(&largest_shape, Some(adapter.config()));
        step.pass = step.pass.after(&largest);
        let bytes = step.for_activations(self.memory);
        SavePolicy::Activations { bytes }
    }

    /// Computes the loss and log-probs of one micro-batch, without a gradient.
    pub(crate) fn evaluate(&self, pass: &Pass) -> Result<PassOutcome, TrainError> {
        let packed = PackedPass::new(pass, self.grammars, self.decoder)?;
        let (_, _, outcome) = self.forward(pass, &packed, SavePolicy::Nothing)?;
        Ok(outcome)
    }

    /// Runs the forward pass, and computes the derivative of the loss with respect to each target's
    /// log-prob.
    fn forward(
        &self,
        pass: &Pass,
        packed: &PackedPass,
        keep: SavePolicy,
    ) -> Result<(SavedActivations, Vec<f32>, PassOutcome), TrainError> {
        let started = Instant::now();
        let mut outcome = PassOutcome::default();
        let rows = packed.rows.len() as u64;

        let has_base_logprobs = pass
            .sequences()
            .all(|sequence| sequence.base_logprobs.is_some());
        if self.loss.kl.in_loss() && !has_base_logprobs {
            let base_scores = packed.score(self.decoder, None)?;
            outcome.base_logprobs = Some(packed.log_probs(&base_scores));
            outcome.rows += rows;
            outcome.flops += packed.flops(self.decoder, None).forward;
        }

        let options = ForwardOptions {
            save: keep,
            dropout: self.dropout,
        };
        let base = outcome.base_logprobs.as_deref();
        let mut tape = (self.decoder).forward(&packed.rows, Some(self.adapter), &options)?;
        let (scored, class_grads) = match &self.loss.distillation {
            Some(term) => top_k::distill(
                term,
                self.decoder,
                &mut tape,
                pass,
                packed,
                &mut outcome.stats,
            )?,
            None => (self.score(&mut tape, pass, packed, base)?, Vec::new()),
        };

        outcome.rows += rows;
        outcome.flops += packed.flops(self.decoder, Some(self.adapter)).forward;
        let entropies = packed.places.iter().map(|at| scored[*at].entropy);
        outcome.entropy = entropies.map(f64::from).sum();
        outcome.logprobs = packed.log_probs(&scored);
        let mut logprob_grads =
            self.logprob_grads(pass, packed, &outcome.logprobs, base, &mut outcome.stats);
        logprob_grads.extend(class_grads);

        outcome.seconds_backward = self.decoder.early_backward_time(&tape).as_secs_f64();
        outcome.seconds_forward = started.elapsed().as_secs_f64() - outcome.seconds_backward;
        Ok((tape, logprob_grads, outcome))
    }

    /// Computes the targets' log-probs, and predicts their gradients meanwhile if that is possible.
    fn score(
        &self,
        tape: &mut SavedActivations,
        pass: &Pass,
        packed: &PackedPass,
        base: Option<&[f32]>,
    ) -> Result<Vec<TokenLogProb>, TrainError> {
        // Log-probs that aren't known yet are filled with 0. They don't affect the gradients of
        // earlier tokens.
        let predict = |so_far: &[TokenLogProb]| {
            let mut scored = so_far.to_vec();
            scored.resize(packed.targets.len(), TokenLogProb::default());
            let logprobs = packed.log_probs(&scored);
            self.logprob_grads(pass, packed, &logprobs, base, &mut LossStats::default())
        };
        let predict = self
            .can_predict_grads(pass)
            .then_some(&predict as PredictGrads<'_>);
        Ok(self.decoder.log_probs_before_backward(
            tape,
            &packed.targets,
            &packed.allowed,
            &packed.distribution,
            predict,
        )?)
    }

    /// Whether a target's gradient is usually known as soon as its log-prob is. Gradient filtering
    /// compares all targets, and GSPO's ratio depends on the whole sequence unless it is 1.
    fn can_predict_grads(&self, pass: &Pass) -> bool {
        let is_first_update = pass
            .sequences()
            .all(|sequence| sequence.start_logprobs.is_none());
        let ratios_are_one = self.loss.is_on_policy && is_first_update;
        self.gradient_filter == 0.0
            && (self.loss.objective != Objective::SequenceClipped || ratios_are_one)
    }

    /// Returns the derivative of the loss with respect to the log-prob of each packed target.
    /// `logprobs` and `base_logprobs` list the targets of one sequence after another. Without the
    /// latter, the sequences' own are used.
    fn logprob_grads(
        &self,
        pass: &Pass,
        packed: &PackedPass,
        logprobs: &[f32],
        base_logprobs: Option<&[f32]>,
        stats: &mut LossStats,
    ) -> Vec<f32> {
        let mut logprob_grads = vec![0.0; packed.targets.len()];
        let mut first = 0;
        for sequence in pass.sequences() {
            let range = first..first + sequence.target_count();
            first = range.end;
            let base = if !self.loss.kl.in_loss() {
                None
            } else if let Some(computed) = base_logprobs {
                Some(&computed[range.clone()])
            } else {
                sequence.base_logprobs.as_deref()
            };
            let new = &logprobs[range.clone()];
            let derivatives = self.loss.logprob_grads(sequence, new, base, stats);
            for (at, grad) in packed.places[range].iter().zip(derivatives) {
                logprob_grads[*at] += grad;
            }
        }
        logprob_grads
    }
}

fn is_out_of_memory<T>(done: &Result<T, TrainError>) -> bool {
    matches!(done, Err(TrainError::Model(error)) if error.is_out_of_memory())
}

/// Runs a forward pass of `decoder` that no backward pass follows. If the GPU runs out of memory, the
/// micro-batch is split in two.
pub(crate) fn within_memory(
    decoder: &Decoder,
    pass: &Pass,
    forward: &dyn Fn(&Pass) -> Result<PassOutcome, TrainError>,
) -> Result<PassOutcome, TrainError> {
    let done = forward(pass);
    if !is_out_of_memory(&done) {
        return done;
    }
    decoder.free_training_memory();
    let Some([first, second]) = pass.halves() else {
        return forward(pass);
    };

    warn!(
        rows = pass.rows(),
        "the GPU is out of memory for a forward pass: splitting it in two"
    );
    let mut outcome = within_memory(decoder, &first, forward)?;
    outcome.extend(within_memory(decoder, &second, forward)?);
    Ok(outcome)
}

/// Computes the log-probs of a micro-batch's targets, without a loss. Without an adapter, they are
/// the base model's.
pub(crate) fn log_probs(
    decoder: &Decoder,
    adapter: Option<&Adapter>,
    pass: &Pass,
    grammars: Option<&GrammarCompiler>,
) -> Result<PassOutcome, TrainError> {
    let started = Instant::now();
    let packed = PackedPass::new(pass, grammars, decoder)?;
    let scored = packed.score(decoder, adapter)?;
    Ok(PassOutcome {
        logprobs: packed.log_probs(&scored),
        rows: packed.rows.len() as u64,
        flops: packed.flops(decoder, adapter).forward,
        seconds_forward: started.elapsed().as_secs_f64(),
        ..PassOutcome::default()
    })
}

#[cfg(test)]
mod tests;
