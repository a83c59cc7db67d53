//! Writes records as `--json` and the dashboard's API promise them.
//!
//! Every metric of a step has a field, which is null if it wasn't measured.

use serde_json::{Map, Value, json};
use tina_proto::v1;

use crate::{Metric, Metrics, Source, StepRecord, wire};

pub fn step(record: &StepRecord) -> Value {
    let mut json = json!(v1::StepRecord::from(record.clone()));
    add_other_metrics(&mut json, Source::Coordinator, &record.metrics);
    add_other_metrics(&mut json["learner"], Source::Learner, &record.metrics);

    for (index, reward) in record.rewards.iter().enumerate() {
        if reward.scored == Some(0) {
            json["rewards"][index]["mean"] = Value::Null;
        }
    }
    json
}

pub fn eval(record: &v1::EvalRecord) -> Value {
    let metrics = wire::eval_metrics(record);
    let mut json = json!(record);
    add_other_metrics(&mut json, Source::Evaluation, &metrics);

    if wire::is_unscored_eval(record) {
        for field in ["accuracy", "accuracy_low", "accuracy_high", "reward"] {
            json[field] = Value::Null;
        }
        for field in ["pass_at_k", "sources", "labels"] {
            json[field] = json!([]);
        }
    }
    json
}

pub fn status(status: &v1::RunStatus) -> Value {
    let mut json = json!(status);
    let steps = wire::recent_steps(status);
    json["tail"] = steps.map(|record| step(&record)).collect();
    json["evals"] = status.evals.iter().map(eval).collect();
    json
}

/// Returns the metrics of an evaluation that have no field in `tina.v1`, for the report of `tina eval`.
pub fn other_eval_metrics(record: &v1::EvalRecord) -> Map<String, Value> {
    let mut fields = Map::new();
    for other in &record.other_metrics {
        if let Some(metric) = Metric::from_name(&other.name) {
            fields.insert(metric.field_name().to_owned(), other.value.into());
        }
    }
    fields
}

fn add_other_metrics(object: &mut Value, source: Source, metrics: &Metrics) {
    let own = Metric::ALL.into_iter();
    for metric in own.filter(|metric| metric.source() == source) {
        if object.get(metric.field_name()).is_none() {
            object[metric.field_name()] = json!(metrics.get(metric));
        }
    }
}
