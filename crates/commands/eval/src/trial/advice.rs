//! Recommends the single most helpful config change, based on the initial policy's completions.

use std::sync::Arc;

use serde::Serialize;
use serde_json::json;
use tina_config::RunConfig;
use tina_data::{Prompt, PromptTemplate, looks::mostly};
use tina_detect::{
    TargetKind,
    instruction::{self, are_questions, subject},
};
use tina_results::{
    advice::notes::{SOLVED, percent},
    questions,
};
use tina_reward::Verifier;

/// The threshold for advice. A defect such as truncation justifies a config change if it affects at
/// least this fraction of completions. Training is viable if at least this fraction of groups has a
/// nonzero advantage.
pub(super) const MANY: f64 = 0.3;
/// Beyond this group size, a larger model helps more than additional completions per prompt.
const LARGEST_GROUP: u32 = 32;
/// The number of SFT examples per label that a model needs to learn a classification task.
const EXAMPLES_OF_LABEL: u64 = 10;

/// A recommended config change or other action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Advice {
    /// The config key to change, or `None` if no change is needed or none would help.
    pub key: Option<&'static str>,
    /// The key's new value in TOML, or `None` if it depends on the user's data or machine.
    pub value: Option<String>,
    /// The reason for the advice and what to do.
    pub reason: String,
}

/// Properties of the dataset's reference answers that determine whether SFT on them would help.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ReferenceProfile {
    pub(super) kind: TargetKind,
    /// Whether the dataset's inputs state the task ("What is 2+2?"). Inputs that don't, such as a
    /// review to classify, need an added instruction.
    pub(super) are_asked_for: bool,
    /// Whether the reference answers include worked solutions.
    pub(super) have_solutions: bool,
}

/// Measurements of the policy before training. Fractions are over all completions.
#[derive(Clone, Debug)]
pub(super) struct TrialMetrics {
    pub(super) accuracy: f64,
    /// The fraction of completions that are both incorrect and truncated.
    pub(super) truncated: f64,
    pub(super) unreadable: f64,
    /// The fraction of groups with a nonzero advantage. `signal_if_doubled` is the same fraction
    /// for groups that are twice as large.
    pub(super) signal: f64,
    pub(super) signal_if_doubled: f64,
    /// The length of the longest reference answer, in tokens.
    pub(super) longest_reference: u32,
    pub(super) references: ReferenceProfile,
    pub(super) verifier: Option<Verifier>,
    /// Whether the model is too small to benefit from step-by-step reasoning.
    pub(super) is_small: bool,
}

impl ReferenceProfile {
    pub(super) fn from_prompts(prompts: &[Arc<Prompt>]) -> Self {
        let has_solution = |prompt: &Arc<Prompt>| {
            let mut marks = ["####", "\\boxed"].into_iter();
            marks.any(|mark| prompt.reference.text().contains(mark))
        };
        let is_missing = |prompt: &Arc<Prompt>| prompt.reference.text().trim().is_empty();
        let texts: Vec<&str> = prompts.iter().map(|prompt| &*prompt.text).collect();
        let questions = questions(&texts);
        let references = questions.iter().zip(prompts);
        let references: Vec<_> = references
            .map(|(text, prompt)| (&**text, &prompt.reference))
            .collect();
        let are_asked_for = are_questions(questions.iter().map(|text| &**text));
        Self {
            are_asked_for,
            kind: match TargetKind::from_short_answers(&references, are_asked_for) {
                // Without reference answers, a reward program scores the completions.
                _ if mostly(prompts, is_missing) => TargetKind::CheckerData,
                kind => kind,
            },
            have_solutions: mostly(prompts, has_solution),
        }
    }

    /// Whether SFT on the reference answers would teach the task. If the task requires reasoning
    /// and only final answers are given, SFT just teaches the model to guess.
    fn suits_sft(&self) -> bool {
        self.kind.suits_sft() || self.have_solutions
    }
}

impl Advice {
    pub(super) fn change(
        key: &'static str,
        value: impl Into<Option<String>>,
        reason: String,
    ) -> Self {
        Self {
            key: Some(key),
            value: value.into(),
            reason,
        }
    }

    pub(super) fn fine(reason: &str) -> Self {
        Self {
            key: None,
            value: None,
            reason: format!("nothing has to change: {reason}"),
        }
    }
}

/// Returns the first advice that applies, checking the most helpful kinds first.
pub(super) fn advise(config: &RunConfig, found: &TrialMetrics) -> Advice {
    if let Some(advice) = advise_on_answers(config, found) {
        return advice;
    }
    if found.signal >= MANY {
        return Advice::fine("enough groups have a nonzero advantage for RL to make progress");
    }

    if found.truncated >= MANY {
        let value = (2 * config.max_tokens()).to_string();
        let cut_off = percent(found.truncated);
        let reason = format!(
            "{cut_off} of the completions are truncated before reaching a \
            correct answer"
        );
        return Advice::change("sampling.max_tokens", value, reason);
    }

    let group = config.algorithm.completions_per_prompt;
    if found.signal_if_doubled >= found.signal + 0.1 && group < LARGEST_GROUP {
        let reason = format!(
            "with twice as many completions per prompt, about {} of the groups have a nonzero \
             advantage instead of {}. Steps take twice as long",
            percent(found.signal_if_doubled),
            percent(found.signal)
        );
        let value = (2 * group).to_string();
        return Advice::change("algorithm.completions_per_prompt", value, reason);
    }

    let reason = "the model almost never samples a correct answer, so nearly all groups have zero \
        advantage. Use a larger model or easier examples (data.source)";
    Advice::change("model.source", None, reason.to_owned())
}

