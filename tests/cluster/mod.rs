//! Clusters of real processes: training, and how workers and learner ranks join and leave.

mod amx;
mod builds;
mod dashboard;
mod joining;
mod learner_ranks;
mod membership;
mod pipelining;
mod scaling;
mod threads;
mod training;
