//! The form that a run's completions must have.

use std::fs;

use tina_config_schema::Reader;
use tina_grammar::{Grammar, GrammarError};

use super::{RunConfig, SamplingSection, files::Files, paths};

impl SamplingSection {
    /// The form, and the key that says so. `None` if completions may be any text.
    pub(crate) fn grammar(&self) -> Option<(&'static str, Result<Grammar, GrammarError>)> {
        if !self.choices.is_empty() {
            return Some(("sampling.choices", Grammar::choices(&self.choices)));
        }
        if let Some(regex) = &self.regex {
            return Some(("sampling.regex", Grammar::regex(regex)));
        }
        let schema = self.schema.as_ref()?;
        let grammar = if schema.trim_start().starts_with('{') {
            Grammar::schema_text(schema)
        } else {
            Err(GrammarError::new(format!("{schema} can't be read")))
        };
        Some(("sampling.schema", grammar))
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
    pub fn grammar(&self) -> String {
        let grammar = self.sampling.grammar();
        Grammar::to_wire(grammar.and_then(|(_, grammar)| grammar.ok()))
    }
}
