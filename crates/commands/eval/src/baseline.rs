//! `tina eval --against`: evaluates a remote model on the same examples, as a baseline.

use std::{collections::BTreeSet, fmt::Write as _, time::Duration};

use serde::Serialize;
use tina_data::{
    Example, ProgressCallback,
    synthetic::{
        FileError, Price, RemoteError, RemoteFinish, RemoteModel, RemotePrompt, RemoteReply,
    },
};
use tina_detect::TargetKind;
use tina_http_client::openai::{MissingKey, OpenAiServer};
use tina_reply::ParsedReply;
use tina_results::{
    measure::Measure,
    outcome::Outcome,
    statistics::{Estimate, mean_share},
    words,
};
use tina_reward::{
    CompletionTokens, CompletionView, OutcomeCache, Reward, RewardScore, RuleOutput, TokenNeeds,
    Verifier,
};

use crate::{EvaluationOptions, EvaluationReport, EvaluationResult, SuiteExamples};

/// The number of concurrent requests to the remote model.
const SLOTS: usize = 4;
/// The lower bound on the remote model's `max_tokens`. Large models need more tokens than a
/// fine-tuned model, because they are more verbose and may reason first.
const MAX_TOKENS: u32 = 2048;
const TIMEOUT: Duration = Duration::from_secs(600);

/// The remote model to compare with.
#[derive(Clone, Debug)]
pub struct BaselineOptions {
    /// The URL of an OpenAI-compatible API.
    pub url: String,
    /// The model's name, if the API serves several.
    pub model: Option<String>,
    /// The environment variable that holds the API key.
    pub key_env: Option<String>,
    pub price: Option<Price>,
    /// The token limit of replies. The default is at least that of the adapters.
    pub max_tokens: Option<u32>,
}

#[derive(Debug, thiserror::Error)]
pub enum BaselineError {
    #[error(
        "--against: the run's evaluations (eval.reward) must use a reward that checks reference answers, such as accuracy or tool_call"
    )]
    NoVerifier,
    #[error("--against-key-env: {0}")]
    Key(#[source] MissingKey),
    /// The file of cached replies can't be opened.
    #[error(transparent)]
    Cache(FileError),
    #[error(
        "--against: {source}. Run the same command again to resume. If the model doesn't allow \
         replies of {max_tokens} tokens, add --against-max-tokens"
    )]
    Request {
        source: RemoteError,
        max_tokens: u32,
    },
    #[error(
        "--against: the provider's moderation refused every example of {suite}; use another provider"
    )]
    AllRefused { suite: String },
}

/// A remote model that is ready to be evaluated.
pub struct Baseline {
    server: OpenAiServer,
    max_tokens: Option<u32>,
    scoring: ReplyScoring,
}

/// What turns a remote model's replies into a row of the table.
struct ReplyScoring {
    name: String,
    price: Option<Price>,
    verifier: Verifier,
    /// The reward of the run's evaluations, if it can score a text without its tokens.
    reward: Option<Reward>,
}

/// One model's results on one suite.
#[derive(Debug, Serialize)]
pub struct SuiteComparison {
    model: String,
    suite: String,
    pass_at_1: Estimate,
    /// This is only set if the reward is graded.
    #[serde(skip_serializing_if = "Option::is_none")]
    mean_reward: Option<Estimate>,
    ms_per_answer: f64,
    /// The cost of 1,000 completions, or `None` if no price is known.
    usd_per_thousand: Option<f64>,
    /// The number of the remote model's replies that reached the token limit.
    truncated: usize,
    /// The number of examples that the provider's moderation refused. They aren't in `pass_at_1`.
    flagged: usize,
}

impl SuiteComparison {
    /// Says why the remote model's accuracy may not be comparable.
    fn remarks(&self) -> Vec<String> {
        let Self {
            model,
            suite,
            truncated,
            flagged,
            ..
        } = self;
        let mut remarks = Vec::new();
        if *truncated > 0 {
            remarks.push(format!(
                "{truncated} of the replies of {model} on {suite} were cut off, which lowers its accuracy. \
                 Raise --against-max-tokens."
            ));
        }
        if *flagged > 0 {
            remarks.push(format!(
                "The provider's moderation refused {flagged} of the examples of {suite}. They are left out \
                 for {model}."
            ));
        }
        remarks
    }
}

