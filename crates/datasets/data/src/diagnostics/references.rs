//! Reports how the reference answers parse, and whether the configured verifiers can use them.

use std::collections::{BTreeMap, HashMap};

use rayon::prelude::*;
use serde::Serialize;
use tina_config::RunConfig;
use tina_reward::{
    CommaStyle, ReferenceAnswer, Reward, Verifier,
    calls::{display_reference, reference_function_names},
};

use crate::{Dataset, RewardScope, dataset::set::StoredReference};

/// Statistics about the reference answers of a dataset.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReferenceReport {
    /// The count and the first example of each kind of answer.
    pub kinds: BTreeMap<String, ReferenceKind>,
    /// Number of reference answers that some reward with non-zero weight can't use, such as a
    /// non-numeric answer for a numeric reward.
    pub unjudged: usize,
    pub first_unjudged: Option<UnverifiableReference>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ReferenceKind {
    pub count: usize,
    /// The first answer of this kind, shortened for display.
    pub example: String,
}

/// A reference answer that a reward's verifier can't use, so that no completion for the example can
/// be scored.
#[derive(Clone, Debug, Serialize)]
pub struct UnverifiableReference {
    pub problem: String,
    pub reference: String,
    pub reward: String,
    pub reason: String,
    pub help: &'static str,
}

impl ReferenceReport {
    /// Analyzes the reference answers of the training set, and of the held-out set if
    /// `with_held_out` is true.
    pub fn new(config: &RunConfig, data: &Dataset, with_held_out: bool) -> Self {
        Self::from_texts(config, data.references(with_held_out))
    }

    /// Builds the report. Each distinct answer is parsed only once, because large datasets often
    /// have few distinct answers.
    fn from_texts<'a>(
        config: &RunConfig,
        references: impl Iterator<Item = StoredReference<'a>>,
    ) -> Self {
        let scopes: Vec<RewardScope> = config
            .reward
            .iter()
            .map(|reward| RewardScope::new(config, reward))
            .collect();
        let distinct = distinct_references(references, &scopes);
        let analyses: Vec<Analysis> = distinct
            .par_iter()
            .map(|group| analyze(group.first, &config.reward, &scopes))
            .collect();

        let mut report = Self::default();
        for (group, analysis) in distinct.iter().zip(analyses) {
            let kind = report
                .kinds
                .entry(analysis.kind)
                .or_insert_with(|| ReferenceKind {
                    count: 0,
                    example: shortened(&display_reference(group.first.text)),
                });
            kind.count += group.count;
            if let Some(unverifiable) = analysis.unverifiable {
                report.unjudged += group.count;
                report.first_unjudged.get_or_insert(unverifiable);
            }
        }
        report
    }

    /// Returns an error message if more than 10% of the reference answers can't be verified,
    /// because the run would get too little reward signal.
    pub fn error_message(&self) -> Option<String> {
        let all: usize = self.kinds.values().map(|kind| kind.count).sum();
        let first = self.first_unjudged.as_ref()?;
        (10 * self.unjudged > all).then(|| {
            format!(
                "reward {:?} can't verify {} of {all} reference answers; the first is in example {}, \
                 {:?}: {}; {}",
                first.reward, self.unjudged, first.problem, first.reference, first.reason, first.help
            )
        })
    }
}

/// Everything that the analysis of a reference answer depends on.
#[derive(PartialEq, Eq, Hash)]
struct ReferenceKey<'a> {
    text: &'a str,
    has_decimal_comma: bool,
    /// For each reward, whether it applies to the example.
    in_scope: Vec<bool>,
}

/// The reference answers that have the same [`ReferenceKey`].
struct ReferenceGroup<'a> {
    first: StoredReference<'a>,
    count: usize,
}

struct Analysis {
    kind: String,
    /// This names the first reward with non-zero weight whose verifier can't use the answer.
    unverifiable: Option<UnverifiableReference>,
}

/// Groups equal reference answers, in order of first appearance.
fn distinct_references<'a>(
    references: impl Iterator<Item = StoredReference<'a>>,
    scopes: &[RewardScope],
) -> Vec<ReferenceGroup<'a>> {
    let mut indices = HashMap::new();
    let mut groups: Vec<ReferenceGroup<'a>> = Vec::new();
    for stored in references {
        // Some examples have no reference answer.
        if stored.text.is_empty() {
            continue;
        }

        let key = ReferenceKey {
            text: stored.text,
            has_decimal_comma: stored.comma == CommaStyle::Decimal,
            in_scope: scopes
                .iter()
                .map(|scope| scope.contains(stored.example_id, stored.row))
                .collect(),
        };
        let index = *indices.entry(key).or_insert(groups.len());
        match groups.get_mut(index) {
            Some(group) => group.count += 1,
            None => groups.push(ReferenceGroup {
                first: stored,
                count: 1,
            }),
        }
    }
    groups
}

