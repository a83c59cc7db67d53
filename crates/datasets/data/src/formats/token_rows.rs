//! Joins the rows of a table that has one token in each row, with its tag and the number of its
//! sentence. Each sentence becomes a row like those of a CoNLL file.

use super::{conll::is_tag, field_names::normalize_name};
use crate::{
    DataError,
    looks::mostly,
    rows::{RawRow, Row, Rows, text},
};

/// Number of rows that are examined to detect this layout.
const SAMPLE: usize = 500;
const TOKEN_NAMES: [&str; 6] = ["word", "words", "token", "tokens", "text", "form"];

/// The names of the columns.
struct Layout {
    sentence: String,
    token: String,
    tag: String,
}

fn cell(row: &Row, name: &str) -> String {
    row.get(name).and_then(text).unwrap_or_default()
}

impl Layout {
    fn detect(rows: &[Row]) -> Option<Self> {
        let first = rows.first()?;
        let tag = first.keys().rfind(|name| has_tags(rows, name))?;
        let token = first.keys().find(|name| has_tokens(rows, name))?;

        // The column of sentences has priority over one of documents.
        let ids = first.keys().filter(|name| has_sentence_ids(rows, name));
        let sentence = ids.min_by_key(|name| !normalize_name(name).contains("sent"))?;
        Some(Self {
            sentence: sentence.clone(),
            token: token.clone(),
            tag: tag.clone(),
        })
    }
}

fn cells(rows: &[Row], name: &str) -> Vec<String> {
    rows.iter().map(|row| cell(row, name)).collect()
}

fn has_tags(rows: &[Row], name: &str) -> bool {
    let tags = cells(rows, name);
    tags.iter().all(|tag| tag.is_empty() || is_tag(tag))
        && tags.iter().any(|tag| tag == "O")
        && tags.iter().any(|tag| tag.len() > 2)
}

fn has_tokens(rows: &[Row], name: &str) -> bool {
    TOKEN_NAMES.contains(&&*normalize_name(name))
        && mostly(&cells(rows, name), |token| !token.contains(' '))
}

fn has_sentence_ids(rows: &[Row], name: &str) -> bool {
    let normalized = normalize_name(name);
    if !normalized.contains("sent") && !normalized.ends_with("id") {
        return false;
    }

    let mut runs = cells(rows, name);
    runs.retain(|cell| !cell.is_empty());
    runs.dedup();
    runs.len() > 1 && 2 * runs.len() <= rows.len()
}

/// Joins the rows of each sentence if the table has this layout, and else returns them unchanged.
pub(crate) fn rows(mut rows: Rows) -> Result<Rows, DataError> {
    let first: Vec<RawRow> = rows.by_ref().take(SAMPLE).collect::<Result<_, _>>()?;
    let parsed = first.iter().filter_map(|row| row.clone().parse().1.ok());
    let layout = Layout::detect(&parsed.collect::<Vec<_>>());
    let all = first.into_iter().map(Ok).chain(rows);
    let Some(layout) = layout else {
        return Ok(Box::new(all));
    };
    let mut all = all.map(|row| row.map(RawRow::parse)).peekable();
    Ok(Box::new(std::iter::from_fn(move || {
        let (number, first) = match all.next()? {
            Ok((number, Ok(row))) => (number, row),
            Ok((number, bad)) => return Some(Ok(RawRow::ready(number, bad))),
            Err(error) => return Some(Err(error)),
        };
        // The number may be given only in a sentence's first row.
        let own = [cell(&first, &layout.sentence), String::new()];
        let mut sentence = vec![first];
        while let Some(Ok((_, Ok(row)))) = all.next_if(
            |next| matches!(next, Ok((_, Ok(row))) if own.contains(&cell(row, &layout.sentence))),
        ) {
            sentence.push(row);
        }
        let column = |name: &str| sentence.iter().map(|row| cell(row, name)).collect();
        let row = Row::from_iter([
            ("tokens".to_owned(), column(&layout.token)),
            ("ner_tags".to_owned(), column(&layout.tag)),
        ]);
        Some(Ok(RawRow::ready(number, Ok(row))))
    })))
}

#[cfg(test)]
mod tests {
    use crate::formats::testing::first_rows_of;

    #[test]
    fn the_tokens_of_a_sentence_are_one_row() {
        let expected = r#"[{"tokens":["In","Bern"],"ner_tags":["O","B-LOC"]},{"tokens":["So","far"],"ner_tags":["O","O"]}]"#;
        for text in [
            "Sentence #,Word,POS,Tag\nSentence: 1,In,IN,O\n,Bern,NN,B-LOC\nSentence: 2,So,RB,O\n,far,RB,O\n",
            "sentence_id,words,labels\n0,In,O\n0,Bern,B-LOC\n1,So,O\n1,far,O\n",
        ] {
            assert_eq!(
                first_rows_of(&[("a.csv", text)], "a.csv").unwrap(),
                expected
            );
        }
    }
}
