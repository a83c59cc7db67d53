//! Reads the answer in a text: tries the candidates in order until one parses.

use super::{
    expr::Expr,
    extract::{Candidate, Extraction, Source},
    fuel::Fuel,
    parse::{ParseError, parse},
};

#[derive(Debug, Default)]
pub(super) struct Extracted {
    /// The expression tree of the first candidate answer that parses. If none parses, the first
    /// candidate's parse error.
    pub(super) tree: Option<Result<Expr, ParseError>>,
    /// The first candidate verbatim, which is used for exact string matching.
    pub(super) text: Option<String>,
    /// The text of the candidate that parsed, or else of the first candidate.
    pub(super) extracted: Option<String>,
}

/// Extracts and parses the answer of a text. If the work budget runs out, returns what was found so
/// far.
pub(super) fn read(text: &str, how: &Extraction, fuel: &mut Fuel) -> Extracted {
    let source = Source::new(text);
    let priorities = how.priorities().into_iter();
    let mut answer = Extracted::default();
    for find in priorities.flat_map(|priority| source.candidates(how, priority)) {
        let parts = find.parts.iter().map(|(text, _)| text.trim());
        let written = parts.collect::<Vec<&str>>().join(" and ");
        if answer.text.is_none() && !written.is_empty() {
            answer.text = Some(written.clone());
        }
        let tree = tree(&find, fuel);
        if tree.is_ok() {
            answer.tree = Some(tree);
            answer.extracted = Some(written);
            return answer;
        }
        let is_out = matches!(tree, Err(ParseError::OutOfFuel(_)));
        answer.tree.get_or_insert(tree);
        if how.first_only || is_out {
            break;
        }
    }
    answer.extracted.clone_from(&answer.text);
    answer
}

/// Parses a candidate answer. Several values, as in `$1$ and $2$`, become a set. If a later value
/// doesn't parse, only the first value is used.
fn tree(find: &Candidate<'_>, fuel: &mut Fuel) -> Result<Expr, ParseError> {
    let mut trees = find.parts.iter().map(|(text, percent)| {
        if let Some(at) = unbalanced(text) {
            let message = "unmatched brace".to_owned();
            return Err(ParseError::Malformed { at, message });
        }
        let tree = parse(text, find.syntax, find.repairs, fuel)?;
        if *percent {
            return Ok(Expr::Percent(Box::new(tree)));
        }
        Ok(tree)
    });
    let first = trees.next().ok_or(ParseError::Empty)??;
    let rest = trees.collect::<Result<Vec<Expr>, ParseError>>();
    let Some(rest) = rest.ok().filter(|rest| !rest.is_empty()) else {
        return Ok(first);
    };
    let all = std::iter::once(first).chain(rest);
    let items = all.flat_map(|tree| match tree {
        Expr::Set(items) => items,
        other => vec![other],
    });
    Ok(Expr::Set(items.collect()))
}

/// Returns the character offset of an unmatched brace. Such an answer is rejected, because it may
/// be truncated.
fn unbalanced(text: &str) -> Option<usize> {
    let mut open = Vec::new();
    let mut escaped = false;
    for (at, char) in text.chars().enumerate() {
        match char {
            '{' if !escaped => open.push(at),
            '}' if !escaped && open.pop().is_none() => return Some(at),
            _ => {}
        }
        escaped = char == '\\' && !escaped;
    }
    open.pop()
}
