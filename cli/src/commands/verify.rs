//! `tina verify`: runs the math answer verifier on JSON lines.

use std::{io::BufRead as _, path::PathBuf};

use rayon::prelude::*;
use serde_json::{Value, json};
use tina_data::Text;
use tina_reply::ParsedReply;
use tina_reward::{Verifier, task::TaskName};

use super::init::task_name;
use crate::{Failure, lines};

/// The maximum number of input lines that are verified in one parallel batch.
const BATCH: usize = 1024;

/// Check whether completions match their reference answers
///
/// Reads JSON lines {"reference": ..., "completion": ...}.
/// Prints one line per input line, in the same order: {"verdict": true, false or null (unscored),
/// "reference" (how the reference answer was parsed), "answer" (extracted from the completion),
/// "reason"}. If the line has a "question", text that was merely copied from it doesn't count as an
/// answer. For an invalid line, it prints {"line", "error"}, and fails at the end. Other fields are
/// ignored.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Reproduce a published verifier: the Tina paper's accuracy reward (only LaTeX, boxed answers
    /// first), or math-verify with default settings
    #[arg(long, value_enum)]
    compat: Option<Compat>,
    /// Compare as this task of docs/tasks.md does, such as labels or rewrite
    #[arg(long, value_name = "TASK", value_parser = task_name, conflicts_with = "compat")]
    task: Option<TaskName>,
    /// File to read [default: standard input]
    input: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Compat {
    Tina,
    MathVerify,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let judge = match args.compat {
        None => args.task.map_or(Verifier::General, Verifier::for_task),
        Some(Compat::Tina) => Verifier::Paper,
        Some(Compat::MathVerify) => Verifier::MathVerify,
    };
    let mut input = lines::open(args.input.as_deref())?;
    let mut count = 0;
    let mut unread = Vec::new();
    loop {
        let lines = batch(&mut input)?;
        if lines.is_empty() {
            break;
        }
        let replies: Vec<Option<Value>> = lines
            .par_iter()
            .enumerate()
            .map(|(index, line)| reply(judge, count + index + 1, line))
            .collect();
        count += lines.len();
        let mut text = String::new();
        for reply in replies.into_iter().flatten() {
            unread.extend(reply.get("line").cloned());
            text += &format!("{reply}\n");
        }
        crate::output::write(&text)?;
    }
    match unread.first() {
        None => Ok(()),
        Some(first) => Err(format!(
            "{} of {count} lines could not be read; the first is line {first}",
            unread.len()
        )
        .into()),
    }
}

/// Reads the next input line, plus any further lines that are already buffered. Not waiting for a
/// full batch lets a caller write one line and get its result immediately. Returns an empty list at
/// the end of the input.
fn batch(input: &mut Text) -> std::io::Result<Vec<Vec<u8>>> {
    let mut lines = Vec::new();
    while lines.is_empty() || (lines.len() < BATCH && input.buffer().contains(&b'\n')) {
        let mut line = Vec::new();
        if input.read_until(b'\n', &mut line)? == 0 {
            break;
        }
        lines.push(line);
    }
    Ok(lines)
}

/// Returns the verifier's result or a parse error as JSON, or `None` for a blank line.
fn reply(judge: Verifier, number: usize, line: &[u8]) -> Option<Value> {
    let judged = || {
        let Some(line) = lines::Line::read(line)? else {
            return Ok(None);
        };
        let (reference, completion) = (line.reference()?, line.completion()?);
        let question = line.text("question")?.unwrap_or_default();
        let verification = judge.verify(
            &reference,
            &ParsedReply::without_template(&completion, &question),
        );
        Ok(Some(json!({
            "verdict": verification.outcome.is_correct(),
            "reference": reference.kind().to_string(),
            "answer": verification.answer,
            "reason": verification.outcome.reason(),
        })))
    };
    judged().unwrap_or_else(|error: lines::LineError| {
        Some(json!({"line": number, "error": error.to_string()}))
    })
}

#[cfg(test)]
mod tests {
    use tina_data::utf8;

    use super::*;

    fn replied(line: &str) -> serde_json::Value {
        serde_json::to_value(reply(Verifier::General, 7, line.as_bytes())).unwrap()
    }

    #[test]
    fn an_input_line_is_verified_against_its_reference_answer() {
        let judged =
            replied(r#"{"id": 1, "reference": "\\frac{1}{2}", "completion": "\\boxed{0.5}"}"#);
        assert_eq!(judged["verdict"], true);
        assert_eq!(judged["reference"], "number");
        assert_eq!(judged["answer"], "0.5");
        assert_eq!(judged["reason"], serde_json::Value::Null);
        let judged = replied(r#"{"reference": 2, "completion": "I do not know."}"#);
        assert_eq!(judged["verdict"], false);
        assert_eq!(judged["reason"], "no answer found");
        let copied =
            r#"{"reference": 42, "completion": "\\boxed{17+25}", "question": "What is 17 + 25?"}"#;
        assert_eq!(replied(copied)["verdict"], false);
    }

    #[test]
    fn a_bad_line_is_named_and_an_empty_one_passed_over() {
        let unread = replied(r#"{"reference": "1"}"#);
        assert_eq!(unread["line"], 7);
        assert!(unread["error"].as_str().unwrap().contains("completion"));
        assert_eq!(replied(" \n"), serde_json::Value::Null);
    }

    #[test]
    fn buffered_lines_are_read_as_one_batch() {
        let mut input = utf8("a\nb\nc".as_bytes()).unwrap();
        assert_eq!(batch(&mut input).unwrap(), [b"a\n", b"b\n"]);
        assert_eq!(batch(&mut input).unwrap(), [b"c"]);
        assert!(batch(&mut input).unwrap().is_empty());
    }
}
