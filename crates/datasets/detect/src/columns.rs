//! Chooses the columns of a dataset's questions and references. What the user names comes first,
//! then a known layout, and then a guess.

use serde_json::Value;
use tina_data::{
    Fields, Parts, PromptTemplate, RowFormat, Source, input_text, looks::mostly, read_tests,
    rows::Row, signature_line,
};
use tina_reward::{calls::reference_function_names, task::TaskName};

use crate::{
    DetectError, Reading, Request, TargetKind, Unsure, checkers,
    filters::{self, SplitColumn},
    ground_truth::Sources,
    guess::{self, languages::language, profile::ValueType},
    kind::Target,
    layouts::{self, Purpose},
    notes,
    table::Table,
};

/// Names of columns that a programming problem is incomplete without.
const CODE_CONTEXTS: [&str; 6] = [
    "input_format",
    "output_format",
    "input_spec",
    "output_spec",
    "starter_code",
    "function_signature",
];

#[derive(Default)]
pub(crate) struct Columns {
    /// The name of the dataset's layout, if it is a known one.
    pub(crate) layout: Option<&'static str>,
    /// Whether the columns were chosen by their scores.
    pub(crate) are_guessed: bool,
    pub(crate) question: String,
    /// The columns that form the question together. If there are any, they replace `question`.
    pub(crate) question_fields: Vec<String>,
    pub(crate) answer: String,
    /// The columns that form the target together. If there are any, they replace `answer`.
    pub(crate) answer_fields: Vec<String>,
    /// The column with the reasoning that SFT trains on before the answer.
    pub(crate) reasoning: Option<String>,
    /// The column with the worked answers that SFT trains on, instead of the references.
    pub(crate) solution: Option<String>,
    /// Whether the answer after that reasoning is put into `\boxed{}`.
    pub(crate) boxes_answers: bool,
    /// Whether no column has references, so that the config names none.
    pub(crate) lacks_references: bool,
    /// Whether each of `answer_fields` is a reference of its own. `answer` is then the first of them.
    pub(crate) has_references: bool,
    /// The columns that come before the question. `None` leaves them to `data.context_fields`' default.
    pub(crate) contexts: Option<Vec<String>>,
    /// The conditions for the rows to train on.
    pub(crate) filters: Vec<String>,
    /// The condition among `filters` that was guessed from a column of split names.
    pub(crate) split_filter: Option<String>,
    pub(crate) splits: Option<SplitColumn>,
    /// The kind of target, if the columns settle it.
    pub(crate) target: Option<Target>,
    /// Whether the references are only for a reward, so that the run can't use SFT.
    pub(crate) needs_rl: bool,
    /// Whether some questions don't name the function that their tests call.
    pub(crate) needs_signatures: bool,
    /// The sources of an RL dataset, if they need different rewards.
    pub(crate) mixed_sources: Option<Sources>,
    /// What the user should know about the choice of columns.
    pub(crate) notes: Vec<String>,
    /// The list in each row whose items are the examples, if the rows themselves aren't.
    pub(crate) list: Option<String>,
    /// These columns and the others that are nearly as likely, if there are any.
    pub(crate) doubt: Option<Unsure>,
}

impl Columns {
    pub(crate) fn detect(
        request: &Request,
        source: &Source,
        table: &Table,
    ) -> Result<Self, DetectError> {
        let mut found = Self::find(request, source, table)?;
        if request.reward.is_some() {
            found.mixed_sources = None;
        }
        if request.leaves_references_to_reward() {
            found.doubt = None;
            found = found.for_reward(TargetKind::CheckerData, "--reward names a reward function");
        }
        if found.has_kind(&TargetKind::Tests) {
            found.contexts.get_or_insert_default();
            found.add_code_contexts(table);
        }
        found.add_filters(request, table);
        let notes = notes::on_unused_data(request, table, &found);
        found.notes.extend(notes);
        Ok(found)
    }

    pub(crate) fn add_code_contexts(&mut self, table: &Table) {
        let mut contexts = self
            .contexts
            .take()
            .unwrap_or_else(|| self.default_contexts(table));
        contexts.retain(|name| !CODE_CONTEXTS.contains(&name.as_str()));
        let present = CODE_CONTEXTS
            .iter()
            .filter(|name| table.column(name).is_some());
        contexts.extend(present.map(|name| (*name).to_owned()));
        self.contexts = Some(contexts);
    }

    /// Returns the columns that are known to form the question.
    pub(crate) fn prompt_fields(&self) -> impl Iterator<Item = &String> {
        let question = self.question_fields.is_empty().then_some(&self.question);
        let contexts = self.contexts.iter().flatten();
        contexts.chain(&self.question_fields).chain(question)
    }

