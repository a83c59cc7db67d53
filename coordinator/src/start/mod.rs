//! What happens before a run's first step: its config and inputs are loaded and checked.
//!
//! - `check` loads and validates the config, and `derive` fills in defaults from the model.
//!   `devices` checks the GPUs and chooses their backends, and `weight_type` selects a quantization for small GPUs.
//!   `exclusive` refuses several processes on a GPU that allows one.
//! - `inputs` loads the tokenizer and the dataset. `teacher` and `given_adapters` validate the other
//!   models and adapters that a config names.
//! - `fork` checks a run that starts from a step of another, `history` continues the record of a
//!   run's settings, and `overwrite` protects the run that is being replaced.
//! - `preflight` makes these checks without starting.

pub(crate) mod check;
pub(crate) mod derive;
pub(crate) mod devices;
mod exclusive;
pub(crate) mod fork;
pub(crate) mod given_adapters;
pub(crate) mod history;
pub(crate) mod inputs;
pub(crate) mod overwrite;
pub(crate) mod preflight;
pub(crate) mod teacher;
pub(crate) mod weight_type;
