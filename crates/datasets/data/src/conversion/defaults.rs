//! Completes a [`RowFormat`] with the settings that follow from a sample of rows.

use tina_config::RunConfig;
use tina_reward::{CommaStyle, task::TaskName};

use super::{
    choices::{ChoiceAnswer, Choices},
    decisions,
    format::RowFormat,
    parts::{Parts, VARIABLE_FIELDS},
    tools::{ToolReader, is_dialogue},
};
use crate::{
    DataError, Fields, rewards_need_rows,
    rows::{Row, field, text},
};

impl RowFormat {
    /// Returns a copy of this format with the settings that are detected from a sample of rows: the
    /// field names, the use of decimal commas, the encoding of multiple-choice answers, and the
    /// class names.
    pub fn completed(&self, sample: &[Row], fields: &Fields) -> Self {
        let mut format = self.clone();
        if format.is_held_out {
            format.reasoning_field.take_if(|name| !fields.has(name));
        }
        if format.is_task || format.is_tokenized {
            return format;
        }
        if !sample.is_empty() {
            fields.complete(&mut format, sample);
        }
        if format.options.whole_rows && format.is_chat {
            format.parts.variables = VARIABLE_FIELDS.map(str::to_owned).to_vec();
            format.parts.variables.retain(|name| fields.has(name));
        }
        let all_kinds = fields.with_rare_rows(sample);

        // A record can look like a tool call, but a task with its own metrics knows what it is.
        let has_own_targets = format.task.is_some_and(TaskName::has_own_metrics);
        format.tools = if has_own_targets || !format.question_fields.is_empty() {
            None
        } else {
            ToolReader::detect(&all_kinds, &format)
        };
        if format.tools.is_some() {
            return format;
        }

        let mut are_labels = false;
        if format.options.context_fields {
            format.parts = Parts::detect(&all_kinds, &fields.names, &format);
            let names = format.class_names(fields);
            // Single-character class names are choice letters, not labels.
            are_labels = names.iter().any(|name| name.len() > 1);
            // If the template lists the class numbers, the model should answer with a number.
            let are_in_prompt =
                (0..names.len()).all(|number| self.template.contains_word(&number.to_string()));
            format.label_names = if are_in_prompt { Vec::new() } else { names };
        }
        if format.options.more_default_fields {
            format.filter.extend(decisions::filter(sample, &format));
        }

        let references: Vec<String> = sample
            .iter()
            .filter_map(|row| text(&*field(row, &format.answer_field)?))
            .collect();
        format.comma = CommaStyle::detect(references.iter().map(String::as_str));

        // A late row with a wrong answer is a bad row, and no reason to doubt the choices of the first ones.
        let has_choices = |row| Choices::find(row, format.options).is_some();
        let sample = if all_kinds.len() == sample.len() || sample.iter().any(has_choices) {
            sample
        } else {
            &all_kinds
        };
        if !has_own_targets && format.may_have_choices(sample) {
            format.choice_answer = if are_labels {
                None
            } else {
                format.detect_choice_answer(sample)
            };
        }
        format
    }

    /// Returns the class names of the answer field. Only a task reads lists of labels.
    fn class_names(&self, fields: &Fields) -> Vec<String> {
        let mut names = fields.labels.get(&self.answer_field);
        if names.is_none() && self.task.is_some() {
            names = fields.list_labels.get(&self.answer_field);
        }
        names.cloned().unwrap_or_default()
    }

    /// Features that are named like choices, such as `A` and `B`, are no choices.
    fn may_have_choices(&self, sample: &[Row]) -> bool {
        let mut features = self.question_fields.iter();
        self.answer_fields.is_empty()
            && !features.any(|name| Choices::are_in(sample, name, self.options))
    }

    /// If the prompt template already shows the choices, the reference answers stay as the dataset has
    /// them. Indices are still converted, because an index means nothing to the model.
    fn detect_choice_answer(&self, sample: &[Row]) -> Option<ChoiceAnswer> {
        let answer = Choices::named_by_as(sample, &self.answer_field, self.options)?;
        let are_shown = self
            .template
            .fields()
            .any(|name| Choices::are_in(sample, name, self.options));
        if are_shown && !matches!(answer, ChoiceAnswer::Index(_)) {
            return None;
        }
        Some(answer)
    }

    /// Returns the format for function-calling rows, or `None` if the run has no tools or the rows
    /// contain no tool calls.
    pub(crate) fn with_tool_calls(
        &self,
        config: &RunConfig,
        sample: &[Row],
        fields: &Fields,
    ) -> Result<Option<Self>, DataError> {
        let Some(tools) = ToolReader::from_config(config)? else {
            return Ok(None);
        };
        let format = Self {
            tools: Some(tools),
            keep_row: rewards_need_rows(config),
            question_field: config.data.question_field.clone(),
            answer_field: config.data.answer_field.clone(),
            ..self.clone()
        };
        Ok(Some(format.completed(sample, fields)).filter(|format| format.tools.is_some()))
    }
}

impl ToolReader {
    /// Returns a tool call reader if the sampled rows are function-calling data. If the config has
    /// no tools and no tool call reward, the rows must contain actual tool calls.
    pub(crate) fn detect(rows: &[Row], format: &RowFormat) -> Option<Self> {
        if !format.options.tool_calls || !format.is_chat {
            return None;
        }
        let mut values = rows.iter().flat_map(Row::values);
        let has_dialogue = values.any(|value| is_dialogue(value, format.options));
        let Some(reader) = &format.tools else {
            return has_dialogue.then(|| Self {
                options: format.options,
                is_padded: format.is_padded,
                ..Self::default()
            });
        };
        let reader = Self {
            rewards_calls: reader.rewards_calls.or(Some(true)),
            options: format.options,
            is_padded: format.is_padded,
            ..reader.clone()
        };
        let fields = [&*format.question_field, &*format.answer_field];
        let has_calls = |row| reader.read(row, fields).is_ok_and(|row| row.has_calls);
        // Also accept rows whose tool calls fail to parse, so that the user sees the parse error.
        let fits =
            has_dialogue || !reader.given.functions().is_empty() || rows.iter().any(has_calls);
        fits.then_some(reader)
    }
}