impl Baseline {
    /// The remote model's completions are scored by the same verifier as those of `evaluation`.
    pub fn new(
        options: &BaselineOptions,
        evaluation: &EvaluationOptions,
    ) -> Result<Self, BaselineError> {
        let config = &evaluation.config;
        let verifier = if !evaluation.own_rewards {
            Some(Verifier::General)
        } else if config.has_environment() {
            None
        } else {
            config.eval_verifier()
        };
        let verifier = verifier.ok_or(BaselineError::NoVerifier)?;
        let reward = config.eval_reward();
        let reward = reward
            .filter(|one| evaluation.own_rewards && one.kind.rule().needs() == TokenNeeds::Text);

        let model = options.model.as_deref();
        let server = OpenAiServer::new(&options.url, model, options.key_env.as_deref())
            .map_err(BaselineError::Key)?;
        Ok(Self {
            server: server.with_timeout(TIMEOUT),
            max_tokens: options.max_tokens,
            scoring: ReplyScoring {
                name: tina_base::without_passwords(model.unwrap_or(&options.url)),
                price: options.price,
                verifier,
                reward: reward.cloned(),
            },
        })
    }

    /// Prompts the model with all examples of an evaluation, blocking until it is done. Responses
    /// are cached in the evaluation's folder, and `note` is told if a suite needed no request.
    pub fn evaluate(
        self,
        evaluated: &EvaluationResult,
        note: &ProgressCallback<'_>,
    ) -> Result<Vec<SuiteComparison>, BaselineError> {
        let cache = evaluated.folder.join("against.jsonl");
        let model = RemoteModel::open(self.server, SLOTS, &cache).map_err(BaselineError::Cache)?;
        let default_limit = evaluated.report.max_tokens.max(MAX_TOKENS);
        let max_tokens = self.max_tokens.unwrap_or(default_limit);

        let mut results = Vec::new();
        for suite in &evaluated.examples {
            let requests = questions(suite).map(|one| one.request(max_tokens));
            let (replies, error) = model.complete_all(requests);
            if let Some(source) = error {
                return Err(BaselineError::Request { source, max_tokens });
            }
            if replies.iter().all(|reply| reply.is_cached) {
                let (name, cache) = (&suite.name, cache.display());
                note(format!(
                    "--against: the replies for {name} are cached; to ask again, delete {cache}"
                ));
            }
            results.push(
                self.scoring
                    .score(suite, replies, evaluated.report.measure)?,
            );
        }
        Ok(results)
    }
}

impl ReplyScoring {
    fn score(
        &self,
        suite: &SuiteExamples,
        replies: Vec<RemoteReply>,
        measure: Measure,
    ) -> Result<SuiteComparison, BaselineError> {
        let truncated = count_finished(&replies, RemoteFinish::Length);
        let flagged = count_finished(&replies, RemoteFinish::Flagged);
        let answered = suite.examples.iter().zip(replies);
        let (examples, replies): (Vec<_>, Vec<RemoteReply>) = answered
            .filter(|(_, reply)| reply.finish != RemoteFinish::Flagged)
            .unzip();
        if replies.is_empty() {
            return Err(BaselineError::AllRefused {
                suite: suite.name.clone(),
            });
        }

        let answered = examples.into_iter().zip(&replies);
        let outcomes: Vec<Outcome> = answered
            .map(|((example, _), reply)| {
                if suite.is_benchmark {
                    outcome(example, reply, Verifier::General, None)
                } else {
                    outcome(example, reply, self.verifier, self.reward.as_ref())
                }
            })
            .collect();
        let correct = Vec::from_iter(outcomes.iter().map(|one| f64::from(one.is_correct)));

        Ok(SuiteComparison {
            model: self.name.clone(),
            suite: suite.name.clone(),
            pass_at_1: mean_share(&correct),
            mean_reward: mean_reward(&outcomes, measure),
            ms_per_answer: 1000.0 * mean_of(&replies, |reply| reply.seconds),
            usd_per_thousand: self.price.map(|price| {
                1000.0
                    * mean_of(&replies, |reply| {
                        price.usd(reply.input_tokens, reply.output_tokens)
                    })
            }),
            truncated,
            flagged,
        })
    }
}

fn count_finished(replies: &[RemoteReply], finish: RemoteFinish) -> usize {
    replies
        .iter()
        .filter(|reply| reply.finish == finish)
        .count()
}

fn mean_of(replies: &[RemoteReply], value: impl Fn(&RemoteReply) -> f64) -> f64 {
    replies.iter().map(value).sum::<f64>() / replies.len().max(1) as f64
}

