//! Finds what replaying a step needs besides its record in the journal. That is the teacher, and for
//! the steps of earlier releases, which have no record, also the prompts.

use std::{collections::BTreeMap, fmt, sync::Arc};

use tina_config::{RunConfig, SettingChange};
use tina_data::{Dataset, Prompt};
use tina_run::{journal::PromptRow, settings_history::Stage};

/// These keys decide the targets of an SFT step, or the constraints of each example.
const OF_EXAMPLES: [&str; 5] = [
    "sampling.end_token",
    "sft.all_turns",
    "sft.solution_field",
    "data.constraint_field",
    "sampling.tool_schemas",
];

/// Something that a recorded step needs, and that the run's current config no longer gives.
#[derive(Clone, Copy, Debug)]
pub enum MissingInput {
    Examples,
    Teacher,
    Seed,
    Context,
}

impl fmt::Display for MissingInput {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Examples => "the examples that were trained on",
            Self::Teacher => "the teacher of that time",
            Self::Seed => "the run.seed of the initial adapter",
            Self::Context => "the model.context_length and model.rope_scaling of that time",
        })
    }
}

pub struct RecordedStep<'a> {
    pub step: u64,
    /// The settings and inputs that the step was trained with.
    pub stage: &'a Stage,
    pub prompts: Vec<PromptRow>,
}

impl RecordedStep<'_> {
    pub fn needs_teacher(&self) -> bool {
        let config = &self.stage.config;
        config.has_teacher() && config.stage(self.step).is_rl()
    }

    /// Earlier releases recorded neither SFT targets nor the constraints of single examples.
    pub fn needs_examples(&self) -> bool {
        let config = &self.stage.config;
        let has_constraints = config.data.form_field.is_some() || config.sampling.tool_schemas;
        config.is_offline_sft_step(self.step) || has_constraints && !config.has_environment()
    }

    /// The learner runs the teacher again, and only has that of `current`.
    pub fn check_teacher(&self, current: &Stage) -> Result<(), MissingInput> {
        if !self.needs_teacher() {
            return Ok(());
        }
        let (was, is) = (&self.stage.config, &current.config);
        let changes = SettingChange::between(was, is);
        if self.stage.digests.has_other_teacher_than(&current.digests)
            || changes.iter().any(|one| is_other_teacher(one, was, is))
        {
            return Err(MissingInput::Teacher);
        }
        // The teacher's own prompt replaces a prefix that the learner only knows for the current prompts.
        if was.teacher.system_prompt.is_some() && self.has_other_dataset(current) {
            return Err(MissingInput::Examples);
        }
        Ok(())
    }

    fn has_other_dataset(&self, current: &Stage) -> bool {
        self.stage.digests.dataset != current.digests.dataset
    }

    /// Returns the prompts of a step without a record, by their group's number, for a run that has
    /// `current` and `data` now.
    pub fn into_prompts(
        self,
        current: &Stage,
        data: &Dataset,
    ) -> Result<BTreeMap<u32, Arc<Prompt>>, MissingInput> {
        let mut prompts = BTreeMap::new();
        if !self.needs_examples() {
            for row in self.prompts {
                let prompt = Prompt::without_row(row.example_id, row.text, row.tokens);
                prompts.insert(row.group.number(), Arc::new(prompt));
            }
            return Ok(prompts);
        }

        let changes = SettingChange::between(&self.stage.config, &current.config);
        if self.has_other_dataset(current)
            || changes.iter().any(|one| OF_EXAMPLES.contains(&&*one.key))
        {
            return Err(MissingInput::Examples);
        }
        let planned = data.prompts_of_step(self.step);
        for row in self.prompts {
            let number = row.group.number();
            let prompt = planned.get(number as usize).cloned();
            let prompt = prompt
                .or_else(|| data.replacement(self.step, number))
                .filter(|one| one.tokens == row.tokens && one.reference.text() == row.reference);
            prompts.insert(number, prompt.ok_or(MissingInput::Examples)?);
        }
        Ok(prompts)
    }
}

/// A teacher's file may be renamed, because the run compares the digests of their contents.
fn is_other_teacher(change: &SettingChange, was: &RunConfig, is: &RunConfig) -> bool {
    let is_renamed = |old: &Option<String>, new: &Option<String>| {
        [old, new].map(|path| path.as_ref().is_some_and(|path| path.starts_with('/'))) == [true; 2]
    };
    match change.key.as_str() {
        "teacher.source" => !is_renamed(&was.teacher.source, &is.teacher.source),
        "teacher.adapter" => !is_renamed(&was.teacher.adapter, &is.teacher.adapter),
        // A replayed step has its own loss.
        "teacher.top_k" | "teacher.beta" | "teacher.weight" => false,
        // The teacher's end token counts as this one.
        "sampling.end_token" => true,
        key => key.starts_with("teacher."),
    }
}
