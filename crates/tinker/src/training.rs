//! A model in training, around the trainer. It also makes the metrics for the run's record.

use std::sync::Arc;

use tina_http::HttpError;
use tina_model::{Adapter, Decoder, LoraConfig, ModelError};
use tina_proto::v1::StepMetrics;
use tina_trainer::{
    AdamW, Loss, Output, SavedTrainer, TrainError, Trainer, TrainerOptions, TrainingSequence,
    loss::LossStats,
};

/// How many copies of an adapter training needs: packed in two ways, gradients, and moments old and
/// new.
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

/// Clients can do something about some errors. These are refusals.
fn explain(error: TrainError) -> HttpError {
    match error {
        TrainError::Sequence { index, problem } => {
            HttpError::refused(format!("data[{index}]: {problem}"))
        }
        TrainError::InfiniteLoss(_)
        | TrainError::InfiniteGradient { .. }
        | TrainError::NoRoom { .. }
        | TrainError::Model(ModelError::OutOfRange(_) | ModelError::Adapter(_)) => {
            HttpError::refused(error.to_string())
        }
        _ => HttpError::internal(error),
    }
}

pub(crate) struct TrainingRun {
    trainer: Trainer,
    /// Sums over the tokens since the last step.
    stats: LossStats,
}

impl TrainingRun {
    /// Begins with a new adapter.
    pub(crate) fn new(
        decoder: Arc<Decoder>,
        lora: &LoraConfig,
        seed: u64,
    ) -> Result<Self, HttpError> {
        check_memory(&decoder, lora)?;
        let adapter = Adapter::init(lora, decoder.config(), seed).map_err(|e| explain(e.into()))?;
        Self::of(Trainer::new(decoder, adapter, TrainerOptions::default()))
    }

    pub(crate) fn load(decoder: Arc<Decoder>, saved: &SavedTrainer) -> Result<Self, HttpError> {
        check_memory(&decoder, &saved.lora)?;
        Self::of(Trainer::load(decoder, saved, TrainerOptions::default()))
    }

    fn of(trainer: Result<Trainer, TrainError>) -> Result<Self, HttpError> {
        Ok(Self {
            trainer: trainer.map_err(explain)?,
            stats: LossStats::default(),
        })
    }

    /// Continues with the weights of a checkpoint, and with its optimiser if that was read.
    pub(crate) fn replace(&mut self, saved: &SavedTrainer) -> Result<(), HttpError> {
        let (own, other) = (self.lora(), &saved.lora);
        if (own.rank, &own.target_modules) != (other.rank, &other.target_modules) {
            return Err(HttpError::refused(format!(
                "the checkpoint's adapter has rank {} or other layers than this model's, whose rank is {}; \
                 create_training_client_from_state makes a model of it",
                other.rank, own.rank
            )));
        }
        let decoder = Arc::clone(self.trainer.decoder());
        *self = Self::of(Trainer::load(decoder, saved, TrainerOptions::default()))?;
        Ok(())
    }

    pub(crate) fn lora(&self) -> &LoraConfig {
        self.trainer.adapter().config()
    }

    /// Makes a checkpoint. One to sample from doesn't need the optimiser.
    pub(crate) fn save(&self, optimiser: bool) -> Result<SavedTrainer, HttpError> {
        if optimiser {
            return self.trainer.save().map_err(explain);
        }
        Ok(SavedTrainer {
            adapter: self.trainer.adapter_file().map_err(explain)?,
            lora: self.lora().clone(),
            optimiser: None,
        })
    }

    /// Computes loss and log-probs of sequences. Unless `forward_only` is set, it adds their
    /// gradient to that of the next step.
    pub(crate) fn forward_backward(
        &mut self,
        data: &[TrainingSequence],
        loss: &Loss,
        forward_only: bool,
    ) -> Result<Output, HttpError> {
        if forward_only {
            return self.trainer.forward(data, loss).map_err(explain);
        }
        let output = self.trainer.forward_backward(data, loss);
        let output = output.map_err(explain)?;
        self.stats.add(&output.stats);
        Ok(output)
    }

    /// Updates the adapter with the gradients since the last update. Returns the number of the
    /// update and its metrics. If no token counted, nothing changes.
    pub(crate) fn step(&mut self, params: AdamParams) -> Result<(u64, StepMetrics), HttpError> {
        let stats = std::mem::take(&mut self.stats);
        if stats.tokens == 0 {
            return Ok((self.trainer.updates(), StepMetrics::default()));
        }
        let norm = self.trainer.step(&params.into()).map_err(explain)?;
        let metrics = StepMetrics {
            loss: stats.per_token(stats.loss),
            grad_norm: norm,
            lr: params.learning_rate,
            tokens_trained: stats.tokens,
            logprob_diff_mean: stats.per_token(stats.diff),
            logprob_diff_max: stats.diff_max,
            ..StepMetrics::default()
        };
        Ok((self.trainer.updates(), metrics))
    }
}

fn check_memory(decoder: &Decoder, lora: &LoraConfig) -> Result<(), HttpError> {
    let bytes = COPIES * 4 * lora.parameter_count(decoder.config());
    match decoder.available_bytes() {
        Some(room) if room < bytes => Err(HttpError::refused(format!(
            "training a model of rank {} takes {} MB, and {} are free: end another session, or take a lower rank",
            lora.rank,
            bytes / 1_000_000,
            room / 1_000_000
        ))),
        _ => Ok(()),
    }
}
