//! Grammars for constrained decoding of tool calls, so that the arguments match the tool's JSON
//! schema.

use std::cell::Cell;

use serde_json::{Value, json};
use tina_grammar::{Delimiter, Grammar, GrammarError};
use tina_model_files::{ModelError, TextModel, Tokenizer};
use tina_reply::calls::CallLayout;

use self::arguments::ArgumentsGrammar;
use crate::{order::sort_properties, tool_text};

mod arguments;

/// The id of a call, for templates that have the model write one. Mistral's need nine characters.
const CALL_ID: &str = "123456789";

/// An error in building the grammar of a tool call.
#[derive(Debug, thiserror::Error)]
pub enum ToolCallGrammarError {
    #[error("can't build a grammar from the JSON schema of the parameters of {name}: {error}")]
    Parameters { name: String, error: GrammarError },
    #[error(transparent)]
    Text(#[from] ModelError),
}

/// Builds grammars for tool calls in the format of the model's chat template.
#[derive(Clone, Copy)]
pub struct ToolCallGrammar<'a> {
    tokenizer: &'a Tokenizer,
    needs_json: bool,
}

/// A call to one function, in one layout.
struct Call {
    layout: CallLayout,
    arguments: Vec<Grammar>,
}

impl<'a> ToolCallGrammar<'a> {
    pub fn new(model: &'a TextModel) -> Self {
        Self {
            tokenizer: &model.tokenizer,
            needs_json: model.dialect.needs_json_arguments(),
        }
    }

    /// Returns a grammar that matches exactly one call to one of the `tools`.
    pub fn calls(&self, tools: &[&Value]) -> Result<Grammar, ToolCallGrammarError> {
        self.any_call(self.calls_to(tools)?.iter(), "")
    }

    /// Returns a grammar that allows free text, but requires every tool call in the text to match
    /// one of the `tools`.
    pub fn text_or_calls(&self, tools: &[&Value]) -> Result<Grammar, ToolCallGrammarError> {
        let calls = self.calls_to(tools)?;
        let mut openings: Vec<&str> = calls.iter().map(|call| &*call.layout.opening).collect();
        openings.sort_unstable();
        openings.dedup();
        // A call that begins with its function's name can't be told from text any earlier.
        if openings.contains(&"") {
            let call = self.any_call(calls.iter(), "")?;
            return Ok(Grammar::any_of(&[call, Grammar::any_text()]));
        }

        let mut alternatives = Vec::new();
        for opening in openings {
            let own = calls.iter().filter(|call| call.layout.opening == opening);
            let parts = [self.text_up_to(opening)?, self.any_call(own, opening)?];
            alternatives.push(Grammar::sequence(&parts));
        }
        let calls = Grammar::any_of(&alternatives).repeated();
        Ok(Grammar::sequence(&[calls, Grammar::any_text()]))
    }

    fn text_up_to(&self, opening: &str) -> Result<Grammar, ModelError> {
        Ok(match self.tokenizer.encode(opening)?[..] {
            [token] if self.tokenizer.special(opening).is_some() => {
                Grammar::text_up_to(opening, Some(token))
            }
            _ => Delimiter::new(opening, self.tokenizer)?.after_any_text(),
        })
    }

    /// Matches one of the calls, without the text `skipped` with which they all begin.
    fn any_call<'c>(
        &self,
        calls: impl Iterator<Item = &'c Call>,
        skipped: &str,
    ) -> Result<Grammar, ToolCallGrammarError> {
        let mut grammars = Vec::new();
        for Call { layout, arguments } in calls {
            let before = layout.before.strip_prefix(skipped);
            let before = before.unwrap_or(&layout.before);
            let mut parts = Delimiter::new(before, self.tokenizer)?.parts();
            parts.extend_from_slice(arguments);
            parts.extend(Delimiter::new(&layout.after, self.tokenizer)?.parts());
            grammars.push(Grammar::sequence(&parts));
        }
        Ok(Grammar::any_of(&grammars))
    }

    fn calls_to(&self, tools: &[&Value]) -> Result<Vec<Call>, ToolCallGrammarError> {
        let functions = tools.iter().map(|tool| &tool["function"]);
        let delimited: Option<Vec<Vec<Call>>> = functions
            .clone()
            .map(|function| self.delimited_calls(function))
            .collect();
        let calls = match delimited {
            Some(calls) => calls,
            None => functions
                .map(|function| self.json_calls(function))
                .collect::<Result<_, _>>()?,
        };
        Ok(calls.into_iter().flatten().collect())
    }

    /// Returns `None` unless the template writes arguments one by one, and the schema allows that.
    fn delimited_calls(&self, function: &Value) -> Option<Vec<Call>> {
        if self.needs_json {
            return None;
        }
        let format = self.tokenizer.reply_format().calls()?;
        let arguments = ArgumentsGrammar {
            format: format.delimited_arguments()?,
            tokenizer: self.tokenizer,
            schema: &parameters(function),
            is_strict: function["strict"] == true,
            expansions: Cell::new(0),
        };
        let layouts = format.layouts(name(function), CALL_ID);
        Some(in_layouts(layouts, &arguments.parts()?))
    }

    fn json_calls(&self, function: &Value) -> Result<Vec<Call>, ToolCallGrammarError> {
        let name = name(function);
        let is_strict = function["strict"] == true;
        let arguments = Grammar::schema_as(&parameters(function), is_strict).map_err(|error| {
            ToolCallGrammarError::Parameters {
                name: name.to_owned(),
                error,
            }
        })?;

        let layouts = match self.tokenizer.reply_format().calls() {
            Some(format) if format.delimited_arguments().is_none() => format.layouts(name, CALL_ID),
            // Tina's parser accepts the Hermes format from any model, and most models know it.
            Some(_) => vec![tool_text::hermes_layout(name)],
            None => vec![tool_text::json_layout(name, self.tokenizer)],
        };
        Ok(in_layouts(layouts, &[arguments]))
    }
}

fn in_layouts(layouts: Vec<CallLayout>, arguments: &[Grammar]) -> Vec<Call> {
    let call = |layout| Call {
        layout,
        arguments: arguments.to_vec(),
    };
    layouts.into_iter().map(call).collect()
}

fn name(function: &Value) -> &str {
    function["name"].as_str().unwrap_or_default()
}

/// Returns the schema of a function's arguments, with the required ones first.
fn parameters(function: &Value) -> Value {
    let mut schema = function["parameters"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    schema.entry("type").or_insert_with(|| "object".into());
    if schema.len() == 1 {
        // The function has no parameters.
        schema.insert("properties".to_owned(), json!({}));
    }

    let mut schema = Value::from(schema);
    sort_properties(&mut schema);
    schema
}
