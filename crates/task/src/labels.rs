//! Multi-label classification. The target lists all labels that apply, or says `none`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::{
    Description, Metric, MetricName, Output, RawTarget, Task, is_named, list_names,
    matches::{Item, Matches},
    mostly,
    output::{normalize, scalar},
};

/// The target of an input to which no label or answer applies.
pub const NO_LABEL: &str = "none";
/// A longer item is a phrase of a text, and not a label.
const MAX_LABEL_WORDS: usize = 6;
/// The number of times that an item must occur on average to count as a label.
const MIN_OCCURRENCES: usize = 3;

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
fn read_labels(value: &Value) -> Option<Vec<String>> {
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

pub(crate) fn read_flag(flag: &Value) -> Option<bool> {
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

/// Whether the same input has different labels in many rows.
fn has_row_per_label(sample: &[RawTarget]) -> bool {
    let mut by_input = BTreeMap::<&str, BTreeSet<&String>>::new();
    for raw in sample {
        by_input.entry(&raw.input).or_default().extend(&raw.texts);
    }
    let with_several = by_input.values().filter(|labels| labels.len() > 1).count();
    // If there are fewer inputs than labels, the columns are probably mixed up.
    let labels: BTreeSet<&&String> = by_input.values().flatten().collect();
    5 * with_several >= by_input.len() && by_input.len() > labels.len()
}

impl Task for Labels {
    fn recognize(&self, name: &str, sample: &[RawTarget]) -> Option<String> {
        let rows: Vec<Vec<String>> = sample
            .iter()
            .map(|raw| read_labels(&raw.value))
            .collect::<Option<_>>()?;
        let all: Vec<&String> = rows.iter().flatten().collect();
        let distinct: BTreeSet<&String> = all.iter().copied().collect();
        if !mostly(&all, |label| {
            label.split_whitespace().count() <= MAX_LABEL_WORDS
        }) {
            return None;
        }
        // The parts of a sentence are no labels, even if they recur.
        let is_sentence = |raw: &RawTarget| {
            raw.value
                .as_str()
                .is_some_and(|text| text.trim_end().ends_with(['.', '!', '?']))
        };
        if mostly(sample, is_sentence) {
            return None;
        }
        let is_keywords = is_named(
            name,
            &[
                "labels",
                "tags",
                "keywords",
                "keyphrases",
                "keys",
                "key",
                "categories",
                "genres",
                "topics",
            ],
        );
        let recur = MIN_OCCURRENCES * distinct.len() <= all.len();
        let several: Vec<&Vec<String>> = rows.iter().filter(|row| row.len() > 1).collect();
        let are_cells = sample
            .iter()
            .all(|raw| !raw.value.is_array() && !raw.value.is_object());
        // A list under the name `answers` holds alternatives. In a cell, the comma may belong to a
        // number or to a label such as "Card, lost", whose parts never occur in other combinations.
        let are_separate = if are_cells {
            let cells: BTreeSet<&Vec<String>> = rows.iter().filter(|row| !row.is_empty()).collect();
            let are_numbers = all.iter().all(|label| label.parse::<f64>().is_ok());
            let is_alone =
                |label: &String| rows.iter().any(|row| row.len() == 1 && row[0] == *label);
            let recombine =
                distinct.len() < cells.len() || several.iter().any(|row| row.iter().all(is_alone));
            is_keywords || (recombine && (!are_numbers || several.iter().any(|row| row.len() > 2)))
        } else {
            !is_named(name, &["answer", "answers", "aliases"])
        };
        if !several.is_empty() && are_separate && (recur || is_keywords) {
            return Some(format!(
                "{} of {} sampled rows have several labels",
                several.len(),
                rows.len()
            ));
        }
        (recur && has_row_per_label(sample))
            .then(|| "many inputs have several rows, each with another label".to_owned())
    }

    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, String> {
        let labels = read_labels(&raw.value).ok_or(
            "must be a list of labels, a text with commas between them, or flags of 0 and 1",
        )?;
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
    use crate::testing::{assert_metric, output, raw};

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

    #[test]
    fn commas_in_one_label_or_in_numbers_are_no_separators() {
        let recognizes = |cells: &[&str]| {
            let rows = cells.iter().cycle().take(30).enumerate();
            let sample: Vec<RawTarget> = rows
                .map(|(at, cell)| raw(&at.to_string(), json!(cell)))
                .collect();
            Labels.recognize("label", &sample).is_some()
        };
        assert!(recognizes(&["food, price", "food", "price"]));
        assert!(!recognizes(&["Card, lost", "Loans"]));
        assert!(!recognizes(&["3,5", "3", "5", "4,5"]));
    }
}
