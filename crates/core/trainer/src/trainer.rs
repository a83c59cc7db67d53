//! The trainer, which accumulates gradients and applies optimizer steps to a LoRA adapter.

use std::sync::Arc;

use candle_core::Tensor;
use tina_base::digest::Digest;
use tina_grammar::GrammarCompiler;
use tina_model::{Adapter, Decoder, Dropout, Gradients, LoraConfig, TopK, Updates};

use crate::{
    AdapterFile, Loss, Optimizer, Progress, TrainError, TrainingSequence,
    adamw::Moments,
    loss::LossStats,
    micro_batch::{MicroBatch, PrefixSharing, groups, pack_sequences},
    pass::{Pass, PassOutcome},
    ranks::{
        self, AdapterRole, Computation, LossSettings, PassRunner, Peers, RankAdapter, RankModel,
        SharedRanks, TopKSettings,
    },
    tree::balance,
    update::{StoredMoments, Update},
};

/// The options of a trainer. The defaults suit most uses.
#[derive(Clone, Debug)]
pub struct TrainerOptions {
    /// The micro-batch size in tokens. Larger micro-batches are faster and need more memory. A
    /// longer sequence gets its own micro-batch.
    pub pass_tokens: usize,
    /// The memory limit on the device in bytes, which is met by activation checkpointing. With
    /// `None`, activations may use half of the free memory on a CPU, and nearly all of it on a GPU.
    pub memory: Option<usize>,
    /// The LoRA dropout for the following forward passes.
    pub dropout: Option<Dropout>,
    /// The tolerance of [`Decoder::filtered_backward`]. With 0 the gradient is exact.
    pub gradient_filter: f32,
    /// Reports finished sequences, and allows cancelling a gradient computation.
    pub progress: Progress,
    /// The other data-parallel ranks, among which the micro-batches are divided.
    pub ranks: Option<SharedRanks>,
    /// Compiles grammars for constrained decoding. Sequences with [`TrainingSequence::grammars`]
    /// need it.
    pub grammars: Option<Arc<GrammarCompiler>>,
    /// Pauses a rollout worker in this process while micro-batches run on their device.
    pub updates: Updates,
    /// Keeps the optimizer's state on the host, even if the GPU has room for it.
    pub offload_optimizer: bool,
}

impl Default for TrainerOptions {
    fn default() -> Self {
        Self {
            pass_tokens: 1024,
            memory: None,
            dropout: None,
            gradient_filter: 0.0,
            progress: Progress::default(),
            ranks: None,
            grammars: None,
            updates: Updates::default(),
            offload_optimizer: false,
        }
    }
}

/// Holds a LoRA adapter, its accumulated gradient and the optimizer state.
///
/// Call [`Trainer::forward_backward`] once, or several times for gradient accumulation, then call
/// [`Trainer::step`] to update the adapter. If either call fails, the adapter is unchanged.
#[derive(Debug)]
pub struct Trainer {
    /// The trainer's options, which may be changed between calls.
    pub options: TrainerOptions,
    decoder: Arc<Decoder>,
    weights: Snapshot,
    /// The gradient accumulated since the last step, or `None` if there was no backward pass.
    gradients: Option<Gradients>,
}

/// An in-memory copy of the adapter and optimizer state. It is cheap to take and to restore.
#[derive(Clone, Debug)]
pub struct Snapshot {
    file: AdapterFile,
    moments: StoredMoments,
}

impl Snapshot {
    fn new(adapter: Adapter, moments: StoredMoments) -> Self {
        Self {
            file: AdapterFile::new(adapter),
            moments,
        }
    }

    pub fn adapter(&self) -> &Adapter {
        self.file.adapter()
    }
}

/// The optimizer's state at one time. It shares the trainer's memory, and another thread can
/// serialize it while training goes on.
#[derive(Clone, Debug)]
pub struct OptimizerState {
    moments: StoredMoments,
    parameter_names: Vec<String>,
}

impl OptimizerState {
    pub fn into_safetensors(self) -> Result<Vec<u8>, TrainError> {
        Ok(self
            .moments
            .to_host()?
            .to_safetensors(&self.parameter_names)?)
    }
}

/// The serialized adapter and optimizer state of a trainer.
#[derive(Clone, Debug, PartialEq)]
pub struct SavedTrainer {
    /// The adapter, in PEFT's format: `adapter_model.safetensors`.
    pub adapter: Arc<Vec<u8>>,
    pub lora: LoraConfig,
    /// The update count and Adam's moments as safetensors. With `None`, the optimizer starts fresh.
    pub optimizer: Option<(u64, Vec<u8>)>,
}

