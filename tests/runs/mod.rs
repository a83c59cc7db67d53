//! The life of a run: its folder, resuming, forking, stopping, and where it is stored and reported.

mod changed_inputs;
mod earlier_releases;
mod early_stopping;
mod folder;
mod fork;
mod held_out;
mod live_changes;
mod long_context;
mod long_runs;
mod open_steps;
mod remote_store;
mod replay;
mod resume;
mod resume_advice;
mod reward_code;
mod settings;
mod stored_examples;
mod trackers;
