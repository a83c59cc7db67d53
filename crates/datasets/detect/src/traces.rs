//! Finds the reasoning traces of a dataset. A trace gives the answer away, so it belongs in the target
//! of supervised fine-tuning (SFT), and never in the prompt.

use tina_data::{Source, looks::mostly, rows::answers};
use tina_reply::ThinkBlock;
use tina_reward::task::TaskName;

use crate::{
    DetectError, Request, TargetKind, TrainingMethod,
    columns::Columns,
    guess::{
        names::Name,
        profile::{Column, ValueType},
    },
    layouts::{self, Purpose},
    table::Table,
};

/// Words in the names of traces.
const TRACES: &str = "cot reasoning think thinking thought scratchpad";
/// Words in the names of the reply that follows a trace. Beside one of them, an `answer` or a
/// `solution` is the ground truth, which the trace may not have reached.
const REPLIES: &str = "attempt response output completion reply assistant";
const ANSWERS: &str = "answer solution";
/// Words in the names of worked solutions, which can serve as traces.
const SOLUTIONS: &str = "solution rationale explanation step";
/// The mean number of words from which texts can be reasoning.
const MIN_WORDS: f64 = 8.0;

fn has_long_texts(column: &Column) -> bool {
    column.words >= MIN_WORDS
        && !matches!(
            column.value_type,
            ValueType::Constant | ValueType::Structure
        )
        && column.enclosing_list().is_none()
}

/// Whether a column has nothing but reasoning.
fn is_bare_trace(column: &Column) -> bool {
    // The capitals of `CoT` would split it into two words.
    let name = Name::new(&column.path.replace("CoT", "Cot"));
    let has_other_role = ["question prompt instruction system", REPLIES, ANSWERS]
        .iter()
        .any(|words| name.has(words));
    // A survey's column may be called "What do you think?".
    name.has(TRACES) && !has_other_role && !column.path.ends_with('?') && has_long_texts(column)
}

pub(crate) fn starts_with_thought(text: &str) -> bool {
    ThinkBlock::at_start(text).is_some() || ThinkBlock::in_thought_markers(text).is_some()
}

/// Whether a column has reasoning, with or without the reply that follows it.
pub(crate) fn is_trace(column: &Column) -> bool {
    is_bare_trace(column) || column.mostly_with(column, |text, _| starts_with_thought(text))
}

pub(crate) fn is_worked_solution(column: &Column) -> bool {
    column.name.has(SOLUTIONS) && has_long_texts(column)
}

/// Chooses the columns of a table that may have traces.
pub(crate) fn detect_columns(
    request: &Request,
    source: &Source,
    table: &mut Table,
) -> Result<Columns, DetectError> {
    let given = request.question.iter().chain(&request.answer);
    let given: Vec<&str> = given
        .flat_map(|names| names.split(','))
        .map(str::trim)
        .collect();
    // Without a question, a "thought" is as likely to be a person's, and the input.
    let has_question = request.question.is_some() || question_column(table).is_some();
    let is_free_trace = |column: &mut Column| {
        is_bare_trace(column)
            && !given.contains(&&*column.path)
            && (has_question || !column.name.has("thought"))
    };

    // The other columns are chosen as if the traces weren't there.
    let traces: Vec<Column> = table.columns.extract_if(.., is_free_trace).collect();
    let found = beside_traces(request, source, table, &traces);
    table.columns.extend(traces);
    table.columns.sort_by_key(|column| column.place);

    let mut found = match found {
        Some(found) => found,
        None => with_worked_solutions(request, source, table)?,
    };
    found.boxes_answers = lacks_box_of_trace(&found, table);
    Ok(found)
}

/// Returns `None` if there are no traces, or if no other column is a target.
fn beside_traces(
    request: &Request,
    source: &Source,
    table: &Table,
    traces: &[Column],
) -> Option<Columns> {
    // Of several teachers, this prefers the one that wrote the given answer, and then the most verbose.
    let answer = Name::new(request.answer.as_deref().unwrap_or_default());
    let trace = traces
        .iter()
        .max_by_key(|trace| (trace.name.starts_like(&answer), trace.volume))?;

    let is_for_rl = request.given_method() == Some(TrainingMethod::Grpo)
        || request.teacher.is_some()
        || layouts::declared(table).is_some_and(|layout| layout.purpose != Purpose::Target);
    let is_wanted = match request.task {
        _ if request.solution.is_some() => false,
        Some(task) => task != TaskName::Answer && task != TaskName::Document,
        None => !is_for_rl,
    };
    let mut found = match reply_after(trace, table) {
        Some(reply) if is_wanted && request.answer.is_none() => {
            with_answer(request, source, table, &reply.path)
        }
        _ => Columns::detect(request, source, table),
    }
    .ok()?;
    if found.lacks_references && !is_for_rl || found.has_kind(&TargetKind::Document) {
        return None;
    }

    if is_wanted && !found.needs_rl {
        train_on(trace, &mut found);
        found.add_code_contexts(table);
    } else if request.teacher.is_none() {
        found.notes.push(unused_note(trace));
    }
    for other in traces.iter().filter(|other| other.path != trace.path) {
        found.notes.push(format!(
            "{:?} has traces too; data.reasoning_field and data.answer_field select which are trained on",
            other.path
        ));
    }
    Some(found)
}

