//! Upgrades the runs of earlier releases when they are opened. No other module knows what those releases
//! stored: each reader passes its record through a function here, and gets today's format. Where a run must
//! keep a rule that has changed since, it gets a value that is named for what it does, such as
//! [`tina_data::ReaderOptions`] or [`tina_model_files::TemplateDialect`]. Only a resume changes a run's files.
//!
//! - `schema` upgrades the journal's tables, and `records` its steps and evaluations. `batch` rebuilds the
//!   batches that it lacks, and `stored_step` removes the placeholders of unmeasured metrics.
//! - `config` upgrades configs and fingerprints, with the keys of `names` and the reward of `test_script`.
//!   `settings` upgrades their history, and `choices` infers who chose each setting.
//! - `readers` has the rules by which each release read datasets, and `examples` finds those of a run.
//! - `fork_changes` reads what a fork has changed from the sentences that were stored.
//! - `teacher_prompts` has the rule by which earlier releases gave a teacher its system message.
//! - `origin`, `stop_tokens`, `held_out`, `provenance` and `working_folder` supply or correct the records
//!   of these names.

pub(crate) mod batch;
mod choices;
pub(crate) mod config;
pub(crate) mod examples;
pub(crate) mod fork_changes;
pub(crate) mod held_out;
pub(crate) mod names;
pub(crate) mod origin;
pub(crate) mod provenance;
pub(crate) mod readers;
pub(crate) mod records;
pub(crate) mod schema;
pub(crate) mod settings;
pub(crate) mod stop_tokens;
pub(crate) mod stored_step;
pub(crate) mod teacher_prompts;
mod test_script;
pub(crate) mod working_folder;
