//! A short answer: a number, a formula, a span of the input, a choice or a tool call. The answer
//! verifier decides whether it is correct.

use serde_json::Value;

use crate::task::{NO_LABEL, RawTarget, TargetError, Task};

pub(crate) struct Answer;

impl Task for Answer {
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        // SQuAD 2.0 marks an unanswerable question with an empty list. An empty cell, in contrast,
        // is more likely to be unlabelled.
        let answers = raw.value.get("text").unwrap_or(&raw.value);
        if answers.as_array().is_some_and(Vec::is_empty) {
            return Ok(vec![NO_LABEL.to_owned()]);
        }
        match (&raw.texts[..], &raw.value) {
            ([], Value::Object(_)) => Err(TargetError::UnexpectedRecord),
            ([], _) => Err(TargetError::NotText),
            (texts, _) => Ok(texts.to_vec()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::task::testing::raw;

    #[test]
    fn an_empty_list_is_unanswerable_and_an_empty_cell_is_an_error() {
        let write = |value| Answer.write_target(&raw("", value));
        assert_eq!(
            write(json!({"text": [], "answer_start": []})).unwrap(),
            ["none"]
        );
        assert!(write(json!("")).is_err());
    }
}
