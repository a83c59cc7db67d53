//! Reads the completions of an evaluation for export, and finds the examples that flipped between two
//! adapters. This serves both a run's own evaluations and `tina eval`.
//!
//! The names of the serialized fields are a public interface, which `docs/run-reference.md` describes.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
};

use serde::Serialize;
use tina_base::RoundId;
use tina_config::RunConfig;
use tina_data::suites::HELD_OUT;
use tina_proto::v1;
use tina_results::{
    RewardValue,
    flips::{Flip, correctness},
    measure::Measure,
    outcome::Outcome,
    suites::{held_out_groups, suite_groups},
};

use crate::journal::{EvalCompletion, JournalError, JournalReader, PromptRow};

/// The groups of an evaluation that belong to one suite.
#[derive(Clone, Debug)]
pub struct SuiteGroups {
    pub name: String,
    pub groups: Range<u32>,
}

impl SuiteGroups {
    /// Returns the held-out examples and the suites of an evaluation during training.
    pub fn from_record(eval: &v1::EvalRecord) -> Vec<Self> {
        let held_out = Self {
            name: HELD_OUT.to_owned(),
            groups: held_out_groups(eval),
        };
        let suites = eval.suites.iter().map(|suite| Self {
            name: suite.name.clone(),
            groups: suite_groups(suite),
        });
        [held_out].into_iter().chain(suites).collect()
    }
}

/// Says where one adapter's evaluation is in a journal, and how its rewards are read.
pub struct EvalRound<'a> {
    pub adapter: String,
    /// This is the training step in a run, and the adapter's index in `tina eval`.
    pub step: u64,
    pub suites: &'a [SuiteGroups],
    pub config: &'a RunConfig,
    pub measure: Measure,
}

/// One adapter's completions, in the order of the suites and their rows.
pub struct EvalRollouts {
    adapter: String,
    measure: Measure,
    examples: Vec<EvaluatedExample>,
}

struct EvaluatedExample {
    suite: String,
    /// The example's index in its suite.
    row: u32,
    prompt: PromptRow,
    completions: Vec<EvalCompletion>,
    outcomes: Vec<Outcome>,
}

/// A line with one completion.
#[derive(Serialize)]
pub struct EvalRollout<'a> {
    adapter: &'a str,
    #[serde(flatten)]
    example: ExampleFields<'a>,
    #[serde(flatten)]
    completion: CompletionFields<'a>,
}

/// A line with an example, and with its completions from both adapters.
#[derive(Serialize)]
pub struct FlippedExample<'a> {
    adapter: &'a str,
    baseline: &'a str,
    pub change: Flip,
    #[serde(flatten)]
    example: ExampleFields<'a>,
    before: Vec<CompletionFields<'a>>,
    after: Vec<CompletionFields<'a>>,
}

#[derive(Serialize)]
struct ExampleFields<'a> {
    suite: &'a str,
    row: u32,
    example_id: &'a str,
    prompt: &'a str,
    reference: &'a str,
}

#[derive(Serialize)]
struct CompletionFields<'a> {
    sample: u32,
    completion: &'a str,
    tokens: u32,
    truncated: bool,
    correct: Option<bool>,
    score: Option<f64>,
    rewards: BTreeMap<&'a str, Option<f64>>,
    reasons: BTreeMap<&'a str, &'a str>,
    metrics: BTreeMap<String, f64>,
}

