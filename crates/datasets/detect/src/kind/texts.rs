//! Recognizes targets that are longer texts.

use tina_reward::{
    ReferenceAnswer, ReferenceAnswerKind,
    task::{Errors, RawTarget, SUMMARIES, is_named, word_count},
};

use super::{Target, TargetKind, most_of};

/// The number of words from which an answer counts as worked out.
const WORKED_WORDS: usize = 8;
/// Unrelated sentences of one language differ in about three quarters of their characters.
const MAX_ERROR_RATE: f64 = 0.5;
/// Edit distances take quadratic time, so only this many rows and characters are compared to
/// recognize the task.
const COMPARED_ROWS: usize = 100;
const COMPARED_CHARACTERS: usize = 300;
/// The number of words from which an answer with a full stop counts as a sentence.
const SENTENCE_WORDS: usize = 3;
/// The number of words above which an answer is too long to be compared exactly.
const MAX_ANSWER_WORDS: usize = 12;

/// Whether a target works its way to a boxed result.
fn is_worked(raw: &RawTarget) -> bool {
    let Some(text) = raw.texts.first() else {
        return false;
    };
    let has_steps = raw.reasoning.is_some() || text.split_whitespace().count() >= WORKED_WORDS;
    has_steps && text.contains("\\boxed")
}

pub(super) fn reasoning(_: &str, sample: &[RawTarget]) -> Option<Target> {
    most_of(sample, is_worked).then(|| {
        Target::new(
            TargetKind::Reasoning,
            "the answers show their reasoning, and end in a boxed result",
        )
    })
}

pub(super) fn rewrite(_: &str, sample: &[RawTarget]) -> Option<Target> {
    let start = |text: &str| {
        text.to_lowercase()
            .chars()
            .take(COMPARED_CHARACTERS)
            .collect::<String>()
    };
    let is_similar = |raw: &RawTarget| {
        let Some(target) = raw.texts.first() else {
            return false;
        };
        // The input may begin with its own instruction, as in "Fix the grammar: ...".
        let inputs = [
            Some(&*raw.input),
            raw.input.split_once(": ").map(|(_, text)| text),
        ];
        let is_near = |input: &str| {
            Errors::in_characters(&start(input), &[&start(target)]).rate() <= MAX_ERROR_RATE
        };
        let is_sentence = target.split_whitespace().count() >= SENTENCE_WORDS || !target.is_ascii();
        let is_much_shorter =
            2 * target.len() < raw.input.len() && raw.input.len() > COMPARED_CHARACTERS;
        is_sentence && !is_much_shorter && inputs.into_iter().flatten().any(is_near)
    };
    most_of(&sample[..sample.len().min(COMPARED_ROWS)], is_similar).then(|| {
        Target::new(
            TargetKind::Rewrite,
            "each answer is an edited copy of its input",
        )
    })
}

pub(super) fn text(name: &str, sample: &[RawTarget]) -> Option<Target> {
    let texts: Vec<&String> = sample.iter().filter_map(|raw| raw.texts.first()).collect();
    let is_long = |text: &&&String| match ReferenceAnswer::read(text).kind() {
        ReferenceAnswerKind::Unparsable(_) => word_count(text) > SENTENCE_WORDS,
        // The verifier takes a text without spaces for one word, however long it is.
        ReferenceAnswerKind::Text => word_count(text) > MAX_ANSWER_WORDS,
        _ => false,
    };
    let is_sentence = |text: &&String| {
        let has_words = text
            .split_whitespace()
            .filter(|word| word.contains(char::is_alphabetic))
            .count()
            >= SENTENCE_WORDS;
        text.ends_with('。') || (has_words && text.trim_end().ends_with(['.', '!', '?']))
    };
    if 10 * texts.iter().filter(is_long).count() > texts.len() {
        Some(Target::new(
            TargetKind::Text,
            "many answers are too long to be either right or wrong",
        ))
    } else if 2 * texts.iter().copied().filter(is_sentence).count() > texts.len() {
        Some(Target::new(TargetKind::Text, "the answers are sentences"))
    } else {
        let is_text = is_named(name, &SUMMARIES)
            || is_named(name, &["translation", "headline", "title", "reply"]);
        is_text.then(|| {
            Target::new(
                TargetKind::Text,
                &format!("the answer's column is called {name:?}"),
            )
        })
    }
}
