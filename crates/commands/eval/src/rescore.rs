//! Scores a run's stored completions with its rewards and its advantage function as they are now, and
//! finds the first step that those would have trained differently.
//! Nothing is sampled, and one step is in memory at a time.

mod report;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use tina_config::{RunConfig, SettingChange};
use tina_data::{DataError, Dataset, ProgressCallback, PromptFinder, PromptRenderer};
use tina_model::Tokenizer;
use tina_results::{Comparison, Group, unscored::find_broken_reward};
use tina_reward::RewardKind;
use tina_run::{
    ProgramIdentity,
    journal::UpdateRecord,
    open::{Overrides, Run, RunError},
    rollouts::{RolloutReader, StepRollouts},
};
use tina_scoring::{
    ProgramSnapshot, RecordedGroup, Scorer, ScoringError,
    advantage::{self, AdvantageError, AdvantageFunction},
};

pub use self::report::{ChangedCompletion, RescoreReport, StepChange};
use self::report::{Comparisons, OwnAdvantages};

#[derive(Debug, thiserror::Error)]
pub enum RescoreError {
    #[error(
        "{0}: its environment computes the reward while it plays, so stored episodes can't be scored again"
    )]
    Environment(PathBuf),
    #[error("{0}: its rewards are functions of a tina_rl script, which only that script can call")]
    Script(PathBuf),
    #[error("{0}: no finished step has sampled completions, so there is nothing to score again")]
    NoCompletions(PathBuf),
    #[error(
        "{0}: the dataset no longer has the prompts that the run was trained on; restore it, and its prompt format"
    )]
    OtherExamples(PathBuf),
    #[error("reward {name:?} fails on every completion of step {step}: {reason}")]
    BrokenReward {
        name: Arc<str>,
        step: u64,
        reason: String,
    },
    #[error(transparent)]
    Run(#[from] RunError),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Scoring(#[from] ScoringError),
    #[error(transparent)]
    Advantage(#[from] AdvantageError),
}

/// A run that is ready to be scored again.
pub struct Rescoring {
    folder: PathBuf,
    config: RunConfig,
    tokenizer: Arc<Tokenizer>,
    data: Dataset,
    rows_digest: String,
    programs: ProgramSnapshot,
    rollouts: RolloutReader,
}

/// The rewards and the advantage function as they are now.
struct Functions {
    scorer: Scorer,
    advantage: Option<AdvantageFunction>,
}

impl Rescoring {
    /// `sets` override the config that the run last started with. This blocks.
    pub fn open(
        folder: &Path,
        sets: &[String],
        note: &ProgressCallback<'_>,
    ) -> Result<Self, RescoreError> {
        let run = Run::open(folder, Overrides { model: None, sets })?;
        let config = run.config().clone();
        if config.has_environment() {
            return Err(RescoreError::Environment(folder.to_owned()));
        }
        let mut kinds = config.reward.iter().map(|reward| &reward.kind);
        if kinds.any(|kind| matches!(kind, RewardKind::Caller(_))) {
            return Err(RescoreError::Script(folder.to_owned()));
        }

        let mut text = run.open_text(note)?;
        let data = run.dataset(&PromptRenderer::new(&config, &mut text)?, note)?;
        Ok(Self {
            folder: folder.to_owned(),
            programs: ProgramSnapshot::take(&config),
            config,
            tokenizer: Arc::new(text.tokenizer),
            rows_digest: data.rows_digest(),
            data,
            rollouts: RolloutReader::open(folder)?,
        })
    }

    pub fn config(&self) -> &RunConfig {
        &self.config
    }

    pub fn steps(&self) -> u64 {
        self.rollouts.steps_done()
    }

    /// Calls `on_step` with each step that it has finished.
    pub async fn run(&self, mut on_step: impl FnMut(u64)) -> Result<RescoreReport, RescoreError> {
        let functions = Functions {
            scorer: Scorer::start(&self.config, None, None),
            advantage: AdvantageFunction::load(&self.config, &self.programs, None).await?,
        };
        functions.scorer.load_functions().await?;
        let finder = PromptFinder::new(&self.data);

        let mut report = RescoreReport::default();
        for step in 1..=self.steps() {
            let rollouts = self.rollouts.step(step)?;
            match self.recorded_groups(step, &rollouts, &finder) {
                None => report.skipped_steps.push(step),
                // SFT on a dataset's answers samples nothing.
                Some(groups) if groups.is_empty() => {}
                Some(groups) => {
                    let update = rollouts.update.as_ref();
                    self.add_step(&mut report, &functions, step, &groups, update)
                        .await?;
                }
            }
            on_step(step);
        }

        if report.steps.is_empty() {
            let folder = self.folder.clone();
            return Err(if report.skipped_steps.is_empty() {
                RescoreError::NoCompletions(folder)
            } else {
                RescoreError::OtherExamples(folder)
            });
        }
        report.judge_usd = functions.scorer.judge_usd();
        Ok(report)
    }

    async fn add_step(
        &self,
        report: &mut RescoreReport,
        functions: &Functions,
        step: u64,
        recorded: &[RecordedGroup],
        update: Option<&UpdateRecord>,
    ) -> Result<(), RescoreError> {
        let trained = self.rollouts.config_of(step).unwrap_or(&self.config);
        let kept = recorded.iter().flat_map(|group| &group.kept);
        let names = kept.map(|at| self.config.reward[*at].name.clone());
        report.kept_rewards.extend(names);

        let rescored = functions
            .scorer
            .rescore(self.tokenizer.clone(), recorded)
            .await?;
        // A later step may consist only of completions that a reward has always failed on.
        let values = rescored.iter().flatten().flat_map(|one| &one.rewards);
        if report.steps.is_empty()
            && let Some(broken) = find_broken_reward(values)
        {
            return Err(RescoreError::BrokenReward {
                name: broken.name.clone(),
                step,
                reason: broken.reason.clone().unwrap_or_default(),
            });
        }

        let mut own = OwnAdvantages::new();
        if let (Some(function), Some(update)) = (&functions.advantage, update)
            && self.has_other_advantage_function(step, update)
        {
            own = own_advantages(function, step, update, recorded, &rescored).await?;
        }
        let comparisons = Comparisons {
            own,
            recorded: Comparison::new(trained),
            rescored: Comparison::new(&self.config),
        };
        report.add_step(step, recorded, &rescored, &comparisons);
        Ok(())
    }

    /// Returns `None` if the dataset lacks one of the step's prompts.
    fn recorded_groups(
        &self,
        step: u64,
        rollouts: &StepRollouts,
        finder: &PromptFinder<'_>,
    ) -> Option<Vec<RecordedGroup>> {
        let trained = self.rollouts.config_of(step).unwrap_or(&self.config);
        let with_same_settings = kept_rewards(&self.config, trained);
        let update = rollouts.update.as_ref();
        let has_same_rows = update.is_some_and(|update| update.rows_digest == self.rows_digest);

        let mut groups = Vec::new();
        for group in rollouts.groups() {
            let row = group.prompt;
            let prompt = finder.find(&row.example_id, &row.tokens, &row.reference)?;
            let mut kept = with_same_settings.clone();
            // A judge reads the reference answer, and the tests of code are in the row.
            kept.retain(|at| match self.config.reward[*at].kind {
                RewardKind::LlmJudge(_) => prompt.reference.text() == row.reference,
                _ => has_same_rows,
            });
            groups.push(RecordedGroup {
                prompt,
                completions: group.completions.to_vec(),
                is_in_batch: group.is_in_batch,
                kept,
            });
        }
        Some(groups)
    }

    /// An unchanged function isn't called, because it may not repeat its results.
    fn has_other_advantage_function(&self, step: u64, update: &UpdateRecord) -> bool {
        let trained = self.rollouts.config_of(step).unwrap_or(&self.config);
        let earlier = ProgramIdentity::from_json(&update.program_digests);
        let own = self.programs.identity.only(|key| key == advantage::KEY);
        trained.stage(step).is_rl() && !own.is_confirmed_by(&earlier)
    }
}

/// Calls the function on the step's batch, in the order in which the learner received it.
async fn own_advantages(
    function: &AdvantageFunction,
    step: u64,
    update: &UpdateRecord,
    recorded: &[RecordedGroup],
    rescored: &[Group],
) -> Result<OwnAdvantages, AdvantageError> {
    let mut groups = Vec::new();
    let mut prompts = Vec::new();
    for trained in &update.groups {
        let is_trained = |group: &Group| group[0].id().group.to_wire() == trained.group_id;
        if let Some(at) = rescored.iter().position(is_trained) {
            groups.push(rescored[at].clone());
            prompts.push(recorded[at].prompt.clone());
        }
    }
    let groups = function.apply(step, groups, prompts).await?;

    let before = update.groups.iter().flat_map(|group| &group.completions);
    let mut own = OwnAdvantages::new();
    for ((old, new), built_in) in before.zip(groups.iter().flatten()).zip(&update.advantages) {
        let mut before = old.advantages.clone();
        // The step may have been trained without such a function.
        if before.is_empty() {
            before.push(*built_in);
        }
        own.insert(new.id(), [before, new.advantages.clone()]);
    }
    Ok(own)
}

/// Judges and sandboxed tests are expensive, and may not repeat their scores. So they are only run
/// again if their settings or inputs have changed. Any other reward's code may have been edited.
fn kept_rewards(config: &RunConfig, trained: &RunConfig) -> BTreeSet<usize> {
    let changes = SettingChange::between(trained, config);
    let mut kept = BTreeSet::new();
    for (at, reward) in config.reward.iter().enumerate() {
        let prefix = format!("reward.{at}.");
        let mut own = changes.iter().filter(|change| {
            let key = change.key.strip_prefix(&prefix);
            key.is_some_and(|key| key != "weight" && key != "slots")
        });
        let is_kept = match reward.kind {
            // What a resumed run may change, such as the timeout, has no effect on a judge's scores.
            RewardKind::LlmJudge(_) => own.all(|change| change.rule().is_resumable()),
            // Code that exceeds its time or memory fails its tests, so those limits count too.
            RewardKind::Code(_) => own.next().is_none(),
            _ => false,
        };
        if is_kept {
            kept.insert(at);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expensive_reward_is_kept_unless_a_setting_can_change_its_scores() {
        let config = |sets: &[String]| {
            let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                        reward = [{kind = 'numeric'}, {kind = 'code'}]";
            RunConfig::parse(text, "t", Path::new("/"), sets, |_, _| ()).unwrap()
        };
        let kept =
            |set: &str| Vec::from_iter(kept_rewards(&config(&[set.to_owned()]), &config(&[])));

        assert_eq!(kept("reward.1.weight=2"), [1]);
        assert_eq!(kept("reward.1.slots=2"), [1]);
        assert!(kept("reward.1.timeout_s=10").is_empty());
        assert!(kept("reward.1.partial=true").is_empty());
    }
}
