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
use tina_hub::{OpenAiServer, ServerError};
use tina_reward::llm_judge::{INSTRUCTIONS, JudgeTask, LlmJudge, Ranking, parse_judge_score};
use tokio::sync::{Mutex, OnceCell, Semaphore};

use crate::programs::ProgramFailed;

/// The number of failed requests that ends the run if the judge has never responded.
const MAX_FAILED_STARTS: u32 = 3;
/// The maximum number of cached replies.
const MAX_CACHED_REPLIES: usize = 100_000;

/// An LLM judge's score for one completion, and its cost.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct JudgeScore {
    /// The score with the judge's reasoning, or the reason why the completion is unscored.
    pub(super) verdict: Result<(f64, String), String>,
    pub(super) usd: f64,
    /// Whether a request failed, as opposed to a reply without a decision.
    pub(super) is_error: bool,
}

/// The text of a judge's reply, or the reason why there is none.
type JudgeReply = Result<String, String>;

/// The reason why a request to the judge failed.
enum JudgeFailure {
    /// The failure is temporary, so a later request may succeed.
    Transient(String),
    /// Later requests will fail too, because the URL, model or API key is wrong.
    Config(String),
    NoCredit(String),
}

impl From<ServerError> for JudgeFailure {
    fn from(error: ServerError) -> Self {
        match error.status() {
            _ if error.lacks_credit() => Self::NoCredit(error.to_string()),
            _ if error.is_flagged() => Self::Transient(error.to_string()),
            Some(401 | 403 | 404) => Self::Config(error.to_string()),
            _ => Self::Transient(error.to_string()),
        }
    }
}

pub(super) struct JudgeClient {
    /// The reward's name, for error messages.
    name: String,
    config: LlmJudge,
    /// The client for the judge's server, or an error message if the API key is missing.
    server: Result<Arc<OpenAiServer>, String>,
    slots: Semaphore,
    /// Replies are cached by request, because completions of the same prompt are often identical.
    replies: Mutex<HashMap<String, Arc<OnceCell<String>>>>,
    has_answered: AtomicBool,
    /// Whether the judge responded before the run was resumed.
    has_worked_before: AtomicBool,
    failed_starts: AtomicU32,
    /// The total cost of all replies, in billionths of a dollar.
    nano_usd: AtomicU64,
}