/// Returns the column with the reply that was written together with a trace.
fn reply_after<'a>(trace: &Column, table: &'a Table) -> Option<&'a Column> {
    let is_sibling = |column: &&Column| {
        column.name.starts_like(&trace.name)
            && (column.name.has(REPLIES) || column.name.has(ANSWERS))
    };
    let mut columns = table
        .columns
        .iter()
        .filter(|column| !column.name.has("id count length token"));
    let sibling = columns.clone().find(is_sibling);
    // Rows that were saved from an API have its names, `reasoning_content` and `content`.
    let content = trace
        .path
        .strip_prefix("reasoning_")
        .filter(|name| *name == "content");
    sibling
        .or_else(|| columns.find(|column| column.name.is(REPLIES)))
        .or_else(|| {
            table
                .column(content?)
                .filter(|column| Some(&column.path) != question_column(table))
        })
}

fn question_column(table: &Table) -> Option<&String> {
    let is_user =
        |column: &&Column| column.name.is("user human") && column.value_type == ValueType::Text;
    let user = table
        .columns
        .iter()
        .find(is_user)
        .map(|column| &column.path);
    table.fields.question.as_ref().or(user)
}

fn with_answer(
    request: &Request,
    source: &Source,
    table: &Table,
    answer: &str,
) -> Result<Columns, DetectError> {
    let request = Request {
        question: request.question.clone().or(question_column(table).cloned()),
        answer: Some(answer.to_owned()),
        ..request.clone()
    };
    Columns::detect(&request, source, table)
}

/// Chooses the columns of a table that may have solutions beside its final answers. Such a dataset is
/// as often used for RL, so only `--task reasoning` trains on them.
fn with_worked_solutions(
    request: &Request,
    source: &Source,
    table: &Table,
) -> Result<Columns, DetectError> {
    let is_wanted = request.task == Some(TaskName::Reasoning);
    let replies = replies_with_thoughts(table);
    if is_wanted
        && request.answer.is_none()
        && let Some(replies) = replies
    {
        return with_answer(request, source, table, &replies.path);
    }

    let mut found = Columns::detect(request, source, table)?;
    let answer = table.column(&found.answer);
    let is_bare = answer.is_some_and(|answer| answer.words < MIN_WORDS && !answer.has_dialogues);
    let is_unused = |column: &&Column| {
        column.path != found.answer && !found.prompt_fields().any(|name| *name == column.path)
    };
    let solutions = table
        .columns
        .iter()
        .filter(|column| is_worked_solution(column));
    let solution = solutions
        .filter(is_unused)
        .max_by_key(|column| column.volume);
    let replies = replies.filter(is_unused);

    if is_wanted
        && is_bare
        && let Some(solution) = solution
    {
        train_on(solution, &mut found);
    } else if request.teacher.is_some() || request.solution.is_some() {
        // A teacher or a worked answer brings its own reasoning, so the dataset's is no loss.
    } else if let Some(replies) = replies {
        found.notes.push(unused_note(replies));
    } else if is_bare && found.target.is_none() {
        found.notes.extend(solution.map(unused_note));
    }
    Ok(found)
}

/// Returns the column with whole replies that begin with a thought. A conversation is preferred,
/// because a list of generations also has the incorrect ones.
fn replies_with_thoughts(table: &Table) -> Option<&Column> {
    let filled = table.columns.iter().filter(|column| {
        column.enclosing_list().is_none() && table.has(&column.path) && !column.name.has("rejected")
    });
    let with_thoughts = filled.filter(|column| {
        mostly(&table.values(&column.path), |value| {
            answers(value).is_some_and(|texts| starts_with_thought(&texts[0]))
        })
    });
    with_thoughts.min_by_key(|column| !table.has_messages(&column.path))
}

fn train_on(trace: &Column, found: &mut Columns) {
    found.reasoning = Some(trace.path.clone());
    found.notes.push(format!(
        "reasoning: {:?} is trained on in think tags, before the answer (data.reasoning_field)",
        trace.path
    ));
}

fn unused_note(trace: &Column) -> String {
    format!(
        "the reasoning in {:?} isn't trained on; for SFT on it: --task reasoning",
        trace.path
    )
}

/// Whether the traces end in a boxed result, and the answers are that result alone. Benchmarks look for
/// the box after the reasoning.
fn lacks_box_of_trace(found: &Columns, table: &Table) -> bool {
    let trace = found.reasoning.as_ref().and_then(|name| table.column(name));
    let (Some(trace), Some(answer)) = (trace, table.column(&found.answer)) else {
        return false;
    };
    let is_bare = answer.words < MIN_WORDS && !answer.has_sentences();
    is_bare
        && trace.mostly_with(answer, |trace, answer| {
            trace.contains("\\boxed") && !answer.contains("\\boxed")
        })
}
