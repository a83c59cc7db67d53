//! An adapter in training.

use std::sync::{Arc, OnceLock};

use tina_grammar::{GrammarCompiler, GrammarError};
use tina_model::{Adapter, Decoder, Dropout, Gradients, LoraConfig, ModelError};

use crate::{
    AdamW, Loss, Progress, TrainingSequence,
    adamw::{Moments, clip_scale, global_norm, zeros_like},
    loss::LossStats,
    memory::{LearningBuffers, step_limit},
    micro_batch::{MicroBatch, PrefixSharing, cut, groups},
    pass::{Pass, PassComputer, PassOutcome, log_probs},
    ranks::{self, Peers, SharedRanks},
};

#[derive(Debug, thiserror::Error)]
pub enum TrainError {
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Tensor(#[from] candle_core::Error),
    /// A sequence whose parts don't fit together.
    #[error("sequences[{index}]: {problem}")]
    Sequence { index: usize, problem: String },
    /// The loss has no finite derivative. Nothing was added to the gradient; here is what was found.
    #[error(
        "the loss of {} tokens has no finite derivative; check their logprobs, advantages and weights",
        .0.stats.infinite
    )]
    InfiniteLoss(Box<Output>),
    /// The gradient is infinite, or not a number. It is dropped, and the adapter stays as it is.
    #[error(
        "the gradient norm is {norm}: the gradient was discarded, and the weights are unchanged"
    )]
    InfiniteGradient { norm: f64 },
    /// A GPU has too little memory for a single sequence. `needed` is the least that it takes; both sizes are in GB.
    #[error(
        "the GPU has {free:.2} GB free, but training on a sequence of {tokens} tokens needs {needed:.2} GB"
    )]
    NoRoom {
        tokens: usize,
        needed: f64,
        free: f64,
    },
    /// What was saved doesn't fit the model.
    #[error("{0}")]
    Saved(String),
    /// An answer doesn't have the form that it had to have.
    #[error("constrained decoding: {0}")]
    Grammar(#[from] GrammarError),
    /// [`TrainerOptions::grammars`] is missing.
    #[error("sequences have grammars, but the trainer has no options.grammars")]
    NoGrammarCompiler,
    /// Called off through [`Progress::cancel`].
    #[error("the step was cancelled")]
    Cancelled,
    #[error("{0}")]
    Other(String),
}

/// How a trainer works. The default is right for most.
#[derive(Clone, Debug)]
pub struct TrainerOptions {
    /// Tokens that go through the model together. More are quicker, and take more memory. A longer sequence goes alone.
    pub pass_tokens: usize,
    /// Bytes that the process should take at most on its device. Where activations don't fit, they are computed twice.
    /// `None`: half of what is free is for activations, and on a GPU nearly all of it.
    pub memory: Option<usize>,
    /// LoRA dropout of the next passes.
    pub dropout: Option<Dropout>,
    /// Counts the sequences that are done, and can call a gradient off.
    pub progress: Progress,
    /// Other processes that compute a part of each gradient.
    pub ranks: Option<SharedRanks>,
    /// Compiles the forms of answers. Sequences with [`TrainingSequence::grammars`] need it.
    pub grammars: Option<Arc<GrammarCompiler>>,
}

impl Default for TrainerOptions {
    fn default() -> Self {
        Self {
            pass_tokens: 1024,
            memory: None,
            dropout: None,
            progress: Progress::default(),
            ranks: None,
            grammars: None,
        }
    }
}

/// An adapter in training, with its gradient and the optimiser's moments.
///
/// [`Trainer::forward_backward`] adds to the gradient, as often as it is called; [`Trainer::step`] updates the adapter by
/// it. When one of them fails, the adapter is as it was before.
#[derive(Debug)]
pub struct Trainer {
    /// How it works; may be changed at any time.
    pub options: TrainerOptions,
    decoder: Arc<Decoder>,
    weights: Snapshot,
    /// Since the last step; `None`: nothing was trained on.
    gradients: Option<Gradients>,
}