impl JudgeClient {
    pub(super) fn new(name: &str, config: &LlmJudge) -> Self {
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
            slots: Semaphore::new(config.slots as usize),
            replies: Mutex::default(),
            has_answered: AtomicBool::new(false),
            has_worked_before: AtomicBool::new(false),
            failed_starts: AtomicU32::new(0),
            nano_usd: AtomicU64::new(0),
        }
    }

    /// Returns the total cost of all requests in dollars.
    pub(super) fn usd(&self) -> f64 {
        self.nano_usd.load(Relaxed) as f64 / 1e9
    }

    pub(super) fn mark_working(&self) {
        self.has_worked_before.store(true, Relaxed);
    }

    /// Drops the cached replies about a completion, so that scoring it again reaches the server.
    pub(super) async fn forget(&self, task: JudgeTask<'_>, completion: &str) {
        let mut replies = self.replies.lock().await;
        for criterion in &self.config.criteria {
            replies.remove(&task.question(completion, criterion));
        }
    }

    /// Scores one completion as the weighted fraction of the rubric's criteria that it meets.
    ///
    /// # Errors
    /// Fails if the judge is misconfigured or out of credit.
    pub(super) async fn score(
        &self,
        task: JudgeTask<'_>,
        completion: &str,
    ) -> Result<JudgeScore, ProgramFailed> {
        let criteria = &self.config.criteria;
        let questions = criteria.iter().map(|one| task.question(completion, one));
        let replies = try_join_all(questions.map(|question| self.cached_reply(question))).await?;
        let is_error = replies.iter().any(|(reply, _)| reply.is_err());

        let mut met = 0.0;
        let mut usd = 0.0;
        let mut reasons = Vec::new();
        let mut failure = None;
        for (criterion, (reply, cost)) in criteria.iter().zip(replies) {
            usd += cost;
            match reply.and_then(|reply| parse_judge_score(&reply)) {
                Ok((is_met, reason)) => {
                    met += if is_met { criterion.weight } else { 0.0 };
                    let word = if is_met { "yes" } else { "no" };
                    reasons.push(format!("{} {word}: {reason}", criterion.text.trim()));
                }
                Err(reason) => failure = Some(reason),
            }
        }
        let total_weight: f64 = criteria.iter().map(|criterion| criterion.weight).sum();
        let verdict = match failure {
            Some(reason) => Err(reason),
            None => Ok((met / total_weight, reasons.join("\n"))),
        };
        Ok(JudgeScore {
            verdict,
            usd,
            is_error,
        })
    }

    /// Ranks the completions of a prompt in a single request.
    ///
    /// # Errors
    /// Fails if the judge is misconfigured or out of credit.
    pub(super) async fn rank(
        &self,
        task: JudgeTask<'_>,
        completions: &[&str],
    ) -> Result<Vec<JudgeScore>, ProgramFailed> {
        let ranking = Ranking::new(completions);
        let mut is_error = false;
        let (read, usd) = match ranking.question(task, &self.config.criteria) {
            Some(question) => {
                let (reply, usd) = self.cached_reply(question).await?;
                is_error = reply.is_err();
                (reply.and_then(|reply| ranking.read(&reply)), usd)
            }
            None => {
                let reason = "all completions are identical".to_owned();
                (Ok((ranking.all_equal(), reason)), 0.0)
            }
        };
        let mut scores = Vec::with_capacity(completions.len());
        for index in 0..completions.len() {
            let verdict = match &read {
                Ok((values, reason)) => Ok((values[index], reason.clone())),
                Err(reason) => Err(reason.clone()),
            };
            scores.push(JudgeScore {
                verdict,
                usd: usd / completions.len() as f64,
                is_error,
            });
        }
        Ok(scores)
    }

    /// Returns the judge's reply and its cost. A cached reply costs nothing.
    async fn cached_reply(&self, question: String) -> Result<(JudgeReply, f64), ProgramFailed> {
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
        match reply.await {
            Ok(reply) => Ok((Ok(reply.clone()), usd)),
            Err(failure) => Ok((Err(self.failed(failure)?), usd)),
        }
    }

    /// Converts a failed request to the reason why its completion is unscored, or to a fatal error
    /// if the judge is out of credit or appears to be misconfigured.
    fn failed(&self, failure: JudgeFailure) -> Result<String, ProgramFailed> {
        let is_config = matches!(failure, JudgeFailure::Config(_));
        let reason = match failure {
            JudgeFailure::Transient(reason) | JudgeFailure::Config(reason) => reason,
            JudgeFailure::NoCredit(reason) => {
                return Err(ProgramFailed(format!(
                    "reward {:?}: {reason}. The judge has no credit left; add credit, then \
                     continue with --resume",
                    self.name
                )));
            }
        };
        if self.has_answered.load(Relaxed) {
            return Ok(reason);
        }
        let failures = self.failed_starts.fetch_add(1, Relaxed) + 1;
        let may_recover = failures < MAX_FAILED_STARTS || self.has_worked_before.load(Relaxed);
        if !is_config && may_recover {
            return Ok(reason);
        }
        Err(ProgramFailed(format!(
            "reward {:?}: {reason}. The judge has not responded to any request; check url, model \
             and key_env. If it is slow, raise timeout_s or lower slots",
            self.name
        )))
    }

    /// Sends one request and returns the reply and its cost.
    async fn post(&self, question: &str) -> Result<(String, f64), JudgeFailure> {
        let _slot = self.slots.acquire().await;
        let server = self.server.clone().map_err(JudgeFailure::Config)?;
        let messages = json!([
            {"role": "system", "content": INSTRUCTIONS},
            {"role": "user", "content": question},
        ]);
        let body =
            json!({"messages": messages, "max_tokens": self.config.max_tokens, "temperature": 0});
        let response = threads::run_blocking(move || server.chat(body))
            .await
            .map_err(|error| JudgeFailure::Transient(error.to_string()))??;
        self.has_answered.store(true, Relaxed);
        let Some(content) = response["choices"][0]["message"]["content"].as_str() else {
            return Err(JudgeFailure::Transient(
                "the judge's response has no text; if the judge reasons first, raise its max_tokens".into(),
            ));
        };
        let usd = self.price(&response["usage"]);
        self.nano_usd.fetch_add((usd * 1e9) as u64, Relaxed);
        Ok((content.to_owned(), usd))
    }

    fn price(&self, usage: &Value) -> f64 {
        let tokens = |field: &str| usage[field].as_f64().unwrap_or(0.0);
        let input_tokens = tokens("prompt_tokens");
        let output_tokens = tokens("completion_tokens");
        (input_tokens * self.config.input_price + output_tokens * self.config.output_price) / 1e6
    }
}
