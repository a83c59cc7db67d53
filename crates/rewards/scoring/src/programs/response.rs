//! Parses the line with which a program responds to a request.

use serde_json::Value;
use tina_data::{
    object,
    rows::{Row, number},
};
use tina_reward::RewardScore;

use super::error::{ProcessFailure, ResponseDefect};

const MAX_METRICS: usize = 32;
const MAX_REASON_CHARACTERS: usize = 1000;

#[derive(Clone, Debug, PartialEq)]
pub struct ProgramResponse {
    pub verdict: RewardScore,
    pub reason: Option<String>,
    pub metrics: Vec<(String, f64)>,
    /// Whether the completion is unscored because of a failure, which a retry may overcome.
    pub is_error: bool,
}

impl ProgramResponse {
    pub fn failure(reason: String) -> Self {
        Self {
            is_error: true,
            ..RewardScore::Unscored(reason).into()
        }
    }
}

impl From<RewardScore> for ProgramResponse {
    fn from(verdict: RewardScore) -> Self {
        Self {
            verdict,
            reason: None,
            metrics: Vec::new(),
            is_error: false,
        }
    }
}

/// Parses a response. Returns `None` if it belongs to an earlier request, and an error that
/// describes the defect if it is invalid. `batch` is the number of completions in a request for a
/// whole step.
pub(super) fn parse_response(
    line: &[u8],
    id: u64,
    batch: Option<usize>,
) -> Result<Option<Vec<ProgramResponse>>, ProcessFailure> {
    let text = String::from_utf8_lossy(line);
    let Ok(answer) = object(&text) else {
        return Err(invalid(&text, ResponseDefect::NotAnObject));
    };

    let found = answer.get("id").and_then(Value::as_u64);
    if found.is_some_and(|found| found < id) {
        return Ok(None);
    }
    if found != Some(id) {
        return Err(invalid(&text, ResponseDefect::WrongId { expected: id }));
    }

    let has = |field: &str| answer.get(field).is_some_and(|value| !value.is_null());
    if let Some(error) = parse_reason(answer.get("error"))
        && !has("reward")
        && !has("rewards")
    {
        let failure = ProgramResponse::failure(error);
        return Ok(Some(vec![failure; batch.unwrap_or(1)]));
    }

    let Some(count) = batch else {
        let reason = parse_reason(answer.get("reason"));
        let response = parse_one(answer.get("reward"), reason, answer.get("metrics"));
        let response = response.ok_or_else(|| invalid(&text, ResponseDefect::NoReward))?;
        return Ok(Some(vec![response]));
    };
    let responses = parse_batch(&answer, count);
    let responses = responses.ok_or_else(|| invalid(&text, ResponseDefect::NoRewards { count }))?;
    Ok(Some(responses))
}

fn invalid(line: &str, defect: ResponseDefect) -> ProcessFailure {
    let start = line.chars().take(100).collect();
    ProcessFailure::InvalidResponse { defect, start }
}

fn parse_batch(answer: &Row, count: usize) -> Option<Vec<ProgramResponse>> {
    let rewards = answer.get("rewards")?.as_array()?;
    if rewards.len() != count {
        return None;
    }

    let mut responses = Vec::with_capacity(count);
    for (at, reward) in rewards.iter().enumerate() {
        let own = |field: &str| answer.get(field).and_then(|each| each.get(at));
        if let Some(error) = parse_reason(own("errors"))
            && reward.is_null()
        {
            responses.push(ProgramResponse::failure(error));
            continue;
        }
        let mut reason = parse_reason(own("reasons"));
        if reward.is_null() {
            reason = reason.or_else(|| parse_reason(answer.get("reason")));
        }
        responses.push(parse_one(Some(reward), reason, own("metrics"))?);
    }
    Some(responses)
}

fn parse_one(
    reward: Option<&Value>,
    reason: Option<String>,
    metrics: Option<&Value>,
) -> Option<ProgramResponse> {
    let reward = reward?;
    // NaN is also parsed as null.
    let verdict = if reward.is_null() {
        let reason = reason.as_deref().unwrap_or("its program gives no reason");
        RewardScore::Unscored(reason.to_owned())
    } else {
        RewardScore::Scored(finite_number(reward)?)
    };
    Some(ProgramResponse {
        verdict,
        reason,
        metrics: parse_metrics(metrics),
        is_error: false,
    })
}

fn parse_reason(reason: Option<&Value>) -> Option<String> {
    let characters = reason?.as_str()?.chars();
    Some(characters.take(MAX_REASON_CHARACTERS).collect())
}

/// Reads the numbers in an object of metrics.
fn parse_metrics(metrics: Option<&Value>) -> Vec<(String, f64)> {
    let metrics = metrics.and_then(Value::as_object).into_iter().flatten();
    let numbers = metrics.filter_map(|(name, value)| Some((name.clone(), finite_number(value)?)));
    numbers.take(MAX_METRICS).collect()
}

/// Reads a finite number, with `true` as 1 and `false` as 0.
fn finite_number(value: &Value) -> Option<f64> {
    let found = value.as_bool().map(f64::from).or_else(|| number(value));
    found.filter(|found| found.is_finite())
}
