//! The teacher of `tina init --teacher`, and the columns of a dataset that it is distilled on.

use tina_config::RunConfig;
use tina_data::Source;

use crate::{DetectError, Request, TargetKind, columns::Columns, guess, table::Table, traces};

#[derive(Debug)]
pub struct Teacher {
    /// The value of `teacher.source`, or `None` if the teacher has the student's base model.
    pub source: Option<String>,
    /// The value of `teacher.adapter`.
    pub adapter: Option<String>,
    pub run: Option<TeacherRun>,
}

/// The run that trained a teacher.
#[derive(Debug)]
pub struct TeacherRun {
    /// The run's folder, as messages show it.
    pub name: String,
    /// `data.chat_template` is only set if the student's own template is another one.
    pub config: RunConfig,
    /// The ids of the examples that the run has held out, if it has stored them.
    pub held_out: Option<Vec<String>>,
}

impl Teacher {
    /// Distillation needs only prompts. If no column is clearly the answer, the run goes without one.
    pub(crate) fn detect_columns(
        &self,
        request: &Request,
        source: &Source,
        table: &mut Table,
    ) -> Result<Columns, DetectError> {
        let request = &self.with_trained_columns(request, table);
        let found = traces::detect_columns(request, source, table);
        let question = match &found {
            Ok(columns) if columns.has_kind(&TargetKind::Document) => {
                Some(columns.question.clone())
            }
            Err(DetectError::Unsure(_)) if request.answer.is_none() && request.reward.is_none() => {
                guess::request_column(request, table, &[])
            }
            _ => None,
        };
        let Some(question) = question.filter(|question| table.has(question)) else {
            return found;
        };

        let mut columns = Columns::new(question, Vec::new()).without_references();
        columns.are_guessed = request.question.is_none();
        columns.add_filters(request, table);
        Ok(columns)
    }

    /// Prefers the columns that the teacher was trained on to a guess, if the dataset has them.
    fn with_trained_columns(&self, request: &Request, table: &Table) -> Request {
        let mut request = request.clone();
        let Some(TeacherRun { config, .. }) = &self.run else {
            return request;
        };
        let present = |one: &String, several: &[String]| {
            let names = if several.is_empty() {
                std::slice::from_ref(one)
            } else {
                several
            };
            let has_all = names.iter().all(|name| table.has(name));
            has_all.then(|| names.join(","))
        };

        let data = &config.data;
        if request.question.is_none() {
            request.question = present(&data.question_field, &data.question_fields);
        }
        if request.answer.is_none() {
            request.answer = present(&data.answer_field, &data.answer_fields);
        }
        request
    }
}
