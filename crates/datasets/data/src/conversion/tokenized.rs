//! Reads rows that are already tokenized (`data.tokenized`). They have `input_ids` and optionally
//! `labels`, as in `transformers`.

use std::ops::Range;

use serde_json::Value;

use crate::{SftExample, rows::Row};

/// The label of a token that isn't trained on, as in PyTorch's cross-entropy.
const IGNORE_INDEX: i64 = -100;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TokenizedRow {
    pub(crate) tokens: Vec<u32>,
    /// The spans of `tokens` that are trained on. The list is empty for a row without labels.
    targets: Vec<Range<usize>>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenizedRowError {
    #[error("no field \"input_ids\", which data.tokenized needs")]
    NoIds,
    #[error("\"input_ids\" must have one or more token ids, none negative")]
    InvalidIds,
    #[error("{0:?} must be a list of integers")]
    NotIntegers(&'static str),
    #[error("there are {labels} labels for {ids} input_ids")]
    LabelCount { labels: usize, ids: usize },
    #[error(
        "label {position} is {label}, but must be {IGNORE_INDEX} or the token itself, {token}; don't \
         shift the labels"
    )]
    ShiftedLabel {
        position: usize,
        label: i64,
        token: i64,
    },
    #[error("no token after the first has a label, so there is nothing to train on")]
    NoTarget,
}

impl TokenizedRow {
    pub(crate) fn read(row: &Row) -> Result<Self, TokenizedRowError> {
        let ids = integers(row, "input_ids")?;
        let ids = ids.ok_or(TokenizedRowError::NoIds)?;
        let tokens: Result<Vec<u32>, _> = ids.iter().map(|&id| u32::try_from(id)).collect();
        let tokens = tokens.ok().filter(|tokens| !tokens.is_empty());
        let tokens = tokens.ok_or(TokenizedRowError::InvalidIds)?;
        let targets = match integers(row, "labels")? {
            Some(labels) => target_spans(&ids, &labels)?,
            None => Vec::new(),
        };
        Ok(Self { tokens, targets })
    }

    /// Returns the tokens before the first target, or all tokens if the row has no labels.
    pub(crate) fn prompt(&self) -> &[u32] {
        let first = self.targets.first();
        &self.tokens[..first.map_or(self.tokens.len(), |target| target.start)]
    }

    /// Returns the SFT target, or `None` if the row has no labels.
    pub(crate) fn sft_example(&self) -> Option<SftExample> {
        let mut example = SftExample::new(Vec::new());
        let mut position = self.targets.first()?.start;
        for target in &self.targets {
            if position < target.start {
                let context = self.tokens[position..target.start].to_vec();
                example.masked.push((example.tokens.len(), context));
            }
            example.tokens.extend(&self.tokens[target.clone()]);
            position = target.end;
        }
        Some(example)
    }
}

fn integers(row: &Row, name: &'static str) -> Result<Option<Vec<i64>>, TokenizedRowError> {
    let Some(value) = row.get(name).filter(|value| !value.is_null()) else {
        return Ok(None);
    };
    let items = value.as_array();
    let numbers = items.and_then(|items| items.iter().map(Value::as_i64).collect());
    numbers
        .map(Some)
        .ok_or(TokenizedRowError::NotIntegers(name))
}

/// Finds the runs of labelled tokens. The first token is never a target, because there is no token
/// to predict it from.
fn target_spans(ids: &[i64], labels: &[i64]) -> Result<Vec<Range<usize>>, TokenizedRowError> {
    if labels.len() != ids.len() {
        return Err(TokenizedRowError::LabelCount {
            labels: labels.len(),
            ids: ids.len(),
        });
    }
    let mut spans: Vec<Range<usize>> = Vec::new();
    for at in (1..ids.len()).filter(|&at| labels[at] != IGNORE_INDEX) {
        if labels[at] != ids[at] {
            return Err(TokenizedRowError::ShiftedLabel {
                position: at,
                label: labels[at],
                token: ids[at],
            });
        }
        match spans.last_mut() {
            Some(span) if span.end == at => span.end += 1,
            _ => spans.push(at..at + 1),
        }
    }
    if spans.is_empty() {
        return Err(TokenizedRowError::NoTarget);
    }
    Ok(spans)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<TokenizedRow, TokenizedRowError> {
        TokenizedRow::read(&serde_json::from_str(text).unwrap())
    }

    #[test]
    fn labels_split_a_row_into_prompt_targets_and_masked_tokens() {
        let text = r#"{"input_ids": [1, 2, 3, 4, 5, 6, 7, 8],
                       "labels": [-100, -100, 3, 4, -100, -100, 7, -100]}"#;
        let row = read(text).unwrap();
        assert_eq!(row.prompt(), [1, 2]);
        let example = row.sft_example().unwrap();
        assert_eq!(example.tokens, [3, 4, 7]);
        assert_eq!(example.masked, [(2, vec![5, 6])]);

        let whole = read(r#"{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}"#).unwrap();
        assert_eq!(whole.prompt(), [1]);
        assert_eq!(whole.sft_example().unwrap().tokens, [2, 3]);

        let prompt = read(r#"{"input_ids": [1, 2, 3]}"#).unwrap();
        assert_eq!(prompt.prompt(), [1, 2, 3]);
        assert!(prompt.sft_example().is_none());
    }

    #[test]
    fn an_invalid_row_is_described() {
        for (row, expected) in [
            (r#"{"text": "a"}"#, "no field"),
            (r#"{"input_ids": []}"#, "one or more"),
            (r#"{"input_ids": [1, -2]}"#, "none negative"),
            (r#"{"input_ids": "1 2"}"#, "list of integers"),
            (r#"{"input_ids": [1, 2], "labels": [2]}"#, "1 labels for 2"),
            (
                r#"{"input_ids": [1, 2, 3], "labels": [2, 3, -100]}"#,
                "don't shift",
            ),
            (
                r#"{"input_ids": [1, 2], "labels": [1, -100]}"#,
                "nothing to train on",
            ),
        ] {
            let error = read(row).unwrap_err().to_string();
            assert!(error.contains(expected), "{row}: {error}");
        }
    }
}