fn analyze(stored: StoredReference<'_>, rewards: &[Reward], scopes: &[RewardScope]) -> Analysis {
    let reference = ReferenceAnswer::read_with(stored.text, stored.comma);
    let kind = match reference_function_names(reference.text()) {
        Some(_) => "call".to_owned(),
        None => reference.kind().to_string(),
    };

    let mut unverifiable = None;
    for (reward, scope) in rewards.iter().zip(scopes) {
        if reward.weight != 0.0
            && scope.contains(stored.example_id, stored.row)
            && let Some(verifier) = reward.kind.rule().verifier()
            && let Some(reason) = verifier.unscorable_reason(&reference)
        {
            let reason = reason.to_string();
            unverifiable = Some(UnverifiableReference {
                problem: stored.example_id.to_owned(),
                reference: shortened(stored.text),
                reward: reward.name.clone(),
                reason,
                help: help(verifier),
            });
            break;
        }
    }
    Analysis { kind, unverifiable }
}

/// Suggests a config change for reference answers that this verifier can't use.
fn help(verifier: Verifier) -> &'static str {
    match verifier {
        Verifier::Numeric => {
            "reward.kind = \"accuracy\" also handles non-numeric answers, or data.answer = \"number\" skips them"
        }
        Verifier::MathVerify | Verifier::Paper | Verifier::Reversed => {
            "this verifier expects LaTeX between dollar signs: set data.answer_template = \"${answer}$\""
        }
        // The tool call verifier accepts any reference answer. Plain text means that no call is
        // expected.
        Verifier::ToolCalls => "",
        Verifier::Task(_) => "the answer has no text after its reasoning; check data.answer_field",
        Verifier::General | Verifier::Boxed => {
            "set data.answer_field to a field with only the final answer, or set data.answer = \"parseable\" \
             to skip answers that don't parse; for free text, set data.task = \"text\""
        }
    }
}

fn shortened(reference: &str) -> String {
    match reference.char_indices().nth(60) {
        Some((end, _)) => format!("{}…", reference.get(..end).unwrap_or_default()),
        None => reference.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn references(reward: &str, answers: &[&str]) -> ReferenceReport {
        let text = format!(
            "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[data]\nsource = \"p.jsonl\"\n[[reward]]\n{reward}"
        );
        let config =
            RunConfig::parse(&text, "t.toml", Path::new("."), &[], crate::check).expect("valid");
        let numbers: Vec<String> = (0..answers.len()).map(|at| at.to_string()).collect();
        let references = numbers.iter().zip(answers);
        let references = references.map(|(number, reference)| StoredReference {
            example_id: number,
            text: reference,
            comma: CommaStyle::Unknown,
            row: "",
        });
        ReferenceReport::from_texts(&config, references)
    }

    #[test]
    fn reference_answers_are_counted_by_kind_and_an_unsuitable_reward_is_rejected() {
        let answers = ["7", "3\\sqrt{13}", "#### 1,250", "Evelyn", "C", "(1, 2)"];
        let all = references("kind = \"accuracy\"", &answers);
        assert_eq!(all.kinds["number"].count, 2);
        assert_eq!(all.kinds["expression"].example, "3\\sqrt{13}");
        assert!(all.error_message().is_none());
        let numeric = references("kind = \"numeric\"", &answers);
        assert_eq!(numeric.unjudged, 4);
        let complaint = numeric.error_message().expect("refused");
        for words in ["\"numeric\"", "4 of 6", "example 1", "\"accuracy\""] {
            assert!(complaint.contains(words), "{complaint}");
        }
        let solution =
            "First we add the ones, and then we add the tens, and so we have the sum at last.";
        let complaint = references("kind = \"accuracy\"", &[solution]).error_message();
        assert!(complaint.expect("refused").contains("data.answer_field"));
        let paper = references("kind = \"accuracy\"\ncompat = \"tina\"", &["\\text{none}"]);
        assert!(
            paper
                .error_message()
                .is_none_or(|text| text.contains("answer_template"))
        );
        // A reward with weight 0 doesn't have to support the reference answers.
        let both = "kind = \"accuracy\"\n[[reward]]\nkind = \"numeric\"\nweight = 0";
        assert!(references(both, &answers).error_message().is_none());
    }
}