fn outcome(
    example: &Example,
    reply: &RemoteReply,
    verifier: Verifier,
    reward: Option<&Reward>,
) -> Outcome {
    let view = CompletionView {
        // Hosted models return their reasoning separately, if they reason at all.
        reply: ParsedReply::without_template(&reply.text, &example.prompt),
        tokens: CompletionTokens::Unknown,
        reference: &example.answer,
        truncated: reply.finish == RemoteFinish::Length,
        outcomes: OutcomeCache::default(),
    };
    let verified = verifier.verify(view.reference, &view.reply);
    Outcome {
        reward: match reward.map(|reward| reward.kind.rule().score(&view)) {
            Some(RuleOutput::Score(RewardScore::Scored(value))) => Some(value),
            _ => None,
        },
        is_correct: verified.outcome.is_correct() == Some(true),
        ..Outcome::default()
    }
}

/// Returns the remote model's mean reward, if the adapters are compared by theirs.
fn mean_reward(outcomes: &[Outcome], measure: Measure) -> Option<Estimate> {
    let has_scores = outcomes.iter().any(|one| one.reward.is_some());
    let examples: Vec<Vec<Outcome>> = outcomes.iter().map(|one| vec![*one]).collect();
    (measure.is_graded() && has_scores).then(|| measure.mean_reward(&examples))
}

/// Builds the remote model's prompts for an evaluation suite. For a classification task, the list
/// of labels is appended to each prompt that lacks it, because the remote model hasn't learned the
/// labels in training.
fn questions(suite: &SuiteExamples) -> impl Iterator<Item = RemotePrompt> {
    let examples = suite.examples.iter().map(|(example, _)| example);
    let references: Vec<_> = examples.map(|one| (&*one.prompt, &one.answer)).collect();
    let known = suite.references.iter().map(|reference| ("", reference));
    let labels =
        match TargetKind::from_short_answers(&known.chain(references).collect::<Vec<_>>(), false) {
            TargetKind::Label(labels) => BTreeSet::from_iter(labels),
            _ => BTreeSet::new(),
        };
    suite.examples.iter().map(move |(example, system)| {
        let mut example = example.clone();
        if !labels.iter().all(|label| example.prompt.contains(label)) {
            let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
            example.prompt += &format!("\nAnswer with one of: {}.", labels.join(", "));
        }
        RemotePrompt::from_example(&example, system.as_deref())
    })
}

/// Renders a Markdown table that compares the adapters with the remote model.
pub fn table(report: &EvaluationReport, others: &[SuiteComparison]) -> String {
    let is_graded = report.measure.is_graded();
    let (title, rule) = if is_graded {
        (" mean reward |", " --- |")
    } else {
        ("", "")
    };
    let mut table = format!(
        "| model | suite |{title} accuracy (95 % interval) | ms per answer | cost per 1,000 answers |\n\
         | --- | --- |{rule} --- | --- | --- |\n"
    );

    let own = report.adapters.iter().flat_map(|adapter| {
        adapter.suites.iter().map(|suite| {
            let answers = (suite.problems * report.samples as usize).max(1) as f64;
            SuiteComparison {
                model: adapter.adapter.clone(),
                suite: suite.suite.clone(),
                pass_at_1: suite.pass_at_1,
                mean_reward: suite.mean_reward,
                ms_per_answer: 1000.0 * suite.seconds / answers,
                usd_per_thousand: (suite.cost_usd > 0.0).then(|| 1000.0 * suite.cost_usd / answers),
                truncated: 0,
                flagged: 0,
            }
        })
    });
    for row in own.collect::<Vec<_>>().iter().chain(others) {
        let price = row.usd_per_thousand.map_or("-".to_owned(), words::dollars);
        let (model, suite, correct) = (&row.model, &row.suite, words::percent(row.pass_at_1));
        let reward = match row.mean_reward {
            Some(reward) => format!(" {} |", words::number(reward)),
            None if is_graded => " - |".to_owned(),
            None => String::new(),
        };
        let _ = writeln!(
            table,
            "| {model} | {suite} |{reward} {correct} | {:.0} | {price} |",
            row.ms_per_answer
        );
    }

    for remark in others.iter().flat_map(SuiteComparison::remarks) {
        let _ = writeln!(table, "\n{remark}");
    }
    table
        + "\nAdapters run batched, so their time is the total divided by the number of answers. The remote model's \
             time is the latency of one request. Costs come from cost.usd_per_hour and --against-price.\n"
}
