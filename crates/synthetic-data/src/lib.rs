//! Problems that a larger model writes, from a list of functions or a few rows: `tina init --writer`.
//!
//! - [`Task`]: what the problems are about, and the share that each function or label gets. Pure.
//! - `batch`: asks for a few examples of one share, and reads the reply. Pure.
//! - [`Writer`]: asks for batches, checks each example, and appends those that pass to a file.
//! - [`RemoteModel`]: the model behind an API. Its replies are stored, so that none is paid for twice. `tina eval --against`
//!   uses it too.

mod batch;
mod generator;
mod lines;
mod remote;
mod task;

pub use generator::{Writer, WriterReport};
pub use remote::{Price, Question, RemoteModel, Reply};
pub use task::Task;
