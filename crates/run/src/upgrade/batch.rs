//! Journals before schema 7 don't record what a step was trained on. Its batch is rebuilt from its
//! prompts and completions, and from the dataset where those don't suffice.

use std::{collections::BTreeMap, sync::Arc};

use tina_base::{GroupId, RoundId};
use tina_config::{RunConfig, SettingChange};
use tina_data::{Dataset, Prompt};

use crate::{
    journal::{JournalError, JournalReader, PromptRow},
    settings_history::Stage,
};

/// These keys decide the targets of an SFT step, or the constraints of each example.
const OF_EXAMPLES: [&str; 5] = [
    "sampling.end_token",
    "sft.all_turns",
    "sft.solution_field",
    "data.constraint_field",
    "sampling.tool_schemas",
];

/// What the journal has of a step without an [`UpdateRecord`](crate::journal::UpdateRecord).
#[derive(Debug)]
pub struct UnrecordedBatch {
    step: u64,
    rows: Vec<PromptRow>,
}

impl UnrecordedBatch {
    pub fn read(journal: &JournalReader, step: u64) -> Result<Self, JournalError> {
        let rows = journal.prompts(RoundId::train(step))?;
        Ok(Self { step, rows })
    }

    /// The rows have neither SFT targets nor the constraints of single examples. `config` is that of the step.
    pub fn needs_examples(&self, config: &RunConfig) -> bool {
        let has_constraints =
            config.data.constraint_field.is_some() || config.sampling.tool_schemas;
        config.is_offline_sft_step(self.step) || has_constraints && !config.has_environment()
    }

    /// Returns the prompts by their group's number, for a step that was trained in `stage`. Returns `None` if
    /// it needs examples that a run with `current` and `data` no longer has.
    pub fn prompts(
        &self,
        stage: &Stage,
        current: &Stage,
        data: &Dataset,
    ) -> Option<BTreeMap<u32, Arc<Prompt>>> {
        let mut prompts = BTreeMap::new();
        if !self.needs_examples(&stage.config) {
            for row in self.rows.iter().cloned() {
                let prompt = Prompt::without_row(row.example_id, row.text, row.tokens);
                prompts.insert(row.group.number(), Arc::new(prompt));
            }
            return Some(prompts);
        }

        let changes = SettingChange::between(&stage.config, &current.config);
        if stage.digests.dataset != current.digests.dataset
            || changes.iter().any(|one| OF_EXAMPLES.contains(&&*one.key))
        {
            return None;
        }
        let planned = data.prompts_of_step(self.step);
        for row in &self.rows {
            let number = row.group.number();
            let prompt = planned.get(number as usize).cloned();
            let prompt = prompt
                .or_else(|| data.replacement(self.step, number))
                .filter(|one| one.tokens == row.tokens && one.reference.text() == row.reference);
            prompts.insert(number, prompt?);
        }
        Some(prompts)
    }
}

/// Infers the batch of a step without a record from its sorted groups: each position in the batch
/// has the last group that dynamic sampling put there.
pub(crate) fn last_replacements<'a>(
    groups: impl Iterator<Item = &'a GroupId>,
    config: &RunConfig,
) -> Vec<GroupId> {
    let batch_size = config.algorithm.prompts_per_step.max(1);
    let mut by_position = BTreeMap::new();
    for group in groups {
        by_position.insert(group.number() % batch_size, *group);
    }
    by_position.into_values().collect()
}
