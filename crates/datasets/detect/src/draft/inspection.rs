//! Reads all examples of a dataset, and checks the guesses about its columns against them.

use tina_data::{BadRow, Filter, ProgressCallback, RowFormat};
use tina_model_files::TextModel;
use tina_reward::task::{Description, TaskName};

use crate::{
    DetectError, Located, Reading, Request, TargetKind, examples,
    instruction::{OwnInstruction, are_questions, instruction, subject},
    kind::{self, Target},
    layouts::REASONING_GYM,
    prompts::{self, PromptFormat},
    schedule::DatasetStats,
    solutions,
    survey::Survey,
    validation::ValidationSplit,
};

/// A smaller validation split gives way to a sample of the training rows, because a few lucky answers would
/// select the best adapter and end the run.
const MIN_VALIDATION_EXAMPLES: usize = 20;

/// A dataset's examples, and what they ask of the model.
pub(super) struct Inspection {
    pub(super) survey: Survey,
    /// The rows that have a worked answer, with that as their target.
    pub(super) solutions: Option<Survey>,
    pub(super) validation: Option<ValidationSplit>,
    pub(super) target: Target,
    pub(super) task: TaskName,
    pub(super) prompt_format: PromptFormat,
    pub(super) own_instruction: OwnInstruction,
    /// Whether some conversations have a reply before their last question.
    pub(super) has_earlier_replies: bool,
    /// What the answer is, in plain words, unless the inputs ask for it themselves.
    subject: Option<String>,
}

impl Inspection {
    pub(super) fn new(
        found: &Located,
        model: &TextModel,
        room: usize,
        note: &ProgressCallback<'_>,
    ) -> Result<Self, DetectError> {
        let (request, columns) = (&found.request, &found.columns);
        let prompt_format = prompt_format(found, model);
        let known = known_target(found, &prompt_format)?;
        let task = request
            .task
            .or(known.as_ref().map(|target| target.kind.task()));

        let format = row_format(found, &prompt_format, task.unwrap_or(TaskName::Answer))?;
        let survey = Survey::read(&found.source, &format, room, note)?;
        let examples = &survey.read.examples;
        let asks = are_questions(examples.iter().map(|example| example.question.as_str()));
        let subject = if asks || columns.question == columns.answer || columns.needs_rl {
            None
        } else {
            subject(&columns.answer)
        };

        let mut target = known.unwrap_or_else(|| short_answer_target(&survey, subject.as_deref()));
        // An instruction to give only the result would contradict the traces.
        let is_result =
            target.kind.is_number() || target.kind == TargetKind::Formula || columns.boxes_answers;
        if task.is_none() && columns.reasoning.is_some() && is_result {
            target = Target::new(
                TargetKind::Reasoning,
                "the rows have reasoning that leads to a result",
            );
        }
        if request.task.is_some() {
            "--task says so".clone_into(&mut target.reason);
        }

        if model.chat.is_none() && target.kind == TargetKind::Calls {
            let message = "function calling needs a chat template, and the model has none; use its instruction-tuned version";
            return Err(DetectError::Other(message.to_owned()));
        }
        let mut validation = None;
        if request.held_out_by.is_none()
            && (survey.read.report.filtered > 0 || found.folder.is_some())
        {
            validation = ValidationSplit::find(found, &format)?;
        }
        Ok(Self {
            solutions: read_solutions(found, &format, &survey, room, note)?,
            validation,
            task: task.unwrap_or(target.kind.task()),
            prompt_format,
            own_instruction: OwnInstruction::find(examples),
            has_earlier_replies: examples.iter().any(examples::has_earlier_replies),
            survey,
            target,
            subject,
        })
    }

    /// Returns the examples that SFT would train on.
    pub(super) fn for_sft(&self) -> &Survey {
        self.solutions.as_ref().unwrap_or(&self.survey)
    }

    /// Returns the value of `sft.filter`. It is also what lets SFT alone leave out a worked answer that is too long.
    pub(super) fn sft_filter(&self, found: &Located, limits_targets: bool) -> Vec<String> {
        let has_all = self.for_sft().read.report.filtered == self.survey.read.report.filtered;
        match &found.columns.solution {
            Some(column) if !has_all || limits_targets => solutions::filter(column),
            _ => Vec::new(),
        }
    }

    /// Drops a validation split that is too small, and says so.
    pub(super) fn settle_validation(&mut self, found: &mut Located) {
        let notes = &mut found.columns.notes;
        let needed = MIN_VALIDATION_EXAMPLES.min(self.survey.distinct / 4);
        if let Some(small) = self.validation.take_if(|split| split.count < needed) {
            notes.push(format!(
                "the validation split ({}) has fewer than {needed} examples, so training rows are held out instead",
                small.description
            ));
        }
    }

