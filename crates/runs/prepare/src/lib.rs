//! What happens before a run's first step: its config and inputs are loaded and checked. Nothing here
//! samples or starts a process of the run, so commands use it without a coordinator.
//!
//! - [`StartOptions`] has the steps of preparing a training run, and [`preflight()`] makes their checks
//!   without starting. [`Inspection`] makes them for a config that may be meant for another machine, and
//!   [`Obstacles`] collects what this one lacks.
//! - `config_file` loads and validates the config, and `derive` fills in defaults from the model.
//! - `devices` checks the GPUs and chooses their backends, and `weight_type` selects a quantization for
//!   small GPUs. `exclusive` refuses several processes on a GPU that allows one.
//! - `inputs` loads the tokenizer and the dataset, `describe` tells the user about them, and `sft` chooses
//!   the examples of SFT steps. `teacher` and `given_adapters` validate the other models and adapters
//!   that a config names, and `sequences` checks its lengths and constraints against the model.
//!   `end_token` finds the chat template's tokens that the model was never trained on. `separation`
//!   keeps trained examples out of the evaluations, and `warnings` has those of `tina up` and `tina check`.
//! - [`EarlierStart`] is what a resumed run or a fork keeps, and `changed_model` refuses other weights.
//! - [`initial_policy`] finds the stored results of the policy that the run starts from.
//! - [`fork`] checks a run that starts from a step of another, and [`replay`] that the steps since its
//!   checkpoint can be trained again. `history` continues the record of a run's settings, and
//!   `overwrite` protects the files of a run that is being replaced.

mod changed_model;
mod config_file;
mod derive;
mod describe;
mod devices;
mod earlier_start;
mod end_token;
mod error;
mod exclusive;
pub mod fork;
mod given_adapters;
mod history;
pub mod initial_policy;
mod inputs;
mod inspection;
mod obstacles;
mod overwrite;
mod preflight;
#[cfg(test)]
mod recipes;
pub mod replay;
mod separation;
mod sequences;
mod sft;
mod start;
mod stopping;
mod teacher;
mod warnings;
mod weight_type;

pub use tina_model_files::source::DownloadScope;

pub use self::{
    changed_model::ChangedModel,
    config_file::{StartFrom, explain_config, load_config, locate_config, resolve_settings},
    derive::{fill_unset, settle_steps},
    describe::{describe_data, describe_eval_reward, inherited_overlap, opening_note},
    devices::{DeviceError, Fallbacks, LocalDevices},
    earlier_start::EarlierStart,
    error::{PrepareError, model_error},
    given_adapters::UnusableAdapter,
    history::{RunHistory, earlier_steps},
    inputs::Inputs,
    inspection::{Inspection, PromptLengths},
    obstacles::Obstacles,
    overwrite::OverwriteError,
    preflight::{Input, InputDigests, Preflight, changed_programs, preflight},
    separation::TrainedSuite,
    sequences::{
        SequenceError, SequenceUse, check_sequences, longest_sequence, longest_training_sequence,
    },
    sft::sft_examples,
    start::StartOptions,
    stopping::run_unless_stopped,
    teacher::{TeacherError, check_teacher_model},
    warnings::start_warnings,
    weight_type::{OccupiedGpu, widest_that_fits},
};