/// A model that only computes log-probs.
#[derive(Clone, Copy, Debug)]
pub enum FrozenModel<'a> {
    /// The trainer's base model, with or without an adapter. All ranks share the work.
    Base(Option<&'a RankAdapter>),
    /// A model or an adapter that the other ranks don't have, so this one computes all micro-batches.
    Other {
        decoder: &'a Decoder,
        adapter: Option<&'a Adapter>,
    },
}

/// The log-probs, loss statistics and timings of a call to the trainer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ForwardOutput {
    /// The log-probs of each sequence under the adapter. They are empty for a sequence with weight
    /// 0.
    pub logprobs: Vec<Arc<[f32]>>,
    /// The log-probs under the reference model, if the loss needed them and they weren't supplied.
    pub base_logprobs: Option<Vec<Arc<[f32]>>>,
    /// The top tokens at each target of each sequence, if they were asked for. A sequence with weight 0
    /// has no positions.
    pub top_k: Vec<TopK>,
    /// The loss and the off-policy statistics, summed over all tokens.
    pub stats: LossStats,
    /// Sum of the entropies over all tokens.
    pub entropy: f64,
    /// The number of token positions that went through a forward pass.
    pub rows: u64,
    /// Time of the forward passes on this rank.
    pub seconds_forward: f64,
    /// Time of the backward passes on this rank.
    pub seconds_backward: f64,
    /// The model FLOPs of those passes. They are 0 unless Tina's own GPU kernels ran them.
    pub flops: f64,
    /// The most memory that any rank's GPU had in use after a micro-batch.
    pub peak_gpu_bytes: Option<u64>,
}

impl Trainer {
    /// Trains `adapter`. The decoder must have been loaded for training.
    pub fn new(
        decoder: Arc<Decoder>,
        adapter: Adapter,
        options: TrainerOptions,
    ) -> Result<Self, TrainError> {
        let moments = Moments::new(&adapter.parameters())?;
        Ok(Self::with(
            decoder,
            AdapterFile::new(adapter),
            moments,
            options,
        ))
    }