impl EvalRollouts {
    pub fn read(journal: &JournalReader, round: EvalRound<'_>) -> Result<Self, JournalError> {
        let rows = journal.prompts(RoundId::eval(round.step))?.into_iter();
        let mut prompts: HashMap<_, _> = rows.map(|row| (row.group, row)).collect();

        let mut examples = Vec::new();
        for suite in round.suites {
            let mut by_group = BTreeMap::<_, Vec<EvalCompletion>>::new();
            for one in journal.eval_completions_of(round.step, suite.groups.clone())? {
                by_group.entry(one.sample.group).or_default().push(one);
            }
            for (group, completions) in by_group {
                let Some(prompt) = prompts.remove(&group) else {
                    let step = round.step;
                    return Err(
                        journal.damaged(format!("a prompt of evaluation {step} is missing"))
                    );
                };
                let outcomes = completions
                    .iter()
                    .map(|one| one.outcome(Some(round.config)));
                examples.push(EvaluatedExample {
                    suite: suite.name.clone(),
                    row: group.number() - suite.groups.start,
                    prompt,
                    outcomes: outcomes.collect(),
                    completions,
                });
            }
        }
        Ok(Self {
            adapter: round.adapter,
            measure: round.measure,
            examples,
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = EvalRollout<'_>> {
        self.examples.iter().flat_map(|example| {
            let completions = example.completion_fields(self.measure).into_iter();
            completions.map(|completion| EvalRollout {
                adapter: &self.adapter,
                example: example.fields(),
                completion,
            })
        })
    }

    /// Compares the examples that both evaluations have. A resumed run may have other suites.
    pub fn flipped_since<'a>(&'a self, baseline: &'a Self) -> Vec<FlippedExample<'a>> {
        let earlier = baseline.examples.iter();
        let earlier: HashMap<_, _> = earlier.map(|example| (example.key(), example)).collect();

        let mut flipped = Vec::new();
        for new in &self.examples {
            if let Some(old) = earlier.get(&new.key())
                && let Some(change) = Flip::between(self.measure, &old.outcomes, &new.outcomes)
            {
                flipped.push(FlippedExample {
                    adapter: &self.adapter,
                    baseline: &baseline.adapter,
                    change,
                    example: new.fields(),
                    before: old.completion_fields(self.measure),
                    after: new.completion_fields(self.measure),
                });
            }
        }
        flipped
    }
}

impl EvaluatedExample {
    fn key(&self) -> (&str, u32, &str, &str) {
        let PromptRow {
            text, reference, ..
        } = &self.prompt;
        (&self.suite, self.row, text, reference)
    }

    fn fields(&self) -> ExampleFields<'_> {
        // The journal prefixes an id with its suite, except for a run's own held-out examples.
        let id = &self.prompt.example_id;
        let own_id = id
            .strip_prefix(&self.suite)
            .and_then(|rest| rest.strip_prefix('/'));
        ExampleFields {
            suite: &self.suite,
            row: self.row,
            example_id: own_id.unwrap_or(id),
            prompt: &self.prompt.text,
            reference: &self.prompt.reference,
        }
    }

    fn completion_fields(&self, measure: Measure) -> Vec<CompletionFields<'_>> {
        let pairs = self.completions.iter().zip(&self.outcomes);
        pairs
            .map(|(completion, outcome)| CompletionFields::new(completion, outcome, measure))
            .collect()
    }
}

impl<'a> CompletionFields<'a> {
    fn new(completion: &'a EvalCompletion, outcome: &Outcome, measure: Measure) -> Self {
        let rewards = completion.rewards.iter().filter(|one| !one.is_inapplicable);
        let reason = |one: &'a RewardValue| Some((&*one.name, one.reason.as_deref()?));
        // `tina eval --no-score` has no rewards.
        let outcome = (!completion.rewards.is_empty()).then_some(outcome);
        Self {
            sample: completion.sample.index,
            completion: &completion.text,
            tokens: completion.tokens,
            truncated: completion.truncated,
            correct: outcome.and_then(|outcome| correctness(measure, outcome)),
            score: outcome.and_then(|outcome| outcome.reward),
            rewards: rewards.clone().map(|one| (&*one.name, one.value)).collect(),
            reasons: rewards.clone().filter_map(reason).collect(),
            metrics: rewards.flat_map(RewardValue::named_metrics).collect(),
        }
    }
}
