//! Compares an extracted answer with the reference answer.

use num_traits::{One, Signed};

use super::{datetime::Clock, layout::same_parts, nouns, read::ParsedAnswer, rules, text};
use crate::{
    math::{
        equal::{CompareError, Comparison, equal, shape, try_any},
        expr::{Expr, Function, Relation},
        fuel::Fuel,
        measure::Unit,
    },
    number::{self, BigRational},
    pattern::patterns,
};

const COMPARISON: Comparison = Comparison {
    float_rounding: 6,
    set_relation: true,
};

patterns! {
    /// Captures the letter that starts a choice in a multiple-choice question.
    /// Example: `(B) 12`.
    CHOICE_MARKER = r"(?:^|[\s({~])\(?([A-J])[).:](?:\s|\}|\\|~)*";
}

/// Returns whether an answer matches the reference answer. An error means that the comparison was
/// inconclusive.
pub(super) fn same(
    reference: &ParsedAnswer,
    answer: &ParsedAnswer,
    question: Option<&str>,
    fuel: &mut Fuel,
) -> Result<bool, CompareError> {
    if let Some(language) = reference.language {
        return Ok(language.words(&reference.written) == language.words(&answer.written));
    }
    if !reference.key.is_empty() && reference.key == answer.key {
        return Ok(true);
    }

    let listed = reference.written.contains(',') || reference.written.contains(" and ");
    let ordered =
        listed && question.is_some_and(|queried| rules::ORDERING_REQUEST.is_match(queried));
    let sequence = ordered.then(|| as_sequence(reference));
    let reference = sequence.as_ref().unwrap_or(reference);
    if reference.is_laid_out() {
        return Ok(same_parts(&reference.written, &answer.written));
    }

    if let (Some(ours), Some(theirs)) = (reference.letter, answer.letter) {
        return Ok(ours == theirs && fits_initial(reference, ours, answer, question));
    }
    // In a multiple-choice question, one answer may be just the letter (`B`) while the other is the
    // text of that choice (`12`).
    if let Some(letter) = bare_letter(reference).or(bare_letter(answer)) {
        let Some(text) = choice_text(letter, question) else {
            return Ok(false);
        };
        let choice = ParsedAnswer::read(text, false, fuel);
        if bare_letter(reference).is_some() {
            return same(&choice, answer, None, fuel);
        }
        return same(reference, &choice, None, fuel);
    }

    if reference.truth.is_some() {
        return Ok(reference.truth == answer.truth);
    }
    if let Some(date) = &reference.date {
        return Ok(answer.date.as_ref().is_some_and(|other| date.is(other)));
    }
    if let Some(ours) = reference.clock
        && let Some(theirs) = time_of_day(answer)
    {
        return Ok(ours.is(theirs));
    }

    let (Some(ours), Some(theirs)) = (&reference.tree, &answer.tree) else {
        return Ok(reference.tree.is_none() && same_words(reference, answer, ordered));
    };
    if nouns::differ(reference, answer, question) {
        return Ok(false);
    }
    let settled = final_expression(ours, theirs, fuel)?;
    if is_plain(ours) && is_work(settled, answer, question) {
        return Ok(false);
    }
    same_value(reference, ours, answer, settled, fuel)
}

/// Returns a listed reference answer whose items must come in their order.
fn as_sequence(reference: &ParsedAnswer) -> ParsedAnswer {
    ParsedAnswer {
        tree: reference.tree.as_ref().map(point),
        others: reference.others.iter().map(point).collect(),
        ..reference.clone()
    }
}

/// A bare number such as `9` may also be a time of day.
fn time_of_day(answer: &ParsedAnswer) -> Option<Clock> {
    answer
        .clock
        .or_else(|| Clock::read(&format!("{}:00", answer.text)))
}

