//! Reads a run's completions for export, one step or evaluation at a time.

use std::{
    collections::{BTreeMap, HashMap},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::Serialize;
use tina_base::{GroupId, RoundId, SampleId};
use tina_config::RunConfig;
use tina_proto::v1;
use tina_results::{Completion, RewardValue, measure::Measure};

use crate::{
    eval_rollouts::{EvalRollouts, EvalRound, SuiteGroups},
    folder::JOURNAL_FILE,
    journal::{JournalReader, PromptRow, UpdateRecord},
    open::RunError,
    settings_history::SettingsHistory,
};

/// A line of `tina run rollouts`. The names are a public interface, which `docs/run-reference.md`
/// describes.
#[derive(Serialize)]
pub struct Rollout<'a> {
    step: u64,
    group: u32,
    sample: u32,
    example_id: &'a str,
    prompt: &'a str,
    reference: &'a str,
    completion: &'a str,
    truncated: bool,
    reward: Option<f64>,
    rewards: BTreeMap<&'a str, Option<f64>>,
    metrics: BTreeMap<String, f64>,
    advantage: Option<f64>,
    in_batch: bool,
    prompt_ids: &'a [u32],
    completion_ids: &'a [u32],
    logprobs: &'a [f32],
    policy_versions: Vec<PolicySpan>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conversations: Option<Vec<Vec<Turn<'a>>>>,
}

#[derive(Serialize)]
struct PolicySpan {
    first_token: u32,
    step: u64,
}

#[derive(Serialize)]
struct Turn<'a> {
    context_ids: &'a [u32],
    sampled_tokens: u32,
}

pub struct RolloutReader {
    folder: PathBuf,
    run_id: String,
    settings: SettingsHistory,
    steps_done: u64,
    evals: Vec<v1::EvalRecord>,
}

impl RolloutReader {
    pub fn open(folder: &Path) -> Result<Self, RunError> {
        let journal = open_journal(folder)?;
        Ok(Self {
            folder: folder.to_owned(),
            run_id: journal.run_id()?,
            settings: SettingsHistory::read(&journal, folder)?,
            steps_done: journal.steps_done()?,
            evals: journal.evals()?,
        })
    }

    pub fn steps_done(&self) -> u64 {
        self.steps_done
    }

    /// Returns the config that `step` was trained with.
    pub fn config_of(&self, step: u64) -> Option<&RunConfig> {
        self.settings.config_of(step)
    }

    /// The journal is opened for each step, because a snapshot that waits for a slow consumer would
    /// hold up a run that is training.
    fn reopen(&self, step: u64) -> Result<JournalReader, RunError> {
        let journal = open_journal(&self.folder)?;
        if journal.run_id()? != self.run_id || journal.steps_done()? < step {
            return Err(
                self.error("the run has just been replaced or rolled back; repeat the command")
            );
        }
        Ok(journal)
    }

    fn error(&self, problem: &str) -> RunError {
        RunError::Other(format!("{}: {problem}", self.folder.display()))
    }

    fn no_config_error(&self) -> RunError {
        self.error("it has no config; give the folder of a run of `tina up`")
    }

    fn unevaluated_error(&self) -> RunError {
        if self.evals.is_empty() {
            return self.error("the run has no evaluation; `tina eval` evaluates its adapters");
        }
        let steps = Vec::from_iter(self.evals.iter().map(|eval| eval.step));
        self.error(&format!(
            "the run has evaluated only the steps {steps:?}; `tina eval` evaluates any adapter that it has kept"
        ))
    }

    /// Returns those of `steps` that the run has evaluated, and fails if there is none.
    pub fn evaluated_steps(&self, steps: RangeInclusive<u64>) -> Result<Vec<u64>, RunError> {
        let all = self.evals.iter().map(|eval| eval.step);
        let found: Vec<u64> = all.filter(|step| steps.contains(step)).collect();
        if found.is_empty() {
            return Err(self.unevaluated_error());
        }
        Ok(found)
    }

    fn eval_record(&self, step: u64) -> Result<&v1::EvalRecord, RunError> {
        let found = self.evals.iter().find(|eval| eval.step == step);
        found.ok_or_else(|| self.unevaluated_error())
    }

    /// Fails unless these steps were evaluated with the same examples, sampling parameters and reward.
    pub fn check_comparable(&self, steps: [u64; 2]) -> Result<(), RunError> {
        let [old, new] = steps;
        for step in steps {
            if self.eval_record(step)?.superseded {
                return Err(self.error(&format!(
                    "the examples, the sampling or the reward have changed since step {step} was evaluated; \
                     compare the two with `tina eval --adapter {old},{new}`"
                )));
            }
        }
        Ok(())
    }

    pub fn evaluation(&self, step: u64) -> Result<EvalRollouts, RunError> {
        let record = self.eval_record(step)?;
        let journal = self.reopen(step)?;
        let (config, measure) = if record.superseded {
            // Superseded evaluations may each have had another reward, so they share no measure.
            let config = self.superseded_config(&journal, step)?;
            (config, Measure::from_evals([record]))
        } else {
            let current = self.evals.iter().filter(|eval| !eval.superseded);
            (self.settings.latest(), Measure::from_evals(current))
        };
        let round = EvalRound {
            adapter: step.to_string(),
            step,
            suites: &SuiteGroups::from_record(record),
            config: config.ok_or_else(|| self.no_config_error())?,
            measure,
        };
        Ok(EvalRollouts::read(&journal, round)?)
    }

