//! Journals before schema 7 don't record what a step was trained on. Its batch is rebuilt from its
//! prompts and completions, and from the dataset where those don't suffice. Later ones first recorded
//! it without the teacher's prompts, which are added in the same way.

use std::{collections::BTreeMap, sync::Arc};

use tina_base::{GroupId, RoundId};
use tina_config::{RunConfig, SettingChange};
use tina_data::{Dataset, Prompt};

use crate::{
    journal::{JournalError, JournalReader, PromptRow, UpdateRecord},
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

/// What the journal has of a step without a complete [`UpdateRecord`].
#[derive(Debug)]
pub struct UnrecordedBatch {
    step: u64,
    rows: Vec<PromptRow>,
}

impl UnrecordedBatch {
    /// Returns `None` if the step's `record` has all that a replay needs. `config` is that of the step.
    pub fn read(
        journal: &JournalReader,
        step: u64,
        config: &RunConfig,
        record: Option<&UpdateRecord>,
    ) -> Result<Option<Self>, JournalError> {
        if let Some(record) = record {
            let mut groups = record.groups.iter();
            let has_teacher_prompts = groups.any(|group| !group.teacher_prompts.is_empty());
            if has_teacher_prompts || !config.gives_teacher_prompts(step) {
                return Ok(None);
            }
        }
        let rows = journal.prompts(RoundId::train(step))?;
        Ok(Some(Self { step, rows }))
    }

    /// The rows have neither SFT targets, nor the constraints of single examples, nor the fields for a
    /// teacher's prompt. `config` is that of the step.
    pub fn needs_examples(&self, config: &RunConfig) -> bool {
        let has_constraints =
            config.data.constraint_field.is_some() || config.sampling.tool_schemas;
        let system_prompt = config.teacher.system_prompt.as_ref();
        let has_placeholders = system_prompt.is_some_and(|text| text.contains('{'));
        config.is_offline_sft_step(self.step)
            || has_constraints && !config.has_environment()
            || has_placeholders
    }

    /// Returns the prompts by their group's number, for a step that was trained in `stage`. Returns `None` if
    /// it needs examples that a run with `current` and `data` no longer has.
    pub fn prompts(
        &self,
        stage: &Stage,
        current: &Stage,
        data: &Dataset,
    ) -> Option<BTreeMap<u32, Arc<Prompt>>> {
        // The teacher's prompts are made with the run's current prompt format.
        let has_other_data = stage.digests.dataset != current.digests.dataset;
        if has_other_data && stage.config.gives_teacher_prompts(self.step) {
            return None;
        }

        let mut prompts = BTreeMap::new();
        if !self.needs_examples(&stage.config) {
            for row in self.rows.iter().cloned() {
                let prompt = Prompt::without_row(row.example_id, row.text, row.tokens);
                prompts.insert(row.group.number(), Arc::new(prompt));
            }
            return Some(prompts);
        }

        let changes = SettingChange::between(&stage.config, &current.config);
        if has_other_data || changes.iter().any(|one| OF_EXAMPLES.contains(&&*one.key)) {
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
