//! The prompts of the SFT steps, if those have a dataset of their own (`sft.source`, `sft.filter`).

use std::{collections::HashSet, ops::Range};

use tina_config::{RunConfig, StageSchedule};

use super::epochs::Epochs;
use crate::{DataError, prompts::prepared::SourcePrompts};

/// The default value supplies no step.
#[derive(Clone, Debug, Default)]
pub(crate) struct SftPrompts {
    /// The number of steps at the start of the run that train on these prompts.
    pub(crate) schedule: StageSchedule,
    /// Indices into the dataset's packed prompts.
    pub(crate) prompts: Vec<u32>,
    shuffle_seed: Option<u64>,
}

impl SftPrompts {
    /// Takes the prompts of `source` that aren't held out, and counts the others in its report.
    /// `near_keys` has, for every prompt, the hash that it shares with its near-duplicates.
    pub(crate) fn new(
        config: &RunConfig,
        source: &mut SourcePrompts,
        near_keys: &[u64],
        held_out: &[u32],
    ) -> Result<Self, DataError> {
        let mut prompts = source.prompts.clone();
        // The rows of `sft.filter` include the held-out ones themselves, and not only duplicates of them.
        let shares_data = config.sft.source.is_none();
        if config.data.deduplicate || shares_data {
            let held_out: HashSet<u64> =
                held_out.iter().map(|at| near_keys[*at as usize]).collect();
            prompts.retain(|at| !held_out.contains(&near_keys[*at as usize]));
        }
        let report = &mut source.report;
        let lost = source.prompts.len() - prompts.len();
        if shares_data {
            report.held_out = lost;
            // The report of `[data]` has the same notes.
            report.not_asked.clear();
            report.warnings.clear();
        } else {
            report.near_held_out = lost;
        }
        report.train = prompts.len();
        if prompts.is_empty() {
            let key = if shares_data {
                "sft.filter"
            } else {
                "sft.source"
            };
            return Err(DataError::Other(format!(
                "{key}: nothing is left to train on: {}",
                report.losses(config)
            )));
        }
        Ok(Self {
            schedule: config.stage_schedule(),
            prompts,
            shuffle_seed: config.data.shuffle.then_some(config.run.seed),
        })
    }

    /// Returns the prompts at these positions in the order of training. Each epoch has a new order.
    pub(crate) fn batch(&self, positions: Range<u64>) -> Vec<u32> {
        let mut epochs = Epochs::new(&self.prompts, "epoch of SFT", self.shuffle_seed);
        positions.map(|at| epochs.prompt_at(at)).collect()
    }
}
