//! Trains a LoRA adapter: a frozen model, the adapter's gradient, and AdamW.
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
//! std::fs::write("adapter_model.safetensors", trainer.save()?.adapter)?;
//! # Ok(())
//! # }
//! ```
//!
//! The learner (`tina-learner`) and the Tinker API (`tina-tinker`) are services around a [`Trainer`].
//!
//! What always holds: the same calls give the same adapter, byte for byte, whatever the number of [`ranks`].
//!
//! - [`Trainer`] in `trainer`, on [`TrainingSequence`]s (`sequence`)
//! - [`loss`]: all losses. [`advantage`]: from rewards to advantages.
//! - `adamw`, `moments`: the optimiser, and its file
//!
//! Behind [`Trainer::forward_backward`]:
//! - `micro_batch`: sequences divided into passes that share their prompts. `pass`: one of them.
//! - [`ranks`]: passes shared among processes. `tree`: the order in which their gradients are added up.
//! - [`memory`]: what a pass takes, and how many activations it may keep. [`gpu_plan`]: the memory of a whole run on a GPU

mod adamw;
pub mod advantage;
pub mod gpu_plan;
pub mod loss;
pub mod memory;
mod micro_batch;
mod moments;
mod pass;
mod progress;
pub mod ranks;
mod sequence;
mod trainer;
mod tree;

pub use self::{
    adamw::AdamW,
    loss::Loss,
    progress::Progress,
    sequence::{ConstrainedSpan, PerToken, SequenceLimits, TrainingSequence},
    trainer::{Output, SavedTrainer, Snapshot, TrainError, Trainer, TrainerOptions},
};
