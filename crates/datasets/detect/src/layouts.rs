//! Declares the layouts whose fields have a fixed meaning, so that nothing has to be guessed.

use tina_data::Choices;

use crate::{
    filters,
    guess::{
        names::Name,
        profile::{Column, ValueType},
    },
    table::Table,
};

/// What a layout's reference field is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The model should write it. Its values decide between SFT and GRPO.
    Target,
    /// A reward reads it, and the run uses GRPO. Its values decide whether the verifier will do.
    GroundTruth,
    /// It has tests for the code that the model writes.
    Tests,
    /// Only the dataset's own reward function can use it.
    Checker,
}

/// A layout that is recognized by the names of its fields.
struct Layout {
    name: &'static str,
    /// The fields that can hold the question, in order of preference. The rows must have one.
    question: &'static [&'static str],
    /// The fields that can hold the reference, in order of preference.
    reference: &'static [&'static str],
    /// The other fields that the rows must have.
    required: &'static [&'static str],
    /// Whether the rows may have no other fields, because the names are too common to mean much.
    is_complete: bool,
    purpose: Purpose,
}

/// The name of the layout for which Tina can write the reward function.
pub(crate) const REASONING_GYM: &str = "reasoning-gym";
const NEMO_INPUT: &str = "responses_create_params.input";

const LAYOUT: Layout = Layout {
    name: "",
    question: &["prompt"],
    reference: &[],
    required: &[],
    is_complete: false,
    purpose: Purpose::Target,
};

/// The first layout that fits is taken.
const LAYOUTS: &[Layout] = &[
    Layout {
        name: "verl",
        question: &["prompt", "question"],
        reference: &["reward_model.ground_truth"],
        required: &["reward_model"],
        purpose: Purpose::GroundTruth,
        ..LAYOUT
    },
    Layout {
        name: REASONING_GYM,
        question: &[NEMO_INPUT, "prompt", "question"],
        reference: &["answer"],
        required: &["metadata.source_dataset"],
        purpose: Purpose::Checker,
        ..LAYOUT
    },
    Layout {
        name: "IFEval",
        question: &[NEMO_INPUT, "prompt"],
        reference: &["instruction_id_list"],
        required: &["instruction_id_list", "kwargs"],
        purpose: Purpose::Checker,
        ..LAYOUT
    },
    Layout {
        name: "NeMo Gym",
        question: &[NEMO_INPUT],
        reference: &[
            "expected_answer",
            "ground_truth",
            "answer",
            "verifier_metadata",
        ],
        purpose: Purpose::GroundTruth,
        ..LAYOUT
    },
    Layout {
        name: "open-instruct",
        question: &["messages"],
        reference: &["ground_truth"],
        required: &["ground_truth", "dataset"],
        purpose: Purpose::GroundTruth,
        ..LAYOUT
    },
    Layout {
        name: "open-r1 (code)",
        question: &["prompt", "problem", "problem_statement"],
        reference: &["verification_info"],
        required: &["verification_info.test_cases"],
        purpose: Purpose::Tests,
        ..LAYOUT
    },
    Layout {
        name: "open-r1 (mathematics)",
        question: &["problem"],
        reference: &["answer"],
        required: &["solution", "answer"],
        purpose: Purpose::GroundTruth,
        ..LAYOUT
    },
    Layout {
        name: "HumanEval",
        reference: &["test"],
        required: &["test", "entry_point"],
        purpose: Purpose::Tests,
        ..LAYOUT
    },
    Layout {
        name: "MBPP",
        question: &["prompt", "text"],
        reference: &["test_list"],
        required: &["test_list"],
        purpose: Purpose::Tests,
        ..LAYOUT
    },
    Layout {
        name: "APPS",
        question: &["question"],
        reference: &["input_output"],
        required: &["input_output"],
        purpose: Purpose::Tests,
        ..LAYOUT
    },
    Layout {
        name: "TRL prompt-only",
        is_complete: true,
        purpose: Purpose::Checker,
        ..LAYOUT
    },
    Layout {
        name: "TRL prompt-completion",
        reference: &["completion"],
        required: &["completion"],
        is_complete: true,
        ..LAYOUT
    },
    Layout {
        name: "TRL preference",
        reference: &["chosen"],
        required: &["chosen", "rejected"],
        is_complete: true,
        ..LAYOUT
    },
    Layout {
        name: "TRL unpaired preference",
        reference: &["completion"],
        required: &["completion", "label"],
        is_complete: true,
        ..LAYOUT
    },
    // The labels rate each step for a process reward model, so no text is known to be correct.
    Layout {
        name: "TRL stepwise supervision",
        required: &["completions", "labels"],
        is_complete: true,
        purpose: Purpose::Checker,
        ..LAYOUT
    },
];

/// Words in the names of columns that hold nothing but the reference answer.
const ANSWERS: &str = "answer gold truth solution completion expected chosen preferred";

/// The weight of names that end in a word such as `answer` or `label`.
const ANSWER_WEIGHT: f64 = 3.5;
/// Names of columns with tool definitions.
const TOOLS: &str = "tool function";

