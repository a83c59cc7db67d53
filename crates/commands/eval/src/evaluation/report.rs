//! Builds an evaluation report from the journal.

use std::{path::Path, sync::Arc};

use serde::Serialize;
use serde_json::{Map, Value};
use tina_base::{
    atomic_file::replace_file,
    digest::{Digest, hex},
};
use tina_config::{PromptStyle, RunConfig};
use tina_data::Prompt;
use tina_metrics::json;
use tina_proto::v1;
use tina_records::evaluation::{EvaluatedCompletion, EvaluatedRow, Evaluation};
use tina_reply::{ParsedReply, ReasoningMode, ReplyFormat};
use tina_results::{
    measure::{Measure, format_rewards},
    outcome::{Outcome, deciding_reward},
    repeats::Repeats,
    statistics::{self, Estimate, Verdict, mean},
    summary::accuracy_of,
    unscored::short_reason,
};
use tina_reward::{Verifier, task::TaskName};
use tina_run::{
    folder::FolderError,
    journal::{EvalCompletion, JournalError, JournalReader},
};

use super::majority::{self, Ballot, MajorityAtK, Vote};

/// The file names of the report in the evaluation directory.
const REPORT_JSON: &str = "report.json";
const REPORT_MARKDOWN: &str = "report.md";

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SuiteReport {
    pub suite: String,
    /// The number of distinct examples.
    pub problems: usize,
    /// The number of rows that repeat an earlier one. They count as further completions of it.
    pub repeated_rows: usize,
    /// The fraction of correct completions, averaged over examples.
    pub pass_at_1: Estimate,
    /// The mean of `eval.reward` over examples, if that reward is graded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mean_reward: Option<Estimate>,
    /// pass@k for k = 1, 2, 4, … up to the number of completions per example.
    pub pass_at_k: Vec<v1::PassAtK>,
    /// The accuracy of majority voting. It needs several completions per example, and a verifier
    /// that extracts their answers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub maj_at_k: Vec<MajorityAtK>,
    /// The accuracy on each dataset, for the held-out examples of a mixture.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<v1::SourceAccuracy>,
    /// The mean length of a completion, in tokens.
    pub length_mean: f64,
    pub truncated_share: f64,
    /// The number of unscored completions. They count as incorrect, and as the lowest reward.
    pub not_judged: usize,
    /// The fraction of completions without a reward, averaged over examples. At 1, the other figures say
    /// nothing.
    pub unscored_share: f64,
    /// Per-label accuracy, for classification datasets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<v1::LabelRecord>,
    /// The metrics of `data.task`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub metrics: Vec<v1::TaskMetric>,
    /// The declared metrics that have no field here.
    #[serde(flatten)]
    pub other_metrics: Map<String, Value>,
    pub tokens: u64,
    /// The part of the adapter's evaluation time that is attributed to this suite, in proportion to
    /// the suite's token count.
    pub seconds: f64,
    pub cost_usd: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct AdapterReport {
    /// The adapter's name, as the user wrote it.
    pub adapter: String,
    /// SHA-256 of the adapter's file.
    pub digest: String,
    /// The mean of the suites' pass@1. Each suite has the same weight.
    pub mean_of_suites: f64,
    /// The same for the mean rewards, if the reward is graded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mean_reward_of_suites: Option<f64>,
    /// The results for each suite, in the order in which the user named them.
    pub suites: Vec<SuiteReport>,
    pub tokens: u64,
    /// The total time for loading, sampling and scoring, including earlier attempts.
    pub seconds: f64,
    pub cost_usd: f64,
}

/// The improvement of an adapter over the first adapter, on the same examples.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct AccuracyChange {
    pub adapter: String,
    pub than: String,
    /// The name of the suite, or `all` for all suites pooled.
    pub suite: String,
    /// The difference in pass@1, paired by example.
    #[serde(flatten)]
    pub difference: Estimate,
    /// The difference in the mean reward, paired by example, if the reward is graded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mean_reward: Option<Estimate>,
    /// What the difference in the report's measure shows.
    pub result: Verdict,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct EvaluationReport {
    pub model: String,
    pub samples: u32,
    pub temperature: f64,
    pub top_p: f64,
    pub max_tokens: u32,
    /// The prompt style, either `paper` or `config`.
    pub prompt: &'static str,
    pub seed: u64,
    /// The name of the reward that decides whether a completion is correct.
    pub reward: String,
    /// The figure by which the adapters are compared.
    pub measure: Measure,
    /// The adapters whose evaluation has finished, in the order in which the user named them.
    pub adapters: Vec<AdapterReport>,
    pub changes: Vec<AccuracyChange>,
    /// Sentences about what undermines the figures, such as examples that were trained on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub caveats: Vec<String>,
}

pub(super) struct EvaluationSpec {
    pub(super) config: Arc<RunConfig>,
    pub(super) prompt: PromptStyle,
    pub(super) reply_format: Arc<ReplyFormat>,
    /// The names of the adapters, and the digests of their files.
    pub(super) names: Vec<String>,
    pub(super) digests: Vec<Digest>,
    /// The name and number of examples of each suite, in evaluation order.
    pub(super) suites: Vec<(String, usize)>,
    /// The prompts of all suites, in evaluation order.
    pub(super) prompts: Vec<Arc<Prompt>>,
    pub(super) caveats: Vec<String>,
    /// The report's measure includes this one, so that it agrees with the run's own figures.
    pub(super) run_measure: Measure,
}

struct AdapterResults<'a> {
    name: &'a str,
    digest: &'a Digest,
    seconds: f64,
    suites: Vec<SuiteResults>,
}

