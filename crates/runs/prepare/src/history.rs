//! Works out how a starting run continues its history: that of its earlier starts, or of its parent.

use std::collections::BTreeSet;

use tina_config::{Artifact, Choices, RunConfig, SettingChange};
use tina_data::EarlierSteps;
use tina_results::outcome::is_penalty;
use tina_run::{
    ProgramIdentity,
    journal::{JournalWrite, is_in_fingerprint},
    open::RunRecord,
    settings_history::{SettingsHistory, Stage},
};
use tina_scoring::ProgramSnapshot;

use crate::{EarlierStart, fork::Fork, initial_policy::ResultsCopy};

/// What a training run stores when it starts.
pub struct RunHistory {
    /// This includes the config of the present start.
    pub settings: SettingsHistory,
    /// What this start's changes of keys, programs and examples make unusable.
    pub invalidated: BTreeSet<Artifact>,
    /// The adapters of these steps are kept if the evaluations are superseded.
    best_steps: Vec<u64>,
    /// The step that is evaluated anew in that case, unless evaluations are turned off.
    repeated_evaluation: Option<u64>,
    /// The last step before a resumed run changed its samples or scores. A fork marks its own step.
    step_before_edit: Option<u64>,
    /// This is only set for the start that creates the fork.
    pub fork: Option<Fork>,
    pub pass_rates: Vec<ResultsCopy>,
    /// The files of the reward programs at the present start.
    pub programs: ProgramSnapshot,
    /// A warning for each of those files that has changed since the run was last started.
    pub program_warnings: Vec<String>,
}

impl RunHistory {
    pub fn new(
        earlier: &EarlierStart,
        record: &RunRecord,
        mut stage: Stage,
        choices: Choices,
        fork: Option<Fork>,
        pass_rates: Vec<ResultsCopy>,
        programs: ProgramSnapshot,
    ) -> Self {
        let config = &stage.config;
        let invalidated = invalidated(earlier, config, record, &programs.identity, fork.as_ref());
        let repeats_evaluation =
            invalidated.contains(&Artifact::Evaluations) && config.eval_examples() > 0;
        let is_edited = fork.is_none()
            && (invalidated.contains(&Artifact::Scores)
                || invalidated.contains(&Artifact::Samples));

        stage.digests.programs = programs.identity.clone();
        let mut settings = earlier.settings.clone();
        settings.continue_with(stage);
        settings.choices = choices;
        Self {
            settings,
            invalidated,
            best_steps: earlier.best_steps.clone(),
            repeated_evaluation: repeats_evaluation.then_some(earlier.steps_done),
            step_before_edit: is_edited.then_some(earlier.steps_done),
            fork,
            pass_rates,
            program_warnings: programs.identity.warnings(&earlier.programs),
            programs,
        }
    }

    /// Whether [`Self::journal_writes`] changes the records of earlier steps or evaluations.
    pub fn changes_records(&self) -> bool {
        !self.invalidated.is_empty()
    }

    /// The new settings come last, so that a crash in between doesn't hide the change.
    pub fn journal_writes(&self) -> Vec<JournalWrite> {
        let mut writes = Vec::new();
        if self.invalidated.contains(&Artifact::Evaluations) {
            writes.push(JournalWrite::SupersedeEvaluations(self.best_steps.clone()));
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

fn invalidated(
    earlier: &EarlierStart,
    config: &RunConfig,
    record: &RunRecord,
    programs: &ProgramIdentity,
    fork: Option<&Fork>,
) -> BTreeSet<Artifact> {
    let Some(latest) = earlier.settings.latest() else {
        return BTreeSet::new();
    };
    let mut changes = SettingChange::between(latest, config);
    if fork.is_none() {
        changes.retain(|change| !is_in_fingerprint(&earlier.fingerprint, &change.key));
    }
    let mut artifacts: BTreeSet<_> = changes
        .iter()
        .flat_map(|change| change.invalidates(config))
        .collect();

    // A script may pass other training rows on purpose, and has its own held-out ones.
    let has_other_rows = record.changed_rows_warning().is_some() && !config.has_caller_rewards();
    if has_other_rows || !programs.changed_since(&earlier.programs).is_empty() {
        artifacts.insert(Artifact::Scores);
    }

    let was_negated = evaluates_penalty(latest) && !earlier.has_unnegated_penalties;
    if fork.map_or(has_other_rows, |fork| fork.has_other_held_out)
        || programs.has_other_eval_program(&earlier.programs, config)
        || evaluates_penalty(config) != was_negated
    {
        artifacts.insert(Artifact::Evaluations);
    }
    artifacts
}

fn evaluates_penalty(config: &RunConfig) -> bool {
    let reward = config.eval_reward();
    reward.is_some_and(is_penalty)
}

/// Returns how the steps that are done chose their prompts.
pub fn earlier_steps(earlier: &EarlierStart) -> Vec<EarlierSteps> {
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
