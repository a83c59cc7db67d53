//! Extracts the number or formula that a sentence concludes with.

use std::borrow::Cow;

use regex::Captures;

use super::{
    find::{AnswerExtractor, LONGEST, is_denied, until_end},
    formula, numerals,
    question::answering_clause,
    read::{ParsedAnswer, compound},
    rules::{
        ANSWER_BEFORE_EXPLANATION, CONCLUSION_IN_CAUSAL_CLAUSE, CONCLUSION_WORD,
        JUSTIFICATION_AFTER_NUMBER, LATER_RESULT, LEADING_QUANTITY_PARTS, MAIN_CLAUSE_AFTER_CAUSE,
        NUMBER_AFTER_EQUALS, NUMBERED_LIST_ITEM, PARENTHETICAL_REMARK, SENTENCE_END,
        SINGLE_LETTER_VARIABLE,
    },
    text,
};
use crate::{
    math::parse::is_function,
    number,
    pattern::{captured, patterns},
};

patterns! {
    /// Matches a number, a time or a fraction in digits.
    /// Example: `1,250.50`.
    NUMBER_WITH_SEPARATORS = r"\d[\d.,:/]*";

    /// Matches a slash that starts the unit of a rate.
    /// Example: `/year`.
    LEADING_PER_UNIT = r"^/\pL";

    /// Matches the LaTeX commands that are a value without digits.
    /// Example: `\infty`.
    INFINITY_OR_EMPTY_SET = r"\\(?:infty|emptyset)";
}

/// Removes parenthetical remarks from a text if the reference answer is a number, as in `5 apples
/// (7 - 2 = 5)` or `10 (red) + 5 (blue)`. Parentheses count as a remark if they follow a word, or
/// contain a word or an equation.
pub(super) fn without_asides<'t>(text: &'t str, reference: &ParsedAnswer) -> Cow<'t, str> {
    if !reference.is_plain_number() {
        return Cow::Borrowed(text);
    }
    let is_word =
        |word: &str| word.len() > 1 && !is_function(word) && word.chars().all(char::is_alphabetic);
    PARENTHETICAL_REMARK.replace_all(text, |found: &Captures<'_>| {
        let explains = is_word(&found[1])
            || found[2].contains('=')
            || found[2].split(|c: char| !c.is_alphabetic()).any(is_word);
        found[if explains { 1 } else { 0 }].to_owned()
    })
}

impl AnswerExtractor<'_> {
    /// Extracts the last formula or number of a text.
    pub(super) fn last_number(&mut self, text: &str) -> Option<ParsedAnswer> {
        let text = captured(&ANSWER_BEFORE_EXPLANATION, text).unwrap_or(text);
        let line = text
            .lines()
            .rev()
            .map(without_number)
            .find(|line| has_mathematics(line))?;
        let line = text::plain(text::tail(line, LONGEST));
        let sentence = last_own_sentence(&line, self.question)?;
        let sentence = without_asides(sentence, self.reference);
        let sentence = numerals::in_digits(&sentence);

        // A list bullet is not a minus sign.
        let statement = without_justification(&sentence)
            .trim_start()
            .trim_start_matches("- ");
        if let Some(result) = calculated(statement, self.reference) {
            return Some(ParsedAnswer::read(result, true, self.fuel));
        }

        let mut clause = captured(&MAIN_CLAUSE_AFTER_CAUSE, statement).unwrap_or(statement);
        let is_single_value = self.reference.clock.is_some() || self.reference.is_plain_number();
        if is_single_value && let Some(question) = self.question {
            clause = answering_clause(clause, question, count_numbers);
        }

        let mut start = last_formula(clause, self.question)?;
        // `1 hour and 30 minutes` is a single answer.
        if let Some(parts) = LEADING_QUANTITY_PARTS.find(clause.get(..start)?)
            && compound(clause.get(parts.start()..)?).is_some()
        {
            start = parts.start();
        }
        let rest = clause.get(start..)?;
        let answer = until_end(rest, formula::length(rest, true));
        Some(ParsedAnswer::read(answer, true, self.fuel))
    }
}

fn has_mathematics(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_digit() || c == '$' || c == '\\')
        && text.contains(char::is_alphanumeric)
}

fn count_numbers(clause: &str) -> usize {
    NUMBER_WITH_SEPARATORS.find_iter(clause).count()
}

