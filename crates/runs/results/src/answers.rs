//! Summarizes answers across examples: the most common answers, which reveal mode collapse, and
//! per-label accuracy.

use std::{collections::BTreeMap, sync::Arc};

use tina_proto::v1;
use tina_reward::{ReferenceAnswer, VerifyOutcome, calls::reference_function_names};

use crate::{Completion, statistics::Tally};

/// The number of leading characters that are compared if no answer could be extracted from a
/// completion.
const COMPARED: usize = 200;
/// A few answers dominate the model's output if they cover at least this fraction of completions.
pub(crate) const NEARLY_ALL: f64 = 0.9;
/// The maximum number of distinct answers that can count as mode collapse. The number is small
/// enough to list the answers in a message.
const MAX_COMMON: usize = 4;
/// The minimum average number of examples per distinct reference answer for a dataset to count as a
/// classification task.
const MIN_EXAMPLES_PER_LABEL: usize = 2;
/// The maximum number of distinct numeric reference answers that still count as class labels, as in
/// star ratings.
const MAX_NUMBERS: usize = 5;
/// The maximum number of labels listed in a message.
const LABELS_SHOWN: usize = 12;

/// Returns a completion's extracted answer, or the start of its text if there is none. Surrounding
/// whitespace and punctuation are removed, so the result may be empty.
fn answer_of(completion: &Completion) -> &str {
    let text = completion.answer.as_ref().unwrap_or(&completion.text);
    let text = text.trim_matches(|c: char| c.is_whitespace() || ".,;:!?*\"'`".contains(c));
    let end = text.char_indices().nth(COMPARED);
    end.map_or(text, |(end, _)| &text[..end])
}

/// Finds the small set of answers that covers nearly all completions, or the most frequent answer
/// if there is no such set. Each group comes with its prompt and reference answer, and groups with
/// the same prompt are merged.
pub fn common_answer<'a>(
    groups: impl IntoIterator<Item = (&'a str, &'a ReferenceAnswer, &'a [Arc<Completion>])>,
) -> Option<v1::CommonAnswer> {
    let mut prompts = BTreeMap::<&str, (&ReferenceAnswer, Vec<&Completion>)>::new();
    for (prompt, reference, group) in groups {
        let (_, completions) = prompts.entry(prompt).or_insert((reference, Vec::new()));
        completions.extend(group.iter().map(|completion| &**completion));
    }
    let mut answers = BTreeMap::<String, (&str, f64)>::new();
    for (_, completions) in prompts.values() {
        for text in completions.iter().map(|completion| answer_of(completion)) {
            let (_, share) = answers.entry(text.to_lowercase()).or_insert((text, 0.0));
            *share += 1.0 / (completions.len() * prompts.len()) as f64;
        }
    }
    let mut answers: Vec<(&str, f64)> = answers.into_values().collect();
    answers.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    let share = |count: usize| answers.iter().take(count).map(|(_, share)| share).sum();
    let count = (1..=MAX_COMMON).find(|count| share(*count) >= NEARLY_ALL);
    let count = count.unwrap_or(1);
    let mut common = answers.iter().take(count).map(|(text, _)| *text);
    let right = prompts.values().filter(|(reference, completions)| {
        let mut common = common.clone();
        common.any(|answer| may_be_correct(answer, reference, completions))
    });
    let right = right.count() as f64 / prompts.len() as f64;
    Some(v1::CommonAnswer {
        answer: common.next()?.to_owned(),
        others: common.map(str::to_owned).collect(),
        share: share(count),
        right,
        prompts: prompts.len() as u32,
    })
}

/// Whether `answer` may be correct for a prompt. If some completions gave this answer, their scores
/// decide. Otherwise the answer is compared with the reference answer.
fn may_be_correct(answer: &str, reference: &ReferenceAnswer, completions: &[&Completion]) -> bool {
    let mut same = completions
        .iter()
        .filter(|one| answer_of(one).eq_ignore_ascii_case(answer))
        .peekable();
    match same.peek() {
        Some(_) => same.any(|completion| completion.correct),
        None => !matches!(
            reference.verify(answer, None).outcome,
            VerifyOutcome::Different(_)
        ),
    }
}

