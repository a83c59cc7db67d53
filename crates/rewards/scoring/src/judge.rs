//! The LLM-as-a-judge client for rewards of kind `judge`, using an OpenAI-compatible API.
//!
//! A completion is unscored if the judge doesn't respond within `timeout_s`, including retries, or
//! if its reply contains no decision. If the judge has never responded, the config is assumed to be
//! wrong and the run ends with an error.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::try_join_all;
use serde_json::{Value, json};
use tina_base::threads;
use tina_http_client::openai::{MissingKey, OpenAiServer, ServerError};
use tina_reward::llm_judge::{
    INSTRUCTIONS, JudgeReplyError, JudgeTask, LlmJudge, Ranking, parse_judge_score,
};
use tokio::{
    sync::{Mutex, OnceCell, Semaphore},
    task::JoinError,
};

/// The number of failed requests that ends the run if the judge has never responded.
const MAX_FAILED_STARTS: u32 = 3;
/// The maximum number of cached replies.
const MAX_CACHED_REPLIES: usize = 100_000;

/// An LLM judge's score for one completion, and its cost.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct JudgeScore {
    pub(crate) value: Option<f64>,
    /// The judge's reasoning, or the reason why the completion is unscored.
    pub(crate) reason: String,
    pub(crate) usd: f64,
    /// Whether a request failed, as opposed to a reply without a decision.
    pub(crate) is_error: bool,
}

struct JudgeReply {
    text: Result<String, JudgeRequestError>,
    /// A cached reply costs nothing.
    usd: f64,
}

/// Why the judge has left a completion unscored.
#[derive(Debug, thiserror::Error)]
enum Undecided {
    #[error(transparent)]
    Request(#[from] JudgeRequestError),
    #[error(transparent)]
    Reply(#[from] JudgeReplyError),
}

/// A failure of an LLM judge that ends the run.
#[derive(Debug, thiserror::Error)]
pub enum JudgeError {
    #[error(
        "reward {reward:?}: {source}. The judge has no credit left; add credit, then continue with \
         --resume"
    )]
    NoCredit {
        reward: String,
        source: JudgeRequestError,
    },
    #[error(
        "reward {reward:?}: {source}. The judge has not responded to any request; check url, model \
         and key_env. If it is slow, raise timeout_s or lower slots"
    )]
    NeverResponded {
        reward: String,
        source: JudgeRequestError,
    },
}

/// The reason why a request to the judge failed.
#[derive(Debug, thiserror::Error)]
pub enum JudgeRequestError {
    #[error(transparent)]
    MissingKey(#[from] MissingKey),
    #[error(transparent)]
    Server(Box<ServerError>),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error("the judge's response has no text; if the judge reasons first, raise its max_tokens")]
    NoText,
}

impl JudgeRequestError {
    fn lacks_credit(&self) -> bool {
        matches!(self, Self::Server(error) if error.lacks_credit())
    }

    /// Whether later requests will fail too, because the URL, model or API key is wrong.
    fn is_due_to_config(&self) -> bool {
        match self {
            Self::MissingKey(_) => true,
            Self::Server(error) => {
                !error.is_flagged() && matches!(error.status(), Some(401 | 403 | 404))
            }
            Self::Task(_) | Self::NoText => false,
        }
    }
}

pub(crate) struct JudgeClient {
    /// The reward's name, for error messages.
    name: String,
    config: LlmJudge,
    /// The client for the judge's server, or the error if the API key is missing.
    server: Result<Arc<OpenAiServer>, MissingKey>,
    slots: Arc<Semaphore>,
    /// Replies are cached by request, because completions of the same prompt are often identical.
    replies: Mutex<HashMap<String, Arc<OnceCell<String>>>>,
    has_answered: AtomicBool,
    /// Whether the judge responded before the run was resumed.
    has_worked_before: AtomicBool,
    failed_starts: AtomicU32,
    /// The total cost of all replies, in billionths of a dollar.
    nano_usd: Arc<AtomicU64>,
}

impl JudgeClient {
    pub(crate) fn new(name: &str, config: &LlmJudge) -> Self {
        let timeout = Duration::from_secs_f64(config.timeout_s);
        let server = OpenAiServer::new(
            &config.url,
            config.model.as_deref(),
            config.key_env.as_deref(),
        );
        Self {
            name: name.to_owned(),
            config: config.clone(),
            server: server.map(|server| Arc::new(server.with_timeout(timeout))),
            slots: Arc::new(Semaphore::new(config.slots as usize)),
            replies: Mutex::default(),
            has_answered: AtomicBool::new(false),
            has_worked_before: AtomicBool::new(false),
            failed_starts: AtomicU32::new(0),
            nano_usd: Arc::default(),
        }
    }

    /// Returns the total cost of all requests in dollars.
    pub(crate) fn usd(&self) -> f64 {
        self.nano_usd.load(Relaxed) as f64 / 1e9
    }

    pub(crate) fn mark_working(&self) {
        self.has_worked_before.store(true, Relaxed);
    }

    /// Drops the cached replies about a completion, so that scoring it again reaches the server.
    pub(crate) async fn forget(&self, task: JudgeTask<'_>, completion: &str) {
        let mut replies = self.replies.lock().await;
        for criterion in &self.config.criteria {
            replies.remove(&task.question(completion, criterion));
        }
    }