/// A trainer's adapter and moments at some time, in memory: cheap to take and to go back to.
#[derive(Clone, Debug)]
pub struct Snapshot {
    adapter: Adapter,
    moments: Moments,
    /// The adapter's file, once somebody needs it.
    file: OnceLock<Arc<[u8]>>,
}

impl Snapshot {
    fn new(adapter: Adapter, moments: Moments) -> Self {
        Self {
            adapter,
            moments,
            file: OnceLock::new(),
        }
    }
}

/// A trainer's adapter and moments as they are written to files.
#[derive(Clone, Debug, PartialEq)]
pub struct SavedTrainer {
    /// The adapter, in PEFT's format: `adapter_model.safetensors`.
    pub adapter: Arc<[u8]>,
    pub lora: LoraConfig,
    /// Updates of the optimiser, and its moments as safetensors. `None`: it begins anew.
    pub optimiser: Option<(u64, Vec<u8>)>,
}

/// What a pass over sequences found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Output {
    /// Log-probs of each sequence's tokens under the adapter; none of a sequence that was left out.
    pub logprobs: Vec<Arc<[f32]>>,
    /// The same under the base model, where the loss needed them and the sequences didn't have them.
    pub base_logprobs: Option<Vec<Arc<[f32]>>>,
    /// Sums over all tokens: the loss, and how far the policy is from the one that sampled.
    pub stats: LossStats,
    /// Sum of the entropies over all tokens.
    pub entropy: f64,
    /// Rows that went through a forward pass.
    pub rows: u64,
    /// Time of the forward passes on this rank.
    pub seconds_forward: f64,
    /// Time of the backward passes on this rank.
    pub seconds_backward: f64,
}

impl Trainer {
    /// Trains `adapter`. The decoder must have been loaded for training.
    pub fn new(
        decoder: Arc<Decoder>,
        adapter: Adapter,
        options: TrainerOptions,
    ) -> Result<Self, TrainError> {
        let moments = Moments::new(&adapter.parameters())?;
        Ok(Self::with(decoder, adapter, moments, options))
    }

    /// Goes on from what [`Trainer::save`] gave, to the same bytes.
    pub fn load(
        decoder: Arc<Decoder>,
        saved: &SavedTrainer,
        options: TrainerOptions,
    ) -> Result<Self, TrainError> {
        let config = decoder.config();
        let device = decoder.device();
        let adapter = Adapter::from_safetensors(&saved.adapter, &saved.lora, config, device)?;
        let names = adapter.parameter_names();
        let parameters = adapter.parameters();
        let moments = match &saved.optimiser {
            None => Moments::new(&parameters)?,
            Some((updates, bytes)) => {
                Moments::from_safetensors(bytes, *updates, &names, &parameters)
                    .map_err(TrainError::Saved)?
            }
        };
        let trainer = Self::with(decoder, adapter, moments, options);
        let _ = trainer.weights.file.set(saved.adapter.clone());
        Ok(trainer)
    }

    fn with(
        decoder: Arc<Decoder>,
        adapter: Adapter,
        moments: Moments,
        options: TrainerOptions,
    ) -> Self {
        Self {
            options,
            decoder,
            weights: Snapshot::new(adapter, moments),
            gradients: None,
        }
    }

    /// Everything that training goes on from. The same state gives the same bytes.
    pub fn save(&self) -> Result<SavedTrainer, TrainError> {
        let adapter = &self.weights.adapter;
        let moments = &self.weights.moments;
        let file = moments.to_safetensors(&adapter.parameter_names());
        Ok(SavedTrainer {
            adapter: self.adapter_file()?,
            lora: adapter.config().clone(),
            optimiser: Some((moments.updates, file.map_err(TrainError::Saved)?)),
        })
    }