/// Returns advice for three cases: the model already solves the task, the reference answers exceed
/// the token limit, or the model doesn't know the answer format.
fn advise_on_answers(config: &RunConfig, found: &TrialMetrics) -> Option<Advice> {
    let (right, longest) = (percent(found.accuracy), found.longest_reference);
    if found.accuracy >= SOLVED {
        let reason = format!(
            "accuracy is already {right}, so there is little left to learn. Use harder examples"
        );
        return Some(Advice::change("data.source", None, reason));
    }

    let is_rarely_correct = found.accuracy < 0.5;
    let learns_from_them = is_rarely_correct && found.references.suits_sft();
    // The comparison is `>=` because the stop token needs one more position.
    if longest >= config.max_tokens() && (learns_from_them || !found.references.have_solutions) {
        let reason = format!(
            "reference answers have up to {longest} tokens, so the longest would be \
                truncated"
        );
        let value = (2 * longest).to_string();
        return Some(Advice::change("sampling.max_tokens", value, reason));
    }
    if learns_from_them {
        return Some(advise_on_sft(config, found));
    }

    let is_unclear = found.unreadable >= MANY || is_rarely_correct;
    if !is_unclear || has_instruction(config, found.verifier) {
        return None;
    }

    let reason = format!(
        "{}, and the prompt doesn't specify the answer format",
        low_accuracy_text(found)
    );
    let template = &config.data.prompt_template;
    // A JSON string is also a valid TOML string, including its escaped line breaks.
    let instruction = PromptTemplate::escaped(&instruction(config, found));
    let value = json!(format!("{template}\n{instruction}")).to_string();
    Some(Advice::change("data.prompt_template", value, reason))
}

fn low_accuracy_text(found: &TrialMetrics) -> String {
    match found.accuracy {
        0.0 => "no completion is correct".to_owned(),
        right => format!("accuracy is only {}", percent(right)),
    }
}

/// Advises on a model with low accuracy whose dataset has reference answers suitable for SFT.
fn advise_on_sft(config: &RunConfig, found: &TrialMetrics) -> Advice {
    if config.has_sft() {
        return Advice::fine(
            "the run starts with SFT on the reference answers (sft.steps), which teaches the \
             answer format",
        );
    }
    let mut reason = format!(
        "{}, and RL only reinforces what the model already samples. Start with SFT on the \
         dataset's reference answers, which teaches labels, extraction and wording, but not \
         reasoning",
        low_accuracy_text(found)
    );
    let labels = match &found.references.kind {
        TargetKind::Label(labels) => labels.len() as u64,
        _ => 0,
    };
    let enough = (EXAMPLES_OF_LABEL * labels).div_ceil(config.algorithm.prompts_per_step.into());
    let most = match config.run.steps {
        0 => enough, // The run length comes from data.epochs.
        steps => steps,
    };
    if enough > most {
        reason += &format!(". {labels} labels need about {enough} SFT steps: raise run.steps, too");
    }
    let value = config.suggested_sft_steps().max(enough.min(most));
    Advice::change("sft.steps", value.to_string(), reason)
}

/// Whether the prompt tells the model how to answer. If the verifier only accepts boxed answers,
/// the prompt must mention the box.
fn has_instruction(config: &RunConfig, judge: Option<Verifier>) -> bool {
    let own = config.data.sources.iter();
    let own = own.filter_map(|source| source.prompt_template.as_deref());
    let mut all = own
        .chain([&*config.data.prompt_template])
        .chain(config.data.system_prompt.as_deref());
    match judge {
        Some(Verifier::Boxed) => all.any(|text| text.contains("boxed")),
        _ => all.any(|text| text.trim() != "{question}"),
    }
}

