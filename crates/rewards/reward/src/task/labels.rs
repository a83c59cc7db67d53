//! Multi-label classification. The target lists all labels that apply, or says `none`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::task::{
    Description, Metric, MetricName, Output, RawTarget, TargetError, Task, list_names,
    matches::{Item, Matches},
    output::{normalize, scalar},
};

/// The target of an input to which no label or answer applies.
pub const NO_LABEL: &str = "none";

pub(crate) struct Labels;

/// Splits a list of labels. Semicolons, bars and line breaks take precedence over commas, so that a
/// label can contain a comma.
pub fn split_labels(text: &str) -> Vec<&str> {
    let strong = [';', '|', '\n'];
    let separators: &[char] = if text.trim().contains(strong) {
        &strong
    } else {
        &[',']
    };
    let items = text.split(separators).map(str::trim);
    items.filter(|item| !item.is_empty()).collect()
}

/// Normalizes a label for comparison, ignoring case and surrounding quotes or full stops.
pub(crate) fn label_key(label: &str) -> String {
    normalize(label.trim_matches(|c: char| c.is_whitespace() || "\"'`[].*".contains(c)))
        .to_lowercase()
}

/// Reads a list, a cell with separators, or an object with a flag for each label.
pub fn read_labels(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Null => Some(Vec::new()),
        // Ids don't repeat, so a longer list of 0 and 1 has a flag for each label's position.
        Value::Array(flags)
            if flags.len() > 2
                && flags
                    .iter()
                    .all(|flag| flag.as_f64().is_some_and(|flag| [0.0, 1.0].contains(&flag))) =>
        {
            let set = (0..flags.len()).filter(|at| read_flag(&flags[*at]) == Some(true));
            Some(set.map(|at| at.to_string()).collect())
        }
        Value::Array(items) => items.iter().map(scalar).collect(),
        Value::Object(flags) => {
            let mut labels = Vec::new();
            for (label, flag) in flags {
                if read_flag(flag)? {
                    labels.push(label.clone());
                }
            }
            Some(labels)
        }
        value => Some(
            split_labels(&scalar(value)?)
                .into_iter()
                .map(str::to_owned)
                .collect(),
        ),
    }
}

/// Reads whether a label applies, or returns `None` if the value is no flag.
pub fn read_flag(flag: &Value) -> Option<bool> {
    match &*scalar(flag).unwrap_or_default().to_lowercase() {
        "1" | "1.0" | "true" | "yes" | "x" => Some(true),
        "0" | "0.0" | "false" | "no" | "" if !flag.is_array() && !flag.is_object() => Some(false),
        // This is the share of the annotators who chose the label.
        text => {
            let share: f64 = text.parse().ok()?;
            (0.0..=1.0).contains(&share).then_some(share >= 0.5)
        }
    }
}

/// Sorts the labels, because a fixed order is easier to learn.
fn write_labels<'a>(labels: impl Iterator<Item = &'a str>) -> String {
    let labels = labels.filter(|label| !label.is_empty() && label_key(label) != NO_LABEL);
    let by_key: BTreeMap<String, &str> = labels.map(|label| (label_key(label), label)).collect();
    let labels: Vec<&str> = by_key.into_values().collect();
    match labels[..] {
        [] => NO_LABEL.to_owned(),
        [label] if label.contains(',') => format!("{label};"),
        _ if labels.iter().any(|label| label.contains(',')) => labels.join("; "),
        _ => labels.join(", "),
    }
}

fn items(text: &str) -> Vec<Item> {
    let keys: BTreeSet<String> = split_labels(text).into_iter().map(label_key).collect();
    let labels = keys
        .into_iter()
        .filter(|key| key != NO_LABEL && !key.is_empty());
    labels.map(|key| (key, String::new())).collect()
}

fn matches(outputs: &[Output<'_>]) -> Matches {
    Matches::new(outputs.iter().map(|output| {
        (
            items(output.text),
            items(output.references.first().unwrap_or(&"")),
        )
    }))
}

impl Task for Labels {
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        let labels = read_labels(&raw.value).ok_or(TargetError::NotLabels)?;
        Ok(vec![write_labels(labels.iter().map(String::as_str))])
    }

    fn merges_rows(&self) -> bool {
        true
    }

    fn merge(&self, targets: Vec<String>) -> Vec<String> {
        vec![write_labels(
            targets.iter().flat_map(|target| split_labels(target)),
        )]
    }

    fn instruction(&self, data: Description<'_>) -> Option<String> {
        let labels = data.targets.iter().flat_map(|target| split_labels(target));
        let mut labels: BTreeMap<String, &str> =
            labels.map(|label| (label_key(label), label)).collect();
        let or_none = labels
            .remove(NO_LABEL)
            .map_or("", |_| " If none does, answer none.");
        Some(match list_names(labels.into_values().map(str::to_owned)) {
            Some(list) => format!("List all of these labels that apply: {list}.{or_none}"),
            None => format!("List all labels that apply.{or_none}"),
        })
    }

    fn reward_metrics(&self) -> &'static [MetricName] {
        &[MetricName::F1]
    }

    fn is_exact_match(&self, output: &Output<'_>) -> bool {
        self.reward(MetricName::F1, output) == 1.0
    }

    fn reward(&self, _: MetricName, output: &Output<'_>) -> f64 {
        // Silence isn't the answer "none".
        if output.text.is_empty() {
            return 0.0;
        }
        matches(std::slice::from_ref(output)).micro_f1()
    }

    fn metrics(&self, outputs: &[Output<'_>]) -> Vec<Metric> {
        let matches = matches(outputs);
        let averages = [
            Metric::new("micro_f1", matches.micro_f1()),
            Metric::new("macro_f1", matches.macro_f1()),
        ];
        averages.into_iter().chain(matches.per_class()).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::task::testing::{assert_metric, output, raw};

    #[test]
    fn every_layout_gives_the_same_target() {
        for (value, target) in [
            (json!(["price", "food"]), "food, price"),
            (json!("price|food"), "food, price"),
            (
                json!({"price": "1", "noise": 0, "food": true}),
                "food, price",
            ),
            (json!(""), "none"),
            (json!(["Card, lost"]), "Card, lost;"),
        ] {
            assert_eq!(Labels.write_target(&raw("", value)).unwrap(), [target]);
        }
        assert_eq!(
            Labels.merge(["price", "none", "food"].map(str::to_owned).into()),
            ["food, price"]
        );
    }

    #[test]
    fn all_labels_and_no_other_are_needed_in_any_order() {
        let reward = |text| Labels.reward(MetricName::F1, &output(text, &["noise, price"]));
        assert_eq!(
            ["Price, noise.", "noise", "food, noise, price", "none"].map(reward),
            [1.0, 2.0 / 3.0, 0.8, 0.0]
        );
        assert!(Labels.is_exact_match(&output("None.", &["none"])));
        assert!(!Labels.is_exact_match(&output("", &["none"])));

        let metrics = Labels.metrics(&[
            output("a, b", &["a"]),
            output("a", &["a, b"]),
            output("c", &["none"]),
        ]);
        assert_metric(&metrics, "micro_f1", 4.0 / 7.0);
        assert_metric(&metrics, "macro_f1", 0.5);
    }
}
