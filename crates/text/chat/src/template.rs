//! Adds tool call support to a chat template that lacks it.

use serde_json::{Map, Value, json};
use tina_model_files::{ChatTemplate, Tokenizer};

use crate::{Renderer, tool_text};

/// A Jinja prelude that rewrites unsupported tool messages, as [`Renderer`] does inside Tina.
const BEFORE: &str = r#"{%- set told = namespace(tools="", turns=[]) %}
{%- if tools %}
{%- set told.tools = @before@ %}
{%- for tool in tools %}
@function@
{%- endfor %}
{%- set told.tools = told.tools + @after@ %}
{%- if messages[0].role != "system" %}
{%- set told.turns = [{"role": "system", "content": told.tools}] %}
{%- endif %}
{%- endif %}
{%- for message in messages %}
{%- if loop.first and tools and message.role == "system" %}
{%- set told.turns = [{"role": "system", "content": message.content + "\n\n" + told.tools}] %}
{%- elif message.role == "tool" and not @results@ %}
{%- set told.turns = told.turns + [{"role": "user", "content": "<tool_response>\n" + message.content + "\n</tool_response>"}] %}
{%- elif message.tool_calls and not @calls@ %}
{%- set call = namespace(text=message.content or "") %}
{%- for one in message.tool_calls %}
{%- set given = one.function.arguments %}
{%- set given = given if given is string else given | tojson %}
{%- set line = "<tool_call>\n{\"name\": " + (one.function.name | tojson) + ", \"arguments\": " + given + "}\n</tool_call>" %}
{%- set call.text = call.text + ("\n" if call.text else "") + line %}
{%- endfor %}
{%- set told.turns = told.turns + [{"role": "assistant", "content": call.text}] %}
{%- else %}
{%- set told.turns = told.turns + [message] %}
{%- endif %}
{%- endfor %}
{%- set messages = told.turns %}
"#;

/// Renders a tool as its JSON schema.
const SCHEMA: &str =
    r#"{%- set told.tools = told.tools + (tool | tojson(separators=(",", ":"))) + "\n" %}"#;

/// Renders a tool as `set_light(room, level: integer, mode: "warm"|"cold") Turns a light on.`
const SIGNATURE: &str = r#"{%- set told.tools = told.tools + tool.function.name + "(" %}
{%- if tool.function.parameters and tool.function.parameters.properties %}
{%- for name in tool.function.parameters.properties %}
{%- set schema = tool.function.parameters.properties[name] %}
{%- set told.tools = told.tools + ("" if loop.first else ", ") + name %}
{%- if schema.enum %}
{%- for value in schema.enum %}
{%- set told.tools = told.tools + (": " if loop.first else "|") + (value | tojson) %}
{%- endfor %}
{%- elif schema.type is string and schema.type != "string" %}
{%- set told.tools = told.tools + ": " + schema.type %}
{%- endif %}
{%- endfor %}
{%- endif %}
{%- set purpose = (tool.function.description or "").strip().split("\n")[0].split(". ")[0] %}
{%- set told.tools = told.tools + (") " + purpose).strip() + "\n" %}"#;

/// The text that goes before and after the list of function signatures in the system message.
const AROUND_SIGNATURES: (&str, &str) = (
    "Functions:\n",
    "To call one, answer:\n<tool_call>\n{\"name\": ..., \"arguments\": {...}}\n</tool_call>",
);

/// How the system message describes the tools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToolDescription {
    /// Full JSON schemas, as [`Renderer`] renders them.
    Schemas,
    /// Each tool is described by its name, its parameters and the first sentence of its
    /// description. That takes far fewer tokens than JSON schemas, and is enough for a model that
    /// is fine-tuned on the same tools.
    Signatures,
}

/// Returns the Jinja source of `template` with tool support added. Returns `None` if the template
/// already lists tools, or if the model has its own special tokens for tool definitions.
pub fn template_with_tools(
    template: &ChatTemplate,
    tokenizer: &Tokenizer,
    description: ToolDescription,
) -> Option<String> {
    let tools = [json!({"type": "function", "function": {"name": "@tool@"}})];
    let renderer = Renderer::new(template, tokenizer, &tools, Map::new());
    let described = tool_text::description(&tools, tokenizer);
    let around_schemas = described.split_once(&format!("{}\n", tools[0]))?;
    if renderer.renders_tools(None) {
        return None;
    }
    let (function, (before, after)) = match description {
        ToolDescription::Schemas => (SCHEMA, around_schemas),
        ToolDescription::Signatures => (SIGNATURE, AROUND_SIGNATURES),
    };
    let literal = |text: &str| Value::from(text).to_string();
    let known = renderer.tool_support();
    let changed = BEFORE
        .replace("@function@", function)
        .replace("@calls@", &known.calls.to_string())
        .replace("@results@", &known.results.to_string())
        .replace("@before@", &literal(before))
        .replace("@after@", &literal(after));
    Some(changed + template.text())
}
