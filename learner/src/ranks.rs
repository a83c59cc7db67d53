//! Data-parallel training: several processes (ranks) compute the passes of a step together.
//!
//! 1. Rank 0 is the learner that the coordinator talks to. It owns the adapter, the optimizer and
//!    the checkpoints, and listens on its own port (`RankListener`, service `Ranks`).
//! 2. The other ranks connect there and load the frozen model.
//! 3. For each pass over the batch they receive some micro-batches, and the adapter to use if they
//!    lack it. They return log-probs, and gradient sums if there is a backward pass. A policy
//!    version is first named by its digest, because a worker in the rank's process may have it.
//!
//! The result is bit-identical to training on a single rank. A rank that disconnects, times out or
//! sends an invalid reply only costs time, because the others recompute its micro-batches.
//!
//! - `listener` opens the port that ranks connect to.
//! - `server` implements the gRPC service, and exposes the connected ranks to the trainer.
//! - `client` runs on the other ranks.
//! - `messages` encodes jobs and replies ([`tina_trainer::ranks`]), and [`trial`] exposes their
//!   validation for fuzzing.

mod client;
mod listener;
mod messages;
mod server;
#[cfg(test)]
mod tests;
pub mod trial;

pub use client::{Rank0, RankOptions, run};
pub(crate) use listener::RankListener;
pub(crate) use server::{ConnectedRanks, RankIdentity};

/// While a learner listens for ranks, this file in the run's folder contains its address.
pub const ADDRESS_FILE: &str = "learner.addr";
