//! Checks that a run still has what replaying a step needs besides its record in the journal.

use std::fmt;

use tina_config::{RunConfig, SettingChange};
use tina_run::settings_history::Stage;

/// Something that a recorded step needs, and that the run's current config no longer gives.
#[derive(Clone, Copy, Debug)]
pub enum MissingInput {
    Examples,
    Teacher,
    Seed,
}

impl fmt::Display for MissingInput {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Examples => "the examples that were trained on",
            Self::Teacher => "the teacher of that time",
            Self::Seed => "the run.seed of the initial adapter",
        })
    }
}

pub struct RecordedStep<'a> {
    pub step: u64,
    /// The settings and inputs that the step was trained with.
    pub stage: &'a Stage,
}

impl RecordedStep<'_> {
    pub fn needs_teacher(&self) -> bool {
        let config = &self.stage.config;
        config.has_teacher() && config.stage(self.step).is_rl()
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
        Ok(())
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
