//! Backward compatibility tests. They fail if something that scripts, configs, clients or reward
//! programs rely on is removed or changed. `compatibility/README.md` explains what to do after a
//! failure, and how to record a new feature.
//!
//! - `interface` describes a public interface as names and types, and compares it with a recorded
//!   snapshot.
//! - `command_line`, `config_keys` and `grpc` check the interfaces that the binary can list itself.
//! - `run`, `openai`, `tinker` and `reward_program` check the responses of real processes to real
//!   requests.

mod command_line;
mod config_keys;
mod grpc;
mod interface;
mod openai;
mod reward_program;
mod run;
pub(crate) mod server;
mod tinker;
