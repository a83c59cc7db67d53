//! Finds the columns of a dataset's inputs and targets, and explains the choice.

use tina_data::{
    Fields, Parts, PromptTemplate, RowFormat, Source, answer_kinds::mostly, first_names,
};
use tina_task::TaskName;

use super::{
    Args, companions, examples, features,
    languages::language,
    layouts::Table,
    profile::{self, Column, Kind},
    roles::{self, Given},
    targets::CLEAR_NAME,
};
use crate::{Failure, words::argument};

/// The number of rows that are read to describe the columns. In a file that is sorted by label, the
/// first hundred would all have the same one.
const READ_ROWS: usize = 5_000;
/// The number of these rows that are examined, at even distances.
const EXAMINED_ROWS: usize = 400;
/// The most alternative targets that a note lists.
const SHOWN_RIVALS: usize = 4;

#[derive(Default)]
pub(super) struct Columns {
    pub(super) question: String,
    /// The columns that form the question together. If there are any, they replace `question`.
    pub(super) question_fields: Vec<String>,
    pub(super) answer: String,
    /// The columns that form the target together. If there are any, they replace `answer`.
    pub(super) answer_fields: Vec<String>,
    /// Whether each of `answer_fields` is a reference of its own. `answer` is then the first of them.
    pub(super) has_references: bool,
    /// The columns that come before the question, if they can't be found by their names.
    pub(super) contexts: Vec<String>,
    /// The conditions for the rows to train on, if some are bad replies or belong to a test set.
    pub(super) filters: Vec<String>,
    /// Whether the rows are whole texts without an answer.
    pub(super) has_documents: bool,
    /// What the user should know about the choice of columns.
    pub(super) notes: Vec<String>,
    /// Whether the answer is code that the row's unit tests score.
    pub(super) has_tests: bool,
    /// The list in each row whose items are the examples, if the rows themselves aren't.
    pub(super) list: Option<String>,
}

impl Columns {
    /// Detects the question and answer columns, unless `--question` and `--answer` specify them.
    pub(super) fn detect(args: &Args, source: &Source) -> Result<Self, Failure> {
        let mut rows = examples::first_rows(source, READ_ROWS)?;
        let first = rows[..rows.len().min(examples::LAYOUT_ROWS)].to_vec();
        let every = rows.len().div_ceil(EXAMINED_ROWS).max(1);
        // An odd distance doesn't pick just one of two labels that take turns.
        rows = rows.into_iter().step_by(every | 1).collect();
        let fields = Fields::from_rows(&first);
        let table = Table {
            rows: &first,
            fields: &fields,
            columns: &profile::columns(&rows, &fields.names),
        };
        let mut found = Self::find(args, table)?;
        found.has_tests = table.tests().is_some();
        found.add_filters(table);
        found.add_notes(args, table);
        Ok(found)
    }

    fn find(args: &Args, table: Table<'_>) -> Result<Self, String> {
        let questions = given_columns(args.question.as_ref(), table.fields);
        let answers = given_columns(args.answer.as_ref(), table.fields);
        if questions.len() > 1 && !table.fields.names.is_empty() {
            return Self::from_features(args, table, questions, answers);
        }
        if let Some([question, answer]) = table.certain_pair()
            && args
                .question
                .as_ref()
                .is_none_or(|given| *given == question)
            && args.answer.as_ref().is_none_or(|given| *given == answer)
            && args.task != Some(TaskName::Document)
        {
            return Ok(Self::new(question, vec![answer]));
        }
        if table.fields.names.is_empty() || args.question.is_some() && args.answer.is_some() {
            // Without columns, the dataset is either built in or unreadable. If it is unreadable,
            // the dataset reader reports the error later.
            return Ok(Self::new(
                args.question.as_deref().unwrap_or("question"),
                answers,
            ));
        }
        let given = Given {
            input: args.question.as_deref(),
            targets: &answers,
        };
        let Some(roles) = roles::choose(table.columns, given) else {
            // No column has a text, so the input is spread over several.
            return match args.question {
                None => Self::from_features(args, table, Vec::new(), answers),
                Some(_) => Err(unclear(args, table, None)),
            };
        };
        let (input, target) = (roles.input, roles.targets.first().copied());
        if args.task == Some(TaskName::Document) {
            return Ok(Self::from_documents(input));
        }
        if !answers.is_empty() {
            let targets: Vec<&Column> = answers
                .iter()
                .filter_map(|path| table.column(path))
                .collect();
            return Ok(Self::new(&input.path, answers.clone()).with_inputs(input, &targets, table));
        }
        if Table::is_chat(input, target) {
            return Ok(Self::new(&input.path, vec![input.path.clone()]));
        }
        match target {
            Some(_) => Ok(Self::from_roles(&roles, table)),
            None if table.has_documents(input) && input.enclosing_list().is_none() => {
                Ok(Self::from_documents(input))
            }
            None => Err(unclear(args, table, Some(&input.path))),
        }
    }