    /// Computes the loss of `sequences` and adds its gradient to what the next [`Trainer::step`] takes.
    ///
    /// The loss is a sum over tokens; [`TrainingSequence::weight`] makes it a mean.
    pub fn forward_backward(
        &mut self,
        sequences: &[TrainingSequence],
        loss: &Loss,
    ) -> Result<Output, TrainError> {
        let decoder = Arc::clone(&self.decoder);
        let _buffers = LearningBuffers(&decoder);
        let (cuts, passes) = self.divide(sequences)?;
        let peers = match &self.options.ranks {
            Some(ranks) => Some(Peers {
                ranks,
                adapter_file: self.adapter_file()?,
            }),
            None => None,
        };
        let computer = self.computer(loss, &passes);
        let (gradients, outcomes) =
            ranks::gradient(&computer, &passes, peers, &self.options.progress)?;
        let output = Output::new(sequences, &cuts, outcomes);
        if output.stats.infinite > 0 {
            return Err(TrainError::InfiniteLoss(Box::new(output)));
        }
        let sum = self.gradients.get_or_insert_default();
        if let Some(gradients) = gradients {
            sum.add(gradients)?;
        }
        Ok(output)
    }

    /// Loss and log-probs of `sequences`, without a gradient.
    pub fn forward(
        &self,
        sequences: &[TrainingSequence],
        loss: &Loss,
    ) -> Result<Output, TrainError> {
        let _buffers = LearningBuffers(&self.decoder);
        let (cuts, passes) = self.divide(sequences)?;
        let computer = self.computer(loss, &passes);
        let outcomes = self.each_pass(&passes, |pass| computer.evaluate(pass))?;
        Ok(Output::new(sequences, &cuts, outcomes))
    }

    /// Log-probs of `sequences` under the base model: [`Output::logprobs`] without the adapter.
    pub fn forward_base(&self, sequences: &[TrainingSequence]) -> Result<Output, TrainError> {
        self.forward_as(&self.decoder, None, sequences)
    }

    /// Log-probs of `sequences` under another policy, such as a teacher with the same vocabulary.
    pub fn forward_as(
        &self,
        decoder: &Decoder,
        adapter: Option<&Adapter>,
        sequences: &[TrainingSequence],
    ) -> Result<Output, TrainError> {
        let _buffers = LearningBuffers(decoder);
        let (cuts, passes) = self.divide(sequences)?;
        let grammars = self.options.grammars.as_deref();
        let outcomes =
            self.each_pass(&passes, |pass| log_probs(decoder, adapter, pass, grammars))?;
        Ok(Output::new(sequences, &cuts, outcomes))
    }

    /// Updates the adapter by the gradient since the last step, and returns the gradient's norm before it was clipped.
    /// Nothing changes if nothing was trained on since then.
    pub fn step(&mut self, adamw: &AdamW) -> Result<f64, TrainError> {
        let Some(accumulated) = self.gradients.take() else {
            return Ok(0.0);
        };
        let adapter = &self.weights.adapter;
        let parameters = adapter.parameters();
        let gradients = match accumulated.into_tensors(adapter)? {
            Some(gradients) => gradients,
            // All sequences were left out.
            None => zeros_like(&parameters)?,
        };
        let norm = global_norm(&gradients)?;
        if !norm.is_finite() {
            return Err(TrainError::InfiniteGradient { norm });
        }
        let scale = clip_scale(norm, adamw.max_grad_norm);
        let mut moments = self.weights.moments.clone();
        let updated = moments.update(adamw, &parameters, &gradients, scale)?;
        self.weights = Snapshot::new(adapter.with_parameters(updated)?, moments);
        Ok(norm)
    }

    /// The state that [`Trainer::restore`] goes back to.
    pub fn snapshot(&self) -> Snapshot {
        self.weights.clone()
    }

    /// Goes back to a snapshot, and drops the gradient.
    pub fn restore(&mut self, snapshot: Snapshot) {
        self.weights = snapshot;
        self.gradients = None;
    }

    /// The adapter as it is now, for an engine to sample with.
    pub fn adapter(&self) -> &Adapter {
        &self.weights.adapter
    }

