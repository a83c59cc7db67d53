//! Runs a config's rewards on completions. `tina-reward` defines them as pure functions, and this
//! crate adds what needs processes or the network.
//!
//! - [`scorer`] computes all rewards of a completion, a group or a step.
//! - [`programs`] manages the user's processes for rewards and environments, and [`program_files`]
//!   notices when their files change.
//! - [`sandbox`] runs generated code on its tests, and [`test_check`] finds broken tests.
//! - [`caller`] connects a run to the Python script that drives it and computes its rewards.

pub mod caller;
pub mod program_files;
pub mod programs;
pub mod sandbox;
pub mod scorer;
pub mod test_check;
