//! The commands other than `tina up`. `sequences` runs all of them in random orders.

mod check;
mod dashboard;
mod eval;
mod export;
mod foreign_adapters;
mod grammar;
mod improve;
mod init;
mod live_view;
mod monitoring;
mod rescore;
mod reward;
mod rollouts;
mod sequences;
mod serve;
mod sweep;
