//! Answer extraction: locates the final answer in a completion, using the patterns in
//! [`super::rules`].

use std::borrow::Cow;

use serde_json::Value;

use tina_reply::tags::{answer_closing_tag, answer_opening_tag, without_end_of_turn};

use super::{
    datetime::Date,
    figure::{calculated, without_asides},
    formula,
    question::{Labels, answering_clause, in_reference_notation},
    read::ParsedAnswer,
    rules::{
        ANSWER_END, ANSWER_PHRASE, ARITHMETIC_EXPRESSION, BOX_SEPARATOR, CALCULATION_RESULT,
        CODE_FENCE, RETRACTION_WORD, SENTENCE_END, TRAILING_COPULA,
        TRAILING_NEGATION_OR_COMPARISON,
    },
    sentence::last_letter,
    text,
};
use crate::{
    math::extract::boxed::{ClosedBox, boxes},
    math::fuel::Fuel,
    pattern::{captured, patterns},
};

/// The maximum number of characters of a line or sentence that are searched for an answer.
pub(super) const LONGEST: usize = 500;

/// The maximum number of phrases such as "the answer is" that are examined, counting from the end
/// of the completion.
const ANNOUNCED: usize = 4;

patterns! {
    /// Matches the comma before a year, and captures the rest.
    /// Example: `March 5, 2024`.
    COMMA_BEFORE_YEAR = r",( \d{4})\b";
}

/// Returns the content and the end offset of the last closed `\boxed{…}`. Earlier boxes that are
/// joined to it by `and`, `or` or a comma are included. Returns `None` if there is no non-empty
/// box.
pub(super) fn last_box(text: &str) -> Option<(String, usize)> {
    let (mut all, _) = boxes(text);
    while all.len() > 1 && all.last().is_some_and(|last| is_denied(text, last.start)) {
        all.pop();
    }
    let end = all.last()?.inside.end + 1;
    let joined = |[one, next]: &&[ClosedBox; 2]| {
        let between = text.get(one.inside.end + 1..next.start);
        between.is_some_and(|between| BOX_SEPARATOR.is_match(between))
    };
    let others = all.array_windows().rev().take(8).take_while(joined).count();
    let parts = all.iter().skip(all.len() - 1 - others);
    let mut parts: Vec<&str> = parts.map(|part| &text[part.inside.clone()]).collect();
    parts.dedup();
    Some((parts.join(" , "), end))
}

/// Returns whether a negation such as "not" or "more than" precedes the offset `at`.
pub(super) fn is_denied(text: &str, at: usize) -> bool {
    let before = text.get(..at).unwrap_or_default();
    TRAILING_NEGATION_OR_COMPARISON.is_match(text::tail(before, 20).trim_end_matches(['$', ' ']))
}

/// Truncates a text at the first answer terminator ([`ANSWER_END`]) at or after the offset `from`.
pub(super) fn until_end(text: &str, from: usize) -> &str {
    let end = ANSWER_END.find_at(text, from.min(text.len()));
    end.map_or(text, |end| text.get(..end.start()).unwrap_or(text))
}

/// Returns the text after each phrase such as "the answer is", starting with the last phrase.
fn announced_clauses(text: &str) -> Vec<&str> {
    let follows = |found: regex::Match<'_>| {
        let rest = text.get(found.end()..)?;
        let rest = rest.trim_start_matches(|c: char| c.is_whitespace() || "*:=_>".contains(c));
        (!rest.is_empty()).then_some(rest)
    };
    let mut all: Vec<&str> = ANSWER_PHRASE.find_iter(text).filter_map(follows).collect();
    all.reverse();
    all.truncate(ANNOUNCED);
    all
}

