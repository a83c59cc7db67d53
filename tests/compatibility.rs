//! Tests that fail when something that scripts, configs, clients or reward programs rely on is gone or has changed.
//! `compatibility/README.md` says what to do then, and when something is new.
//!
//! - `interface`: an interface as lines of names and types, and its comparison with the recorded ones.
//! - `command_line`, `config_keys`, `grpc`: what the program itself lists.
//! - `run`, `openai`, `tinker`, `reward_program`: the answers of real processes to real requests.

mod command_line;
mod config_keys;
mod grpc;
mod interface;
mod openai;
mod reward_program;
mod run;
pub(crate) mod server;
mod tinker;
