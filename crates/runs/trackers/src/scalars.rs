//! Turns a record into named scalars: its measured metrics, and every number of its breakdowns, such as
//! the mean of each reward. `crates/commands/dashboard/web/fields.js` finds the same numbers for the dashboard.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use tina_metrics::{Metric, Metrics, Source, StepRecord, json, wire};
use tina_proto::v1;

pub(super) type Scalars = BTreeMap<String, f64>;

/// An absent metric is left out, because a tracker would take 0 for a collapse, and NaN for a divergence.
fn declared_scalars(metrics: &Metrics) -> Scalars {
    let scalars = metrics.iter();
    scalars
        .map(|(metric, value)| (metric.tracker_name(), value))
        .collect()
}

pub(super) fn step_scalars(record: &StepRecord) -> Scalars {
    let mut scalars = declared_scalars(&record.metrics);
    for (name, value) in breakdowns(json::step(record), Source::Coordinator) {
        add_leaves(format!("train/{name}"), value, &mut scalars);
    }
    scalars
}

pub(super) fn eval_scalars(record: &v1::EvalRecord) -> Scalars {
    let mut shown = record.clone();
    // A logged evaluation can't get its reward later, when another one shows that the reward is graded.
    shown.reward = record.reward.or(record.own_reward);

    let mut scalars = declared_scalars(&wire::eval_metrics(record));
    for (name, value) in breakdowns(json::eval(&shown), Source::Evaluation) {
        // The task's metrics are tagged by their names alone.
        let path = match &*name {
            "metrics" => "eval".to_owned(),
            _ => format!("eval/{name}"),
        };
        add_leaves(path, value, &mut scalars);
    }
    scalars
}

/// Returns the fields that aren't metrics, and don't identify the record.
fn breakdowns(record: Value, source: Source) -> Map<String, Value> {
    let Value::Object(mut fields) = record else {
        return Map::new();
    };
    for name in ["step", "version", "learner"] {
        fields.remove(name);
    }
    for metric in Metric::ALL {
        if metric.source() == source {
            fields.remove(metric.field_name());
        }
    }
    fields
}

fn add_leaves(path: String, value: Value, scalars: &mut Scalars) {
    match value {
        Value::Null | Value::String(_) => {}
        Value::Bool(flag) => {
            scalars.insert(path, f64::from(flag));
        }
        Value::Number(number) => scalars.extend(number.as_f64().map(|value| (path, value))),
        Value::Object(fields) => {
            for (name, value) in fields {
                // An object's main number has the object's own name.
                let inner = match &*name {
                    "mean" | "value" => path.clone(),
                    _ => format!("{path}/{name}"),
                };
                add_leaves(inner, value, scalars);
            }
        }
        Value::Array(items) => {
            for (index, mut item) in items.into_iter().enumerate() {
                let name = item.as_object_mut().and_then(take_item_name);
                let name = name.unwrap_or_else(|| index.to_string());
                add_leaves(format!("{path}/{name}"), item, scalars);
            }
        }
    }
}

/// An item of a list is identified by its text field, such as a reward's name, or by the k of pass@k.
fn take_item_name(item: &mut Map<String, Value>) -> Option<String> {
    if let Some(k) = item.remove("k") {
        return Some(k.to_string());
    }
    item.values().find_map(Value::as_str).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_of_a_step_has_a_name() {
        let scalars = step_scalars(&StepRecord {
            step: 3,
            metrics: Metrics::from([
                (Metric::RewardMean, 0.5),
                (Metric::PolicyChange, 0.25),
                (Metric::CostUsd, 0.0),
                (Metric::GradNorm, f64::NAN),
                (Metric::Skipped, 1.0),
                (Metric::StalenessMax, 4.0),
                (Metric::HeldOutLoss, 1.5),
            ]),
            rewards: vec![v1::RewardRecord {
                name: "format".into(),
                mean: 0.75,
                not_judged: 2,
                ..Default::default()
            }],
            ..Default::default()
        });
        for (name, value) in [
            ("train/reward", 0.5),
            ("train/policy_change", 0.25),
            ("train/rewards/format", 0.75),
            ("train/rewards/format/not_judged", 2.0),
            ("train/learner/skipped", 1.0),
            ("train/learner/staleness_max", 4.0),
            ("train/cost_usd", 0.0),
            ("eval/loss", 1.5),
        ] {
            assert_eq!(scalars.get(name), Some(&value), "{name}");
        }
        assert!(scalars["train/grad_norm"].is_nan());
        assert!(!scalars.contains_key("train/step") && !scalars.contains_key("train/phases"));
    }

    #[test]
    fn what_was_not_scored_has_no_value() {
        let step = step_scalars(&StepRecord {
            metrics: Metrics::from([(Metric::UnscoredShare, 1.0)]),
            rewards: vec![v1::RewardRecord {
                name: "judge".into(),
                not_judged: 8,
                scored: Some(0),
                unscored_reason: "it is down".into(),
                ..Default::default()
            }],
            ..Default::default()
        });
        assert_eq!(step["train/rewards/judge/not_judged"], 8.0);
        for name in ["train/reward", "train/reward_max", "train/rewards/judge"] {
            assert!(!step.contains_key(name), "{name}");
        }

        let eval = eval_scalars(&v1::EvalRecord {
            unscored_share: 1.0,
            reward_range: Some(Default::default()),
            own_reward: Some(Default::default()),
            ..Default::default()
        });
        assert!(!eval.contains_key("eval/accuracy") && !eval.contains_key("eval/reward"));
    }

    #[test]
    fn every_number_of_an_evaluation_has_a_name() {
        let scalars = eval_scalars(&v1::EvalRecord {
            accuracy_low: 0.125,
            truncated_share: 0.25,
            reward: Some(v1::MeanReward {
                mean: 2.0,
                low: 1.0,
                high: 3.0,
            }),
            pass_at_k: vec![v1::PassAtK {
                k: 4,
                value: 0.5,
                ..Default::default()
            }],
            metrics: vec![v1::TaskMetric {
                name: "f1/city".into(),
                value: 0.75,
            }],
            ..Default::default()
        });
        for (name, value) in [
            ("eval/accuracy_low", 0.125),
            ("eval/completions/clipped_ratio", 0.25),
            ("eval/reward", 2.0),
            ("eval/reward/high", 3.0),
            ("eval/pass_at_k/4", 0.5),
            ("eval/f1/city", 0.75),
        ] {
            assert_eq!(scalars.get(name), Some(&value), "{name}");
        }
    }
}