/// Returns the content of the last answer markup: `<answer>…</answer>`, `[ANSWER]…[/ANSWER]` or
/// `{"answer": …}`. Returns `None` if another answer is announced after it.
fn marked(text: &str) -> Option<Cow<'_, str>> {
    let mark = answer_opening_tag().find_iter(text).last()?;
    let rest = text.get(mark.end()..)?;
    let end = if mark.as_str().ends_with(['>', ']']) {
        answer_closing_tag()
            .find(rest)
            .map_or(rest.len(), |end| end.start())
    } else {
        let mut values = serde_json::Deserializer::from_str(rest).into_iter();
        match values.next()?.ok()? {
            Value::String(text) => return Some(text.into()),
            _ => values.byte_offset(),
        }
    };
    let (inside, after) = rest.split_at_checked(end)?;
    let inside = inside.trim_start_matches(|c: char| c.is_whitespace() || ":=>".contains(c));
    (!inside.is_empty() && announced_clauses(after).is_empty()).then_some(inside.into())
}

pub(super) struct AnswerExtractor<'a> {
    /// The reference answer, which determines what kind of answer (a number, a letter, text and so
    /// on) is extracted.
    pub(super) reference: &'a ParsedAnswer,
    pub(super) question: Option<&'a str>,
    pub(super) fuel: &'a mut Fuel,
}

