//! Which fields of a row are what, and which rows count.

use tina_config::{Answers, RunConfig};
use tina_reward::Comma;

use super::{
    DataError, Fields, Filter, PromptTemplate, ReaderVersion,
    choices::{ChoiceAnswer, Choices},
    decisions,
    parts::Parts,
    rows::{Row, field, text},
    scores_by_program,
    tools::ToolReader,
};

/// Which fields of a row are what, how the user's message is made of them, and which rows count. A
/// field may be a path through what is nested (`extra.answer`, `choices.0`).
#[derive(Clone, Debug)]
pub struct RowFormat {
    pub question_field: String,
    pub answer_field: String,
    /// Fields of texts that stand before the question. `None`: those with the usual names.
    pub context_fields: Option<Vec<String>>,
    /// The field with the form of a row's completions, if rows have one.
    pub form_field: Option<String>,
    /// Reads conversations in which functions can be called. The first rows of a source show whether they are such.
    pub tools: Option<ToolReader>,
    /// What else belongs to a question; the first rows of a source show it.
    pub parts: Parts,
    pub version: ReaderVersion,
    /// Prompts go through a chat template, so a question that has been through one is taken apart first.
    pub is_chat: bool,
    /// A row without a gold answer is no problem, since a reward compares with it.
    pub needs_answer: bool,
    /// How the gold answer names one of a row's choices, where it does.
    pub choice_answer: Option<ChoiceAnswer>,
    /// The names of the right answers that a file stores as numbers, by number. Empty: answers are as they stand.
    pub label_names: Vec<String>,
    /// The user's message.
    pub template: PromptTemplate,
    /// The gold answer as rewards see it: `{answer}` is that of the row.
    pub answer_template: PromptTemplate,
    /// What a comma between digits means in gold answers; the first rows may show it.
    pub comma: Comma,
    /// Rows that don't meet all of these are left out.
    pub filter: Vec<Filter>,
    /// Rows whose gold answer is of another kind are left out.
    pub answers: Answers,
    /// Keep the whole row, for programs that score.
    pub keep_row: bool,
    /// Rows are tasks of an environment: they are taken as they stand, and need no question or answer.
    pub is_task: bool,
}

impl Default for RowFormat {
    /// The fields `question` and `answer` as they are.
    fn default() -> Self {
        Self {
            question_field: "question".to_owned(),
            answer_field: "answer".to_owned(),
            context_fields: None,
            form_field: None,
            tools: None,
            parts: Parts::default(),
            version: ReaderVersion::Current,
            is_chat: true,
            needs_answer: true,
            choice_answer: None,
            label_names: Vec::new(),
            template: PromptTemplate::field("question"),
            answer_template: PromptTemplate::field("answer"),
            comma: Comma::Unknown,
            filter: Vec::new(),
            answers: Answers::Any,
            keep_row: false,
            is_task: false,
        }
    }
}

impl RowFormat {
    /// A format with these fields and this template, and without filters.
    pub fn new(question_field: &str, answer_field: &str, template: PromptTemplate) -> Self {
        Self {
            question_field: question_field.to_owned(),
            answer_field: answer_field.to_owned(),
            template,
            ..Self::default()
        }
    }

