//! Finds a column with worked answers, such as queries beside their results. Supervised fine-tuning (SFT)
//! trains on the rows that have one, and rewards need only the reference answer.

use tina_data::Source;

use crate::{
    DetectError, Request, TrainingMethod,
    columns::Columns,
    guess::{
        CLEAR_NAME,
        profile::{Column, ValueType},
    },
    notes::has_marked_results,
    table::Table,
    traces::{self, is_trace, is_worked_solution},
};

/// Chooses the columns of a table that may have worked answers.
pub(crate) fn detect_columns(
    request: &Request,
    source: &Source,
    table: &mut Table,
) -> Result<Columns, DetectError> {
    if request.solution.is_some() && request.method == Some(TrainingMethod::Grpo) {
        let message = "--solution is only for SFT; remove it, or use --method sft+grpo";
        return Err(DetectError::Other(message.to_owned()));
    }

    let solution = request.solution.clone().or_else(|| guess(request, table));
    let Some(solution) = solution else {
        let mut found = traces::detect_columns(request, source, table)?;
        // As a reference, such an answer is only its result, which would teach the model to guess.
        let is_worked = request.task.is_none()
            && found.reasoning.is_none()
            && has_marked_results(table, &found);
        if request.asks_for_sft() && is_worked {
            found.solution = Some(found.answer.clone());
        }
        return Ok(found);
    };

    let request = Request {
        solution: Some(solution.clone()),
        ..request.clone()
    };
    // The other columns are chosen as if the solutions weren't there, so they can't end up in the prompt.
    let hidden = Vec::from_iter(
        table
            .columns
            .extract_if(.., |column| column.path == solution),
    );
    table.fields.answer.take_if(|name| *name == solution);
    let found = traces::detect_columns(&request, source, table);
    table.columns.extend(hidden);
    table.columns.sort_by_key(|column| column.place);

    let mut found = found?;
    if found.lacks_references {
        found.answer.clone_from(&solution);
        found.lacks_references = false;
    }
    found.solution = Some(solution);
    Ok(found)
}

/// Returns the column of worked answers, if SFT can't simply train on the reference answers.
fn guess(request: &Request, table: &Table) -> Option<String> {
    if !request.asks_for_sft() || request.task.is_some() {
        return None;
    }
    let is_answer = |column: &Column| request.answer.as_ref() == Some(&column.path);
    let is_target = |column: &&Column| {
        let is_named = column.name.target_weight() >= CLEAR_NAME && !column.name.is_metadata();
        let is_question = request.question.as_ref() == Some(&column.path);
        (is_named || is_answer(column)) && !is_question && column.enclosing_list().is_none()
    };
    let targets = Vec::from_iter(table.columns.iter().filter(is_target));

    let is_solution = |column: &&Column| {
        let is_partly_filled = column.filled < 1.0;
        // A built-in reward needs a reference answer in every row, but the user's own may not.
        let is_optional = is_partly_filled && request.reward.is_some();
        if is_answer(column) {
            return is_optional;
        }
        let mut others = targets.iter();
        let has_result =
            others.any(|other| other.filled >= column.filled && other.words < column.words);
        let is_worked = column.name.has("solution") && is_worked_solution(column);
        let is_text = column.value_type == ValueType::Text && !is_trace(column);
        is_text && (is_optional || has_result && (is_worked || is_partly_filled))
    };
    let is_plain = |column: &&Column| !column.has_lists && !column.has_dialogues;
    let solutions = targets.iter().copied().filter(is_plain).filter(is_solution);
    let best = solutions.max_by(|a, b| a.name.target_weight().total_cmp(&b.name.target_weight()));
    best.map(|column| column.path.clone())
}

/// Returns the conditions for the rows that have a worked answer. A missing field is null.
pub(crate) fn filter(solution: &str) -> Vec<String> {
    vec![format!("{solution} != \"\""), format!("{solution} != null")]
}
