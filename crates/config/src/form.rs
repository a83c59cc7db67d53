//! The form that a run's completions must have.

use std::fs;

use tina_config_schema::Reader;
use tina_grammar::{Form, FormError};

use super::{RunConfig, SamplingSection, files::Files, paths};

impl SamplingSection {
    /// The form, and the key that says so. `None` if completions may be any text.
    pub(crate) fn form(&self) -> Option<(&'static str, Result<Form, FormError>)> {
        if !self.choices.is_empty() {
            return Some(("sampling.choices", Form::choices(&self.choices)));
        }
        if let Some(regex) = &self.regex {
            return Some(("sampling.regex", Form::regex(regex)));
        }
        let schema = self.schema.as_ref()?;
        let form = if schema.trim_start().starts_with('{') {
            Form::schema_text(schema)
        } else {
            Err(FormError::new(format!("{schema} can't be read")))
        };
        Some(("sampling.schema", form))
    }
}

/// Puts the content of a JSON file in place of its path, because workers and learner may run on other machines. A path
/// that can't be read stays.
pub(crate) fn read_json(key: &str, value: &mut Option<String>, files: &Files, reader: &mut Reader) {
    if let Some(value) = value
        && !value.trim_start().starts_with(['{', '['])
        && let Ok(text) = fs::read_to_string(paths::locate(key, value, files, reader))
    {
        *value = text;
    }
}

impl RunConfig {
    /// The form that completions of training must have, as it is sent to workers. It is empty if they may be any text.
    pub fn form(&self) -> String {
        let form = self.sampling.form();
        Form::to_wire(form.and_then(|(_, form)| form.ok()))
    }
}
