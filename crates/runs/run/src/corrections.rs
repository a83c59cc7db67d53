//! Decides which rows of a run's corrections file are in effect, since a later row may replace an
//! earlier one.

use std::{
    collections::HashMap,
    fs::{self, File},
    io,
    path::Path,
};

use serde_json::{Value, json};

use crate::folder::CORRECTIONS_FILE;

/// The file that is locked during an edit, since several servers may serve one run. The corrections
/// file itself can't be locked, because an edit may replace it.
const EDIT_LOCK: &str = ".corrections.lock";

/// Keeps other processes from editing the corrections file at `path`, until the result is dropped.
pub fn lock_corrections(path: &Path) -> io::Result<File> {
    let file = File::create(path.with_file_name(EDIT_LOCK))?;
    file.lock()?;
    Ok(file)
}

/// What a row of the corrections file says about one input.
#[derive(Clone, Debug)]
pub struct Verdict {
    pub input: String,
    pub answer: String,
    /// Whether the user gave `answer` as the correct one, instead of rating it lower.
    pub is_correct: bool,
}

/// Returns, for each row, the index of the row that is in effect in its place, which is its own
/// index unless it has been replaced. A later row replaces an earlier one for the same input if
/// both have the same answer or both give a correct answer. Invalid rows are `None`, and replace
/// nothing.
pub fn rows_in_effect(rows: &[Option<Verdict>]) -> Vec<usize> {
    let mut successors: Vec<usize> = (0..rows.len()).collect();
    let mut by_input: HashMap<&str, Vec<(usize, &Verdict)>> = HashMap::new();
    for (index, new) in rows.iter().enumerate() {
        let Some(new) = new else { continue };
        let earlier = by_input.entry(&new.input).or_default();
        let is_replaced = |(_, old): &mut (usize, &Verdict)| {
            old.answer == new.answer || old.is_correct && new.is_correct
        };
        for (replaced, _) in earlier.extract_if(.., is_replaced) {
            successors[replaced] = index;
        }
        earlier.push((index, new));
    }
    // A successor comes later in the file, so going backwards follows each chain to its end.
    for index in (0..rows.len()).rev() {
        successors[index] = successors[successors[index]];
    }
    successors
}

/// Counts the corrections of a run that no later row replaces. This compares the rows as they are
/// written, so it needs no model. Invalid rows count, so that the user gets to see them.
pub fn count_corrections(run_dir: &Path) -> usize {
    let bytes = fs::read(run_dir.join(CORRECTIONS_FILE)).unwrap_or_default();
    let lines = bytes.split(|byte| *byte == b'\n');
    let rows: Vec<Option<Verdict>> = lines
        .filter(|line| line.contains(&b'{'))
        .map(verdict)
        .collect();
    let in_effect = rows_in_effect(&rows).into_iter().enumerate();
    in_effect
        .filter(|(own, effective)| own == effective)
        .count()
}

fn verdict(line: &[u8]) -> Option<Verdict> {
    let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
    let row: Value = serde_json::from_slice(line).ok()?;
    let answer = row.get("answer").or_else(|| row.get("rated"))?;
    let input = ["question", "messages", "prompt", "tools"].map(|field| &row[field]);
    Some(Verdict {
        input: json!(input).to_string(),
        answer: answer
            .as_str()
            .map_or_else(|| answer.to_string(), |text| text.trim().to_owned()),
        is_correct: row.get("answer").is_some() || row["reward"].as_f64() == Some(1.0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: [&str; 7] = [
        r#"{"question": "q", "answer": "a"}"#,
        r#"{"question": "q", "rated": "b", "reward": 0}"#,
        r#"{"question": "other", "answer": "a"}"#,
        r#"{"question": "q", "answer": "c"}"#,
        r#"{"question": "#,
        r#"{"question": "q", "rated": "d", "reward": 0}"#,
        r#"{"question": "q", "answer": "b"}"#,
    ];

    #[test]
    fn a_correct_answer_replaces_earlier_ones_and_its_own_rating() {
        let rows = ROWS.map(|row| verdict(row.as_bytes()));
        assert_eq!(rows_in_effect(&rows), [6, 6, 2, 6, 4, 5, 6]);

        let folder = tempfile::tempdir().unwrap();
        assert_eq!(count_corrections(folder.path()), 0);
        fs::write(folder.path().join(CORRECTIONS_FILE), ROWS.join("\r\n\n")).unwrap();
        assert_eq!(count_corrections(folder.path()), 4);
    }
}