    fn new(question: impl Into<String>, answers: Vec<String>) -> Self {
        let (answer, answer_fields) = match &answers[..] {
            [] => ("answer".to_owned(), Vec::new()),
            [one] => (one.clone(), Vec::new()),
            _ => ("answer".to_owned(), answers),
        };
        Self {
            question: question.into(),
            answer,
            answer_fields,
            ..Self::default()
        }
    }

    fn from_documents(column: &Column) -> Self {
        Self {
            has_documents: true,
            ..Self::new(&column.path, vec![column.path.clone()])
        }
    }

    /// Chooses the columns of a table whose input is several columns. Either list is empty if the
    /// user didn't give it.
    fn from_features(
        args: &Args,
        table: Table<'_>,
        mut questions: Vec<String>,
        mut answers: Vec<String>,
    ) -> Result<Self, String> {
        let mut notes = Vec::new();
        if answers.is_empty() {
            match &features::targets(table.columns, &questions)[..] {
                [one] => answers.push(one.clone()),
                several => return Err(unclear_target(args, table, several)),
            }
            notes.push("the answer's column was guessed: check the examples below".to_owned());
        }
        if questions.is_empty() {
            questions = features::inputs(table.columns, &answers);
        }
        let found = match &questions[..] {
            [] => return Err(unclear(args, table, None)),
            [one] => Self::new(one, answers),
            _ => Self {
                question_fields: questions,
                ..Self::new("question", answers)
            },
        };
        Ok(Self { notes, ..found })
    }

    /// Completes a guessed pair with the columns that belong to its input or to its target.
    fn from_roles(roles: &roles::Roles<'_>, table: Table<'_>) -> Self {
        let (input, first) = (roles.input, roles.targets[0]);
        let mut references = companions::references(first, table.columns);
        references.retain(|column| column.path != input.path);
        let targets = match companions::intent_with_slots(first, table.columns) {
            Some(both) => both.to_vec(),
            None if references.len() > 1 => references.clone(),
            None => roles.targets.clone(),
        };
        let paths = |columns: &[&Column]| -> Vec<String> {
            columns.iter().map(|column| column.path.clone()).collect()
        };
        let mut found = Self::new(&input.path, paths(&targets)).with_inputs(input, &targets, table);
        if references.len() > 1 {
            found.has_references = true;
            found.answer.clone_from(&references[0].path);
        }
        let is_examples =
            input.has_lists && input.name.is("pattern example sample phrase question");
        let list = input
            .enclosing_list()
            .or((is_examples && first.kind != Kind::Tags).then_some(&*input.path));
        found.list = list.map(str::to_owned);
        let mut rivals = paths(&roles.rivals);
        rivals.retain(|path| {
            !found.answer_fields.contains(path)
                && !found.contexts.contains(path)
                && *path != found.question
        });
        rivals.truncate(SHOWN_RIVALS);
        if !rivals.is_empty() {
            found.notes.push(format!(
                "the answer's column was guessed, and could also be {}: --answer selects one",
                rivals.join(" or ")
            ));
        } else if first.name.target_weight() < CLEAR_NAME && first.kind != Kind::Tags {
            found
                .notes
                .push("the answer's column was guessed: check the examples below".to_owned());
        }
        found
    }

    /// Adds the other columns that the target depends on to the prompt.
    fn with_inputs(mut self, input: &Column, targets: &[&Column], table: Table<'_>) -> Self {
        let inputs = companions::inputs(input, targets, table.columns);
        let question = last_input(input, &inputs);
        let format = RowFormat {
            answer_fields: self.answer_fields.clone(),
            ..RowFormat::new(
                &question.path,
                &self.answer,
                PromptTemplate::field("question"),
            )
        };
        let mut contexts = Parts::detect(table.rows, &table.fields.names, &format).contexts;
        for column in inputs {
            if column.path != question.path && !contexts.contains(&column.path) {
                contexts.push(column.path.clone());
            }
        }
        self.question.clone_from(&question.path);
        self.contexts = contexts;
        self
    }

    fn add_filters(&mut self, table: Table<'_>) {
        for (rows, filter) in [
            (
                "replies that are marked as good",
                table.good_rows(&self.answer),
            ),
            (
                "rows of the training split",
                table.training_rows(&self.answer),
            ),
        ] {
            if let Some(filter) = filter {
                self.notes
                    .push(format!("only {rows} are trained on ({filter})"));
                self.filters.push(filter);
            }
        }
    }