    /// Fails if a guess would leave out most of the rows.
    pub(super) fn check_guesses(&self, found: &Located) -> Result<(), DetectError> {
        let (request, columns, report) = (&found.request, &found.columns, &self.survey.read.report);
        let rows = report.rows;
        if let Some(filter) = &columns.split_filter
            && 2 * report.filtered > rows
        {
            let with = |meaning: &str, filter: Vec<String>| Reading {
                meaning: meaning.to_owned(),
                request: Request {
                    filter: Some(filter),
                    ..request.clone()
                },
            };
            let problem = format!(
                "only {} of {rows} rows seem to be for training ({filter})",
                rows - report.filtered
            );
            let readings = vec![
                with("train on those rows", vec![filter.clone()]),
                with("train on all rows", Vec::new()),
            ];
            return Err(DetectError::unsure(problem, readings));
        }
        // Cases with equal features may well differ in their class.
        let conflicting = if columns.question_fields.is_empty() {
            self.survey.conflicting
        } else {
            0
        };
        let dropped = report.bad + conflicting;
        // Distillation also trains on the rows without an answer.
        let is_given = request.answer.is_some() || request.question.is_some();
        if is_given || request.teacher.is_some() || 2 * dropped <= rows {
            return Ok(());
        }
        let reason = match report.first_bad.first() {
            Some(row) if report.bad > conflicting => row.to_string(),
            _ => "they repeat a question with another answer".to_owned(),
        };
        let answer = columns.answer_option();
        let problem = format!(
            "the best guess is the question {:?} with the answer {answer:?}, but it leaves out {dropped} of {rows} \
             rows ({reason}); --question and --answer select other columns",
            columns.question
        );
        Err(DetectError::unsure(
            problem,
            vec![Reading::with_columns(request, None, &answer)],
        ))
    }

    /// Leaves in `found` only what the config has to say, and adds notes on it.
    pub(super) fn settle(&self, found: &mut Located) {
        let columns = &mut found.columns;
        let used = &self.survey.read.parts.contexts;
        let is_needed = !used.is_empty() || !columns.default_contexts(&found.table).is_empty();
        columns.contexts = is_needed.then(|| used.clone());
        if self.survey.read.report.filtered == 0 && found.request.filter.is_none() {
            columns
                .filters
                .retain(|filter| Some(filter) != columns.split_filter.as_ref());
        } else if let Some(filter) = &columns.split_filter {
            columns.notes.push(format!("only rows of the training split are trained on ({filter}); --all-rows keeps the others"));
        }
        // The config names this encoding, so no later command mentions the guess.
        if let [guess] = &self.survey.read.report.guessed_encodings[..] {
            columns.notes.push(format!("the text is {guess}"));
        }
        if let Some(column) = &columns.solution {
            columns.notes.push(format!(
                "SFT trains on the worked answers in {column:?}, which {} of {} examples have (--solution selects another column)",
                self.for_sft().distinct,
                self.survey.distinct
            ));
        }
        if self.own_instruction != OwnInstruction::None && found.request.instruction.is_none() {
            columns.notes.push(
                "the prompts already say how to answer, so no instruction is added".to_owned(),
            );
        }
        let may_use_sft = found.request.task.is_none()
            && found.request.teacher.is_none()
            && found.request.method.is_none();
        if self.target.kind == TargetKind::Reasoning && may_use_sft {
            columns.notes.push(
                "for GRPO on the final results instead of SFT on the worked answers: --task answer"
                    .to_owned(),
            );
        }
        let has_own_reward = found.request.reward.is_some();
        if columns.layout == Some("verl") && !self.target.kind.is_for_checker() && !has_own_reward {
            columns.notes.push(
                "Tina's verifier scores the answers; to use your own compute_score: --reward FILE"
                    .to_owned(),
            );
        }
    }

    /// Returns the first row that the run will skip. For distillation, a missing answer is no reason.
    pub(super) fn first_bad_row(
        &self,
        found: &Located,
        room: usize,
    ) -> Result<Option<String>, DetectError> {
        let first = |survey: &Survey| {
            survey
                .read
                .report
                .first_bad
                .first()
                .map(ToString::to_string)
        };
        let in_validation = self
            .validation
            .as_ref()
            .and_then(|split| split.bad_row.clone());
        let with_answers = first(&self.survey);
        if with_answers.is_none() || found.request.teacher.is_none() {
            return Ok(with_answers.or(in_validation));
        }
        let format = RowFormat {
            needs_answer: self.target.kind == TargetKind::Calls,
            ..row_format(found, &self.prompt_format, self.task)?
        };
        Ok(first(&Survey::read(&found.source, &format, room, &|_| {})?).or(in_validation))
    }

    /// Returns the encoding of the files that aren't Unicode, if they all have the same one.
    pub(super) fn guessed_encoding(&self) -> Option<String> {
        match &self.survey.read.report.guessed_encodings[..] {
            [only] => Some(only.name.clone()),
            _ => None,
        }
    }

    /// Returns every reference answer.
    pub(super) fn targets(&self) -> Vec<&str> {
        self.survey.targets.iter().map(String::as_str).collect()
    }

