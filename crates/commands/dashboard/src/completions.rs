//! Serves the completions of one training step or evaluation, grouped by prompt, and their
//! per-token data.

use std::{collections::BTreeMap, ops::Range};

use serde::Serialize;
use serde_json::{Map, Value};
use tina_base::{GroupId, Purpose, RoundId, SampleId};
use tina_model_files::{ModelError, Tokenizer};
use tina_proto::v1::VersionSpan;
use tina_reply::ParsedReply;
use tina_results::{Completion, RewardValue, advice::notes::Audience, suites::benchmark_score};
use tina_reward::{ReferenceAnswer, Verifier, calls::display_reference};

use crate::{
    DashboardError,
    episode::{Episode, EpisodeReader},
    open_run::OpenRun,
    targets::{ShownTarget, targets},
};

#[derive(Serialize)]
pub(crate) struct ShownGroup {
    number: u32,
    problem: String,
    /// The prompt without the text that is common to all prompts, such as the system message.
    question: String,
    /// The prompt as the model sees it, or the task of an environment.
    prompt: String,
    reference: String,
    /// Whether dynamic sampling replaced the group, so that it wasn't trained on.
    replaced: bool,
    samples: Vec<ShownSample>,
    /// A step of SFT on existing targets has this in place of samples.
    target: Option<ShownTarget>,
}

#[derive(Serialize)]
struct ShownSample {
    index: u32,
    worker: String,
    text: String,
    tokens: usize,
    truncated: bool,
    /// Whether the completion ends inside its reasoning.
    unfinished_reasoning: bool,
    reward: f64,
    /// What the learner computed. Only the completions that an RL step was trained on have one.
    advantage: Option<f64>,
    #[serde(rename = "judged")]
    is_scored: bool,
    correct: bool,
    /// The value of each reward function that applies to the example, by name. Null means that the
    /// function didn't score the completion.
    rewards: Map<String, Value>,
    /// The explanation of each reward's value, by reward name.
    reasons: BTreeMap<String, String>,
    /// The further measurements of the rewards, under names such as `tests/passed`.
    metrics: Map<String, Value>,
    /// The answer that the verifier extracted from the completion.
    answer: Option<String>,
    why: Option<String>,
    /// The conversations that make up `text`, if the completion is an episode in an environment.
    episode: Option<Episode>,
}

impl ShownSample {
    /// Even a program that scores a completion may give an exception as its reason.
    fn for_audience(mut self, audience: Audience) -> Self {
        if audience == Audience::Public {
            self.reasons.clear();
            if let Some(episode) = &mut self.episode {
                episode.reason.clear();
            }
        }
        self
    }
}

#[derive(Serialize)]
pub(crate) struct ShownTokens {
    index: u32,
    texts: Vec<String>,
    /// Log-probs under the sampling distribution, rounded to three decimals.
    logprobs: Vec<f32>,
    /// For each token, the learner's log-prob minus the rollout worker's log-prob, in nats. Empty
    /// if all the log-probs are equal, or if the learner did not train on the completion.
    #[serde(rename = "apart")]
    logprob_mismatch: Vec<f32>,
    /// For each policy version that sampled part of the completion, the index of the first token
    /// that it sampled and the version's training step.
    versions: Vec<(u32, u64)>,
}

