//! Guesses the columns of a table that has no known layout.
//!
//! `profile` describes the columns, and `names` and `languages` read their names. `targets` scores
//! them, `roles` chooses among them, and `companions` adds those that go with the chosen ones.
//! `features` handles tables without a text, and `doubts` finds the readings that are nearly as likely.
//! `tests/data/corpus/` measures the weights.

mod companions;
pub(crate) mod doubts;
mod features;
pub(crate) mod languages;
pub(crate) mod names;
pub(crate) mod profile;
mod roles;
mod targets;

use tina_data::first_names;
use tina_reward::task::TaskName;

pub(crate) use self::targets::CLEAR_NAME;
use self::{
    profile::{Column, ValueType},
    roles::{Given, Roles},
};
use crate::{
    DetectError, Reading, Request, TargetKind, columns::Columns, instruction::are_questions,
    kind::Target, table::Table,
};

/// The most targets that are offered as readings.
const MAX_READINGS: usize = 5;
/// Words in the names of columns with dialogues.
const DIALOGUES: &str =
    "dialog dialogue conversation chat turn utterance message log transcript text chosen";
/// Words in the names of texts that set the scene for a dialogue.
const SETTINGS: &str = "persona profile situation context scenario background";
/// The number of words from which a value counts as a sentence.
const SENTENCE_WORDS: f64 = 4.0;
/// The number of words from which a text counts as a document, whatever other columns it has.
const DOCUMENT_WORDS: f64 = 50.0;
const GUESS_NOTE: &str = "the answer's column was guessed: check the examples below";

/// Chooses the columns that the user hasn't named. `answers` are those that `--answer` names.
pub(crate) fn columns(
    request: &Request,
    table: &Table,
    answers: Vec<String>,
) -> Result<Columns, DetectError> {
    let given = Given {
        input: request.question.as_deref(),
        targets: &answers,
    };
    let Some(roles) = roles::choose(&table.columns, given) else {
        // No column has a text, so the input is spread over several.
        return match request.question {
            None => features(request, table, Vec::new(), answers),
            Some(_) => Err(unclear(request, table, None)),
        };
    };
    let (input, target) = (roles.input, roles.targets.first().copied());
    if request.task == Some(TaskName::Document) {
        return Ok(from_documents(input));
    }
    if !answers.is_empty() {
        let targets: Vec<&Column> = answers
            .iter()
            .filter_map(|path| table.column(path))
            .collect();
        let mut found = with_inputs(Columns::new(&input.path, answers), input, &targets, table);
        found.doubt = doubts::about_question(request, &roles, table, &found);
        return Ok(found);
    }
    if is_chat(input, target) {
        return Ok(Columns::new(&input.path, vec![input.path.clone()]));
    }
    if request.leaves_references_to_reward() {
        let reference = target.filter(|target| target.name.target_weight() >= CLEAR_NAME);
        return Ok(Columns::new(&input.path, paths(reference.as_slice())));
    }
    match target {
        Some(_) => from_roles(request, &roles, table),
        None if has_documents(table, input) && input.enclosing_list().is_none() => {
            Ok(from_documents(input))
        }
        None if is_prompt(input, table) => {
            Ok(Columns::new(&input.path, Vec::new()).without_references())
        }
        None => Err(unclear(request, table, Some(&input.path))),
    }
}

/// Returns the column with the prompts of a table whose `references` are for a reward function.
pub(crate) fn request_column(
    request: &Request,
    table: &Table,
    references: &[String],
) -> Option<String> {
    let conversations = table.open_conversations().map(|column| &column.path);
    let named = request
        .question
        .as_ref()
        .or(conversations)
        .or(table.fields.question.as_ref());
    // A column `task` or `input` may hold a name or a test case.
    let is_text = |path: &&String| {
        let column = table.column(path);
        request.question.is_some()
            || column.is_some_and(|column| column.value_type == ValueType::Text)
            || table.has_messages(path)
    };
    let given = Given {
        input: None,
        targets: references,
    };
    let best = || Some(roles::choose(&table.columns, given)?.input.path.clone());
    named.filter(is_text).cloned().or_else(best)
}

