//! Asks a language model for the verdicts of a reward of kind `judge`, over an OpenAI-compatible API.
//!
//! A judge that gives no answer in `timeout_s`, retries included, or no verdict, has not judged the completion. As long as
//! it has never answered, the config is to blame, so the run ends with an error that says why.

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
use tina_hub::{OpenAiServer, ServerError};
use tina_net::platform;
use tina_reward::llm_judge::{INSTRUCTIONS, LlmJudge, Ranking, Task, read_verdict};
use tokio::sync::{Mutex, OnceCell, Semaphore};

use crate::programs::ProgramFailed;

/// How many questions may fail before the first answer.
const MAX_FAILED_STARTS: u32 = 3;
/// Replies that are remembered for equal questions.
const MAX_REMEMBERED: usize = 100_000;

/// What a judge said about one completion.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct JudgeScore {
    /// The value and the reason for it, or why there is no value.
    pub(super) verdict: Result<(f64, String), String>,
    pub(super) usd: f64,
}

/// The reply to a question. An error says why there is none.
type Reply = Result<String, String>;

/// Why a question brought no reply.
enum Failure {
    /// Another question may succeed.
    Passing(String),
    /// Other questions will fail as well, because address, model or key are wrong.
    Config(String),
    NoCredit(String),
}

impl From<ServerError> for Failure {
    fn from(error: ServerError) -> Self {
        match error.status() {
            _ if error.lacks_credit() => Self::NoCredit(error.to_string()),
            Some(401 | 403 | 404) => Self::Config(error.to_string()),
            _ => Self::Passing(error.to_string()),
        }
    }
}

pub(super) struct JudgeClient {
    /// The reward's name, for error messages.
    name: String,
    config: LlmJudge,
    /// An error if the API key isn't there.
    server: Result<Arc<OpenAiServer>, String>,
    slots: Semaphore,
    /// Completions of one prompt are often equal, and a question is paid only once.
    replies: Mutex<HashMap<String, Arc<OnceCell<String>>>>,
    has_answered: AtomicBool,
    failed_starts: AtomicU32,
    /// What all replies have cost, in billionths of a dollar.
    nano_usd: AtomicU64,
}

impl JudgeClient {
    pub(super) fn new(name: &str, config: &LlmJudge) -> Self {
        let (model, key) = (config.model.as_deref(), config.key_env.as_deref());
        let patience = Duration::from_secs_f64(config.timeout_s);
        let server = OpenAiServer::new(&config.url, model, key);
        Self {
            name: name.to_owned(),
            config: config.clone(),
            server: server.map(|server| Arc::new(server.with_patience(patience))),
            slots: Semaphore::new(config.slots as usize),
            replies: Mutex::default(),
            has_answered: AtomicBool::new(false),
            failed_starts: AtomicU32::new(0),
            nano_usd: AtomicU64::new(0),
        }
    }

    /// What all questions have cost.
    pub(super) fn usd(&self) -> f64 {
        self.nano_usd.load(Relaxed) as f64 / 1e9
    }

    /// Judges a completion by itself: the weighted share of the criteria that it meets.
    ///
    /// # Errors
    /// The judge can't be asked at all.
    pub(super) async fn judge(
        &self,
        task: Task<'_>,
        completion: &str,
    ) -> Result<JudgeScore, ProgramFailed> {
        let criteria = &self.config.criteria;
        let asked = criteria.iter().map(async |criterion| {
            let (reply, usd) = self.ask(task.question(completion, criterion)).await?;
            Ok((reply.and_then(|reply| read_verdict(&reply)), usd))
        });
        let (mut met, mut usd, mut reasons, mut failure) = (0.0, 0.0, Vec::new(), None);
        for (criterion, (verdict, cost)) in criteria.iter().zip(try_join_all(asked).await?) {
            usd += cost;
            match verdict {
                Ok((is_met, reason)) => {
                    met += if is_met { criterion.weight } else { 0.0 };
                    let word = if is_met { "yes" } else { "no" };
                    reasons.push(format!("{} {word}: {reason}", criterion.text.trim()));
                }
                Err(reason) => failure = Some(reason),
            }
        }
        let all: f64 = criteria.iter().map(|criterion| criterion.weight).sum();
        let verdict = failure.map_or_else(|| Ok((met / all, reasons.join("\n"))), Err);
        Ok(JudgeScore { verdict, usd })
    }

