//! Networking between Tina's processes: connections, authentication and weight sync. The messages
//! themselves are defined in `proto/`.
//!
//! - [`client`]: connects to a coordinator, with timeouts, keep-alive, size limits, TLS and
//!   credentials.
//! - [`session`]: keeps the command stream of a worker or learner open, and reconnects when it
//!   breaks.
//! - [`backoff`]: computes the delay before a retry.
//! - [`listener`]: opens and serves a port, and refuses insecure settings.
//! - [`auth`]: authenticates callers and checks their roles. [`refusals`] reports those that are
//!   turned away.
//! - [`run_id`]: keeps a call for one run from reaching another.
//! - [`tls`]: locates and reads certificates, and [`certificates`] creates them.
//! - [`adapters`]: weight sync over gRPC, which is chunked, size-limited, resumable and verified.
//! - [`gpu_link`]: optional weight sync over NCCL between GPUs of one machine.
//! - [`http`]: what the HTTP APIs share: authentication, body limits and errors.
//! - [`device_info()`]: describes a device to the coordinator, and [`peak_rss_bytes`] a process's memory.
//! - [`platform`]: provides real or simulated connections.

pub mod adapters;
pub mod auth;
pub mod backoff;
pub mod certificates;
pub mod client;
mod device_info;
pub mod gpu_link;
pub mod http;
pub mod listener;
mod peak_rss;
pub mod platform;
pub mod refusals;
pub mod run_id;
pub mod session;
pub mod tls;

pub use device_info::device_info;
pub use peak_rss::peak_rss_bytes;