    /// Restores a trainer from [`Trainer::save`]. Training resumes bit for bit.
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
        let moments = match &saved.optimizer {
            None => Moments::new(&parameters)?,
            Some((updates, bytes)) => {
                Moments::from_safetensors(bytes, *updates, &names, &parameters)?
            }
        };
        let file = AdapterFile::from_bytes(adapter, saved.adapter.clone());
        Ok(Self::with(decoder, file, moments, options))
    }

    fn with(
        decoder: Arc<Decoder>,
        file: AdapterFile,
        moments: Moments,
        options: TrainerOptions,
    ) -> Self {
        let moments = StoredMoments::Host(moments);
        Self {
            options,
            decoder,
            weights: Snapshot { file, moments },
            gradients: None,
        }
    }

    /// Serializes everything that is needed to resume training. The output is deterministic.
    pub fn save(&self) -> Result<SavedTrainer, TrainError> {
        Ok(SavedTrainer {
            adapter: self.adapter_file()?,
            lora: self.adapter().config().clone(),
            optimizer: Some((self.updates(), self.optimizer_state().into_safetensors()?)),
        })
    }

    pub fn optimizer_state(&self) -> OptimizerState {
        OptimizerState {
            moments: self.weights.moments.clone(),
            parameter_names: self.adapter().parameter_names(),
        }
    }

    /// Computes the loss of `sequences`, and accumulates its gradient for the next
    /// [`Trainer::step`].
    ///
    /// The loss is a sum over tokens; [`TrainingSequence::weight`] makes it a mean.
    pub fn forward_backward(
        &mut self,
        sequences: &[TrainingSequence],
        loss: &Loss,
    ) -> Result<ForwardOutput, TrainError> {
        let computation = Computation::Gradient(self.loss_settings(loss));
        let model = self.model(Some(self.adapter()));
        let (gradients, output) = self.run(computation, model, self.policy_peers()?, sequences)?;
        if output.stats.infinite > 0 {
            return Err(TrainError::InfiniteLoss(Box::new(output)));
        }
        let sum = self.gradients.get_or_insert_default();
        if !gradients.is_empty() {
            sum.add(gradients)?;
        }
        Ok(output)
    }

    /// Loss and log-probs of `sequences`, without a gradient.
    pub fn forward(
        &self,
        sequences: &[TrainingSequence],
        loss: &Loss,
    ) -> Result<ForwardOutput, TrainError> {
        let computation = Computation::Loss(self.loss_settings(loss));
        let model = self.model(Some(self.adapter()));
        let (_, output) = self.run(computation, model, self.policy_peers()?, sequences)?;
        Ok(output)
    }

    /// Log-probs of `sequences` under the trainer's base model with `adapter`, and without dropout.
    pub fn log_probs(
        &self,
        adapter: Option<&RankAdapter>,
        sequences: &[TrainingSequence],
    ) -> Result<ForwardOutput, TrainError> {
        self.frozen_log_probs(FrozenModel::Base(adapter), None, sequences)
    }

    /// Log-probs of `sequences` under a model that isn't trained, such as a teacher. With `top_k`, the
    /// output also has that many of its likeliest tokens at each target, or all if there are fewer.
    pub fn frozen_log_probs(
        &self,
        frozen: FrozenModel<'_>,
        top_k: Option<usize>,
        sequences: &[TrainingSequence],
    ) -> Result<ForwardOutput, TrainError> {
        let (model, adapter_role, peers) = match frozen {
            FrozenModel::Base(adapter) => {
                let peers = self.options.ranks.as_ref().map(|ranks| Peers {
                    ranks,
                    adapter: adapter.cloned(),
                });
                let model = self.model(adapter.map(|adapter| &adapter.adapter));
                (model, adapter.map(|adapter| adapter.role), peers)
            }
            FrozenModel::Other { decoder, adapter } => {
                let model = RankModel {
                    decoder,
                    ..self.model(adapter)
                };
                // The adapter needs no role, because no job is sent.
                (model, None, None)
            }
        };

        let vocab_size = self.decoder.config().vocab_size;
        let computation = match top_k {
            None => Computation::LogProbs(adapter_role),
            Some(k) => Computation::TopK(TopKSettings {
                adapter_role,
                k: k.min(vocab_size).min(model.decoder.config().vocab_size),
                vocab_size,
            }),
        };
        let (_, output) = self.run(computation, model, peers, sequences)?;
        Ok(output)
    }

    /// Applies gradient clipping and an optimizer update, and returns the gradient norm before
    /// clipping. Does nothing if no gradient was accumulated since the last step.
    pub fn step(&mut self, optimizer: impl Into<Optimizer>) -> Result<f64, TrainError> {
        let Some(mut accumulated) = self.gradients.take() else {
            return Ok(0.0);
        };
        // Without a gradient on the GPU, the optimizer's state would move to the host and back.
        if accumulated.is_empty() && matches!(self.weights.moments, StoredMoments::Gpu { .. }) {
            let zeros = vec![0.0; self.decoder.gradient_count(self.adapter())];
            accumulated = self.decoder.gradients_from_values(self.adapter(), &zeros)?;
        }

        let update = Update {
            optimizer: optimizer.into(),
            offload: self.options.offload_optimizer,
            adapter: self.adapter(),
            moments: &self.weights.moments,
        };
        let updated = update.apply(accumulated, self.decoder.config())?;
        self.weights = Snapshot::new(updated.adapter, updated.moments);
        Ok(updated.norm)
    }

    /// Keeps only `fraction` of the adapter's change since `before`. The optimizer state stays as it
    /// is, because it doesn't depend on the learning rate.
    pub fn scale_update(&mut self, before: &Snapshot, fraction: f32) -> Result<(), TrainError> {
        let adapter = self.adapter();
        let mut scaled = Vec::new();
        for (old, new) in before
            .adapter()
            .parameters()
            .iter()
            .zip(adapter.parameters())
        {
            let mut values = old.flatten_all()?.to_vec1::<f32>()?;
            let targets = new.flatten_all()?.to_vec1::<f32>()?;
            for (value, target) in values.iter_mut().zip(targets) {
                *value += fraction * (target - *value);
            }
            scaled.push(Tensor::from_vec(values, new.dims(), new.device())?);
        }
        let moments = self.weights.moments.clone();
        self.weights = Snapshot::new(adapter.with_parameters(scaled)?, moments);
        Ok(())
    }

    /// Captures the state for a later [`Trainer::restore`].
    pub fn snapshot(&self) -> Snapshot {
        self.weights.clone()
    }

    /// Restores a snapshot, and discards the accumulated gradient.
    pub fn restore(&mut self, snapshot: Snapshot) {
        self.weights = snapshot;
        self.gradients = None;
    }

    /// Returns the current adapter, for example to sync it to an inference engine.
    pub fn adapter(&self) -> &Adapter {
        self.weights.adapter()
    }

    /// The adapter's file, in PEFT's format.
    pub fn adapter_file(&self) -> Result<Arc<Vec<u8>>, TrainError> {
        self.lazy_adapter_file().into_bytes()
    }

    /// Returns the adapter's file without serializing it yet.
    pub fn lazy_adapter_file(&self) -> AdapterFile {
        self.weights.file.clone()
    }

    /// The SHA-256 of [`Trainer::adapter_file`], which is computed once.
    pub fn adapter_digest(&self) -> Result<Digest, TrainError> {
        self.weights.file.digest()
    }

    /// Returns the current adapter with its file, for [`Trainer::log_probs`].
    pub fn policy(&self) -> Result<RankAdapter, TrainError> {
        Ok(RankAdapter {
            role: AdapterRole::Policy,
            adapter: self.adapter().clone(),
            file: self.adapter_file()?,
            digest: self.weights.file.cached_digest(),
        })
    }

    /// Returns the gradient accumulated since the last step, if there is one.
    pub fn gradients(&self) -> Option<&Gradients> {
        self.gradients.as_ref()
    }

    /// Returns the number of optimizer updates so far.
    pub fn updates(&self) -> u64 {
        self.weights.moments.updates()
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
        let mut cuts = pack_sequences(&groups, self.options.pass_tokens);
        // A GPU has few micro-batches, and computes one about as fast as the host sends a gradient.
        if self.decoder.gpu_bytes().is_some() {
            balance(&mut cuts, |micro_batch| micro_batch.rows);
        }
        let passes = cuts
            .iter()
            .map(|micro_batch| Pass::new(sequences, micro_batch))
            .collect();
        Ok((cuts, passes))
    }

    fn loss_settings(&self, loss: &Loss) -> LossSettings {
        let dropout = self.options.dropout;
        LossSettings {
            loss: *loss,
            dropout: dropout.map_or(0.0, |dropout| dropout.p),
            dropout_seed: dropout.map_or(0, |dropout| dropout.seed),
            gradient_filter: self.options.gradient_filter,
        }
    }

    fn model<'a>(&'a self, adapter: Option<&'a Adapter>) -> RankModel<'a> {
        RankModel {
            decoder: &self.decoder,
            adapter,
            memory: self.options.memory,
            grammars: self.options.grammars.as_deref(),
            updates: &self.options.updates,
        }
    }

    /// Returns the other ranks with the current adapter, which is only serialized if there are any.
    fn policy_peers(&self) -> Result<Option<Peers<'_>>, TrainError> {
        let Some(ranks) = &self.options.ranks else {
            return Ok(None);
        };
        let adapter = Some(self.policy()?);
        Ok(Some(Peers { ranks, adapter }))
    }

    /// Packs `sequences` into micro-batches, and computes them together with `peers`.
    fn run(
        &self,
        computation: Computation,
        model: RankModel<'_>,
        peers: Option<Peers<'_>>,
        sequences: &[TrainingSequence],
    ) -> Result<(Gradients, ForwardOutput), TrainError> {
        let (cuts, passes) = self.divide(sequences)?;
        let runner = PassRunner::new(computation, model, passes.iter(), passes.len());
        let (gradients, outcomes) =
            ranks::compute(&runner, &passes, peers, &self.options.progress)?;
        Ok((gradients, ForwardOutput::new(sequences, &cuts, outcomes)))
    }
}

impl ForwardOutput {
    /// Merges the outcomes of the micro-batches, and puts the log-probs in the order of
    /// `sequences`.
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
            output.flops += outcome.flops;
            output.peak_gpu_bytes = output.peak_gpu_bytes.max(outcome.gpu_bytes);

            let mut first = 0;
            for index in micro_batch.sequences() {
                let range = first..first + sequences[index].target_count();
                first = range.end;
                output.logprobs[index] = outcome.logprobs[range.clone()].into();
                if let Some(top_k) = &outcome.top_k {
                    output.top_k.resize(sequences.len(), TopK::default());
                    output.top_k[index] = top_k.select(range.clone());
                }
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