/// Counts correct completions per label, sorted by label. Tool calls are labelled by their function
/// names. The result is empty if too few examples share a reference answer for this to be a
/// classification task.
pub fn labels(
    examples: impl IntoIterator<Item = (ReferenceAnswer, Tally)>,
) -> Vec<v1::LabelRecord> {
    let mut labels = BTreeMap::<String, v1::LabelRecord>::new();
    let named = examples
        .into_iter()
        .map(|(reference, tally)| (reference_function_names(reference.text()), reference, tally));
    let named: Vec<(Option<String>, ReferenceAnswer, Tally)> = named.collect();
    let (count, are_calls) = (named.len(), named.iter().any(|(names, ..)| names.is_some()));
    for (functions, reference, tally) in &named {
        // If there are several reference answers, the first one is the example's label.
        let reference = reference.each().first().unwrap_or(reference);
        let text = match functions {
            Some(functions) => functions,
            None if are_calls => "no call",
            None => reference.text().trim(),
        };
        let label = labels.entry(text.to_lowercase()).or_default();
        if label.label.is_empty() {
            text.clone_into(&mut label.label);
        }
        label.completions += tally.samples;
        label.correct += tally.correct;
    }
    let has_letter = |label: &String| label.chars().any(char::is_alphabetic);
    let are_names = labels.len() <= MAX_NUMBERS || labels.keys().all(has_letter);
    let are_shared = labels.len() >= 2 && labels.len() * MIN_EXAMPLES_PER_LABEL <= count;
    if are_names && are_shared {
        labels.into_values().collect()
    } else {
        Vec::new()
    }
}

/// Formats the accuracy on one dataset of a mixture, such as `sums 40.0 % of 25`.
pub fn source_text(one: &v1::SourceAccuracy) -> String {
    format!(
        "{} {:.1} % of {}",
        one.source,
        100.0 * one.accuracy,
        one.examples
    )
}

/// Formats the accuracy on each dataset of a mixture. Returns `None` for a single dataset.
pub fn sources_text(sources: &[v1::SourceAccuracy]) -> Option<String> {
    let texts: Vec<String> = sources.iter().map(source_text).collect();
    (!texts.is_empty()).then(|| texts.join(", "))
}

