//! Builds the grammar of arguments that a chat template writes one by one, as in `key="value"`.

use std::cell::Cell;

use serde_json::{Map, Value};
use tina_grammar::{Delimiter, Grammar};
use tina_model_files::Tokenizer;
use tina_reply::calls::DelimitedArguments;

/// Keywords that don't restrict a value.
const ANNOTATIONS: [&str; 6] = [
    "description",
    "title",
    "default",
    "examples",
    "$schema",
    "$defs",
];
/// The most values and alternatives that one function may have. The grammar grows with the square of
/// the optional arguments, and a `$ref` may lead back to itself.
const MAX_EXPANSIONS: usize = 64;

pub(super) struct ArgumentsGrammar<'a> {
    pub(super) format: &'a DelimitedArguments,
    pub(super) tokenizer: &'a Tokenizer,
    /// The schema of the function's parameters, with the required ones first.
    pub(super) schema: &'a Value,
    pub(super) is_strict: bool,
    pub(super) expansions: Cell<usize>,
}

impl ArgumentsGrammar<'_> {
    /// Returns grammars that match the arguments one after the other. Returns `None` if the schema
    /// has a rule that can be enforced only on JSON, such as the pattern of a string.
    pub(super) fn parts(&self) -> Option<Vec<Grammar>> {
        let known = ["type", "properties", "required", "additionalProperties"];
        let is_closed = self
            .schema
            .get("additionalProperties")
            .is_none_or(|more| more == false);
        if !has_only(self.schema, &known) || !is_closed {
            return None;
        }
        let required = self.schema["required"].as_array();
        let separator = self.delimiter(self.format.separator())?.parts();

        // The grammar is built from the last argument to the first. `following` matches the later
        // arguments after an earlier one, and `leading` matches them when there is none.
        let mut following: Vec<Grammar> = Vec::new();
        let mut leading: Vec<Grammar> = Vec::new();
        let mut may_be_empty = true;
        for (key, schema) in self.schema["properties"].as_object()?.iter().rev() {
            let argument = self.argument(key, schema)?;
            let is_required = required.is_some_and(|all| all.iter().any(|name| name == key));
            let first = Grammar::sequence(&[std::slice::from_ref(&argument), &following].concat());
            let later = Grammar::sequence(&[&separator[..], &[argument]].concat());

            if is_required {
                (leading, may_be_empty) = (vec![first], false);
                following.insert(0, later);
            } else {
                leading.push(first);
                following.insert(0, later.optional());
            }
        }

        if leading.is_empty() {
            return Some(Vec::new());
        }
        let all = Grammar::any_of(&leading);
        Some(vec![if may_be_empty { all.optional() } else { all }])
    }

    /// Matches one argument with its delimiters, which may depend on the type of its value.
    fn argument(&self, key: &str, schema: &Value) -> Option<Grammar> {
        self.expansions.set(self.expansions.get() + 1);
        if self.expansions.get() > MAX_EXPANSIONS {
            return None;
        }

        if let Some(choices) = self.alternatives(schema) {
            let choices = choices.iter().map(|one| self.argument(key, one));
            return Some(Grammar::any_of(&choices.collect::<Option<Vec<_>>>()?));
        }

        let layout = self.format.layout(key, schema["type"].as_str()?)?;
        let mut parts = self.delimiter(&layout.open)?.parts();
        let close = self.delimiter(&layout.close)?;
        if !layout.is_plain_text {
            parts.push(self.json(schema)?);
            parts.extend(close.parts());
        } else if !has_only(schema, &["type", "enum"]) {
            return None;
        } else if let Some(values) = schema["enum"].as_array() {
            let texts: Vec<&str> = values.iter().filter_map(Value::as_str).collect();
            parts.push(Grammar::choices(&texts).ok()?);
            parts.extend(close.parts());
        } else {
            parts.push(close.after_any_text());
        }
        Some(Grammar::sequence(&parts))
    }

    /// Splits a schema that allows several types, or follows a reference to another.
    fn alternatives(&self, schema: &Value) -> Option<Vec<Value>> {
        if let Some(types) = schema["type"].as_array() {
            let with_type = |kind: &Value| {
                let mut one = schema.clone();
                one["type"] = kind.clone();
                one
            };
            return Some(types.iter().map(with_type).collect());
        }
        if has_only(schema, &["anyOf"]) && schema["anyOf"].is_array() {
            return schema["anyOf"].as_array().cloned();
        }
        let pointer = schema["$ref"].as_str()?.strip_prefix('#')?;
        let target = self.schema.pointer(pointer)?;
        has_only(schema, &["$ref"]).then(|| vec![target.clone()])
    }

    fn json(&self, schema: &Value) -> Option<Grammar> {
        let mut schema = schema.clone();
        if let Some(definitions) = self.schema.get("$defs") {
            schema["$defs"] = definitions.clone();
        }
        Grammar::schema_as(&schema, self.is_strict).ok()
    }

    fn delimiter(&self, text: &str) -> Option<Delimiter> {
        Delimiter::new(text, self.tokenizer).ok()
    }
}

fn has_only(schema: &Value, keywords: &[&str]) -> bool {
    let mut keys = schema.as_object().into_iter().flat_map(Map::keys);
    keys.all(|key| keywords.contains(&key.as_str()) || ANNOTATIONS.contains(&key.as_str()))
}