    /// Says which parts of the data look like targets, but aren't trained on.
    fn add_notes(&mut self, args: &Args, table: Table<'_>) {
        let (answer, notes) = (&self.answer, &mut self.notes);
        let has_rejected = table
            .fields
            .names
            .iter()
            .any(|name| name.contains("rejected"));
        let target = table.column(answer);
        if has_rejected && target.is_some_and(|column| column.name.has("chosen selected preferred"))
        {
            notes.push(format!(
                "the replies in \"rejected\" are left out: SFT trains only on those in {answer:?}"
            ));
        } else if has_rejected && table.column("chosen").is_some() {
            notes.push("to train on the preferred replies instead: --answer chosen".to_owned());
        }
        let layers = table
            .columns
            .iter()
            .filter(|column| column.kind == Kind::Tags);
        let layers: Vec<&str> = layers.map(|column| &*column.path).collect();
        if layers.len() > 1 && layers.contains(&&**answer) {
            let names = layers.join(", ");
            notes.push(format!(
                "of the columns with tags ({names}), only {answer:?} is trained on"
            ));
        }
        let is_share = |path: &String| {
            table
                .column(path)
                .is_some_and(|column| column.kind == Kind::Scale)
        };
        if self.answer_fields.iter().any(is_share) {
            notes.push("with task labels, a share of votes counts as the label from 0.5 on; --task record keeps the numbers".to_owned());
        }
        let has_markup = |column: &Column| {
            mostly(&column.cells, |text| {
                text.contains("<|") || text.contains("### ")
            })
        };
        if self.has_documents && args.task.is_none() && target.is_some_and(has_markup) {
            notes.push(
                "warning: the texts look like prompts with replies, but in no known format, so they are trained on \
                 whole; to train on the replies alone, put them in a column of their own".to_owned(),
            );
        }
        let has_steps = |column: &Column| mostly(&column.cells, |text| text.contains("\n####"));
        if args.task.is_none() && target.is_some_and(has_steps) {
            notes.push(
                "only the result after #### is used; to train on the steps before it: --task reasoning".to_owned(),
            );
        }
    }

    /// Returns the language of the answers, if the columns hold the same text in two languages.
    pub(super) fn language(&self) -> Option<&'static str> {
        let to = language(&self.answer)?;
        (language(&self.question)? != to).then_some(to)
    }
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
    let term = last.filter(|column| column.kind != Kind::Text);
    term.or(request).or(last).unwrap_or(main)
}

/// Returns the columns that `--question` or `--answer` names.
fn given_columns(option: Option<&String>, fields: &Fields) -> Vec<String> {
    match option {
        None => Vec::new(),
        // A column's own name may have a comma.
        Some(name) if fields.names.contains(name) => vec![name.clone()],
        Some(names) => names
            .split(',')
            .map(|name| name.trim().to_owned())
            .collect(),
    }
}

/// Advice for datasets without reference answers.
const NO_ANSWERS: &str = "\nReference answers aren't needed if a regex, a program or an LLM judge scores the completions: \
                          write a config with such a [[reward]] (docs/rewards.md)";

/// Builds the error message for when the question or answer column can't be detected. The message
/// includes a command that the user can copy.
fn unclear(args: &Args, table: Table<'_>, question: Option<&String>) -> String {
    let (file, names) = (&args.problems, &table.fields.names);
    let columns = first_names(names);
    let first = |other: Option<&String>| names.iter().rev().find(|name| Some(*name) != other);
    let missing = match question {
        Some(_) => "the answer",
        None => "the question and the answer",
    };
    let question = question.or(names.first());
    let answer = args.answer.as_ref().or(first(question));
    let (Some(question), Some(answer)) = (question, answer) else {
        return format!(
            "{file}: the only column is {columns}; each row needs a question and a reference answer, or add --task document to train on whole texts{NO_ANSWERS}"
        );
    };
    format!(
        "{file}: can't detect which column has {missing}; the columns are {columns}. Specify them, for example: \
         tina init {} --question {} --answer {}{NO_ANSWERS}",
        argument(file),
        argument(question),
        argument(answer)
    )
}

/// Builds the error message for a table of features in which no column, or more than one, suits as
/// the target.
fn unclear_target(args: &Args, table: Table<'_>, candidates: &[String]) -> String {
    let (file, names) = (&args.problems, &table.fields.names);
    let [_, .., last_column] = names.as_slice() else {
        return unclear(args, table, None);
    };
    let answer = candidates.last().unwrap_or(last_column);
    let question = args.question.as_deref().map(argument);
    let question = question.map_or_else(String::new, |names| format!(" --question {names}"));
    format!(
        "{file}: can't detect which column has the answer; the columns are {}. Specify it, for example: \
         tina init {}{question} --answer {}{NO_ANSWERS}",
        first_names(names),
        argument(file),
        argument(answer)
    )
}