    /// The adapter's file, in PEFT's format.
    pub fn adapter_file(&self) -> Result<Arc<[u8]>, TrainError> {
        let Snapshot { adapter, file, .. } = &self.weights;
        if let Some(bytes) = file.get() {
            return Ok(bytes.clone());
        }
        let bytes: Arc<[u8]> = adapter.to_safetensors()?.into();
        Ok(file.get_or_init(|| bytes).clone())
    }

    /// The gradient since the last step, if anything was trained on.
    pub fn gradients(&self) -> Option<&Gradients> {
        self.gradients.as_ref()
    }

    /// Updates of the optimiser so far.
    pub fn updates(&self) -> u64 {
        self.weights.moments.updates
    }

    pub fn decoder(&self) -> &Arc<Decoder> {
        &self.decoder
    }

    fn divide(
        &self,
        sequences: &[TrainingSequence],
    ) -> Result<(Vec<MicroBatch>, Vec<Pass>), TrainError> {
        for (index, sequence) in sequences.iter().enumerate() {
            let check = sequence.check();
            check.map_err(|problem| TrainError::Sequence { index, problem })?;
        }
        let sharing = if self.decoder.supports_branches() {
            PrefixSharing::AcrossGroups
        } else {
            PrefixSharing::WithinGroups
        };
        let groups = groups(sequences, sharing);
        let cuts = cut(&groups, self.options.pass_tokens);
        let passes = cuts
            .iter()
            .map(|micro_batch| Pass::new(sequences, micro_batch))
            .collect();
        Ok((cuts, passes))
    }

    fn computer<'a>(&'a self, loss: &'a Loss, passes: &[Pass]) -> PassComputer<'a> {
        PassComputer {
            decoder: &self.decoder,
            adapter: &self.weights.adapter,
            loss,
            dropout: self.options.dropout,
            memory: step_limit(&self.decoder, self.options.memory),
            most_rows: passes.iter().map(Pass::rows).max().unwrap_or(0),
            passes: passes.len(),
            grammars: self.options.grammars.as_deref(),
        }
    }

    /// Computes passes without a gradient, one after the other.
    fn each_pass(
        &self,
        passes: &[Pass],
        compute: impl Fn(&Pass) -> Result<PassOutcome, TrainError>,
    ) -> Result<Vec<PassOutcome>, TrainError> {
        let progress = &self.options.progress;
        let mut outcomes = Vec::with_capacity(passes.len());
        for pass in passes {
            if progress.is_cancelled() {
                return Err(TrainError::Cancelled);
            }
            outcomes.push(compute(pass)?);
            progress.add(pass.sequences().count());
        }
        Ok(outcomes)
    }
}

impl Output {
    /// Of passes that were cut from `sequences`, in their order.
    fn new(
        sequences: &[TrainingSequence],
        cuts: &[MicroBatch],
        outcomes: Vec<PassOutcome>,
    ) -> Self {
        let nothing: Arc<[f32]> = Arc::default();
        let mut output = Self {
            logprobs: vec![nothing.clone(); sequences.len()],
            ..Self::default()
        };
        for (micro_batch, outcome) in cuts.iter().zip(outcomes) {
            output.stats.add(&outcome.stats);
            output.entropy += outcome.entropy;
            output.rows += outcome.rows;
            output.seconds_forward += outcome.seconds_forward;
            output.seconds_backward += outcome.seconds_backward;
            let mut first = 0;
            for index in micro_batch.sequences() {
                let range = first..first + sequences[index].target_count();
                first = range.end;
                output.logprobs[index] = outcome.logprobs[range.clone()].into();
                if let Some(base) = &outcome.base_logprobs {
                    let all = output.base_logprobs.get_or_insert_default();
                    all.resize(sequences.len(), nothing.clone());
                    all[index] = base[range].into();
                }
            }
        }
        output
    }
}

#[cfg(test)]
mod tests;
