//! Grammars for constrained decoding of tool calls, so that the arguments match the tool's JSON
//! schema.

use serde_json::{Value, json};
use tina_grammar::{Grammar, GrammarError};
use tina_model_files::{ModelError, TextModel, Tokenizer};
use tina_reply::calls;

use crate::{Renderer, order::sort_properties};

/// An error in building the grammar of a tool call.
#[derive(Debug, thiserror::Error)]
pub enum ToolCallGrammarError {
    #[error("can't build a grammar from the JSON schema of the parameters of {name}: {error}")]
    Parameters { name: String, error: GrammarError },
    #[error(transparent)]
    Text(#[from] ModelError),
}

/// Builds grammars for tool calls in the format of the model's chat template.
#[derive(Clone)]
pub struct ToolCallGrammar<'a> {
    tokenizer: &'a Tokenizer,
    /// The three fixed strings of a tool call: the text before the function name, the text between
    /// the name and the arguments, and the text after the arguments.
    parts: [String; 3],
}

impl<'a> ToolCallGrammar<'a> {
    /// Detects the tool call format of the `renderer`'s chat template.
    pub fn new(renderer: &Renderer<'_>, text: &'a TextModel) -> Result<Self, ToolCallGrammarError> {
        let stops = text.stop_token_ids.iter();
        let stops = stops.map(|stop| text.tokenizer.decode(&[*stop], false));
        let parts = renderer.tool_call_delimiters(&stops.collect::<Result<Vec<_>, _>>()?);
        // Some chat templates don't write tool call arguments as JSON. Their models also know the
        // Hermes tool call format, and Tina's parser accepts that format from any model, so it is
        // the fallback.
        let usual = [
            "<tool_call>\n{\"name\": \"",
            "\", \"arguments\": ",
            "}\n</tool_call>",
        ];
        Ok(Self {
            tokenizer: &text.tokenizer,
            parts: parts.unwrap_or_else(|| usual.map(str::to_owned)),
        })
    }

    /// Returns a grammar that matches exactly one call to one of the `tools`.
    pub fn calls(&self, tools: &[&Value]) -> Result<Grammar, ToolCallGrammarError> {
        let calls = tools.iter().map(|tool| self.call(&tool["function"]));
        Ok(Grammar::any_of(&calls.collect::<Result<Vec<_>, _>>()?))
    }

    fn call(&self, function: &Value) -> Result<Grammar, ToolCallGrammarError> {
        let name = function["name"].as_str().unwrap_or_default();
        let parameters = function["parameters"].as_object();
        let mut schema = parameters.cloned().unwrap_or_default();
        schema.entry("type").or_insert_with(|| "object".into());
        if schema.len() == 1 {
            // The function has no parameters.
            schema.insert("properties".to_owned(), json!({}));
        }
        let mut schema = Value::from(schema);
        sort_properties(&mut schema);
        let is_strict = function["strict"] == true;
        let arguments = Grammar::schema_as(&schema, is_strict).map_err(|error| {
            ToolCallGrammarError::Parameters {
                name: name.to_owned(),
                error,
            }
        })?;
        let [before, between, after] = &self.parts;
        let mut parts = self.text(&format!("{before}{name}{between}"))?;
        parts.push(arguments);
        parts.extend(self.text(after)?);
        Ok(Grammar::sequence(&parts))
    }

    /// Returns a grammar that allows free text, but requires every tool call in the text to match
    /// one of the `tools`.
    pub fn text_or_calls(&self, tools: &[&Value]) -> Result<Grammar, ToolCallGrammarError> {
        let [before, ..] = &self.parts;
        let marker = calls::opening_marker(before).unwrap_or(before);
        let text_and_mark = Grammar::text_up_to(marker, self.tokenizer.special(marker));
        let mut rest = self.clone();
        rest.parts[0] = before[marker.len()..].to_owned();
        let call = Grammar::sequence(&[text_and_mark, rest.calls(tools)?]);
        Ok(Grammar::sequence(&[call.repeated(), Grammar::any_text()]))
    }

    /// Returns a sequence of grammars that together match `text` literally. Special tokens in the
    /// text are matched by token id.
    fn text(&self, text: &str) -> Result<Vec<Grammar>, ToolCallGrammarError> {
        let mut grammars = Vec::new();
        let mut plain = Vec::new();
        for token in self.tokenizer.encode(text)? {
            let is_special = self.tokenizer.decode(&[token], true)?.is_empty();
            if is_special {
                grammars.extend(self.plain(&mut plain)?);
                grammars.push(Grammar::token(token));
            } else {
                plain.push(token);
            }
        }
        grammars.extend(self.plain(&mut plain)?);
        Ok(grammars)
    }

    /// Drains `tokens` and returns a grammar that matches their text, if there is any.
    fn plain(&self, tokens: &mut Vec<u32>) -> Result<Option<Grammar>, ToolCallGrammarError> {
        let text = self.tokenizer.decode(&std::mem::take(tokens), false)?;
        Ok((!text.is_empty()).then(|| Grammar::text(&text)))
    }
}
