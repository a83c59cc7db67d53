//! Grammars for constrained decoding of tool calls, so that the arguments match the tool's JSON
//! schema.

use serde_json::{Value, json};
use tina_grammar::{Delimiter, Grammar, GrammarError};
use tina_model_files::{ModelError, Tokenizer};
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
}

/// A call to one function.
struct Call {
    layout: CallLayout,
    arguments: Vec<Grammar>,
}

impl<'a> ToolCallGrammar<'a> {
    pub fn new(tokenizer: &'a Tokenizer) -> Self {
        Self { tokenizer }
    }

    /// Returns a grammar that matches exactly one call to one of the `tools`.
    pub fn calls(&self, tools: &[&Value]) -> Result<Grammar, ToolCallGrammarError> {
        self.any_call(&self.calls_to(tools)?, "")
    }

    /// Returns a grammar that allows free text, but requires every tool call in the text to match
    /// one of the `tools`.
    pub fn text_or_calls(&self, tools: &[&Value]) -> Result<Grammar, ToolCallGrammarError> {
        let calls = self.calls_to(tools)?;
        let opening = calls.first().map_or("", |call| &call.layout.opening);
        let after_opening = self.any_call(&calls, opening)?;
        // A call that begins with its function's name can't be told from text any earlier.
        if opening.is_empty() {
            return Ok(Grammar::any_of(&[after_opening, Grammar::any_text()]));
        }

        let text_and_opening = match self.tokenizer.encode(opening)?[..] {
            [token] if self.tokenizer.special(opening).is_some() => {
                Grammar::text_up_to(opening, Some(token))
            }
            _ => Delimiter::new(opening, self.tokenizer)?.after_any_text(),
        };
        let call = Grammar::sequence(&[text_and_opening, after_opening]);
        Ok(Grammar::sequence(&[call.repeated(), Grammar::any_text()]))
    }

    /// Matches one of the calls, without the text `skipped` with which they all begin.
    fn any_call(&self, calls: &[Call], skipped: &str) -> Result<Grammar, ToolCallGrammarError> {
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
        let delimited: Option<Vec<Call>> = functions
            .clone()
            .map(|function| self.delimited_call(function))
            .collect();
        match delimited {
            Some(calls) => Ok(calls),
            None => functions.map(|function| self.json_call(function)).collect(),
        }
    }

    /// Returns `None` unless the template writes arguments one by one, and the schema allows that.
    fn delimited_call(&self, function: &Value) -> Option<Call> {
        let format = self.tokenizer.reply_format().calls()?;
        let arguments = ArgumentsGrammar {
            format: format.delimited_arguments()?,
            tokenizer: self.tokenizer,
            schema: &parameters(function),
            is_strict: function["strict"] == true,
        };
        Some(Call {
            layout: format.layout(name(function), CALL_ID),
            arguments: arguments.parts()?,
        })
    }

    fn json_call(&self, function: &Value) -> Result<Call, ToolCallGrammarError> {
        let name = name(function);
        let is_strict = function["strict"] == true;
        let arguments = Grammar::schema_as(&parameters(function), is_strict).map_err(|error| {
            ToolCallGrammarError::Parameters {
                name: name.to_owned(),
                error,
            }
        })?;

        let layout = match self.tokenizer.reply_format().calls() {
            Some(format) if format.delimited_arguments().is_none() => format.layout(name, CALL_ID),
            // Tina's parser accepts the Hermes format from any model, and most models know it.
            Some(_) => tool_text::hermes_layout(name),
            None => tool_text::json_layout(name, self.tokenizer),
        };
        Ok(Call {
            layout,
            arguments: vec![arguments],
        })
    }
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
