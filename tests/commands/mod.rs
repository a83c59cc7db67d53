//! The commands other than `tina up`. `sequences` runs all of them in random orders.

mod check;
mod dashboard;
mod eval;
mod export;
mod foreign_adapters;
mod grammar;
mod improve;
mod init;
mod init_methods;
mod live_view;
mod monitoring;
mod references;
mod rescore;
mod reward;
mod rollouts;
mod sequences;
mod serve;
mod sweep;