    fn find(request: &Request, source: &Source, table: &Table) -> Result<Self, DetectError> {
        let questions = given_columns(request.question.as_ref(), &table.fields);
        let answers = given_columns(request.answer.as_ref(), &table.fields);
        if table.fields.names.is_empty() {
            // The dataset is either built in or unreadable, which the reader reports later.
            return Ok(Self::new(
                request.question.as_deref().unwrap_or("question"),
                answers,
            ));
        }
        if questions.len() > 1 {
            return guess::features(request, table, questions, answers);
        }
        let agrees = |found: &layouts::Match| {
            let is_target = found.purpose == Purpose::Target;
            request
                .question
                .as_ref()
                .is_none_or(|given| *given == found.question)
                && (request.answer.is_none() || request.answer == found.reference)
                && request.task != Some(TaskName::Document)
                && (is_target || !asks_for_target(request))
        };
        if let Some(found) = layouts::declared(table).filter(agrees) {
            return Self::from_layout(found, source, table);
        }
        if let Some(found) = Self::from_tests(request, table) {
            return Ok(found);
        }
        if let Some(found) = layouts::prompts_with_ground_truth(table).filter(agrees) {
            return Self::from_layout(found, source, table);
        }
        let found = match (
            layouts::with_default_fields(table).filter(agrees),
            &request.question,
        ) {
            (Some(found), _) => Self::from_layout(found, source, table).map(|found| Self {
                doubt: guess::doubts::about_default_fields(request, table, &found),
                ..found
            }),
            (None, Some(question)) if !answers.is_empty() => Ok(Self::new(question, answers)),
            (None, _) => guess::columns(request, table, answers),
        };
        Self::checked_for_rewards(found, request, table)
    }

    pub(crate) fn new(question: impl Into<String>, answers: Vec<String>) -> Self {
        let lacks_references = answers.is_empty();
        let (answer, answer_fields) = match &answers[..] {
            [] => ("answer".to_owned(), Vec::new()),
            [one] => (one.clone(), Vec::new()),
            _ => ("answer".to_owned(), answers),
        };
        Self {
            question: question.into(),
            answer,
            answer_fields,
            lacks_references,
            ..Self::default()
        }
    }

    fn from_layout(
        found: layouts::Match,
        source: &Source,
        table: &Table,
    ) -> Result<Self, DetectError> {
        let columns = Self {
            layout: Some(found.name),
            ..Self::new(&found.question, Vec::from_iter(found.reference.clone()))
        };
        Ok(match (found.purpose, found.reference) {
            (Purpose::Target, _) => columns,
            (_, None) => columns.without_references(),
            (Purpose::Tests, _) => columns.with_tests(table),
            (Purpose::Checker, _) => columns.with_checker_data(),
            (Purpose::GroundTruth, _) => columns.with_ground_truth(source, table)?,
        })
    }

    /// Returns the columns of a table that has test cases, unless the user wants another target.
    fn from_tests(request: &Request, table: &Table) -> Option<Self> {
        let tests: Vec<String> = checkers::test_columns(table)
            .iter()
            .map(|column| column.path.clone())
            .collect();
        let main = request.answer.as_ref().or(tests.first())?;
        if asks_for_target(request) || !tests.contains(main) {
            return None;
        }
        let question = guess::request_column(request, table, &tests)?;
        Some(Self::new(question, vec![main.clone()]).with_tests(table))
    }

    /// Keeps data for a checker from becoming the target. `found` is the reading as a general table.
    fn checked_for_rewards(
        found: Result<Self, DetectError>,
        request: &Request,
        table: &Table,
    ) -> Result<Self, DetectError> {
        if request.task.is_some() {
            return found;
        }
        if let (Some(checker), None) = (checkers::checker_column(table), &request.answer) {
            let path = &checker.path;
            let target = found.as_ref().ok().filter(|found| !found.are_guessed);
            let target = target.and_then(|found| table.column(&found.answer));
            match target.filter(|target| !target.overlaps(checker)) {
                Some(target)
                    if target.value_type == ValueType::Text
                        && request.reward.is_none()
                        && !request.asks_for_sft() =>
                {
                    let problem = format!(
                        "the rows have both a text in {:?}, and {path:?} for a reward",
                        target.path
                    );
                    let sft = Reading::with_columns(request, None, &target.path);
                    return Err(DetectError::unsure(
                        problem,
                        vec![Reading::with_own_reward(request), sft],
                    ));
                }
                Some(_) => {}
                None => {
                    if let Some(question) =
                        guess::request_column(request, table, std::slice::from_ref(path))
                    {
                        return Ok(Self::new(question, vec![path.clone()]).with_checker_data());
                    }
                }
            }
        }
        let found = found?;
        if checkers::are_rubrics(table, &found.answer) {
            return Ok(found.with_checker_data());
        }
        if found.needs_rl || request.reward.is_some() || !found.has_structured_truth(table) {
            return Ok(found);
        }
        if table.has_messages(&found.question) {
            return Ok(found.with_checker_data());
        }
        let problem = format!(
            "{:?} has several values, which may be meant for a checker",
            found.answer
        );
        let record = Reading {
            meaning: format!("train the model to write {:?} as JSON", found.answer),
            request: Request {
                task: Some(TaskName::Record),
                ..request.clone()
            },
        };
        Err(DetectError::unsure(
            problem,
            vec![Reading::with_own_reward(request), record],
        ))
    }