/// The results of one adapter on a suite.
struct SuiteResults {
    name: String,
    examples: Vec<ScoredExample>,
    reply_format: Arc<ReplyFormat>,
}

/// One row of a suite.
struct ScoredExample {
    prompt: Arc<Prompt>,
    answers: Vec<EvalCompletion>,
}

pub(super) fn read(
    journal: &Path,
    asked: &EvaluationSpec,
) -> Result<EvaluationReport, JournalError> {
    let eval = &asked.config.eval;
    let mut report = EvaluationReport {
        model: asked.config.model.source.clone(),
        samples: eval.samples,
        temperature: eval.temperature,
        top_p: eval.top_p.unwrap_or(1.0),
        max_tokens: eval.max_tokens.unwrap_or(0),
        prompt: asked.prompt.as_str(),
        seed: asked.config.run.seed,
        reward: eval.reward.clone().unwrap_or_default(),
        measure: asked.run_measure,
        adapters: Vec::new(),
        changes: Vec::new(),
        caveats: asked.caveats.clone(),
    };
    let Some(reader) = JournalReader::open(journal)? else {
        return Ok(report);
    };

    let config = &*asked.config;
    let mut evaluated = Vec::new();
    for record in reader.evals()? {
        let place = record.step as usize;
        let (Some(name), Some(digest)) = (asked.names.get(place), asked.digests.get(place)) else {
            continue;
        };
        let suites = suites(&reader, record.step, asked)?;
        let own = evaluation(config, &suites).measure();
        report.measure = report.measure.merge(own);
        evaluated.push(AdapterResults {
            name,
            digest,
            seconds: record.seconds,
            suites,
        });
    }

    let measure = report.measure;
    for adapter in &evaluated {
        report.adapters.push(adapter.report(config, measure));
        report
            .caveats
            .extend(adapter.unscored_caveat(config, measure));
    }
    if let Some((first, others)) = evaluated.split_first() {
        let changes = others
            .iter()
            .flat_map(|other| other.changes(first, config, measure));
        report.changes = changes.collect();
    }
    Ok(report)
}

/// Reads one adapter's results and splits them by suite.
fn suites(
    reader: &JournalReader,
    step: u64,
    asked: &EvaluationSpec,
) -> Result<Vec<SuiteResults>, JournalError> {
    let sizes = &asked.suites;
    let unanswered = |prompt: &Arc<Prompt>| ScoredExample {
        prompt: prompt.clone(),
        answers: Vec::new(),
    };
    let mut problems: Vec<ScoredExample> = asked.prompts.iter().map(unanswered).collect();
    for answer in reader.eval_completions(step)? {
        if let Some(problem) = problems.get_mut(answer.sample.group.number() as usize) {
            problem.answers.push(answer);
        }
    }
    let mut problems = problems.into_iter();
    let suite = |(name, count): &(String, usize)| SuiteResults {
        name: name.clone(),
        examples: problems.by_ref().take(*count).collect(),
        reply_format: asked.reply_format.clone(),
    };
    Ok(sizes.iter().map(suite).collect())
}

