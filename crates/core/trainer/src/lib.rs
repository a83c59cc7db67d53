//! Trains a LoRA adapter on a frozen base model with AdamW or Muon.
//!
//! ```no_run
//! # use std::sync::Arc;
//! # use tina_model::{Adapter, Decoder, LoraConfig};
//! use tina_trainer::{AdamW, Loss, Trainer, TrainerOptions, TrainingSequence};
//!
//! # fn train(decoder: Arc<Decoder>, lora: LoraConfig, prompt: Vec<u32>, good: Vec<u32>, bad: Vec<u32>)
//! # -> Result<(), Box<dyn std::error::Error>> {
//! let adapter = Adapter::init(&lora, decoder.config(), 42)?;
//! let mut trainer = Trainer::new(decoder, adapter, TrainerOptions::default())?;
//!
//! let prompt: Arc<[u32]> = prompt.into();
//! let mut sequences = [
//!     TrainingSequence::new(prompt.clone(), good),
//!     TrainingSequence::new(prompt, bad),
//! ];
//! sequences[1].advantage = (-1.0).into();
//!
//! let output = trainer.forward_backward(&sequences, &Loss::PPO)?;
//! println!("loss {}", output.stats.loss);
//! trainer.step(&AdamW { lr: 1e-4, ..AdamW::default() })?;
//! std::fs::write("adapter_model.safetensors", &*trainer.save()?.adapter)?;
//! # Ok(())
//! # }
//! ```
//!
//! The learner (`tina-learner`) and the Tinker API (`tina-tinker`) are services around a
//! [`Trainer`].
//!
//! The same calls always give a bit-identical adapter, for any number of data-parallel [`ranks`].
//!
//! - [`Trainer`] (in `trainer`) trains on [`TrainingSequence`]s (in `sequence`).
//! - [`loss`] has all losses, and [`advantage`] turns rewards into advantages.
//! - `adamw` is the optimizer, `update` runs it on the GPU or the host, and `moments` saves and
//!   loads its state.
//! - `error` has [`TrainError`] and the errors that it wraps.
//!
//! These modules implement the forward and backward passes:
//! - `micro_batch` does sequence packing with shared prefixes, and `pass` runs one micro-batch.
//! - [`ranks`] distributes micro-batches over processes, and `tree` fixes the order of gradient
//!   accumulation.
//! - [`memory`] decides which layers use activation checkpointing.

mod adamw;
mod adapter_file;
pub mod advantage;
mod error;
pub mod loss;
pub mod memory;
mod micro_batch;
mod moments;
mod muon;
mod optimizer;
mod pass;
mod progress;
pub mod ranks;
mod sequence;
mod trainer;
mod tree;
mod update;

pub use self::{
    adamw::AdamW,
    adapter_file::AdapterFile,
    error::{OptimizerStateError, SequenceError, TrainError, UnknownToken},
    loss::Loss,
    muon::Muon,
    optimizer::Optimizer,
    progress::Progress,
    sequence::{ConstrainedSpan, PerToken, SequenceLimits, TrainingSequence},
    trainer::{
        ForwardOutput, FrozenModel, OptimizerState, SavedTrainer, Snapshot, Trainer, TrainerOptions,
    },
};
