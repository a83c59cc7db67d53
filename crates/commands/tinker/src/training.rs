//! Wraps the trainer for one Tinker model, and collects the metrics of its steps.

use std::sync::Arc;

use tina_metrics::{Metric, Metrics};
use tina_model::{Adapter, Decoder, LoraConfig, ModelError};
use tina_net::http::HttpError;
use tina_trainer::{
    AdamW, ForwardOutput, Loss, SavedTrainer, TrainError, Trainer, TrainerOptions,
    TrainingSequence, loss::LossStats,
};

/// The memory that training needs, as a multiple of the adapter's size. It covers the adapter in
/// two packed layouts, the gradients, and Adam's moments before and after a step.
const COPIES: usize = 9;

#[derive(Clone, Copy, Debug, PartialEq, serde::Deserialize)]
#[serde(default)]
pub(crate) struct AdamParams {
    learning_rate: f64,
    beta1: f64,
    beta2: f64,
    eps: f64,
    weight_decay: f64,
    grad_clip_norm: f64,
}

impl Default for AdamParams {
    fn default() -> Self {
        Self {
            learning_rate: 1e-4,
            beta1: 0.9,
            beta2: 0.95,
            eps: 1e-12,
            weight_decay: 0.0,
            grad_clip_norm: 0.0,
        }
    }
}

impl From<AdamParams> for AdamW {
    fn from(params: AdamParams) -> Self {
        Self {
            lr: params.learning_rate,
            beta1: params.beta1,
            beta2: params.beta2,
            eps: params.eps,
            weight_decay: params.weight_decay,
            max_grad_norm: params.grad_clip_norm,
        }
    }
}

/// Maps errors that the client can fix to status 400, and all others to internal errors.
fn explain(error: TrainError) -> HttpError {
    match error {
        TrainError::Sequence { index, problem } => {
            HttpError::bad_request(format!("data[{index}]: {problem}"))
        }
        TrainError::InfiniteLoss(_)
        | TrainError::InfiniteGradient { .. }
        | TrainError::OutOfMemory { .. }
        | TrainError::Model(
            ModelError::OutOfRange(_) | ModelError::AnotherDecoder | ModelError::Adapter(_),
        ) => HttpError::bad_request(error.to_string()),
        _ => HttpError::internal(error),
    }
}

pub(crate) struct TrainingRun {
    trainer: Trainer,
    /// Loss statistics, summed over the tokens since the last optimizer step.
    stats: LossStats,
}

impl TrainingRun {
    /// Starts training a freshly initialized adapter.
    pub(crate) fn new(
        decoder: Arc<Decoder>,
        lora: &LoraConfig,
        seed: u64,
    ) -> Result<Self, HttpError> {
        check_memory(&decoder, lora)?;
        let adapter = Adapter::init(lora, decoder.config(), seed).map_err(|e| explain(e.into()))?;
        Self::from_trainer(Trainer::new(decoder, adapter, TrainerOptions::default()))
    }

    pub(crate) fn load(decoder: Arc<Decoder>, saved: &SavedTrainer) -> Result<Self, HttpError> {
        check_memory(&decoder, &saved.lora)?;
        Self::from_trainer(Trainer::load(decoder, saved, TrainerOptions::default()))
    }

    fn from_trainer(trainer: Result<Trainer, TrainError>) -> Result<Self, HttpError> {
        let mut trainer = trainer.map_err(explain)?;
        // A server has many models, whose idle states would fill the GPU.
        trainer.options.offload_optimizer = true;
        Ok(Self {
            trainer,
            stats: LossStats::default(),
        })
    }

    /// Loads a checkpoint's weights, and its optimizer state if `saved` has one.
    pub(crate) fn replace(&mut self, saved: &SavedTrainer) -> Result<(), HttpError> {
        let (own, other) = (self.lora(), &saved.lora);
        if (own.rank, &own.target_modules) != (other.rank, &other.target_modules) {
            return Err(HttpError::bad_request(format!(
                "the checkpoint's adapter (rank {}) differs in rank or target modules from this \
                 model's (rank {}); load it with create_training_client_from_state",
                other.rank, own.rank
            )));
        }
        let decoder = Arc::clone(self.trainer.decoder());
        *self = Self::from_trainer(Trainer::load(decoder, saved, TrainerOptions::default()))?;
        Ok(())
    }

    pub(crate) fn lora(&self) -> &LoraConfig {
        self.trainer.adapter().config()
    }

    /// Serializes the adapter, and the optimizer state if `optimizer` is set. Sampling doesn't need
    /// that state.
    pub(crate) fn save(&self, optimizer: bool) -> Result<SavedTrainer, HttpError> {
        if optimizer {
            return self.trainer.save().map_err(explain);
        }
        Ok(SavedTrainer {
            adapter: self.trainer.adapter_file().map_err(explain)?,
            lora: self.lora().clone(),
            optimizer: None,
        })
    }

    /// Computes the loss and log-probs of the sequences. Unless `forward_only` is set, it also
    /// accumulates their gradients for the next optimizer step (gradient accumulation).
    pub(crate) fn forward_backward(
        &mut self,
        data: &[TrainingSequence],
        loss: &Loss,
        forward_only: bool,
    ) -> Result<ForwardOutput, HttpError> {
        if forward_only {
            return self.trainer.forward(data, loss).map_err(explain);
        }
        let output = self.trainer.forward_backward(data, loss);
        let output = output.map_err(explain)?;
        self.stats.add(&output.stats);
        Ok(output)
    }

    /// Applies the accumulated gradients, and returns the step number and its metrics. It does
    /// nothing if no token contributed to the loss.
    pub(crate) fn step(&mut self, params: AdamParams) -> Result<(u64, Metrics), HttpError> {
        let stats = std::mem::take(&mut self.stats);
        if stats.tokens == 0 {
            return Ok((self.trainer.updates(), Metrics::default()));
        }
        let norm = self.trainer.step(&AdamW::from(params)).map_err(explain)?;
        let metrics = Metrics::from([
            (Metric::Loss, stats.per_token(stats.loss)),
            (Metric::GradNorm, norm),
            (Metric::Lr, params.learning_rate),
            (Metric::TokensTrained, stats.tokens as f64),
            (Metric::LogprobDiffMean, stats.per_token(stats.diff)),
            (Metric::LogprobDiffMax, stats.diff_max),
        ]);
        Ok((self.trainer.updates(), metrics))
    }
}

fn check_memory(decoder: &Decoder, lora: &LoraConfig) -> Result<(), HttpError> {
    let bytes = COPIES * 4 * lora.parameter_count(decoder.config());
    match decoder.available_bytes() {
        Some(room) if room < bytes => Err(HttpError::bad_request(format!(
            "training an adapter of rank {} needs {} MB, but only {} MB are free: end another \
             session, or use a lower rank",
            lora.rank,
            bytes / 1_000_000,
            room / 1_000_000
        ))),
        _ => Ok(()),
    }
}
