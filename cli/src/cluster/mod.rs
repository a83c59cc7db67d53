//! How the processes of a run find each other.
//!
//! - [`connection`] has the arguments for reaching a coordinator, and [`target`] finds the one that
//!   `tina status` and `tina control` mean.
//! - [`remote_workers`] opens a run to other machines, and [`join_file`] carries their credentials.
//! - [`colocation`] runs a rollout worker in a learner's process.

pub(crate) mod colocation;
pub(crate) mod connection;
pub(crate) mod join_file;
pub(crate) mod remote_workers;
pub(crate) mod target;
