//! Turns every number of a step's or an evaluation's record into a named scalar, so that a new field
//! reaches the trackers by itself. `crates/dashboard/web/fields.js` does the same for the dashboard.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value};
use tina_proto::v1;
use tina_results::unscored::{blank_eval, blank_step};

pub(super) type Scalars = BTreeMap<String, f64>;

/// The fields that have another name in trackers, which is TRL's where TRL logs the same metric.
const RENAMED: [(&str, &str); 17] = [
    ("reward_mean", "reward"),
    ("reward_std", "reward_std"),
    ("groups_without_signal", "frac_reward_zero_std"),
    ("completion_tokens_mean", "completions/mean_length"),
    ("truncated_share", "completions/clipped_ratio"),
    ("learner/loss", "loss"),
    ("learner/kl", "kl"),
    ("learner/entropy", "entropy"),
    ("learner/grad_norm", "grad_norm"),
    ("learner/lr", "learning_rate"),
    ("learner/clip_fraction", "clip_ratio"),
    ("learner/logprob_diff_mean", "sampling/logp_difference/mean"),
    ("learner/logprob_diff_max", "sampling/logp_difference/max"),
    ("tokens_per_second", "tokens_per_second"),
    ("seconds_sample", "seconds/sample"),
    ("seconds_learn", "seconds/learn"),
    ("seconds_total", "seconds/total"),
];

pub(super) fn step_scalars(record: &v1::StepRecord) -> Scalars {
    let mut shown = record.clone();
    blank_step(&mut shown);
    let mut scalars = scalars_of("train", &shown);
    // A tracker would take 0 for a collapse, and NaN for a divergence.
    for field in &shown.unmeasured {
        let path = field.replace('.', "/");
        let renamed = RENAMED.iter().find(|(field, _)| *field == path);
        let name = renamed.map_or(&*path, |(_, name)| name);
        scalars.remove(&format!("train/{name}"));
    }
    if let Some(loss) = scalars.remove("train/learner/held_out_loss") {
        scalars.insert("eval/loss".to_owned(), loss);
    }
    scalars
}

pub(super) fn eval_scalars(record: &v1::EvalRecord) -> Scalars {
    let mut shown = record.clone();
    // A logged evaluation can't get its reward later, when another one shows that the reward is graded.
    shown.reward = record.reward.or(record.own_reward);
    blank_eval(&mut shown);
    scalars_of("eval", &shown)
}

fn scalars_of(section: &str, record: &impl Serialize) -> Scalars {
    let mut leaves = Vec::new();
    if let Ok(Value::Object(mut fields)) = serde_json::to_value(record) {
        // These two identify the record.
        fields.remove("step");
        fields.remove("version");
        for (name, value) in fields {
            add_leaves(name, value, &mut leaves);
        }
    }

    let mut scalars = Scalars::new();
    for (path, value) in leaves {
        let renamed = RENAMED.iter().find(|(field, _)| *field == path);
        let (name, value) = match (renamed, value) {
            // These fields are never unset, so JSON's null means that the number isn't finite.
            (Some((_, name)), value) => (*name, value.unwrap_or(f64::NAN)),
            (None, Some(value)) => (path.strip_prefix("metrics/").unwrap_or(&path), value),
            (None, None) => continue,
        };
        scalars.insert(format!("{section}/{name}"), value);
    }
    scalars
}

fn add_leaves(path: String, value: Value, leaves: &mut Vec<(String, Option<f64>)>) {
    match value {
        Value::Null => leaves.push((path, None)),
        Value::Bool(flag) => leaves.push((path, Some(f64::from(flag)))),
        Value::Number(number) => leaves.push((path, number.as_f64())),
        Value::String(_) => {}
        Value::Object(fields) => {
            for (name, value) in fields {
                // An object's main number has the object's own name.
                let inner = match &*name {
                    "mean" | "value" => path.clone(),
                    _ => format!("{path}/{name}"),
                };
                add_leaves(inner, value, leaves);
            }
        }
        Value::Array(items) => {
            for (index, mut item) in items.into_iter().enumerate() {
                let name = item.as_object_mut().and_then(take_item_name);
                let name = name.unwrap_or_else(|| index.to_string());
                add_leaves(format!("{path}/{name}"), item, leaves);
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
        let scalars = step_scalars(&v1::StepRecord {
            step: 3,
            reward_mean: 0.5,
            policy_change: Some(0.25),
            rewards: vec![v1::RewardRecord {
                name: "format".into(),
                mean: 0.75,
                not_judged: 2,
                ..Default::default()
            }],
            learner: Some(v1::StepMetrics {
                grad_norm: f64::INFINITY,
                skipped: true,
                staleness_max: 4,
                held_out_loss: Some(1.5),
                ..Default::default()
            }),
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
        let step = step_scalars(&v1::StepRecord {
            unscored_share: 1.0,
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
    fn every_renamed_field_exists() {
        let scalars = scalars_of(
            "train",
            &v1::StepRecord {
                learner: Some(v1::StepMetrics::default()),
                ..Default::default()
            },
        );
        for (_, name) in RENAMED {
            assert!(scalars.contains_key(&format!("train/{name}")), "{name}");
        }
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