/// Returns the last sentence with mathematics that isn't copied from the question.
fn last_own_sentence<'t>(line: &'t str, question: Option<&str>) -> Option<&'t str> {
    let question = question.map(text::key).unwrap_or_default();
    let mut last = None;
    for sentence in SENTENCE_END.split(line) {
        if !has_mathematics(sentence) {
            continue;
        }
        let is_copied =
            text::words(sentence, false).len() > 3 && question.contains(&text::key(sentence));
        if !is_copied {
            last = Some(sentence);
        }
    }
    last
}

/// Removes the reason that follows a number, unless the reason has the conclusion.
fn without_justification(sentence: &str) -> &str {
    if let Some(found) = JUSTIFICATION_AFTER_NUMBER.captures(sentence)
        && let Some(reason) = found.get(1)
        && !CONCLUSION_IN_CAUSAL_CLAUSE.is_match(reason.as_str())
    {
        return sentence.split_at(reason.start()).0;
    }
    sentence
}

/// Returns the result of the calculation in a line, such as 20 % for `90 minutes / 450 minutes *
/// 100 % = 20 % of her time`. Returns `None` if the left side has a variable, or if the line goes
/// on to conclude another number.
pub(super) fn calculated<'a>(line: &'a str, reference: &ParsedAnswer) -> Option<&'a str> {
    if !reference.is_plain_number() {
        return None;
    }
    let (work, result) = line.rsplit_once('=')?;
    let work = numerals::times(&work.rsplit('=').next()?.replace(" x ", " * "));
    let value = NUMBER_AFTER_EQUALS.captures(result)?.get(1)?;
    let after = result.get(value.end()..)?;
    let between = after.split_once(|c: char| c.is_ascii_digit());
    let concludes = between.is_some_and(|(between, _)| CONCLUSION_WORD.is_match(between));
    // `$18,000/year` means 18,000.
    let per = LEADING_PER_UNIT.is_match(after);
    let end = if per { 0 } else { until_end(after, 0).len() };
    let is_final_result = text::has_digit(&work)
        && !SINGLE_LETTER_VARIABLE.is_match(&work)
        && !concludes
        && !LATER_RESULT.is_match(after);
    if !is_final_result {
        return None;
    }
    result.get(value.start()..value.end() + end)
}

/// Strips the list numbering from a line such as `2. Add them` or `Step 2: add them`.
pub(super) fn without_number(line: &str) -> &str {
    captured(&NUMBERED_LIST_ITEM, line).unwrap_or(line)
}

/// Returns the offset of the line's last formula that contains a digit or is between dollar signs.
/// A number that is repeated from the question is skipped if it follows a newly computed number.
/// For example, `5 boxes of 6 balls` gives the 5 if the question mentions 6.
fn last_formula(line: &str, question: Option<&str>) -> Option<usize> {
    let question = question.unwrap_or_default();
    let mut known = number::all(question);
    let in_digits = numerals::spelled(text::tail(question, LONGEST));
    known.extend(number::all(&in_digits));
    let mut last = None;
    // `new` is the end offset of the last number that doesn't occur in the question.
    let mut new = None;
    let mut at = 0;
    let mut inside_word = false;
    while let Some(c) = line.get(at..).and_then(|rest| rest.chars().next()) {
        let (before, rest) = line.split_at(at);
        if formula::begins_unit(before, rest) {
            break;
        }
        let skipped = c.is_whitespace() || "∴→⇒".contains(c);
        let length = if inside_word && !c.is_ascii_digit() || skipped {
            0
        } else {
            formula::length(rest, true)
        };
        let taken = rest.get(..length)?;
        let says = text::has_digit(taken) || INFINITY_OR_EMPTY_SET.is_match(taken);
        if (says || formula::environment(taken).is_some()) && !is_denied(line, at) {
            let is_known = !taken.contains('=') && number::are_among(taken, &known);
            let remainder = new.and_then(|new| line.get(new..at));
            if !is_known || remainder.is_none_or(|remainder| CONCLUSION_WORD.is_match(remainder)) {
                last = Some(at);
                new = (!is_known).then_some(at + length);
            }
        }
        at += length.max(c.len_utf8());
        inside_word = length == 0 && c.is_alphabetic();
    }
    last
}