impl AnswerExtractor<'_> {
    /// Extracts the answer from a completion. If the whole text, or the content of markup such as
    /// `<answer>`, equals the reference answer, it is returned as is. Otherwise the sentences are
    /// searched for an answer.
    pub(super) fn answer(&mut self, text: &str) -> Option<ParsedAnswer> {
        let (reference, question) = (self.reference, self.question.unwrap_or_default());
        let text = &in_reference_notation(without_end_of_turn(text), reference, question);
        let phrase = reference.phrase.as_ref();
        let pieces = phrase.map(|phrase| text::joined(text, phrase));
        let text = pieces.as_deref().unwrap_or(text);
        let mut rest = text;
        if let Some((content, end)) = last_box(text) {
            let after = text.get(end..).unwrap_or_default();
            if !RETRACTION_WORD.is_match(after) || announced_clauses(after).is_empty() {
                return Some(ParsedAnswer::read(&content, false, self.fuel));
            }
            rest = after;
        } else if let (_, Some(cut)) = boxes(text) {
            // A `\boxed{` without its closing brace was cut off, so its content is not a reliable
            // answer.
            rest = text.get(..cut).unwrap_or_default();
        }
        let marked = marked(rest);
        if let Some(language) = reference.language {
            return self.code(marked.as_deref().unwrap_or(rest), language);
        }
        let whole = rest;
        let rest = marked.as_deref().unwrap_or(rest);
        let mut clauses = announced_clauses(rest);
        if clauses.is_empty() && marked.is_some() && !rest.trim().contains('\n') {
            clauses.push(rest);
        }
        let is_label =
            reference.is_text() && reference.truth.is_none() && reference.letter.is_none();
        if is_label && let Some(labels) = Labels::from_question(question, &reference.text) {
            let stated = clauses
                .iter()
                .filter_map(|part| SENTENCE_END.split(part).next());
            let chosen = stated
                .chain([rest])
                .find_map(|stated| labels.chosen(stated));
            let chosen = chosen.unwrap_or(text::tail(rest, LONGEST));
            return Some(ParsedAnswer::read(chosen, true, self.fuel));
        }
        if self.states_reference(whole) || self.states_reference(rest) {
            return Some(reference.clone());
        }
        if reference.is_laid_out() {
            return self.laid_out(text::tail(rest, 10 * LONGEST), clauses.first().copied());
        }
        let Some(newest) = clauses.first() else {
            return match worked_out(rest, question) {
                Some(result) => Some(ParsedAnswer::read(result, true, self.fuel)),
                None => self.last_answer(rest),
            };
        };
        let corrected = RETRACTION_WORD.find(newest);
        corrected
            .and_then(|found| self.last_answer(newest.get(found.end()..)?))
            .or_else(|| {
                clauses
                    .iter()
                    .find_map(|clause| self.answer_in_clause(clause))
            })
            .or_else(|| self.last_answer(newest))
    }

    /// Returns whether a text is the reference answer verbatim (`Paris`), or ends by stating it
    /// (`The capital is Paris`). The second form is not accepted if the reference answer is a plain
    /// number.
    fn states_reference(&self, text: &str) -> bool {
        let ends = |c: char| c.is_whitespace() || ".!*`$".contains(c);
        let reference = self.reference.written.trim_end_matches(ends).to_lowercase();
        let text = text::restore_spaces(text::tail(text, reference.len() + 40)).to_lowercase();
        let text = text.trim_start().trim_end_matches(ends);
        let before = text.strip_suffix(&*reference);
        let may_follow = reference.len() > 1 && !self.reference.is_plain_number();
        let is_delimited =
            |before: &str| before.is_empty() || may_follow && TRAILING_COPULA.is_match(before);
        !reference.is_empty() && before.is_some_and(is_delimited)
    }

    /// Extracts the answer at the start of a clause, or else the last answer on its line.
    fn answer_in_clause(&mut self, clause: &str) -> Option<ParsedAnswer> {
        let reference = self.reference;
        let line: &str = &without_asides(text::head(clause, LONGEST), reference);
        let short = until_end(line, formula::environment(line).unwrap_or(0));
        let first = short.split(',').next().unwrap_or_default();
        let ends = |_: &[String], after: &[String]| after.is_empty();
        if reference.is_text()
            && let Some(stated) = self.stated_in(&[short, first], ends)
        {
            return Some(stated);
        }
        let answer = ParsedAnswer::read(
            calculated(short, reference).unwrap_or(short),
            true,
            self.fuel,
        );
        if answer.fits(reference) {
            return Some(answer);
        }
        self.last_answer(clause.lines().next()?)
    }

    /// Extracts the last answer of a text: a choice letter, the words of the reference answer, a
    /// formula or a number.
    fn last_answer(&mut self, text: &str) -> Option<ParsedAnswer> {
        let reference = self.reference;
        let text = text::tail(text, 4 * LONGEST);
        if let Some(letter) = reference.letter.and_then(|_| last_letter(text)) {
            return Some(ParsedAnswer::read(letter, true, self.fuel));
        }
        if reference.is_text() || !text::has_digit(&reference.written) {
            let text = CODE_FENCE.replace_all(text, "");
            let mut sentences = SENTENCE_END
                .split(&text)
                .filter(|part| !part.trim().is_empty());
            let first = sentences.next()?;
            let last = sentences.last().unwrap_or(first);
            let stated = self.last_statement(first, last, &text);
            let dates = |clause: &str| usize::from(Date::find(clause).is_some());

            let last = &COMMA_BEFORE_YEAR.replace_all(last, "$1");
            let last = match self.question {
                Some(question) if reference.date.is_some() => {
                    answering_clause(last, question, dates)
                }
                _ => &**last,
            };
            if stated.is_some() || reference.is_text() {
                return stated.or_else(|| Some(ParsedAnswer::read(last, true, self.fuel)));
            }
        }
        self.last_number(text)
    }
}

/// Finds the result of a calculation that the question asks for. For example, if the question is
/// `17 + 25` and the text contains `17 + 25 = 42`, the answer is 42, regardless of what follows.
fn worked_out<'a>(text: &'a str, question: &str) -> Option<&'a str> {
    let queried = ARITHMETIC_EXPRESSION.find(question)?;
    let others = question.replacen(queried.as_str(), "", 1);
    let queried = text::key(queried.as_str());
    let is_queried = |work: &regex::Match<'_>| text::key(work.as_str()) == queried;
    let works = ARITHMETIC_EXPRESSION.find_iter(text).filter(is_queried);
    let after = text.get(works.last()?.end()..)?;
    if text::has_digit(&others) || RETRACTION_WORD.is_match(after) {
        return None;
    }
    captured(&CALCULATION_RESULT, after)
}