/// Formats per-label accuracy as `Billing 20 of 20, Shipping 0 of 25`, listing only the worst
/// labels if there are many. Returns `None` if there are no labels.
pub fn labels_text(labels: &[v1::LabelRecord]) -> Option<String> {
    let share = |label: &v1::LabelRecord| f64::from(label.correct) / f64::from(label.completions);
    let mut shown: Vec<&v1::LabelRecord> = labels.iter().collect();
    let hidden = labels.len().saturating_sub(LABELS_SHOWN);
    if hidden > 0 {
        shown.sort_by(|a, b| share(a).total_cmp(&share(b)));
        shown.truncate(LABELS_SHOWN);
    }
    let told = shown
        .iter()
        .map(|one| format!("{} {} of {}", one.label, one.correct, one.completions));
    let told = told.collect::<Vec<_>>().join(", ");
    match hidden {
        _ if labels.is_empty() => None,
        0 => Some(told),
        _ => Some(format!("{told}; the other {hidden} labels are no worse")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a completion with this text and extracted answer.
    fn completion_with(text: &str, answer: Option<&str>, correct: bool) -> Arc<Completion> {
        let wire = v1::Completion {
            finish_reason: v1::FinishReason::Stop.into(),
            versions: vec![v1::VersionSpan {
                start: 0,
                version: Some(v1::PolicyVersion::new(0, [0; 32])),
            }],
            tokens: vec![1],
            logprobs: vec![0.0],
            ..Default::default()
        };
        let mut completion = Completion::new(wire).unwrap();
        completion.text = text.to_owned();
        completion.answer = answer.map(str::to_owned);
        completion.correct = correct;
        Arc::new(completion)
    }

    /// Finds the common answer of groups given as prompt, reference answer and completions.
    fn common(groups: &[(&str, &str, Vec<Arc<Completion>>)]) -> Option<v1::CommonAnswer> {
        let references: Vec<ReferenceAnswer> = groups
            .iter()
            .map(|(_, reference, _)| ReferenceAnswer::read(reference))
            .collect();
        let groups = groups.iter().zip(&references);
        common_answer(groups.map(|((prompt, _, group), reference)| (*prompt, reference, &**group)))
    }

    #[test]
    fn the_common_answer_is_counted_over_different_prompts() {
        let found = common(&[
            (
                "a",
                "12",
                vec![completion_with("So 6 + 6 = 12.", Some("12"), true); 2],
            ),
            (
                "b",
                "7",
                vec![
                    completion_with("12!", Some("12"), false),
                    completion_with("7", Some("7"), true),
                ],
            ),
            ("c", "9", vec![completion_with("\"12\".", None, false); 2]),
            // A repeated prompt is counted only once.
            ("c", "9", vec![completion_with("9", Some("9"), false); 2]),
            (
                "d",
                "1",
                vec![
                    completion_with("3", None, false),
                    completion_with("4", None, false),
                ],
            ),
            (
                "e",
                "1",
                vec![
                    completion_with("5", None, false),
                    completion_with("6", None, false),
                ],
            ),
        ]);
        let found = found.unwrap();
        assert_eq!((&*found.answer, found.prompts), ("12", 5));
        assert!(found.others.is_empty());
        assert!((found.share - (1.0 + 0.5 + 0.5) / 5.0).abs() < 1e-12);
        assert!((found.right - 1.0 / 5.0).abs() < 1e-12);
        assert_eq!(common(&[]), None);
    }

    #[test]
    fn a_few_answers_that_nearly_all_completions_give_are_common_together() {
        let says = |text: &str, correct| vec![completion_with(text, Some(text), correct); 4];
        let asked = |references: [&'static str; 4]| {
            let found = common(&[
                (
                    "a",
                    references[0],
                    says("Billing", references[0] == "Billing"),
                ),
                ("b", references[1], says("sales", references[1] == "Sales")),
                ("c", references[2], says("billing", false)),
                ("d", references[3], says("billing", false)),
            ]);
            let found = found.unwrap();
            assert_eq!(
                (&*found.answer, &*found.others),
                ("Billing", &["sales".to_owned()][..])
            );
            assert_eq!(found.share, 1.0);
            found.right
        };
        assert_eq!(asked(["Billing", "Sales", "Shipping", "Tech"]), 0.5);
        // No completion answered "Sales" for the last two prompts, but it would have been correct.
        assert_eq!(asked(["Billing", "Sales", "Sales", "Sales."]), 1.0);
        assert_eq!(asked(["Tech", "Tech", "Tech", "Tech"]), 0.0);
    }

    fn examples(references: &[&str]) -> Vec<v1::LabelRecord> {
        let all = references.iter().enumerate().map(|(at, reference)| {
            let tally = Tally {
                samples: 2,
                correct: u32::from(at % 2 == 0),
            };
            (ReferenceAnswer::read(reference), tally)
        });
        labels(all)
    }

    #[test]
    fn labels_are_answers_that_problems_share() {
        let told = |references: &[&str]| labels_text(&examples(references));
        assert_eq!(
            told(&["Sales", "Billing", "sales", "Billing"]).unwrap(),
            "Billing 0 of 4, Sales 2 of 4"
        );
        assert!(told(&["yes", "no", "no", "yes"]).is_some());
        assert!(told(&["A", "B", "C", "A", "B", "C"]).is_some());
        assert!(told(&["1", "5", "5", "1"]).is_some());
        // In an addition task, reference answers also repeat, but they must not be treated as class
        // labels.
        let sums: Vec<String> = (0..60).map(|at| (at % 18).to_string()).collect();
        let sums: Vec<&str> = sums.iter().map(|sum| &**sum).collect();
        assert_eq!(told(&sums), None);
        assert_eq!(told(&["Paris", "Rome", "Oslo", "Rome"]), None);
        assert_eq!(told(&["yes"; 9]), None);
    }

    #[test]
    fn calls_are_counted_by_their_functions() {
        let call = |name: &str, value: u8| {
            format!(r#"[{{"name": "{name}", "arguments": {{"a": {value}}}}}]"#)
        };
        let references = [
            call("play", 1),
            call("stop", 2),
            call("play", 3),
            "Who?".to_owned(),
            "Where?".to_owned(),
            call("stop", 4),
        ];
        let references: Vec<&str> = references.iter().map(String::as_str).collect();
        let told = labels_text(&examples(&references)).unwrap();
        assert_eq!(told, "no call 1 of 4, play 2 of 4, stop 0 of 4");
    }

    #[test]
    fn of_many_labels_the_worst_are_named() {
        let record = |at: u32| v1::LabelRecord {
            label: format!("l{at}"),
            completions: 20,
            correct: at,
        };
        let told = labels_text(&(0..15).map(record).collect::<Vec<_>>()).unwrap();
        assert!(told.contains("l11 11 of 20; the other 3 labels"), "{told}");
        assert!(!told.contains("l12"), "{told}");
    }
}
