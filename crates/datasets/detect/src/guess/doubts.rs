//! Finds the readings of a table that are nearly as likely as the chosen one. A doubt never changes the
//! choice, but leaves the last word to the user.

use super::{
    MAX_READINGS,
    features::TARGET_NAME,
    profile::{Column, ValueType},
    roles::{RIVAL_MARGIN, Roles},
    targets,
};
use crate::{
    Reading, Request, Unsure, columns::Columns, instruction::are_questions, leaks::CHOICES,
    table::Table,
};

/// Words in the names of columns that answer a question, rather than judge a text.
const ANSWERS: &str = "answer gold golden truth expected result";

/// Returns the readings with the chosen answer and with each of its rivals.
pub(super) fn about_answer(request: &Request, found: &Columns, rivals: &[&Column]) -> Unsure {
    let others = rivals.iter().map(|rival| rival.path.clone());
    let answers = [found.answer_option()].into_iter().chain(others);
    Unsure {
        problem: "can't tell which column has the answer".to_owned(),
        readings: answers
            .take(MAX_READINGS)
            .map(|answer| Reading::with_columns(request, None, &answer))
            .collect(),
    }
}

/// Like [`about_answer`], but a rival text before the input may also be the first part of the question.
pub(super) fn about_roles(
    request: &Request,
    input: &Column,
    found: &Columns,
    rivals: &[&Column],
) -> Unsure {
    let mut unsure = about_answer(request, found, rivals);
    let is_earlier_text =
        |rival: &&&Column| rival.value_type == ValueType::Text && rival.place < input.place;
    if request.question.is_none()
        && let Some(earlier) = rivals.iter().find(is_earlier_text)
    {
        let question = format!("{},{}", earlier.path, input.path);
        unsure
            .readings
            .push(reading(request, &question, &found.answer_option()));
    }
    unsure
}

/// Returns the unused columns that would suit nearly as well as the guessed target.
pub(super) fn rival_answers<'a>(
    roles: &Roles<'a>,
    table: &'a Table,
    found: &Columns,
) -> Vec<&'a Column> {
    let target = roles.targets[0];
    let mut rivals = roles.rivals.clone();
    // Beside questions, a name such as `grade` or `topic` is no proof against one that Tina doesn't know.
    if is_asking(roles.input) && target.name.target_weight() < TARGET_NAME {
        let candidates = targets::candidates(roles.input, &table.columns);
        for candidate in candidates {
            if let [column] = candidate.columns[..]
                && may_answer(column)
                && !column.overlaps(target)
                && !rivals.iter().any(|rival| rival.overlaps(column))
            {
                rivals.push(column);
            }
        }
    }

    // A column that was appended without a name says nothing about itself, even if it looks like row numbers.
    if !roles.input.name.is_generated() && target.name.target_weight() < TARGET_NAME {
        for column in &table.columns {
            if column.name.is_generated()
                && column.place > roles.input.place
                && column.filled > 0.5
                && !column.overlaps(target)
                && !rivals.iter().any(|rival| rival.overlaps(column))
            {
                rivals.push(column);
            }
        }
    }

    // Further layers of tags get a note, and an annotator's decisions select rows.
    let is_layer = |column: &Column| {
        column.value_type == ValueType::Tags && target.value_type == ValueType::Tags
    };
    rivals.retain(|column| !is_layer(column) && !column.has_decisions() && !is_used(column, found));
    rivals
}