/// Returns the groups of completions recorded so far for one training step or evaluation (a round).
/// `tokenizer` is called only for episodes and for SFT targets.
pub(crate) fn batch(
    run: &OpenRun,
    round: RoundId,
    numbers: Range<u32>,
    tokenizer: impl Fn() -> Result<Tokenizer, DashboardError>,
) -> Result<Vec<ShownGroup>, DashboardError> {
    let prompts = run.prompts(round, numbers.clone())?;
    let advantages = advantages(run, round)?;
    let judge = run
        .config
        .as_ref()
        .and_then(|config| config.eval_verifier());
    let reasoning = run.reasoning_mode();
    let format = run.reply_format();
    let scored = run.reader.completions_of(round, numbers)?;
    let has_episodes = scored.iter().any(|one| one.wire().episode.is_some());
    let mut targets = targets(run, round, &tokenizer)?;
    let tokenizer = has_episodes.then(tokenizer).transpose()?;
    let mut episodes = tokenizer.map(|tokenizer| EpisodeReader::new(tokenizer, reasoning));
    let mut groups: Vec<ShownGroup> = Vec::new();
    for (prompt, question) in prompts {
        let reference = ReferenceAnswer::read(&prompt.reference);
        let own = scored.iter().filter(|one| one.id().group == prompt.group);
        let is_trained = own.clone().any(|one| advantages.contains_key(&one.id()));
        let samples = own.map(|one| {
            let episode = one.wire().episode.as_ref().zip(episodes.as_mut());
            let episode = episode.map(|(episode, reader)| reader.read(episode, one.tokens()));
            let shown = ShownSample {
                episode: episode.transpose()?,
                advantage: if one.is_scored {
                    advantages.get(&one.id()).copied()
                } else {
                    None
                },
                ..sample(
                    one,
                    judge,
                    &reference,
                    &ParsedReply::new(&one.text, &prompt.text, &format, reasoning),
                )
            };
            Ok(shown.for_audience(run.audience))
        });
        groups.push(ShownGroup {
            number: prompt.group.number(),
            replaced: !advantages.is_empty() && !is_trained,
            problem: prompt.example_id,
            question,
            samples: samples.collect::<Result<_, ModelError>>()?,
            target: targets.remove(&prompt.group),
            prompt: prompt.text,
            reference: display_reference(&prompt.reference).into_owned(),
        });
    }
    // Hide only the groups that have no completions. A group that was replaced by another prompt's
    // group is still shown, although it wasn't trained on.
    groups.retain(|group| !group.samples.is_empty() || group.target.is_some());
    Ok(groups)
}

/// Returns the advantages of a step's batch, if the journal has them.
fn advantages(run: &OpenRun, round: RoundId) -> Result<BTreeMap<SampleId, f64>, DashboardError> {
    let mut advantages = BTreeMap::new();
    if let (Purpose::Train, Some(config)) = (round.purpose(), &run.config) {
        for group in run.reader.trained_groups(round.step(), config)? {
            let ids = group.completions.iter().map(|one| one.id());
            advantages.extend(ids.zip(group.advantages.unwrap_or_default()));
        }
    }
    Ok(advantages)
}

fn sample(
    scored: &Completion,
    judge: Option<Verifier>,
    reference: &ReferenceAnswer,
    reply: &ParsedReply<'_>,
) -> ShownSample {
    let judge = benchmark_score(&scored.rewards).map_or(judge, |_| Some(Verifier::General));
    let judged = judge.map(|judge| judge.verify(reference, reply));
    let rewards = scored.rewards.iter().filter(|one| !one.is_inapplicable);
    let rewards = rewards.map(|reward| (reward.name.to_string(), reward.value.into()));
    let reasons = scored.rewards.iter();
    let reasons = reasons.filter_map(|one| Some((one.name.to_string(), one.reason.clone()?)));
    let metrics = scored.rewards.iter().flat_map(RewardValue::named_metrics);
    ShownSample {
        reasons: reasons.collect(),
        metrics: metrics.map(|(name, value)| (name, value.into())).collect(),
        index: scored.id().index,
        worker: scored.worker.to_string(),
        text: scored.text.clone(),
        tokens: scored.tokens().len(),
        truncated: scored.is_truncated(),
        unfinished_reasoning: scored.wire().episode.is_none() && reply.is_unfinished(),
        reward: scored.reward,
        advantage: None,
        is_scored: scored.is_scored,
        correct: scored.correct,
        rewards: rewards.collect(),
        why: judged.as_ref().and_then(|judged| judged.outcome.reason()),
        answer: judged.and_then(|judged| judged.answer),
        episode: None,
    }
}

pub(crate) fn tokens(
    run: &OpenRun,
    group: GroupId,
    tokenizer: &Tokenizer,
) -> Result<Vec<ShownTokens>, DashboardError> {
    let numbers = group.number()..group.number().saturating_add(1);
    let own = run.reader.completions_of(group.round(), numbers)?;
    let mut mismatches = run.reader.logprob_mismatch(group)?;
    own.iter()
        .map(|one| {
            let mismatch = mismatches.remove(&one.id().index).unwrap_or_default();
            let wire = one.wire();
            let rounded = |logprob: &f32| (logprob * 1000.0).round() / 1000.0;
            let nats = |thousandths| f32::from(thousandths) / 1000.0;
            let begin =
                |span: &VersionSpan| (span.start, span.version.as_ref().map_or(0, |v| v.step));
            Ok(ShownTokens {
                index: one.id().index,
                texts: tokenizer.split(&wire.tokens)?,
                logprobs: wire.logprobs.iter().map(rounded).collect(),
                logprob_mismatch: mismatch.into_iter().map(nats).collect(),
                versions: wire.versions.iter().map(begin).collect(),
            })
        })
        .collect()
}