    /// A fork or a resume may have evaluated a step with newer settings than it was trained with, so this
    /// returns the first config from that step on that has the stored rewards.
    fn superseded_config(
        &self,
        journal: &JournalReader,
        step: u64,
    ) -> Result<Option<&RunConfig>, RunError> {
        let first_group = journal.eval_completions_of(step, 0..1)?;
        let stored = first_group.iter().flat_map(|one| &one.rewards);
        let names: Vec<&str> = stored.map(|reward| &*reward.name).collect();
        let has_all = |config: &&RunConfig| {
            let mut wanted = names.iter();
            wanted.all(|name| config.reward.iter().any(|reward| reward.name == *name))
        };

        let own = self.config_of(step);
        let stages = self.settings.stages().iter();
        let later = stages.filter(|stage| stage.after_step >= step);
        let mut configs = own.into_iter().chain(later.map(|stage| &stage.config));
        Ok(configs.find(has_all).or(own))
    }

    pub fn step(&self, step: u64) -> Result<StepRollouts, RunError> {
        let journal = self.reopen(step)?;
        let config = self.config_of(step).ok_or_else(|| self.no_config_error())?;

        let mut advantages = HashMap::new();
        for group in journal.trained_groups(step, config)? {
            let mut values = group.advantages.into_iter().flatten();
            for completion in group.completions {
                advantages.insert(completion.id(), values.next());
            }
        }

        let round = RoundId::train(step);
        let rows = journal.prompts(round)?.into_iter();
        let prompts: HashMap<_, _> = rows.map(|row| (row.group, row)).collect();
        let completions = journal.batch(round)?;
        if completions
            .iter()
            .any(|one| !prompts.contains_key(&one.id().group))
        {
            return Err(journal
                .damaged(format!("a prompt of step {step} is missing"))
                .into());
        }
        Ok(StepRollouts {
            prompts,
            completions,
            advantages,
            update: journal.update(step)?,
        })
    }
}

fn open_journal(folder: &Path) -> Result<JournalReader, RunError> {
    JournalReader::open(&folder.join(JOURNAL_FILE))?.ok_or_else(|| {
        RunError::Other(format!(
            "{}: not the folder of a run (it has no {JOURNAL_FILE}); give a folder like runs/NAME",
            folder.display()
        ))
    })
}

pub struct StepRollouts {
    prompts: HashMap<GroupId, PromptRow>,
    completions: Vec<Arc<Completion>>,
    /// This has an entry for each completion of the batch, even if no advantage was recorded.
    advantages: HashMap<SampleId, Option<f64>>,
    pub update: Option<UpdateRecord>,
}

/// The completions of one prompt of a step.
pub struct RolloutGroup<'a> {
    pub prompt: &'a PromptRow,
    pub completions: &'a [Arc<Completion>],
    /// This is false if dynamic sampling replaced the group.
    pub is_in_batch: bool,
}

impl StepRollouts {
    pub fn groups(&self) -> impl Iterator<Item = RolloutGroup<'_>> {
        let completions = &self.completions;
        let groups = completions.chunk_by(|one, next| one.id().group == next.id().group);
        groups.map(|completions| RolloutGroup {
            prompt: &self.prompts[&completions[0].id().group],
            completions,
            is_in_batch: self.advantages.contains_key(&completions[0].id()),
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = Rollout<'_>> {
        self.completions
            .iter()
            .map(|completion| self.rollout(completion))
    }

    fn rollout<'a>(&'a self, completion: &'a Completion) -> Rollout<'a> {
        let id = completion.id();
        let wire = completion.wire();
        let prompt = &self.prompts[&id.group];
        let rewards = completion.rewards.iter();
        Rollout {
            step: id.group.round().step(),
            group: id.group.number(),
            sample: id.index,
            example_id: &prompt.example_id,
            prompt: &prompt.text,
            reference: &prompt.reference,
            completion: &completion.text,
            truncated: completion.is_truncated(),
            // A crash may have left the rewards of a replaced group pending.
            reward: completion.total_reward(),
            rewards: rewards.clone().map(|one| (&*one.name, one.value)).collect(),
            metrics: rewards.flat_map(RewardValue::named_metrics).collect(),
            advantage: self.advantages.get(&id).copied().flatten(),
            in_batch: self.advantages.contains_key(&id),
            prompt_ids: &prompt.tokens,
            completion_ids: &wire.tokens,
            logprobs: &wire.logprobs,
            policy_versions: wire.versions.iter().filter_map(policy_span).collect(),
            conversations: wire
                .episode
                .as_ref()
                .map(|episode| episode.conversations.iter().map(turns).collect()),
        }
    }
}

fn policy_span(span: &v1::VersionSpan) -> Option<PolicySpan> {
    Some(PolicySpan {
        first_token: span.start,
        step: span.version.as_ref()?.step,
    })
}

fn turns(conversation: &v1::Conversation) -> Vec<Turn<'_>> {
    let turns = conversation.turns.iter();
    turns
        .map(|turn| Turn {
            context_ids: &turn.context_tokens,
            sampled_tokens: turn.sampled_tokens,
        })
        .collect()
}