/// Doubts a column with a default name, such as `answer`, if another is named as the answer too, and has
/// other values. It may hold a model's replies, beside a `ground_truth`.
pub(crate) fn about_default_fields(
    request: &Request,
    table: &Table,
    found: &Columns,
) -> Option<Unsure> {
    if request.answer.is_some() || found.needs_rl || found.question == found.answer {
        return None;
    }
    let question = table.column(&found.question)?;
    let answer = table.column(&found.answer)?;
    let candidates = targets::candidates(question, &table.columns);
    let singles = candidates
        .iter()
        .filter(|candidate| candidate.columns.len() == 1);
    let own = singles
        .clone()
        .find(|candidate| candidate.columns[0].path == answer.path)?;

    // A worked answer and its result, or a letter and its option, are the same answer.
    let agrees = |other: &Column| {
        other.mostly_with(answer, |one, other| {
            one.contains(other) || other.contains(one)
        }) || found.layout == Some("multiple choice")
    };
    let is_rival = |column: &&Column| {
        column.name.target_weight() >= 0.9 * TARGET_NAME
            && column.name.has(ANSWERS)
            && !column.overlaps(answer)
            && !agrees(column)
    };
    let close = singles.filter(|candidate| candidate.score + RIVAL_MARGIN >= own.score);
    let mut rivals: Vec<&Column> = close
        .map(|candidate| candidate.columns[0])
        .filter(is_rival)
        .collect();
    // A second column of the same name may have corrections, whatever its values look like.
    if rivals.is_empty() {
        let repeated = table.column(&format!("{}_2", answer.path));
        rivals.extend(repeated.filter(|column| column.cells != answer.cells));
    }
    (!rivals.is_empty()).then(|| about_answer(request, found, &rivals))
}

/// Doubts the prompt if another column would do as well as the input, or if a text of unknown meaning
/// is added to a question. Such a text is as often its worked solution.
pub(super) fn about_question(
    request: &Request,
    roles: &Roles<'_>,
    table: &Table,
    found: &Columns,
) -> Option<Unsure> {
    if request.question.is_some() {
        return None;
    }
    let answer = found.answer_option();
    let prompted: Vec<&str> = found.prompt_fields().map(String::as_str).collect();
    let mut readings = vec![reading(request, &prompted.join(","), &answer)];

    let is_unknown = |column: &Column| {
        let name = &column.name;
        column.place > roles.input.place
            && name.input_weight() == 0.0
            && !name.has(CHOICES)
            && !name.is_pair_with(&roles.input.name)
    };
    let is_answered = table
        .column(&found.answer)
        .is_some_and(|column| column.name.has(ANSWERS));
    let added = prompted.iter().filter_map(|path| table.column(path));
    if is_asking(roles.input) && is_answered && added.clone().any(is_unknown) {
        let known = added.filter(|column| !is_unknown(column));
        let known: Vec<&str> = known.map(|column| column.path.as_str()).collect();
        readings.push(reading(request, &known.join(","), &answer));
    }

    for rival in &roles.rival_inputs {
        let is_taken = is_used(rival, found)
            || table
                .column(&found.answer)
                .is_some_and(|own| own.overlaps(rival));
        if !is_taken && !rival.overlaps(roles.input) && rival.cells != roles.input.cells {
            readings.push(reading(request, &rival.path, &answer));
        }
    }
    (readings.len() > 1).then(|| Unsure {
        problem: "can't tell which columns have the question".to_owned(),
        readings,
    })
}

fn reading(request: &Request, question: &str, answer: &str) -> Reading {
    Reading {
        meaning: format!("prompt with {question:?}, and train on {answer:?}"),
        ..Reading::with_columns(request, Some(question), answer)
    }
}

fn is_asking(input: &Column) -> bool {
    input.name.has("question problem") || are_questions(input.values.iter().map(String::as_str))
}

/// Whether a column has a different value for most questions, under a name that says nothing.
fn may_answer(column: &Column) -> bool {
    let name = &column.name;
    matches!(
        column.value_type,
        ValueType::Amount | ValueType::Scale | ValueType::Phrase | ValueType::Text
    ) && name.target_weight() == 0.0
        && name.input_weight() == 0.0
        && !name.is_explanation()
}

fn is_used(column: &Column, found: &Columns) -> bool {
    found.answer_fields.contains(&column.path)
        || found.prompt_fields().any(|own| *own == column.path)
}
