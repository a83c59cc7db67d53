//! What nearly every crate needs, and no crate owns.
//!
//! - `ids` identifies policy versions, rounds, groups and samples.
//! - [`atomic_file`] is the one way to replace a file.
//! - [`digest`] computes SHA-256, and [`build`] identifies this build. [`executable`] starts it again.
//! - [`device`] names devices, and finds their libraries. [`host`] names the machine, and
//!   [`cache_folder`] its folder for downloads.
//! - [`late_warnings`] holds what a process has to tell the coordinator with its next heartbeat.
//! - [`private_folder`] keeps other users out of a folder, [`variables`] keeps other processes out of
//!   this one's environment, and [`without_passwords`] removes the credentials of URLs from a text.
//! - [`Role`] is a kind of participant in a cluster, and [`token`] reads its credential.
//! - [`save_interval()`] spaces the writes of checkpoints and adapters.
//! - [`shell`] writes arguments and paths for commands that a user can copy.
//! - [`threads`] starts tasks, and runs blocking work, also in simulated time.

pub mod atomic_file;
pub mod build;
mod cache;
pub mod device;
pub mod digest;
pub mod executable;
pub mod host;
mod ids;
pub mod late_warnings;
pub mod private_folder;
mod role;
mod save_interval;
pub mod shell;
pub mod threads;
pub mod token;
mod url;
pub mod variables;

pub use cache::{NoCacheFolder, cache_folder};
pub use ids::{GroupId, Purpose, RoundId, SampleId, Version};
pub use role::{Role, UnknownRole, WRONG_RESULTS_EXIT_STATUS};
pub use save_interval::save_interval;
pub use url::without_passwords;