/// Returns the result of an answer that shows its work: `4x + 2x = 6x` means `6x`.
fn final_expression<'a>(
    reference: &Expr,
    answer: &'a Expr,
    fuel: &mut Fuel,
) -> Result<&'a Expr, CompareError> {
    let result = calculation_result(answer, matches!(reference, Expr::Decimal(_)));
    if let Expr::Relation { sides, operators } = result
        && !matches!(reference, Expr::Relation { .. })
        && let [first, .., last] = &**sides
        && operators.iter().all(|sign| *sign == Relation::Equal)
        && equal(first, last, COMPARISON, fuel)?
    {
        return Ok(last);
    }
    Ok(result)
}

/// Returns the multiple-choice letter if the answer consists of nothing but that letter, such as
/// `(B)`.
fn bare_letter(answer: &ParsedAnswer) -> Option<char> {
    if answer.text.is_empty() {
        answer.letter
    } else {
        None
    }
}

/// Guards against mistaking a name's initial for a multiple-choice letter. `J. Cole` doesn't match
/// `J. Smith`, and it matches `J` only if the question has such a choice.
fn fits_initial(
    reference: &ParsedAnswer,
    letter: char,
    answer: &ParsedAnswer,
    question: Option<&str>,
) -> bool {
    if !reference.has_initial() || choice_text(letter, question).is_some() {
        return true;
    }
    let [stated, wanted] = [answer, reference].map(|side| text::words(&side.text, false).concat());
    if stated.is_empty() {
        return question.is_none();
    }
    stated.contains(&wanted)
}

/// Returns whether two answers have the same value, given their expressions and units.
fn same_value(
    reference: &ParsedAnswer,
    ours: &Expr,
    answer: &ParsedAnswer,
    theirs: &Expr,
    fuel: &mut Fuel,
) -> Result<bool, CompareError> {
    let mut is = |ours: &Expr, theirs: &Expr| equal(ours, theirs, COMPARISON, fuel);
    if let (Some(ours), Some(theirs)) = (modulus(ours), modulus(theirs))
        && !is(ours, theirs)?
    {
        return Ok(false);
    }
    let [wanted, named] = [reference, answer].map(|side| {
        let found = rules::CURRENCY.captures(&side.written)?;
        found.iter().skip(1).position(|name| name.is_some())
    });
    if wanted != named && wanted.and(named).is_some() {
        return Ok(false);
    }
    // A decimal without a unit may be dollars, so 0.46 matches 46 cents.
    let dollars = match ours {
        Expr::Decimal(_) => Unit::read("$"),
        _ => None,
    };
    let factor = match (reference.unit.as_ref().or(dollars.as_ref()), &answer.unit) {
        (Some(ours), Some(unit)) => match unit.conversion_factor(ours) {
            None if reference.unit.is_some() && wanted.and(named).is_none() => return Ok(false),
            factor => factor,
        },
        _ => None,
    };
    if let Some(factor) = factor.filter(|factor| !factor.is_one()) {
        let scaled = Expr::Product(vec![theirs.clone(), Expr::Number(factor)]);
        let same = is(ours, &scaled)?;
        if same || reference.unit.is_some() {
            return Ok(same);
        }
    }
    let (ours, theirs) = match (ours, theirs) {
        (Expr::Matrix(_), Expr::Delimited { .. }) => (&point(ours), theirs),
        pair => pair,
    };
    // Commas are ambiguous: `119,120,121` is one number or three, and `2,5` is two numbers or a
    // decimal. Any interpretation that matches is accepted.
    let references = reference.others.iter().map(|ours| (ours, theirs));
    let answers = answer.others.iter().map(|theirs| (ours, theirs));
    let readings = std::iter::once((ours, theirs))
        .chain(references)
        .chain(answers);
    try_any(readings, |(ours, theirs)| is(ours, theirs))
}

/// Returns the text of a choice in a multiple-choice question, such as `12` for B in `(B) 12 (C)
/// 14`.
fn choice_text(letter: char, question: Option<&str>) -> Option<&str> {
    let question = question?;
    let choices = CHOICE_MARKER.captures_iter(question);
    let mut choices = choices.skip_while(|found| !found[1].starts_with(letter));
    let (_, remainder) = question.split_at(choices.next()?.get(0)?.end());
    let next = choices.next();
    let text = next.and_then(|next| remainder.split(&next[0]).next());
    Some(text.unwrap_or(remainder).trim())
}

