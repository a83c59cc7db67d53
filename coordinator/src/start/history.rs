//! Works out how a starting run continues its history: that of its earlier starts, or of its parent.

use tina_config::{RunConfig, SettingChange};
use tina_data::EarlierSteps;
use tina_results::outcome::is_penalty;
use tina_reward::{Reward, RewardKind};
use tina_run::{
    journal::JournalWrite,
    open::RunRecord,
    settings_history::{SettingsHistory, Stage},
};
use tina_scoring::ProgramDigests;

use crate::{
    initial_policy::measurement::ResultsCopy,
    start::{fork::Fork, inputs::EarlierStart},
};

/// What a training run stores when it starts.
pub(crate) struct RunHistory {
    /// This includes the config of the present start.
    pub(crate) settings: SettingsHistory,
    /// Whether the evaluations so far can't be compared with the coming ones.
    pub(crate) supersedes_evaluations: bool,
    /// The step that is evaluated anew for that reason, unless evaluations are turned off.
    repeated_evaluation: Option<u64>,
    /// The last step that was scored before a reward program was edited. A fork marks its own step.
    step_before_edit: Option<u64>,
    /// This is only set for the start that creates the fork.
    pub(crate) fork: Option<Fork>,
    pub(crate) pass_rates: Vec<ResultsCopy>,
    /// The files of the reward programs at the present start.
    pub(crate) programs: ProgramDigests,
    /// A warning for each of those files that has changed since the run was last started.
    pub(crate) program_warnings: Vec<String>,
}

impl RunHistory {
    pub(crate) fn new(
        earlier: &EarlierStart,
        record: &RunRecord,
        stage: Stage,
        fork: Option<Fork>,
        pass_rates: Vec<ResultsCopy>,
    ) -> Self {
        let config = &stage.config;
        let programs = ProgramDigests::compute(config);
        let has_other_measure = match (&fork, earlier.settings.latest()) {
            (Some(fork), _) => fork.changes_evaluations,
            (None, Some(latest)) => {
                // A script may pass other training rows on purpose, and has its own held-out ones.
                let has_caller = config.reward.iter().any(is_computed_by_caller);
                has_other_eval_keys(latest, config)
                    || (record.changed_rows_warning().is_some() && !has_caller)
                    || programs.has_other_eval_program(&earlier.programs, config)
            }
            (None, None) => false,
        };
        let eval_reward = config.reward.get(config.eval_reward());
        let changes_sign = earlier.has_early_evaluations && eval_reward.is_some_and(is_penalty);
        let supersedes_evaluations = has_other_measure || changes_sign;
        let repeats_evaluation = supersedes_evaluations && config.eval_examples() > 0;
        let is_edited =
            fork.is_none() && programs.changed_since(&earlier.programs).next().is_some();

        let mut settings = earlier.settings.clone();
        settings.continue_with(stage);
        Self {
            settings,
            supersedes_evaluations,
            repeated_evaluation: repeats_evaluation.then_some(earlier.steps_done),
            step_before_edit: is_edited.then_some(earlier.steps_done),
            fork,
            pass_rates,
            program_warnings: programs.warnings(&earlier.programs),
            programs,
        }
    }

    /// Whether [`Self::journal_writes`] changes the records of earlier steps or evaluations.
    pub(crate) fn changes_records(&self) -> bool {
        self.supersedes_evaluations || self.step_before_edit.is_some()
    }

    /// The new settings come last, so that a crash in between doesn't hide the change.
    pub(crate) fn journal_writes(&self) -> Vec<JournalWrite> {
        let mut writes = Vec::new();
        if self.supersedes_evaluations {
            writes.push(JournalWrite::SupersedeEvaluations);
        }
        writes.extend(
            self.repeated_evaluation
                .map(JournalWrite::ForgetEvaluationSamples),
        );
        writes.extend(self.step_before_edit.map(JournalWrite::MarkChangeAfter));
        writes.extend(self.step_before_edit.map(JournalWrite::DiscardOpenSteps));
        writes.push(self.settings.journal_write());
        writes
    }
}

fn is_computed_by_caller(reward: &Reward) -> bool {
    matches!(reward.kind, RewardKind::Caller(_))
}

/// Of the keys that may change on resume, only those of `[eval]` change what an evaluation measures.
fn has_other_eval_keys(was: &RunConfig, is: &RunConfig) -> bool {
    let mut changes = SettingChange::between(was, is).into_iter();
    changes.any(|change| change.key.starts_with("eval.") && change.affects_evaluations(is))
}

/// Returns how the steps that are done chose their prompts.
pub(crate) fn earlier_steps(earlier: &EarlierStart) -> Vec<EarlierSteps> {
    let stages = earlier.settings.stages();
    let ends = stages.iter().skip(1).map(|next| next.after_step);
    let mut all = Vec::new();
    for (stage, end) in stages.iter().zip(ends.chain([u64::MAX])) {
        let sources = stage.config.data.sources.iter();
        let weights: Option<Vec<f64>> = sources.map(|source| source.weight).collect();
        all.push(EarlierSteps {
            last_step: end.min(earlier.steps_done),
            prompts_per_step: stage.config.algorithm.prompts_per_step.into(),
            weights: weights
                .filter(|weights| !weights.is_empty())
                .unwrap_or(vec![1.0]),
        });
    }
    all
}
