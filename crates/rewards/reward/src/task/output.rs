//! The answer in a completion, and the text normalization that all tasks share.

use serde_json::Value;
use tina_reply::{ParsedReply, ThinkBlock, tags::reasoning_tag};
use tina_verifier::ReferenceAnswer;
use unicode_normalization_alignments::UnicodeNormalization as _;

/// A model's answer, with what it is measured against.
#[derive(Clone, Debug, Default)]
pub struct Output<'a> {
    /// The answer without the reasoning. It is empty if the reasoning never ends.
    pub text: &'a str,
    /// The correct answers, as [`crate::task::Task::write_target`] wrote them.
    pub references: Vec<&'a str>,
    /// The example's input without the instruction. It is only known for rewritten texts.
    pub input: &'a str,
    /// Whether the run's verifier accepted the answer.
    pub is_correct: bool,
}

impl<'a> Output<'a> {
    /// Pairs a completion with its reference answers, and leaves out the reasoning of both.
    pub fn new(reply: &ParsedReply<'a>, reference: &'a ReferenceAnswer) -> Self {
        let references: Vec<&str> = reference
            .each()
            .iter()
            .map(|one| ThinkBlock::strip(one.text()).trim())
            .collect();
        // Tags that the reference answer has outside its think block are part of the task.
        let text = if references.iter().any(|text| reasoning_tag().is_match(text)) {
            reply.after_think_block().trim()
        } else {
            final_answer(reply)
        };
        Self {
            text,
            references,
            ..Self::default()
        }
    }
}

fn final_answer<'a>(reply: &ParsedReply<'a>) -> &'a str {
    reply.answer().unwrap_or_default().trim()
}

/// Composes accents and collapses whitespace. Case, accents and punctuation are kept.
pub(crate) fn normalize(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ").nfc().map(|(letter, _)| letter).collect()
}

/// Converts a string, number or boolean to text.
pub(crate) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.trim().to_owned()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Returns the first JSON object or list in a text, such as one in a code fence.
pub(crate) fn find_json(text: &str) -> Option<Value> {
    let start = text.find(['{', '['])?;
    let mut values = serde_json::Deserializer::from_str(&text[start..]).into_iter();
    values.next()?.ok()
}

/// Writes JSON on one line with a space after each comma and colon, as models know it from Python.
pub(crate) fn write_json(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let entry = |(name, value): (&String, _)| {
                format!("{}: {}", Value::from(&**name), write_json(value))
            };
            format!(
                "{{{}}}",
                fields.iter().map(entry).collect::<Vec<_>>().join(", ")
            )
        }
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(write_json).collect::<Vec<_>>().join(", ")
        ),
        scalar => scalar.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_that_the_reference_answer_has_are_measured() {
        for target in ["He wrote [think] here.", "<thought>Hello</thought> Bye"] {
            let reference = ReferenceAnswer::read(target);
            let completion = format!("<think>Hm.</think>{target}");
            let output = Output::new(&ParsedReply::without_prompt(&completion), &reference);
            assert_eq!((output.text, output.references), (target, vec![target]));
        }
    }

    #[test]
    fn reasoning_that_never_ends_has_no_answer() {
        let answer = |text, prompt| final_answer(&ParsedReply::without_template(text, prompt));
        assert_eq!(answer("<think>a</think> b ", ""), "b");
        assert_eq!(answer("<think>so b", ""), "");
        assert_eq!(answer("so b", "Why?<think>\n"), "");
        assert_eq!(answer("b", "<think>\n\n</think>\n"), "b");
    }
}