/// Converts a row vector, a column vector or an unordered list into an ordered tuple.
fn point(answer: &Expr) -> Expr {
    match answer {
        Expr::Set(items) => Expr::point(items.clone()),
        Expr::Matrix(rows) if rows.len() == 1 || rows.iter().all(|row| row.len() == 1) => {
            Expr::point(rows.concat())
        }
        other => other.clone(),
    }
}

/// Returns the modulus of an answer, such as 5 for `2 (mod 5)` or `x = 2 (mod 5)`.
fn modulus(answer: &Expr) -> Option<&Expr> {
    match answer {
        Expr::Call(Function::Mod, items) => items.get(1),
        Expr::Relation { sides: items, .. } | Expr::Set(items) => modulus(items.last()?),
        _ => None,
    }
}

/// Returns the result of a calculation: 42 for `17 + 25 = 42`, and 3.14 for `\pi \approx 3.14` if
/// the reference answer is a decimal.
fn calculation_result(answer: &Expr, decimal: bool) -> &Expr {
    let Expr::Relation { sides, operators } = answer else {
        return answer;
    };
    let equates = |o: &Relation| *o == Relation::Equal || decimal && *o == Relation::Approximate;
    if !operators.iter().all(equates) || !sides.iter().all(shape::is_constant) {
        return answer;
    }
    let result = sides.iter().rev().find(|side| is_plain(side));
    result.unwrap_or(answer)
}

/// Returns whether the expression is a number literal, possibly with a sign or a percent sign.
pub(super) fn is_plain(answer: &Expr) -> bool {
    match answer {
        Expr::Number(_) | Expr::Decimal(_) => true,
        Expr::Negated(inner) | Expr::Percent(inner) => is_plain(inner),
        _ => false,
    }
}

/// Returns whether an answer is an unevaluated calculation, such as `17 + 25`, rather than a
/// result. An answer counts as unevaluated if it is copied from the question, or is arithmetic on
/// numbers that all occur in the question. If the question is unknown, any arithmetic on numbers
/// counts.
fn is_work(tree: &Expr, answer: &ParsedAnswer, question: Option<&str>) -> bool {
    if is_plain(tree) {
        return false;
    }
    let copies = |queried: &str| answer.key.len() > 1 && text::key(queried).contains(&answer.key);
    if question.is_some_and(copies) {
        return true;
    }
    let known = question.map(number::all);
    let is_known = |value: &BigRational| {
        let is = |number: &BigRational| number.abs() == value.abs();
        known.as_ref().is_none_or(|known| known.iter().any(is))
    };
    let is_more = |node: &Expr| match node {
        Expr::Number(value) => !value.is_integer() || !is_known(value),
        Expr::Decimal(value) => !is_known(value),
        Expr::Negated(_) | Expr::Sum(_) | Expr::Product(_) | Expr::Quotient(..) => false,
        _ => true,
    };
    !shape::any(tree, &is_more)
}

/// Returns whether two text answers match, ignoring spaces. Unless `ordered` is set, items joined
/// by "and" and the letters of several choices may be in any order.
fn same_words(reference: &ParsedAnswer, answer: &ParsedAnswer, ordered: bool) -> bool {
    let parts = |answer: &ParsedAnswer| -> Vec<String> {
        let words = text::words(&answer.text, reference.signs);
        let parts = words.split(|word| word == "and").map(<[_]>::concat);
        if !reference.has_choices() {
            return parts.collect();
        }
        let letters: String = parts.collect();
        letters.chars().map(String::from).collect()
    };
    let (mut ours, mut theirs) = (parts(reference), parts(answer));
    if ours.concat() == theirs.concat() {
        return !ours.concat().is_empty();
    }
    ours.sort();
    theirs.sort();
    !ordered && ours == theirs
}
