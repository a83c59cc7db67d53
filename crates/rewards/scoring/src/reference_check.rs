//! Scores a dataset's own answers with the user's reward functions and programs, for `tina data`. A
//! reward that rejects those would also reject a model that gives them.

use std::time::Duration;

use serde::Serialize;
use tina_base::RoundId;
use tina_config::RunConfig;
use tina_data::{Dataset, Prompt, ReferenceReplies, ReferenceReply, RewardScope};
use tina_model_files::{ModelError, TextModel};
use tina_reply::ParsedReply;
use tina_results::{RewardValue, outcome::is_correct, statistics::mean_if_any};
use tina_reward::{CompletionTokens, CompletionView, OutcomeCache, Reward, RewardKind};

use crate::{CompletionToScore, Scorer, ScoringError};

const BATCH: usize = 16;
/// A run would wait far longer, but this check is meant to be quick.
const BATCH_TIMEOUT: Duration = Duration::from_secs(60);
const SHOWN_PROBLEMS: usize = 3;

#[derive(Clone, Debug, Serialize)]
pub struct ReferenceCheck {
    /// The field with the scored answers, if they are worked solutions instead of reference answers.
    pub solution_field: Option<String>,
    pub examples: usize,
    pub rewards: Vec<ReferenceScores>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ReferenceScores {
    pub reward: String,
    pub scored: usize,
    pub unscored: usize,
    pub mean: Option<f64>,
    /// This is `None` unless it is this reward that says whether an answer is correct.
    pub correct: Option<usize>,
    /// The first answers that are unscored or incorrect.
    pub problems: Vec<ReferenceProblem>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ReferenceProblem {
    pub example: String,
    pub answer: String,
    pub score: Option<f64>,
    pub reason: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ReferenceCheckError {
    #[error(transparent)]
    Scoring(#[from] ScoringError),
    #[error(transparent)]
    Tokenizer(#[from] ModelError),
    #[error("there is no folder for the rewards' logs")]
    Logs(#[source] std::io::Error),
    #[error("the rewards took more than {} s for {BATCH} answers", BATCH_TIMEOUT.as_secs())]
    TooSlow,
}

/// One answer with the values of all checked rewards.
struct ScoredAnswer {
    example: String,
    text: String,
    values: Vec<RewardValue>,
}

impl ReferenceCheck {
    /// Scores up to `count` answers. Returns `None` if the config has no reward of the user's own, or the
    /// dataset no answers. LLM judges aren't asked, because they cost money.
    pub async fn run(
        config: &RunConfig,
        model: &TextModel,
        data: &Dataset,
        count: usize,
    ) -> Result<Option<Self>, ReferenceCheckError> {
        let mut own = config.clone();
        own.reward.retain(|reward| {
            matches!(reward.kind, RewardKind::Python(_) | RewardKind::External(_))
        });
        if own.reward.is_empty() || count == 0 {
            return Ok(None);
        }
        let answers = answers_to_score(&own, model, data, count);
        if answers.replies.is_empty() {
            return Ok(None);
        }

        // The reasons name each exception, so the tracebacks would only hide the result.
        let logs = tempfile::tempdir().map_err(ReferenceCheckError::Logs)?;
        let scorer = Scorer::start(&own, Some(logs.path()), None);
        scorer.load_functions().await?;
        let mut scored = Vec::new();
        for batch in answers.replies.chunks(BATCH) {
            let result =
                tokio::time::timeout(BATCH_TIMEOUT, score(&scorer, config, model, batch)).await;
            scored.extend(result.map_err(|_| ReferenceCheckError::TooSlow)??);
        }

        let rewards = own.reward.iter().enumerate();
        Ok(Some(Self {
            solution_field: answers.solution_field,
            examples: scored.len(),
            rewards: rewards
                .map(|(at, reward)| ReferenceScores::new(config, reward, at, &scored))
                .collect(),
        }))
    }
}

fn answers_to_score(
    config: &RunConfig,
    model: &TextModel,
    data: &Dataset,
    count: usize,
) -> ReferenceReplies {
    let scopes = Vec::from_iter(
        config
            .reward
            .iter()
            .map(|reward| RewardScope::new(config, reward)),
    );
    let is_scored = |prompt: &Prompt| {
        let row = prompt.row.as_deref().unwrap_or_default();
        scopes.iter().any(|scope| scope.contains(&prompt.id, row))
    };
    let prompts = || {
        let all = data.held_out(usize::MAX).into_iter().chain(data.train());
        all.filter(|prompt| is_scored(prompt))
    };
    ReferenceReplies::new(config, model, data, prompts, count)
}

async fn score(
    scorer: &Scorer,
    config: &RunConfig,
    model: &TextModel,
    replies: &[ReferenceReply],
) -> Result<Vec<ScoredAnswer>, ReferenceCheckError> {
    let tokenizer = &model.tokenizer;
    let texts = replies
        .iter()
        .map(|reply| scorer.decode(&reply.tokens, tokenizer));
    let texts: Vec<String> = texts.collect::<Result<_, _>>()?;

    let mut completions = Vec::new();
    for ((reply, text), group) in replies.iter().zip(&texts).zip(0..) {
        let prompt = &reply.prompt;
        completions.push(CompletionToScore {
            view: CompletionView {
                reply: ParsedReply::new(
                    text,
                    &prompt.text,
                    tokenizer.reply_format(),
                    config.reasoning_mode(),
                ),
                tokens: CompletionTokens::Ids(&reply.tokens),
                reference: &prompt.reference,
                truncated: false,
                outcomes: OutcomeCache::default(),
            },
            example_id: &prompt.id,
            row: prompt.row.as_deref(),
            group: RoundId::eval(0).group(group),
        });
    }
    let values = scorer.score_all(&completions).await?;

    let scored = replies.iter().zip(&texts).zip(values);
    let scored = scored.map(|((reply, text), values)| ScoredAnswer {
        example: reply.prompt.id.clone(),
        text: text.clone(),
        values,
    });
    Ok(scored.collect())
}

impl ReferenceScores {
    /// `at` is the reward's position among the values of an answer.
    fn new(config: &RunConfig, reward: &Reward, at: usize, answers: &[ScoredAnswer]) -> Self {
        let decides = config
            .eval_reward()
            .is_some_and(|chosen| chosen.name == reward.name);
        let mut scores = Vec::new();
        let mut unscored = 0;
        let mut correct = 0;
        let mut problems = Vec::new();
        for answer in answers {
            let value = &answer.values[at];
            if value.is_inapplicable {
                continue;
            }
            let is_accepted = is_correct(value, Some(reward));
            scores.extend(value.value);
            unscored += usize::from(value.value.is_none());
            correct += usize::from(is_accepted);

            let is_problem = value.value.is_none() || decides && !is_accepted;
            if is_problem && problems.len() < SHOWN_PROBLEMS {
                problems.push(ReferenceProblem {
                    example: answer.example.clone(),
                    answer: answer.text.clone(),
                    score: value.value,
                    reason: value.reason.clone(),
                });
            }
        }

        Self {
            reward: reward.name.clone(),
            scored: scores.len(),
            unscored,
            mean: mean_if_any(scores.into_iter()),
            correct: decides.then_some(correct),
            problems,
        }
    }
}
