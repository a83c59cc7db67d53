//! The grammar for constrained decoding that `[sampling]` configures.

use std::fs;

use tina_config_schema::ConfigReader;
use tina_grammar::{Grammar, GrammarError};

use super::{RunConfig, SamplingSection, files::ConfigFiles, paths};

impl SamplingSection {
    /// Returns the name of the config key that enables constrained decoding, and the grammar
    /// compiled from its value. Returns `None` if completions are unconstrained.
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

/// Replaces the path of a JSON file by its content, because workers and the learner may run on
/// other machines. An unreadable path is left unchanged.
pub(crate) fn read_json(
    key: &str,
    value: &mut Option<String>,
    files: &ConfigFiles,
    reader: &mut ConfigReader,
) {
    if let Some(value) = value
        && !value.trim_start().starts_with(['{', '['])
        && let Ok(text) = fs::read_to_string(paths::locate(key, value, files, reader))
    {
        *value = text;
    }
}

impl RunConfig {
    /// Returns the constrained decoding grammar for training, in the form that is sent to rollout
    /// workers. The string is empty if completions are unconstrained.
    pub fn grammar(&self) -> String {
        let grammar = self.sampling.grammar();
        Grammar::to_wire(grammar.and_then(|(_, grammar)| grammar.ok()))
    }
}
