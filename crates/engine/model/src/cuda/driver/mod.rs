//! Everything that calls NVIDIA's driver. Nothing here knows a model.
//!
//! - `gpu`: a device and its stream; `buffer`: arrays in its memory; `launch`: kernel launches;
//!   `timer`: their durations; `pinned`: host memory for asynchronous copies
//! - `modules`: loads the kernels for a target; `dispatch`: the fallbacks that the self-test can
//!   choose; `switches`: forcing them
//! - `libraries`: finds the driver and cuBLASLt; `cublaslt`: bindings; `unavailable`: why a GPU can't
//!   be used
//! - `context`: opens a GPU that may be exclusive or busy; `pool`: gets freed memory back; `growing`:
//!   memory that grows in place; `usage`: the memory in use
#![allow(unsafe_code, reason = "the driver and cuBLASLt are C")]

mod buffer;
mod context;
pub(crate) mod cublaslt;
pub(crate) mod dispatch;
mod gpu;
pub(crate) mod growing;
pub(crate) mod launch;
mod libraries;
mod modules;
mod pinned;
mod pool;
mod switches;
pub(crate) mod timer;
mod unavailable;
mod usage;

pub(crate) use buffer::{Buffer, address, resize_buffer};
pub(crate) use gpu::Graph;
pub use gpu::{Gpu, GpuMemory};
pub(crate) use launch::{Launch, Work};
pub(crate) use modules::Target;
pub(crate) use pinned::Pinned;
pub(crate) use switches::GpuSwitches;
pub use unavailable::GpuUnavailable;