    /// Ranks the completions of a prompt, in one question.
    ///
    /// # Errors
    /// The judge can't be asked at all.
    pub(super) async fn rank(
        &self,
        task: Task<'_>,
        completions: &[&str],
    ) -> Result<Vec<JudgeScore>, ProgramFailed> {
        let ranking = Ranking::new(completions);
        let (read, usd) = match ranking.question(task, &self.config.criteria) {
            Some(question) => {
                let (reply, usd) = self.ask(question).await?;
                (reply.and_then(|reply| ranking.read(&reply)), usd)
            }
            None => {
                let reason = "all answers are equal".to_owned();
                (Ok((ranking.all_equal(), reason)), 0.0)
            }
        };
        let judged = |at: usize| JudgeScore {
            verdict: match &read {
                Ok((values, reason)) => Ok((values[at], reason.clone())),
                Err(reason) => Err(reason.clone()),
            },
            usd: usd / completions.len() as f64,
        };
        Ok((0..completions.len()).map(judged).collect())
    }

    /// The reply to a question, and its price. An equal question gets the same reply for nothing.
    async fn ask(&self, question: String) -> Result<(Reply, f64), ProgramFailed> {
        let mut replies = self.replies.lock().await;
        if replies.len() >= MAX_REMEMBERED {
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

    /// Why a completion is not judged, unless the judge has never answered anything.
    fn failed(&self, failure: Failure) -> Result<String, ProgramFailed> {
        let is_config = matches!(failure, Failure::Config(_));
        let reason = match failure {
            Failure::Passing(reason) | Failure::Config(reason) => reason,
            Failure::NoCredit(reason) => {
                return Err(ProgramFailed(format!(
                    "reward {:?}: {reason}. The judge has no credit left; once it has, the run goes on with --resume",
                    self.name
                )));
            }
        };
        if self.has_answered.load(Relaxed) {
            return Ok(reason);
        }
        let failures = self.failed_starts.fetch_add(1, Relaxed) + 1;
        if !is_config && failures < MAX_FAILED_STARTS {
            return Ok(reason);
        }
        Err(ProgramFailed(format!(
            "reward {:?}: {reason}. The judge has answered no question yet; check url, model and key_env. One that needs \
             longer needs a higher timeout_s, or fewer slots",
            self.name
        )))
    }

    /// Sends a question. Returns the reply and its price.
    async fn post(&self, question: &str) -> Result<(String, f64), Failure> {
        let _slot = self.slots.acquire().await;
        let server = self.server.clone().map_err(Failure::Config)?;
        let messages = json!([
            {"role": "system", "content": INSTRUCTIONS},
            {"role": "user", "content": question},
        ]);
        let body =
            json!({"messages": messages, "max_tokens": self.config.max_tokens, "temperature": 0});
        let answer = platform::run_blocking(move || server.chat(body)).await;
        let answer = answer.map_err(|error| Failure::Passing(error.to_string()))??;
        self.has_answered.store(true, Relaxed);
        let content = answer["choices"][0]["message"]["content"].as_str();
        let content =
            content.ok_or_else(|| Failure::Passing("the judge's answer has no text".into()))?;
        let usd = self.price(&answer["usage"]);
        self.nano_usd.fetch_add((usd * 1e9) as u64, Relaxed);
        Ok((content.to_owned(), usd))
    }

    fn price(&self, usage: &Value) -> f64 {
        let tokens = |field: &str| usage[field].as_f64().unwrap_or(0.0);
        let (read, written) = (tokens("prompt_tokens"), tokens("completion_tokens"));
        (read * self.config.input_price + written * self.config.output_price) / 1e6
    }
}
