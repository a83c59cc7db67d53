//! Rebuilds the state of exploration from the journal, so that a resumed or forked run trains as an
//! uninterrupted one would.

use tina_config::{Artifact, RunConfig, SettingChange};
use tina_run::{
    ProgramIdentity,
    journal::{Journal, JournalError, JournalReader, UpdateRecord},
    settings_history::{SettingsHistory, Stage},
};

use super::{Exploration, window_steps};

/// These keys change which completions are likely, but not which are good.
const SAMPLING_KEYS: [&str; 5] = [
    "run.seed",
    "sampling.temperature",
    "sampling.top_p",
    "sampling.top_k",
    "sampling.min_p",
];

/// Identifies the files and the dataset's fields on which rewards depend, since a resume may edit them.
#[derive(Clone, Debug, Default)]
pub struct ScoringInputs {
    pub programs: ProgramIdentity,
    pub rows_digest: String,
}

impl ScoringInputs {
    fn have_scored(&self, record: &UpdateRecord) -> bool {
        let programs = ProgramIdentity::from_json(&record.program_digests);
        record.rows_digest == self.rows_digest && !self.programs.has_other_scores(&programs)
    }
}

impl Exploration {
    /// Reads the recent steps, including those from before a fork turned exploration on.
    pub async fn restore(
        journal: &Journal,
        settings: &SettingsHistory,
        inputs: &ScoringInputs,
    ) -> Result<Self, JournalError> {
        if !settings.latest().is_some_and(RunConfig::explores) {
            return Ok(Self::default());
        }

        let (settings, inputs) = (settings.clone(), inputs.clone());
        journal
            .read(move |reader| read(reader, &settings, &inputs))
            .await
    }
}

fn read(
    journal: &JournalReader,
    settings: &SettingsHistory,
    inputs: &ScoringInputs,
) -> Result<Exploration, JournalError> {
    let mut exploration = Exploration::default();
    let Some(current) = settings.stages().last() else {
        return Ok(exploration);
    };
    let config = &current.config;

    let done = journal.steps_done()?;
    let expired = done.saturating_sub(window_steps(config));
    let ends = settings.stages()[1..]
        .iter()
        .map(|next| next.after_step)
        .chain([done]);
    for (stage, end) in settings.stages().iter().zip(ends) {
        if !has_same_task(stage, current) {
            continue;
        }
        for step in stage.after_step.max(expired) + 1..=end {
            // Without a record, it is unknown which programs scored a step.
            let Some(record) = journal.update(step)? else {
                continue;
            };
            if !inputs.have_scored(&record) {
                continue;
            }

            let groups = journal.trained_groups(step, &stage.config)?;
            let groups = Vec::from_iter(groups.into_iter().map(|group| group.completions));
            exploration.add_step(config, step, &record, &groups);
        }
    }
    Ok(exploration)
}

/// With other examples, limits or rewards, an earlier success may no longer be one.
fn has_same_task(earlier: &Stage, current: &Stage) -> bool {
    let mut changes = SettingChange::between(&earlier.config, &current.config);
    changes.retain(|change| {
        !change.key.starts_with("algorithm.") && !SAMPLING_KEYS.contains(&&*change.key)
    });
    let mut invalidated = changes
        .iter()
        .flat_map(|change| change.invalidates(&current.config));
    earlier.digests.dataset == current.digests.dataset
        && !invalidated.any(|artifact| matches!(artifact, Artifact::Samples | Artifact::Scores))
}