    /// Scores one completion as the weighted fraction of the rubric's criteria that it meets.
    ///
    /// # Errors
    /// Fails if the judge is misconfigured or out of credit.
    pub(crate) async fn score(
        &self,
        task: JudgeTask<'_>,
        completion: &str,
    ) -> Result<JudgeScore, JudgeError> {
        let criteria = &self.config.criteria;
        let questions = criteria.iter().map(|one| task.question(completion, one));
        let replies = try_join_all(questions.map(|question| self.cached_reply(question))).await?;
        let is_error = replies.iter().any(|reply| reply.text.is_err());

        let mut met = 0.0;
        let mut usd = 0.0;
        let mut reasons = Vec::new();
        let mut failure = None;
        for (criterion, reply) in criteria.iter().zip(replies) {
            usd += reply.usd;
            let text = reply.text.map_err(Undecided::Request);
            match text.and_then(|text| Ok(parse_judge_score(&text)?)) {
                Ok((is_met, reason)) => {
                    met += if is_met { criterion.weight } else { 0.0 };
                    let word = if is_met { "yes" } else { "no" };
                    reasons.push(format!("{} {word}: {reason}", criterion.text.trim()));
                }
                Err(reason) => failure = Some(reason),
            }
        }

        let total_weight: f64 = criteria.iter().map(|criterion| criterion.weight).sum();
        let (value, reason) = match failure {
            Some(reason) => (None, reason.to_string()),
            None => (Some(met / total_weight), reasons.join("\n")),
        };
        Ok(JudgeScore {
            value,
            reason,
            usd,
            is_error,
        })
    }

    /// Ranks the completions of a prompt in a single request.
    ///
    /// # Errors
    /// Fails if the judge is misconfigured or out of credit.
    pub(crate) async fn rank(
        &self,
        task: JudgeTask<'_>,
        completions: &[&str],
    ) -> Result<Vec<JudgeScore>, JudgeError> {
        let ranking = Ranking::new(completions);
        let mut is_error = false;
        let (read, usd) = match ranking.question(task, &self.config.criteria) {
            Some(question) => {
                let reply = self.cached_reply(question).await?;
                is_error = reply.text.is_err();
                let text = reply.text.map_err(Undecided::Request);
                (text.and_then(|text| Ok(ranking.read(&text)?)), reply.usd)
            }
            None => {
                let reason = "all completions are identical".to_owned();
                (Ok((ranking.all_equal(), reason)), 0.0)
            }
        };

        let mut scores = Vec::with_capacity(completions.len());
        for index in 0..completions.len() {
            let (value, reason) = match &read {
                Ok((values, reason)) => (Some(values[index]), reason.clone()),
                Err(reason) => (None, reason.to_string()),
            };
            scores.push(JudgeScore {
                value,
                reason,
                usd: usd / completions.len() as f64,
                is_error,
            });
        }
        Ok(scores)
    }

    async fn cached_reply(&self, question: String) -> Result<JudgeReply, JudgeError> {
        let mut replies = self.replies.lock().await;
        if replies.len() >= MAX_CACHED_REPLIES {
            replies.clear();
        }
        let remembered = replies.entry(question.clone()).or_default().clone();
        drop(replies);

        let mut usd = 0.0;
        let reply = remembered.get_or_try_init(async || {
            let (reply, price) = self.post(&question).await?;
            usd = price;
            Ok(reply)
        });
        let text = match reply.await {
            Ok(text) => Ok(text.clone()),
            Err(error) => Err(self.tolerate(error)?),
        };
        Ok(JudgeReply { text, usd })
    }

    /// Returns the error of a request if it only leaves its completion unscored. Fails if the judge is
    /// out of credit or appears to be misconfigured.
    fn tolerate(&self, source: JudgeRequestError) -> Result<JudgeRequestError, JudgeError> {
        let reward = self.name.clone();
        if source.lacks_credit() {
            return Err(JudgeError::NoCredit { reward, source });
        }
        if self.has_answered.load(Relaxed) {
            return Ok(source);
        }

        let failures = self.failed_starts.fetch_add(1, Relaxed) + 1;
        let may_recover = failures < MAX_FAILED_STARTS || self.has_worked_before.load(Relaxed);
        if may_recover && !source.is_due_to_config() {
            return Ok(source);
        }
        Err(JudgeError::NeverResponded { reward, source })
    }

    /// Sends one request and returns the reply and its cost.
    async fn post(&self, question: &str) -> Result<(String, f64), JudgeRequestError> {
        let slot = self.slots.clone().acquire_owned().await;
        let server = self.server.clone()?;
        let messages = json!([
            {"role": "system", "content": INSTRUCTIONS},
            {"role": "user", "content": question},
        ]);
        let body =
            json!({"messages": messages, "max_tokens": self.config.max_tokens, "temperature": 0});

        // A request that has been sent can't be cancelled, so it keeps its slot and is paid for.
        let (config, nano_usd) = (self.config.clone(), self.nano_usd.clone());
        let exchange = threads::run_blocking(move || {
            let _slot = slot;
            let response = server.chat(body)?;
            let usd = price(&config, &response["usage"]);
            nano_usd.fetch_add((usd * 1e9) as u64, Relaxed);
            Ok((response, usd))
        });
        let result: Result<_, ServerError> = exchange.await?;
        let (response, usd) = result.map_err(|error| JudgeRequestError::Server(error.into()))?;
        self.has_answered.store(true, Relaxed);

        let Some(content) = response["choices"][0]["message"]["content"].as_str() else {
            return Err(JudgeRequestError::NoText);
        };
        Ok((content.to_owned(), usd))
    }
}

fn price(config: &LlmJudge, usage: &Value) -> f64 {
    let tokens = |field: &str| usage[field].as_f64().unwrap_or(0.0);
    let input_tokens = tokens("prompt_tokens");
    let output_tokens = tokens("completion_tokens");
    (input_tokens * config.input_price + output_tokens * config.output_price) / 1e6
}
