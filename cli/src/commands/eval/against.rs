//! `tina eval --against`: evaluates a remote model on the same examples, as a baseline.

use std::{collections::BTreeSet, fmt::Write as _, time::Duration};

use serde::Serialize;
use tina_config::RunConfig;
use tina_data::{
    Example,
    synthetic::{Price, RemoteFinish, RemoteModel, RemotePrompt, RemoteReply},
};
use tina_detect::TargetKind;
use tina_eval::{EvaluationReport, EvaluationResult, SuiteExamples};
use tina_hub::OpenAiServer;
use tina_reply::{ParsedReply, ReasoningMode};
use tina_results::{
    measure::Measure,
    outcome::Outcome,
    statistics::{Estimate, mean_share},
};
use tina_reward::{
    CompletionTokens, CompletionView, OutcomeCache, Reward, RewardScore, RuleOutput, TokenNeeds,
    Verifier,
};

use crate::{Failure, words};

/// The number of concurrent requests to the remote model.
const SLOTS: usize = 4;
/// The lower bound on the remote model's `max_tokens`. Large models need more tokens than a
/// fine-tuned model, because they are more verbose and may reason first.
const MAX_TOKENS: u32 = 2048;
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Comparison with another model")]
pub(super) struct AgainstArgs {
    /// URL of an OpenAI-compatible API whose model is evaluated on the same examples
    #[arg(long, value_name = "URL")]
    against: Option<String>,
    /// Model name, if the API serves several
    #[arg(long, value_name = "NAME", requires = "against")]
    against_model: Option<String>,
    /// Environment variable that holds the API key
    #[arg(long, value_name = "VARIABLE", requires = "against")]
    against_key_env: Option<String>,
    /// Price in dollars per million input and output tokens, e.g. 0.15,0.6
    #[arg(long, value_name = "INPUT,OUTPUT", requires = "against")]
    against_price: Option<Price>,
    /// Token limit of its replies, including any reasoning [default: that of the adapters, and at
    /// least 2048]
    #[arg(long, value_name = "N", requires = "against", value_parser = clap::value_parser!(u32).range(1..))]
    against_max_tokens: Option<u32>,
}

/// The remote model to compare with, and the verifier that scores its completions.
pub(super) struct Baseline {
    name: String,
    server: OpenAiServer,
    price: Option<Price>,
    max_tokens: Option<u32>,
    judge: Verifier,
    /// The reward of the run's evaluations, if it can score a text without its tokens.
    reward: Option<Reward>,
}

/// One model's results on one suite.
#[derive(Debug, Serialize)]
pub(super) struct SuiteComparison {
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
    /// Returns the remote model given by `--against`, if any. If `own_rewards` is true, its
    /// completions are scored by the config's verifier instead of the default verifier.
    pub(super) fn from_args(
        args: &AgainstArgs,
        config: &RunConfig,
        own_rewards: bool,
    ) -> Result<Option<Self>, Failure> {
        let Some(url) = &args.against else {
            return Ok(None);
        };
        let judge = if !own_rewards {
            Some(Verifier::General)
        } else if config.has_environment() {
            None
        } else {
            config.eval_verifier()
        };
        let judge = judge.ok_or(
            "--against: the run's evaluations (eval.reward) must use a reward that checks reference answers, such as accuracy or tool_call",
        )?;
        let model = args.against_model.as_deref();
        let server = OpenAiServer::new(url, model, args.against_key_env.as_deref())
            .map_err(|error| format!("--against-key-env: {error}"))?;
        let reward = config.reward.get(config.eval_reward());
        let reward =
            reward.filter(|one| own_rewards && one.kind.rule().needs() == TokenNeeds::Text);
        Ok(Some(Self {
            name: model.unwrap_or(url).to_owned(),
            server: server.with_timeout(TIMEOUT),
            price: args.against_price,
            max_tokens: args.against_max_tokens,
            judge,
            reward: reward.cloned(),
        }))
    }

    /// Prompts the model with all examples of an evaluation, blocking until it is done. Responses
    /// are cached in the evaluation's folder.
    pub(super) fn evaluate(
        self,
        evaluated: &EvaluationResult,
    ) -> Result<Vec<SuiteComparison>, String> {
        let cache = evaluated.folder.join("against.jsonl");
        let model = RemoteModel::open(self.server, SLOTS, &cache)?;
        let default_limit = evaluated.report.max_tokens.max(MAX_TOKENS);
        let max_tokens = self.max_tokens.unwrap_or(default_limit);
        let results = |suite: &SuiteExamples| {
            let requests = questions(suite).map(|one| one.request(max_tokens));
            let (replies, error) = model.complete_all(requests);
            if let Some(error) = error {
                return Err(format!(
                    "--against: {error}. Run the same command again to resume. If the model doesn't allow \
                     replies of {max_tokens} tokens, add --against-max-tokens"
                ));
            }
            if replies.iter().all(|reply| reply.is_cached) {
                let (name, cache) = (&suite.name, cache.display());
                eprintln!(
                    "--against: the replies for {name} are cached; to ask again, delete {cache}"
                );
            }
            let count = |finish| {
                replies
                    .iter()
                    .filter(|reply| reply.finish == finish)
                    .count()
            };
            let (truncated, flagged) = (count(RemoteFinish::Length), count(RemoteFinish::Flagged));
            let answered = suite.examples.iter().zip(replies);
            let (examples, replies): (Vec<_>, Vec<RemoteReply>) = answered
                .filter(|(_, reply)| reply.finish != RemoteFinish::Flagged)
                .unzip();
            if replies.is_empty() {
                return Err(format!(
                    "--against: the provider's moderation refused every example of {}; use another provider",
                    suite.name
                ));
            }
            let answered = examples.into_iter().zip(&replies);
            let outcomes: Vec<Outcome> = answered
                .map(|((example, _), reply)| {
                    outcome(example, reply, self.judge, self.reward.as_ref())
                })
                .collect();
            let correct = Vec::from_iter(outcomes.iter().map(|one| f64::from(one.is_correct)));
            let mean = |of: &dyn Fn(&RemoteReply) -> f64| {
                replies.iter().map(of).sum::<f64>() / replies.len().max(1) as f64
            };
            let usd =
                |price: Price| mean(&|reply| price.usd(reply.input_tokens, reply.output_tokens));
            Ok(SuiteComparison {
                model: self.name.clone(),
                suite: suite.name.clone(),
                pass_at_1: mean_share(&correct),
                mean_reward: mean_reward(&outcomes, evaluated.report.measure),
                ms_per_answer: 1000.0 * mean(&|reply| reply.seconds),
                usd_per_thousand: self.price.map(|price| 1000.0 * usd(price)),
                truncated,
                flagged,
            })
        };
        evaluated.examples.iter().map(results).collect()
    }
}

fn outcome(
    example: &Example,
    reply: &RemoteReply,
    judge: Verifier,
    reward: Option<&Reward>,
) -> Outcome {
    let view = CompletionView {
        // Hosted models return their reasoning separately, if they reason at all.
        reply: ParsedReply::new(&reply.text, &example.prompt, ReasoningMode::Optional),
        tokens: CompletionTokens::Unknown,
        reference: &example.answer,
        truncated: reply.finish == RemoteFinish::Length,
        outcomes: OutcomeCache::default(),
    };
    let verified = judge.verify(view.reference, &view.reply);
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
pub(super) fn table(report: &EvaluationReport, others: &[SuiteComparison]) -> String {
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