fn instruction(config: &RunConfig, found: &TrialMetrics) -> String {
    let subject = if found.references.are_asked_for {
        None
    } else {
        subject(&config.data.answer_field)
    };
    match &found.references.kind {
        _ if found.verifier == Some(Verifier::Boxed) => "Put the answer into \\boxed{}.".to_owned(),
        TargetKind::CheckerData => "Give only the answer.".to_owned(),
        kind => instruction::instruction(kind, subject.as_deref(), !found.is_small),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tina_reward::ReferenceAnswer;

    use super::*;

    fn prompt(text: &str, reference: &str) -> Arc<Prompt> {
        Arc::new(Prompt {
            traces: tina_data::Traces::default(),
            source: None,
            is_benchmark: false,
            id: text.to_owned(),
            text: text.to_owned(),
            tokens: Vec::new(),
            reference: ReferenceAnswer::read(reference),
            grammar: String::new(),
            row: None,
            input: String::new(),
        })
    }

    #[test]
    fn reference_answers_are_classified_by_whether_sft_helps() {
        let all = |one: &dyn Fn(usize) -> (String, String)| {
            let examples = (0..40).map(one);
            let examples = examples.map(|(text, reference)| prompt(&text, &reference));
            ReferenceProfile::from_prompts(&examples.collect::<Vec<_>>())
        };
        let labels = |given: &ReferenceProfile| match &given.kind {
            TargetKind::Label(labels) => labels.len(),
            _ => 0,
        };
        let colours = ["red", "green", "blue"];
        let colours = all(&|i| (format!("Which one, {i}?"), colours[i % 3].to_owned()));
        assert!(labels(&colours) == 3 && colours.suits_sft());
        let stars = all(&|i| (format!("Film {i} was good."), (1 + i % 4).to_string()));
        assert_eq!(labels(&stars), 4);
        let digits = all(&|i| (format!("What is {i} - {}?", i - i % 8), (i % 8).to_string()));
        assert!(digits.kind == TargetKind::Number && !digits.suits_sft());
        let totals = all(&|i| (format!("Tea 2.5\nTotal: 1{i}.5 EUR"), format!("€1{i}.5")));
        assert!(totals.kind == TargetKind::Extract && totals.suits_sft());
        let commands = all(&|i| (format!("Delete file {i}"), format!("rm -- file-{i}.txt")));
        assert!(commands.kind == TargetKind::Words && commands.suits_sft());
        let queries = all(&|i| {
            (
                format!("Rows above {i}"),
                format!("SELECT * FROM t WHERE a > {i}"),
            )
        });
        assert!(queries.kind == TargetKind::Words);
        let roots = all(&|i| (format!("Solve x^2 = {i}."), format!("\\pm\\sqrt{{{i}}}")));
        assert!(roots.kind == TargetKind::Formula && !roots.suits_sft());
        let solved = all(&|i| (format!("{i} and 1?"), format!("{i} + 1\n#### {}", i + 1)));
        assert!(solved.have_solutions && solved.suits_sft());
        let unknown = all(&|i| (format!("Write poem {i}."), String::new()));
        assert!(!unknown.suits_sft());
    }

    fn given(kind: TargetKind) -> ReferenceProfile {
        ReferenceProfile {
            kind,
            are_asked_for: true,
            have_solutions: false,
        }
    }

    #[test]
    fn the_first_applicable_advice_is_given() {
        let config = |more: &str| {
            let text = format!(
                "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[[reward]]\nkind = \"accuracy\"\n[sampling]\n\
                 max_tokens = 24\n[data]\nsource = \"p.jsonl\"\nanswer_field = \"total_amount\"\n{more}"
            );
            tina_run::open::parse_config(&text, "t.toml", Path::new("/"), &[]).expect("valid")
        };
        let (plain, told) = (
            config(""),
            config("prompt_template = \"{question} Be short.\""),
        );
        let found = TrialMetrics {
            accuracy: 0.1,
            truncated: 0.6,
            unreadable: 0.1,
            signal: 0.2,
            signal_if_doubled: 0.35,
            longest_reference: 6,
            references: given(TargetKind::Number),
            verifier: Some(Verifier::General),
            is_small: true,
        };
        let with = |change: &dyn Fn(&mut TrialMetrics)| {
            let mut found = found.clone();
            change(&mut found);
            found
        };
        let of = |kind: TargetKind| with(&|f| f.references = given(kind.clone()));
        let template = r#""{question}\nAnswer with a number only.""#;
        let labels = TargetKind::Label((0..77).map(|label| label.to_string()).collect());
        let boxed = with(&|f| (f.unreadable, f.verifier) = (0.9, Some(Verifier::Boxed)));
        let boxes = r#""{question} Be short.\nPut the answer into \\boxed{{}}.""#;
        for (config, found, key, value) in [
            (&told, boxed, "data.prompt_template", boxes),
            (&plain, found.clone(), "data.prompt_template", template),
            (&told, found.clone(), "sampling.max_tokens", "48"),
            (&plain, of(TargetKind::Extract), "sft.steps", "20"),
            (&told, of(TargetKind::Words), "sft.steps", "20"),
            (&told, of(labels), "sft.steps", "97"),
            (
                &told,
                with(&|f| f.longest_reference = 30),
                "sampling.max_tokens",
                "60",
            ),
            (&plain, with(&|f| f.accuracy = 0.95), "data.source", ""),
            (&told, with(&|f| f.signal = 0.5), "", ""),
            (
                &told,
                with(&|f| f.truncated = 0.0),
                "algorithm.completions_per_prompt",
                "16",
            ),
            (
                &told,
                with(&|f| (f.truncated, f.signal_if_doubled) = (0.0, 0.25)),
                "model.source",
                "",
            ),
        ] {
            let advice = advise(config, &found);
            let given = (advice.key.unwrap_or_default(), advice.value.as_deref());
            assert_eq!(
                given,
                (key, Some(value).filter(|value| !value.is_empty())),
                "{advice:?}"
            );
        }
    }
}