/// Chooses the columns of a table whose input is several columns. Either list is empty if the user
/// didn't give it.
pub(crate) fn features(
    request: &Request,
    table: &Table,
    mut questions: Vec<String>,
    mut answers: Vec<String>,
) -> Result<Columns, DetectError> {
    let are_guessed = answers.is_empty() && !request.leaves_references_to_reward();
    if are_guessed {
        match &features::targets(&table.columns, &questions)[..] {
            [one] if features::is_predicted(table, one) => answers.push(one.clone()),
            several => return Err(unclear_target(request, table, several)),
        }
    }
    if questions.is_empty() {
        questions = features::inputs(&table.columns, &answers);
    }
    let mut found = match &questions[..] {
        [] => return Err(unclear(request, table, None)),
        [one] => Columns::new(one, answers),
        _ => Columns {
            question_fields: questions,
            ..Columns::new("question", answers)
        },
    };
    found.are_guessed = are_guessed;
    found
        .notes
        .extend(are_guessed.then(|| GUESS_NOTE.to_owned()));
    Ok(found)
}

fn from_documents(column: &Column) -> Columns {
    Columns {
        target: Some(Target::new(
            TargetKind::Document,
            "there are texts, but no answers",
        )),
        ..Columns::new(&column.path, vec![column.path.clone()])
    }
}

fn paths(columns: &[&Column]) -> Vec<String> {
    columns.iter().map(|column| column.path.clone()).collect()
}

/// Completes a guessed pair with the columns that belong to its input or to its target.
fn from_roles(request: &Request, roles: &Roles<'_>, table: &Table) -> Result<Columns, DetectError> {
    let (input, first) = (roles.input, roles.targets[0]);
    let mut references = companions::references(first, &table.columns);
    references.retain(|column| column.path != input.path);
    let targets = match companions::intent_with_slots(first, &table.columns) {
        Some(both) => both.to_vec(),
        None if references.len() > 1 => references.clone(),
        None => roles.targets.clone(),
    };
    let mut found = with_inputs(
        Columns::new(&input.path, paths(&targets)),
        input,
        &targets,
        table,
    );
    found.are_guessed = true;
    if references.len() > 1 {
        found.has_references = true;
        found.answer.clone_from(&references[0].path);
    }
    let is_examples = input.has_lists && input.name.is("pattern example sample phrase question");
    let own_list = (is_examples && first.value_type != ValueType::Tags).then_some(&*input.path);
    found.list = input.enclosing_list().or(own_list).map(str::to_owned);
    // The rows of such a list are examined again, with the list's items as their columns.
    if found.list.is_none() {
        let rivals = doubts::rival_answers(roles, table, &found);
        // Beside prompts, a column such as `difficulty` or `category` more often describes them.
        if is_prompt(input, table) && first.name.target_weight() < features::TARGET_NAME {
            let mut unsure = doubts::about_answer(request, &found, &rivals);
            unsure.readings.push(Reading::with_own_reward(request));
            return Err(DetectError::Unsure(unsure));
        }
        found.doubt = match rivals[..] {
            [] => doubts::about_question(request, roles, table, &found),
            _ => Some(doubts::about_roles(request, input, &found, &rivals)),
        };
    }
    if states_no_task(input, first) && request.instruction.is_none() {
        let both = Request {
            question: Some(format!("{},{}", input.path, first.path)),
            ..request.clone()
        };
        let problem = format!(
            "{:?} has only numbers, so {:?} may be the answer or the goal of a puzzle",
            input.path, first.path
        );
        let readings = vec![
            Reading::with_columns(request, None, &first.path),
            Reading::with_own_reward(&both),
        ];
        return Err(DetectError::unsure(problem, readings));
    }
    if found.doubt.is_none()
        && first.name.target_weight() < CLEAR_NAME
        && first.value_type != ValueType::Tags
    {
        found.notes.push(GUESS_NOTE.to_owned());
    }
    Ok(found)
}

/// Whether numbers are to follow from numbers, without a word or an operator that says how.
fn states_no_task(input: &Column, target: &Column) -> bool {
    let is_bare = |text: &String| {
        text.chars()
            .all(|c| c.is_ascii_digit() || " ,;.[]()".contains(c))
    };
    input.values.iter().chain(&target.values).all(is_bare)
}