    /// This format with what the first rows of a source show: their fields, what a comma means in their gold answers,
    /// how these name choices, and what their numbers stand for.
    pub fn completed(&self, sample: &[Row], fields: &Fields) -> Self {
        let mut format = self.clone();
        if format.is_task {
            return format;
        }
        if !sample.is_empty() {
            fields.complete(&mut format);
        }
        format.tools = ToolReader::of_rows(sample, &format);
        if format.tools.is_some() {
            return format;
        }
        let mut are_labels = false;
        if format.version >= ReaderVersion::WithParts {
            format.parts = Parts::of(sample, &fields.names, &format);
            let names = fields.labels.get(&format.answer_field).cloned();
            let names = names.unwrap_or_default();
            // Single letters and digits stand for choices.
            are_labels = names.iter().any(|name| name.len() > 1);
            // A template that lists the numbers asks for them.
            let are_in_prompt =
                (0..names.len()).all(|number| self.template.says(&number.to_string()));
            format.label_names = if are_in_prompt { Vec::new() } else { names };
        }
        if format.version.is_current() {
            format.filter.extend(decisions::filter(sample, &format));
        }
        let reference = |row| text(&*field(row, &format.answer_field)?);
        let references: Vec<String> = sample.iter().filter_map(reference).collect();
        format.comma = Comma::of(references.iter().map(String::as_str));
        if format.version >= ReaderVersion::WithChoices {
            let by = Choices::named_by_as(sample, &format.answer_field, format.version);
            // A template that names the choices has its own way with them; an index means nothing to a model, though.
            let mut shown = format.template.fields();
            let shown = shown.any(|name| Choices::are_in(sample, name, format.version));
            let by =
                by.filter(|by| !are_labels && (!shown || matches!(by, ChoiceAnswer::Index(_))));
            format.choice_answer = by;
        }
        format
    }

    /// The format in which a run with functions reads these rows. `None` if it has no functions, or the rows call none.
    pub fn of_calls(
        config: &RunConfig,
        sample: &[Row],
        fields: &Fields,
    ) -> Result<Option<Self>, DataError> {
        let Some(tools) = ToolReader::of_config(config)? else {
            return Ok(None);
        };
        let (data, template) = (&config.data, PromptTemplate::field("question"));
        let format = Self {
            tools: Some(tools),
            keep_row: scores_by_program(config),
            ..Self::new(&data.question_field, &data.answer_field, template)
        };
        Ok(Some(format.completed(sample, fields)).filter(|format| format.tools.is_some()))
    }

    /// The fields that questions, answers and filters are made of.
    fn used(&self) -> impl Iterator<Item = &str> {
        let templates = self.template.fields().chain(self.answer_template.fields());
        [&*self.question_field, &*self.answer_field]
            .into_iter()
            .chain(self.parts.fields().map(String::as_str))
            .chain(self.filter.iter().map(Filter::field))
            .chain(self.form_field.as_deref())
            // What templates call the question and the answer, whatever the row does.
            .chain(templates.filter(|name| !["question", "answer"].contains(name)))
    }

    /// The fields that the config names, as far as this can be told from the defaults.
    pub(super) fn named(&self) -> impl Iterator<Item = &str> {
        let contexts = self.context_fields.iter().flatten();
        let named = self.used().chain(contexts.map(String::as_str));
        named.filter(|name| !["question", "answer"].contains(name))
    }

    /// The fields that are looked at; empty: all.
    pub(super) fn wanted(&self) -> Vec<String> {
        if self.keep_row || self.choice_answer.is_some() || self.tools.is_some() {
            return Vec::new();
        }
        let wanted = IDS.into_iter().chain(self.used());
        wanted.map(str::to_owned).collect()
    }

    /// Of a source's fields those that a model is neither asked nor expected to answer.
    pub(super) fn not_asked(&self, sample: &[Row], names: &[String]) -> Vec<String> {
        if self.tools.is_some() {
            return Vec::new();
        }
        let are_in_prompt = self.choice_answer.is_some() && self.template.has_question();
        let mut choices = sample.iter().filter(|_| are_in_prompt);
        let choices = choices.find_map(|row| Choices::of(row, self.version));
        let used: Vec<&str> = self.used().collect();
        let is_used = |name: &String| {
            let within = |path: &&str| *path == name || path.split('.').next() == Some(name);
            used.iter().any(within)
                || IDS.contains(&name.as_str())
                || choices
                    .as_ref()
                    .is_some_and(|own| own.fields.contains(name))
        };
        let others = names.iter().filter(|name| !is_used(name));
        others.cloned().collect()
    }
}

/// What files call the field that names a problem.
pub(super) const IDS: [&str; 3] = ["id", "ID", "Id"];