/// Pools the rows of some suites.
fn evaluation<'a>(config: &'a RunConfig, suites: &'a [SuiteResults]) -> Evaluation<'a> {
    let mut rows = Vec::new();
    for example in suites.iter().flat_map(|suite| &suite.examples) {
        let completions = example.answers.iter().map(|one| EvaluatedCompletion {
            text: &one.text,
            tokens: one.tokens,
            is_truncated: one.truncated,
            outcome: one.outcome(Some(config)),
        });
        rows.push(EvaluatedRow {
            prompt: Some(&example.prompt),
            completions: completions.collect(),
        });
    }
    Evaluation::new(rows, config)
}

impl AdapterResults<'_> {
    fn report(&self, config: &RunConfig, measure: Measure) -> AdapterReport {
        let tokens: u64 = self.suites.iter().map(SuiteResults::tokens).sum();
        let seconds_per_token = self.seconds / tokens.max(1) as f64;
        let suites = self.suites.iter();
        let suites =
            Vec::from_iter(suites.map(|suite| suite.report(config, measure, seconds_per_token)));
        let rewards = suites
            .iter()
            .filter_map(|suite| Some(suite.mean_reward?.mean));
        AdapterReport {
            adapter: self.name.to_owned(),
            digest: hex(self.digest),
            mean_of_suites: mean(suites.iter().map(|suite| suite.pass_at_1.mean)),
            mean_reward_of_suites: measure.is_graded().then(|| mean(rewards)),
            suites,
            tokens,
            seconds: self.seconds,
            cost_usd: self.seconds * (config.cost.usd_per_hour / 3600.0),
        }
    }

    /// Says what unscored completions count as in a mean reward, and why the first one is unscored.
    fn unscored_caveat(&self, config: &RunConfig, measure: Measure) -> Option<String> {
        if !measure.is_graded() {
            return None;
        }
        let completions = self.suites.iter().flat_map(SuiteResults::answers);
        let unscored = completions.filter(|one| one.outcome(Some(config)).reward.is_none());
        let unscored: Vec<&EvalCompletion> = unscored.collect();
        let first = deciding_reward(&unscored.first()?.rewards, Some(config));

        let [floor] = format_rewards([measure.floor()]);
        let mut caveat = format!(
            "{} of the completions of {} could not be scored, and count as the lowest reward, {floor}.",
            unscored.len(),
            self.name
        );
        if let Some(reason) = first.and_then(|reward| reward.reason.as_ref()) {
            caveat += &format!(" The first reason: {}", short_reason(reason));
        }
        Some(caveat)
    }

    /// Compares this adapter with `baseline` on each suite, and on all together.
    fn changes(
        &self,
        baseline: &Self,
        config: &RunConfig,
        measure: Measure,
    ) -> Vec<AccuracyChange> {
        let (after, before) = (&self.suites[..], &baseline.suites[..]);
        let pairs = after.chunks(1).zip(before.chunks(1));
        let mut compared = Vec::from_iter(pairs.map(|(new, old)| (&*new[0].name, [new, old])));
        if after.len() > 1 {
            compared.push(("all", [after, before]));
        }

        let mut changes = Vec::new();
        for (suite, sides) in compared {
            let [new, old] = sides.map(|suites| evaluation(config, suites));
            let Some(difference) = statistics::difference(&new.tallies, &old.tallies) else {
                continue;
            };
            let [new, old] = [new.outcomes, old.outcomes];
            let mean_reward = measure
                .is_graded()
                .then(|| measure.reward_difference(&new, &old))
                .flatten();
            let has_scores =
                |side: &[Vec<Outcome>]| side.iter().flatten().any(|one| one.reward.is_some());
            let result = if has_scores(&new) && has_scores(&old) {
                Verdict::from_difference(mean_reward.unwrap_or(difference))
            } else {
                Verdict::Unscored
            };
            changes.push(AccuracyChange {
                adapter: self.name.to_owned(),
                than: baseline.name.to_owned(),
                suite: suite.to_owned(),
                difference,
                mean_reward,
                result,
            });
        }
        changes
    }
}