/// Adds the other columns that the target depends on to the prompt.
fn with_inputs(mut found: Columns, input: &Column, targets: &[&Column], table: &Table) -> Columns {
    let inputs = companions::inputs(input, targets, &table.columns);
    found.question.clone_from(&last_input(input, &inputs).path);
    let mut contexts = found.default_contexts(table);
    for column in inputs {
        if column.path != found.question && !contexts.contains(&column.path) {
            contexts.push(column.path.clone());
        }
    }
    // Without any, the reader still finds a context that only later rows have.
    found.contexts = (!contexts.is_empty()).then_some(contexts);
    found
}

/// Returns the input that ends the prompt. It must be in every row, because only a context may be
/// missing. A question or a claim follows the texts that it is about.
fn last_input<'a>(main: &'a Column, inputs: &[&'a Column]) -> &'a Column {
    let mut complete = inputs
        .iter()
        .copied()
        .filter(|column| column.share_with_text() == 1.0);
    let is_request = |column: &&Column| {
        column
            .name
            .has("question instruction prompt query claim hypothesis")
    };
    let request = complete.clone().rfind(is_request);
    let last = complete.next_back();
    let term = last.filter(|column| column.value_type != ValueType::Text);
    term.or(request).or(last).unwrap_or(main)
}

/// Whether a column's texts are addressed to a model, rather than being texts to classify.
fn is_prompt(column: &Column, table: &Table) -> bool {
    column.name.is("prompt problem")
        || table.fields.question.as_ref() == Some(&column.path) && table.has_messages(&column.path)
}

/// Whether a column of dialogues is its own target, given the column that would be otherwise.
/// Beside a summary or a label, a dialogue is only the input.
fn is_chat(input: &Column, target: Option<&Column>) -> bool {
    let is_target = |target: &Column| {
        let is_text =
            target.value_type == ValueType::Text && !input.has_lists && !target.name.has(SETTINGS);
        is_text
            || target.name.target_weight() >= CLEAR_NAME
                && target.value_type != ValueType::Structure
    };
    let is_named = input.name.has(DIALOGUES) || !input.has_lists;
    input.has_dialogues && is_named && !target.is_some_and(is_target)
}

/// Whether a column without any answer beside it has texts to train on as they are. Requests
/// without answers need a reward instead.
fn has_documents(table: &Table, column: &Column) -> bool {
    let is_request = column.name.is("question prompt problem instruction query")
        || are_questions(column.values.iter().map(String::as_str));
    let words = match table.fields.names.len() {
        1 => SENTENCE_WORDS,
        _ => DOCUMENT_WORDS,
    };
    !is_request && column.value_type == ValueType::Text && column.words >= words
}

/// Returns the readings of a table whose question or answer can't be found.
fn unclear(request: &Request, table: &Table, question: Option<&String>) -> DetectError {
    let names = &table.fields.names;
    let columns = first_names(names);
    let missing = match question {
        Some(_) => "the answer",
        None => "the question and the answer",
    };
    let question = question.or(names.first());
    let last = names.iter().rev().find(|name| Some(*name) != question);
    let (problem, reading) = match request.answer.as_ref().or(last) {
        Some(answer) => (
            format!("can't detect which column has {missing}; the columns are {columns}"),
            Reading::with_columns(request, question.map(String::as_str), answer),
        ),
        None => (
            format!("the only column is {columns}, so there are no reference answers"),
            Reading {
                meaning: "train on the whole texts".to_owned(),
                request: Request {
                    task: Some(TaskName::Document),
                    ..request.clone()
                },
            },
        ),
    };
    DetectError::unsure(problem, vec![reading, Reading::with_own_reward(request)])
}

/// Returns the readings of a table of features in which no column clearly is the target.
fn unclear_target(request: &Request, table: &Table, candidates: &[String]) -> DetectError {
    let names = &table.fields.names;
    let [_, .., last_column] = names.as_slice() else {
        return unclear(request, table, None);
    };
    let candidates = match candidates {
        [] => std::slice::from_ref(last_column),
        some => some,
    };
    let answers = candidates.iter().rev().take(MAX_READINGS);
    let mut readings: Vec<Reading> = answers
        .map(|answer| Reading::with_columns(request, None, answer))
        .collect();
    readings.push(Reading::with_own_reward(request));
    let problem = format!(
        "can't detect which column has the answer; the columns are {}",
        first_names(names)
    );
    DetectError::unsure(problem, readings)
}
