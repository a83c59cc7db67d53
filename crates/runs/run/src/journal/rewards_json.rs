//! Encodes rewards for the journal as `{"name": value}`, in config order. Each value is a number,
//! null (unscored), `{"length": ..., "value": ...}` (a pending group-level reward), or `{"value":
//! ..., "reason": ..., "usd": ...}` (a score with its reason and cost). A reward for other datasets
//! is `{"value": null, "applies": false}`. A score may also have an object `"metrics"`.

use serde_json::{Map, Value, json};
use tina_results::RewardValue;
use tina_reward::PendingScore;

pub(super) fn to_json(rewards: &[RewardValue]) -> String {
    let member = |reward: &RewardValue| {
        let mut value = match (&reward.share, &reward.reason) {
            _ if reward.is_inapplicable => json!({ "value": null, "applies": false }),
            (Some(PendingScore { length, value }), _) => {
                json!({ "length": length, "value": value })
            }
            (None, Some(why)) => json!({ "value": reward.value, "reason": why, "usd": reward.usd }),
            (None, None) if reward.metrics.is_empty() => json!(reward.value),
            (None, None) => json!({ "value": reward.value }),
        };
        for (name, metric) in &reward.metrics {
            value["metrics"][name] = (*metric).into();
        }
        (reward.name.to_string(), value)
    };
    Value::Object(rewards.iter().map(member).collect()).to_string()
}

pub(super) fn from_json(text: &str) -> Vec<RewardValue> {
    let rewards: Map<String, Value> = serde_json::from_str(text).unwrap_or_default();
    rewards
        .iter()
        .map(|(name, value)| read(name, value))
        .collect()
}

fn read(name: &str, value: &Value) -> RewardValue {
    let share = share(value);
    let explained = if share.is_none() {
        value.get("value")
    } else {
        None
    };
    RewardValue {
        name: name.into(),
        value: explained.unwrap_or(value).as_f64(),
        share,
        reason: value["reason"].as_str().map(str::to_owned),
        usd: value["usd"].as_f64().unwrap_or(0.0),
        metrics: metrics(value),
        is_inapplicable: value["applies"] == false,
        is_error: false,
    }
}

fn metrics(value: &Value) -> Vec<(String, f64)> {
    let metrics = value["metrics"].as_object().into_iter().flatten();
    metrics
        .filter_map(|(name, value)| Some((name.clone(), value.as_f64()?)))
        .collect()
}

fn share(value: &Value) -> Option<PendingScore> {
    Some(PendingScore {
        length: value.get("length")?.as_u64()?,
        value: value.get("value")?.as_f64()?,
    })
}