impl SuiteResults {
    fn answers(&self) -> impl Iterator<Item = &EvalCompletion> {
        self.examples.iter().flat_map(|problem| &problem.answers)
    }

    fn is_benchmark(&self) -> bool {
        self.examples.iter().all(|row| row.prompt.is_benchmark)
    }

    fn task(&self, config: &RunConfig) -> Option<TaskName> {
        if self.is_benchmark() {
            None
        } else {
            config.data.task
        }
    }

    fn tokens(&self) -> u64 {
        self.answers().map(|answer| u64::from(answer.tokens)).sum()
    }

    /// Returns the votes of the completions in these rows, which all have the same prompt.
    fn votes(&self, rows: &[usize], verifier: Verifier, reasoning: ReasoningMode) -> Vec<Vote> {
        let prompt = &self.examples[rows[0]].prompt;
        let mut ballot = Ballot::default();
        let vote = |completion: &EvalCompletion| {
            if completion.correct {
                return Vote::Correct;
            }
            let reply = ParsedReply::new(
                &completion.text,
                &prompt.text,
                &self.reply_format,
                reasoning,
            );
            let verified = verifier.verify(&prompt.reference, &reply);
            verified
                .answer
                .map_or(Vote::Abstains, |answer| ballot.incorrect(&answer))
        };
        let completions = rows.iter().flat_map(|row| &self.examples[*row].answers);
        completions.map(vote).collect()
    }

    fn majority(&self, config: &RunConfig, repeats: &Repeats) -> Vec<MajorityAtK> {
        // Greedy completions are all alike, and free text has no answers to compare.
        let has_free_text = self.task(config).is_some_and(|task| task.has_own_metrics());
        if config.eval.temperature == 0.0 || has_free_text {
            return Vec::new();
        }
        let own_verifier = self.is_benchmark().then_some(Verifier::General);
        let Some(verifier) = own_verifier.or(config.eval_verifier()) else {
            return Vec::new();
        };
        let votes: Vec<_> = repeats
            .examples()
            .map(|rows| self.votes(rows, verifier, config.reasoning_mode()))
            .collect();
        majority::at_powers(&votes)
    }

    fn report(&self, config: &RunConfig, measure: Measure, seconds_per_token: f64) -> SuiteReport {
        let evaluation = evaluation(config, std::slice::from_ref(self));
        let record = evaluation.record(self.task(config), &self.reply_format);
        let examples = record.problems as usize;
        let seconds = seconds_per_token * record.tokens as f64;

        SuiteReport {
            suite: self.name.clone(),
            problems: examples,
            repeated_rows: self.examples.len() - examples,
            pass_at_1: accuracy_of(&record),
            mean_reward: measure
                .is_graded()
                .then(|| measure.mean_reward(&evaluation.outcomes)),
            other_metrics: json::other_eval_metrics(&record),
            pass_at_k: record.pass_at_k,
            maj_at_k: self.majority(config, &evaluation.repeats),
            sources: record.sources,
            length_mean: record.completion_tokens_mean,
            truncated_share: record.truncated_share,
            // This counts the completions without a total reward, and the record those without `eval.reward`.
            not_judged: self.answers().filter(|answer| !answer.is_scored).count(),
            unscored_share: record.unscored_share,
            labels: record.labels,
            metrics: record.metrics,
            tokens: record.tokens,
            seconds,
            cost_usd: seconds * (config.cost.usd_per_hour / 3600.0),
        }
    }
}

pub(super) fn write(folder: &Path, report: &EvaluationReport) -> Result<(), FolderError> {
    let json = serde_json::to_string_pretty(report).unwrap_or_default();
    for (name, text) in [
        (REPORT_JSON, json + "\n"),
        (REPORT_MARKDOWN, report.markdown()),
    ] {
        let path = folder.join(name);
        replace_file(&path, text).map_err(|source| FolderError::file(&path, &source))?;
    }
    Ok(())
}