    pub(super) fn instruction(&self, found: &Located, model: &TextModel) -> String {
        if let Some(given) = &found.request.instruction {
            return given.clone();
        }
        // An instruction would only be added to the last message of a conversation, or after the
        // start of the model's turn. One for the reference answers would contradict the worked ones.
        if self.has_earlier_replies
            || self.solutions.is_some()
            || self.prompt_format == PromptFormat::Rendered
            || self.own_instruction != OwnInstruction::None
        {
            return String::new();
        }
        if let Some(language) = found.columns.language() {
            return format!("Translate this text into {language}.");
        }
        // The scorers of reasoning-gym compare the whole answer.
        let kind = match found.columns.layout {
            Some(REASONING_GYM) => &TargetKind::Words,
            _ => &self.target.kind,
        };
        let (subject, targets) = (self.subject.as_deref(), &self.targets());
        let own = self
            .task
            .task()
            .instruction(Description { subject, targets });
        own.unwrap_or_else(|| instruction(kind, subject, !model.config.is_small()))
    }

    pub(super) fn stats(&self, model: &TextModel) -> Result<DatasetStats<'_>, DetectError> {
        let survey = self.for_sft();
        let [question_tokens, answer_tokens] =
            examples::mean_lengths(&survey.read.examples, model)?;
        Ok(DatasetStats {
            kind: match self.solutions {
                Some(_) => &TargetKind::Text,
                None => &self.target.kind,
            },
            count: survey.distinct,
            without_solution: self.survey.distinct.saturating_sub(survey.distinct),
            others: self.validation.as_ref().map(|split| split.count),
            different_answers: survey.different_answers,
            question_tokens,
            answer_tokens,
            is_small_model: model.config.is_small(),
        })
    }
}

/// Reads the rows of `format` that have a worked answer, if a column has those.
fn read_solutions(
    found: &Located,
    format: &RowFormat,
    all_rows: &Survey,
    room: usize,
    note: &ProgressCallback<'_>,
) -> Result<Option<Survey>, DetectError> {
    let Some(column) = &found.columns.solution else {
        return Ok(None);
    };
    let mut format = RowFormat {
        answer_field: column.clone(),
        answer_fields: Vec::new(),
        task: None,
        needs_answer: true,
        filter_keys: Some("--solution"),
        ..format.clone()
    };
    for condition in solutions::filter(column) {
        format.filter.push(Filter::parse(&condition)?);
    }

    let survey = Survey::read(&found.source, &format, room, note)?;
    // A run can't skip a row that only SFT can't use.
    let mut bad_rows = survey.read.report.first_bad.iter();
    let known = &all_rows.read.report;
    let is_new = |row: &&BadRow| {
        known
            .first_bad
            .iter()
            .all(|other| other.message != row.message)
    };
    if known.bad < survey.read.report.bad
        && let Some(row) = bad_rows.find(is_new)
    {
        return Err(DetectError::Other(format!(
            "{row}; a row without a worked answer must have nothing at all in {column:?}"
        )));
    }
    if survey.distinct == 0 {
        return Err(DetectError::Other(format!(
            "--solution: no training row has a worked answer in {column:?}; name another column, or use --method grpo"
        )));
    }
    Ok(Some(survey))
}

/// Returns the target if the flags, the layout or a sample of rows determine it.
fn known_target(
    found: &Located,
    prompt_format: &PromptFormat,
) -> Result<Option<Target>, DetectError> {
    let columns = &found.columns;
    if columns.needs_rl {
        return Ok(columns.target.clone());
    }
    if let Some(task) = found.request.task {
        return Ok(TargetKind::from_task(task).map(|kind| Target::new(kind, "")));
    }
    if columns.target.is_some() {
        return Ok(columns.target.clone());
    }

    let format = row_format(found, prompt_format, TaskName::Answer)?;
    kind::from_sample(&found.source, columns, &format)
}

fn short_answer_target(survey: &Survey, subject: Option<&str>) -> Target {
    if survey.read.has_choices {
        return Target::for_short_answers(TargetKind::Choice);
    }

    let examples = survey.read.examples.iter();
    let references: Vec<_> = examples
        .map(|example| (&*example.prompt, &example.answer))
        .collect();
    let kind = TargetKind::from_short_answers(&references, subject.is_none());
    Target::for_short_answers(kind)
}

fn row_format(
    found: &Located,
    prompt_format: &PromptFormat,
    task: TaskName,
) -> Result<RowFormat, DetectError> {
    Ok(RowFormat {
        is_chat: *prompt_format != PromptFormat::Rendered,
        ..examples::format(&found.request, &found.columns, task)?
    })
}

fn prompt_format(found: &Located, model: &TextModel) -> PromptFormat {
    if found.columns.has_kind(&TargetKind::Document)
        || found.request.task == Some(TaskName::Document)
    {
        PromptFormat::Document
    } else if prompts::are_rendered(&found.table, &found.columns) {
        PromptFormat::Rendered
    } else if model.chat.is_none() {
        PromptFormat::BaseModel
    } else {
        PromptFormat::ChatTemplate
    }
}