    /// Whether the reference is a structure under a name that RL datasets use, and no tool call.
    fn has_structured_truth(&self, table: &Table) -> bool {
        let values = table.values(&self.answer);
        let is_call = |value: &Value| reference_function_names(&value.to_string()).is_some();
        let is_named = table.column(&self.answer).is_some_and(|column| {
            let has_prompts = table.open_conversations().is_some();
            column.name.has("truth solution")
                || has_prompts && column.name.has("answer label target expected")
        });
        is_named
            && self.layout != Some("function calling")
            && mostly(&values, checkers::is_structure)
            && !values.iter().any(is_call)
    }

    fn for_reward(self, kind: TargetKind, reason: &str) -> Self {
        Self {
            target: Some(Target::new(kind, reason)),
            needs_rl: true,
            ..self
        }
    }

    fn with_tests(mut self, table: &Table) -> Self {
        // The tests may be for another language, or in a format of the dataset's own.
        let is_readable = |row: &&Row| read_tests(row, Some(&self.answer)).is_ok();
        if 2 * table.rows.iter().filter(is_readable).count() <= table.rows.len() {
            return self.with_checker_data();
        }
        self.needs_signatures = table.rows.iter().any(|row| {
            let question = input_text(row, &self.question).unwrap_or_default();
            signature_line(row, &self.answer, &question).is_some()
        });
        let reason = format!("{:?} has tests for the model's code", self.answer);
        self.for_reward(TargetKind::Tests, &reason)
    }

    fn with_checker_data(self) -> Self {
        let reason = format!(
            "{:?} is data for a checker, and no answer to compare with",
            self.answer
        );
        self.for_reward(TargetKind::CheckerData, &reason)
    }

    pub(crate) fn without_references(self) -> Self {
        self.for_reward(
            TargetKind::CheckerData,
            "the rows have no reference answers",
        )
    }

    fn with_ground_truth(mut self, source: &Source, table: &Table) -> Result<Self, DetectError> {
        // Search-R1 wraps its list of accepted answers in an object.
        let is_wrapped = |value: &Value| {
            value.as_object().is_some_and(|fields| fields.len() == 1)
                && value["target"][0].is_string()
        };
        if mostly(&table.values(&self.answer), is_wrapped) {
            self.answer += ".target";
        }
        let sources = Sources::examine(source, table, &self.question, &self.answer)?;
        self.needs_rl = true;
        // The prompts of an RL dataset are complete.
        self.contexts = Some(Vec::new());
        match [&sources.verifiable, &sources.with_tests, &sources.others].map(Vec::len) {
            [_, 0, 0] => return Ok(self),
            [0, _, 0] => return Ok(self.with_tests(table)),
            [0, 0, _] => return Ok(self.with_checker_data()),
            _ => {}
        }
        self.mixed_sources = Some(sources);
        Ok(self.for_reward(
            TargetKind::CheckerData,
            "the sources need different rewards",
        ))
    }

    /// Returns the value of `--answer` that selects these targets.
    pub(crate) fn answer_option(&self) -> String {
        match self.answer_fields[..] {
            [] => self.answer.clone(),
            _ => self.answer_fields.join(","),
        }
    }

    pub(crate) fn has_kind(&self, kind: &TargetKind) -> bool {
        self.target
            .as_ref()
            .is_some_and(|target| target.kind == *kind)
    }

    pub(crate) fn add_filters(&mut self, request: &Request, table: &Table) {
        self.splits = filters::split_column(table, &self.answer);
        if self.needs_rl && self.layout.is_some() {
            // RL datasets have a file for each split, and `extra_info.split` only says where a row is from.
            self.splits.take_if(|column| column.path.contains('.'));
        }
        if let Some(given) = &request.filter {
            self.filters.clone_from(given);
        } else {
            self.split_filter = self.splits.as_ref().map(|column| column.training.clone());
            self.filters.extend(self.split_filter.clone());
        }
        if let Some(filter) = filters::good_replies(table, &self.answer) {
            self.notes.push(format!(
                "only replies that are marked as good are trained on ({filter})"
            ));
            self.filters.push(filter);
        }
    }

    /// Returns the context fields that a config without `data.context_fields` would have.
    pub(crate) fn default_contexts(&self, table: &Table) -> Vec<String> {
        let format = RowFormat {
            answer_fields: self.answer_fields.clone(),
            ..RowFormat::new(
                &self.question,
                &self.answer,
                PromptTemplate::field("question"),
            )
        };
        Parts::detect(&table.rows, &table.fields.names, &format).contexts
    }

    /// Returns the language of the answers, if the columns hold the same text in two languages.
    pub(crate) fn language(&self) -> Option<&'static str> {
        let to = language(&self.answer)?;
        (language(&self.question)? != to).then_some(to)
    }
}

/// Whether the user has asked for a task whose targets the model is trained to write.
fn asks_for_target(request: &Request) -> bool {
    request.task.is_some_and(|task| task != TaskName::Answer)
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