/// A layout that a dataset has, with the fields that it has of it.
pub(crate) struct Match {
    pub(crate) name: &'static str,
    pub(crate) question: String,
    pub(crate) reference: Option<String>,
    pub(crate) purpose: Purpose,
}

/// Returns the layout that the names of the fields declare.
pub(crate) fn declared(table: &Table) -> Option<Match> {
    LAYOUTS.iter().find_map(|layout| layout.match_in(table))
}

/// Returns the layout that RL frameworks have in common: a prompt, and a ground truth at any depth.
pub(crate) fn prompts_with_ground_truth(table: &Table) -> Option<Match> {
    let question = table.open_conversations().or(table.column("prompt"))?;
    let is_truth = |column: &&Column| {
        column.path.ends_with("ground_truth") && column.enclosing_list().is_none()
    };
    let reference = table.columns.iter().find(is_truth)?;
    (!has_column(table, TOOLS)).then(|| Match {
        name: "prompts with a ground truth",
        question: question.path.clone(),
        reference: Some(reference.path.clone()),
        purpose: Purpose::GroundTruth,
    })
}

fn has_column(table: &Table, words: &str) -> bool {
    table.columns.iter().any(|column| column.name.is(words))
}

impl Layout {
    fn match_in(&self, table: &Table) -> Option<Match> {
        let question = self.question.iter().find(|path| table.has(path))?;
        let is_own = |name: &String| {
            name == question || self.required.contains(&&**name) || table.column(name).is_none()
        };
        if !self.required.iter().all(|path| table.has(path))
            || self.is_complete && !table.fields.names.iter().all(is_own)
        {
            return None;
        }
        let reference = self.reference.iter().find(|path| table.has(path));
        Some(Match {
            name: self.name,
            question: (*question).to_owned(),
            reference: reference.map(|path| (*path).to_owned()),
            purpose: self.purpose,
        })
    }
}

/// Returns the layout of a table with the fields that a config reads by default, if they can't
/// mean anything else.
pub(crate) fn with_default_fields(table: &Table) -> Option<Match> {
    let found = |name, question: &str, reference: &str| Match {
        name,
        question: question.to_owned(),
        reference: Some(reference.to_owned()),
        purpose: Purpose::Target,
    };
    let fields = &table.fields;
    if let Some(prompts) = table.open_conversations()
        && !has_column(table, TOOLS)
    {
        return Some(conversational_prompts(table, prompts));
    }
    let question = fields.question.as_ref();
    let Some(question) = question.filter(|name| !Name::new(name).has("chosen rejected")) else {
        table
            .column("chosen")
            .filter(|column| column.has_dialogues)?;
        return Some(found(
            "TRL preference (implicit prompt)",
            "chosen",
            "chosen",
        ));
    };
    if let Some(answer) = fields.chosen.as_ref().or(fields.answer.as_ref())
        && let Some(name) = default_layout_name(table, question, answer)
    {
        return Some(found(name, question, answer));
    }
    let mut names = fields.names.iter();
    let choice = names.find(|name| Choices::named_by(&table.rows, name).is_some())?;
    Some(found("multiple choice", question, choice))
}

/// Pairs conversations with the column that is clearly named as their answer. Without one, a reward
/// has to score the completions.
fn conversational_prompts(table: &Table, prompts: &Column) -> Match {
    let is_answer = |column: &&Column| {
        !column.overlaps(prompts)
            && !column.name.is_metadata()
            && column.name.target_weight() >= ANSWER_WEIGHT
    };
    let named = table
        .fields
        .answer
        .as_ref()
        .and_then(|name| table.column(name));
    let mut candidates = named.into_iter().chain(&table.columns);
    let reference =
        candidates.find(|column| is_answer(column) || column.name.is("solution expected"));
    Match {
        name: "conversational",
        question: prompts.path.clone(),
        reference: reference.map(|column| column.path.clone()),
        purpose: reference.map_or(Purpose::Checker, |_| Purpose::Target),
    }
}

fn default_layout_name(table: &Table, question: &str, answer: &str) -> Option<&'static str> {
    if has_column(table, TOOLS) {
        Some("function calling")
    } else if Choices::named_by(&table.rows, answer).is_some() {
        Some("multiple choice")
    } else if table.fields.chosen.is_some() {
        Some("Prodigy")
    } else if filters::good_replies(table, answer).is_some() {
        Some("rated replies")
    } else if table.has_messages(question) && (question == answer || is_named_answer(table, answer))
    {
        Some("conversational")
    } else if has_column(table, "instruction") {
        Some("Alpaca")
    } else {
        is_named_answer(table, answer).then_some("question and answer")
    }
}

/// Whether a column's name says that it has the reference answers, and the table doesn't deny it.
fn is_named_answer(table: &Table, answer: &str) -> bool {
    let is_flag = |name: &str| {
        let column = table.column(name);
        column.is_some_and(|column| column.value_type == ValueType::Flag)
    };
    let has_decisions = table.column(answer).is_some_and(Column::has_decisions);
    // A flag beside a question and an answer says whether the answer fits.
    let is_rated = answer.eq_ignore_ascii_case("answer") && is_flag("label") && !is_flag(answer);
    Name::new(answer).has(ANSWERS) && !has_decisions && !is_rated
}
