//! Chat templates turn messages into the text that a model was trained to continue.
//!
//! Templates are Jinja with the extensions of `transformers`: trimmed blocks, Python's string
//! methods, `raise_exception`, `strftime_now`, and a `tojson` that matches Python's output.

use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, format::StrftimeItems};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::Value;
use minijinja::{Environment, Error, ErrorKind, context};
use regex::Regex;
use serde_json::Value as Json;

use crate::error::{ModelError, Result};

mod dialect;
mod json;
mod message;
pub(crate) mod named;
mod python;

pub use dialect::TemplateDialect;
pub use message::{ChatMessage, ChatRole, ChatToolCall};

#[derive(Clone, Debug)]
pub struct ChatTemplate {
    text: String,
    dialect: TemplateDialect,
    environment: Environment<'static>,
}

/// The maximum number of Jinja VM instructions for rendering one conversation. Typical chat
/// templates take a few dozen instructions per message.
const FUEL: u64 = 10_000_000;
const NAME: &str = "chat template";

impl ChatTemplate {
    /// Compiles a template. `special_tokens` maps variables such as `bos_token` to their text.
    /// `strftime_now` always returns the time of this call, so that rendering is deterministic; see
    /// [`ChatTemplate::at`].
    ///
    /// # Errors
    /// When the template is not valid; the error names the line.
    pub fn new(template: &str, special_tokens: &[(String, String)]) -> Result<Self> {
        Self::in_dialect(template, special_tokens, TemplateDialect::Transformers)
    }

    pub(crate) fn in_dialect(
        template: &str,
        special_tokens: &[(String, String)],
        dialect: TemplateDialect,
    ) -> Result<Self> {
        let mut environment = Environment::new();
        let syntax = SyntaxConfig::builder()
            .trim_blocks(true)
            .lstrip_blocks(true)
            .build();
        environment.set_syntax(syntax.map_err(failed)?);
        environment.set_fuel(Some(FUEL));
        environment
            .set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
        environment.add_function(
            "raise_exception",
            |message: String| -> Result<Value, Error> {
                Err(Error::new(ErrorKind::InvalidOperation, message))
            },
        );
        // Python's None is not iterable.
        environment.add_test("iterable", |value: &Value| {
            !value.is_none() && value.try_iter().is_ok()
        });

        let text = dialect.prepare(&mut environment, template);
        environment
            .add_template_owned(NAME, without_generation_marks(&text)?)
            .map_err(failed)?;
        // `transformers` always defines the template variables `tools` and `documents`.
        for name in ["tools", "documents"] {
            environment.add_global(name, Value::from(()));
        }
        for (name, token) in special_tokens {
            environment.add_global(name.clone(), token.as_str());
        }
        #[allow(clippy::disallowed_methods, reason = "templates ask for the date")]
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_secs());
        let template = Self {
            text,
            dialect,
            environment,
        };
        Ok(template.at(now))
    }

    /// The source of the template.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Sets the Unix time that `strftime_now` returns. A resumed run needs this to render the same
    /// prompts on a later day.
    #[must_use]
    pub fn at(mut self, unix_seconds: u64) -> Self {
        self.environment
            .add_function("strftime_now", move |format: String| {
                strftime(&format, unix_seconds)
            });
        self
    }

    /// Sets variables for every rendering, such as Qwen3's `enable_thinking`. `transformers` calls
    /// them `chat_template_kwargs`.
    #[must_use]
    pub fn with_arguments(mut self, arguments: &serde_json::Map<String, Json>) -> Self {
        for (name, value) in arguments {
            self.environment
                .add_global(name.clone(), self.dialect.value(value));
        }
        self
    }

    /// Returns the text that ends an assistant turn, such as `<|im_end|>`, without leading
    /// whitespace. The text is found by rendering a sample conversation, and the result is `None`
    /// if the template rejects that conversation.
    pub fn end_of_turn(&self) -> Option<String> {
        const WORDS: &str = "Forty-two";
        let turns = [ChatMessage::user("?"), ChatMessage::assistant(WORDS)];
        let text = self.render(&turns, false).ok()?;
        let (_, end) = text.rsplit_once(WORDS)?;
        Some(end.trim_start().to_owned())
    }

    /// Renders a conversation. With `add_generation_prompt` the text ends where the model's turn
    /// begins.
    ///
    /// # Errors
    /// When the template refuses the conversation, or takes too long.
    pub fn render(&self, messages: &[ChatMessage], add_generation_prompt: bool) -> Result<String> {
        self.render_with(messages, &serde_json::Map::new(), add_generation_prompt)
    }

    /// Like [`ChatTemplate::render`], with template variables for this call only, such as `tools`.
    pub fn render_with(
        &self,
        messages: &[ChatMessage],
        arguments: &serde_json::Map<String, Json>,
        add_generation_prompt: bool,
    ) -> Result<String> {
        let messages: Vec<Json> = messages.iter().map(ChatMessage::to_json).collect();
        self.render_json(&messages, arguments, add_generation_prompt)
    }

    /// Renders unchecked messages as `transformers` would, to reproduce another program's prompt.
    pub fn render_json(
        &self,
        messages: &[Json],
        arguments: &serde_json::Map<String, Json>,
        add_generation_prompt: bool,
    ) -> Result<String> {
        let messages: Vec<Value> = messages
            .iter()
            .map(|one| self.dialect.message(one))
            .collect();
        let arguments = arguments.iter();
        let arguments = arguments.map(|(name, value)| (name.as_str(), self.dialect.value(value)));
        let arguments = Value::from_pairs(arguments);
        self.render_values(context! { messages, add_generation_prompt, ..arguments })
    }

    fn render_values(&self, values: Value) -> Result<String> {
        let template = self.environment.get_template(NAME).map_err(failed)?;
        template.render(values).map_err(failed)
    }
}

/// Jinja2 reads every line ending of a template as a line feed, also inside a string.
pub(crate) fn with_line_feeds(template: &str) -> String {
    template.replace("\r\n", "\n").replace('\r', "\n")
}

/// Replaces each `{% generation %}` block of a chat template with a block that has no effect.
/// `transformers` uses that tag to mark the assistant's text for training.
fn without_generation_marks(template: &str) -> Result<String> {
    // Most templates have no such block, and compiling the regex takes longer than parsing them.
    if !template.contains("endgeneration") {
        return Ok(template.to_owned());
    }
    let marks = Regex::new(r"\{%([-+]?)\s*(end)?generation\s*([-+]?)%\}")
        .map_err(|error| ModelError::Template(error.to_string()))?;
    let replaced = marks.replace_all(template, |found: &regex::Captures<'_>| {
        let block = found.get(2).map_or("if true", |_| "endif");
        format!("{{%{} {block} {}%}}", &found[1], &found[3])
    });
    Ok(replaced.into_owned())
}

fn failed(error: Error) -> ModelError {
    let mut message = match error.kind() {
        ErrorKind::OutOfFuel => format!(
            "did not end within {FUEL} instructions: the conversation or its list of tools is far \
             too long, or the template loops"
        ),
        _ => error
            .detail()
            .map_or_else(|| error.to_string(), str::to_owned),
    };
    if let Some(line) = error.line() {
        message.push_str(&format!(" (line {line} of the template)"));
    }
    ModelError::Template(message)
}

/// Formats a time in UTC as Python's `strftime` does.
fn strftime(format: &str, unix_seconds: u64) -> Result<String, Error> {
    let bad = || {
        let message = format!("strftime_now: invalid format {format:?}");
        Error::new(ErrorKind::InvalidOperation, message)
    };
    let time = i64::try_from(unix_seconds).ok();
    let time = time.and_then(|seconds| DateTime::from_timestamp(seconds, 0));
    let items = StrftimeItems::new(format).parse().map_err(|_| bad())?;
    let written = time.ok_or_else(bad)?.format_with_items(items.iter());
    Ok(written.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Modelled on DeepSeek-R1-Distill-Qwen's template, which uses a namespace and Python's
    /// `split`, and strips earlier reasoning.
    const R1: &str = r"{% if not add_generation_prompt is defined %}{% set add_generation_prompt = false %}{% endif %}{% set ns = namespace(is_tool=false, system_prompt='') %}{%- for message in messages %}{%- if message['role'] == 'system' %}{% set ns.system_prompt = message['content'] %}{%- endif %}{%- endfor %}{{bos_token}}{{ns.system_prompt}}{%- for message in messages %}{%- if message['role'] == 'user' %}{%- set ns.is_tool = false -%}{{'<｜User｜>' + message['content']}}{%- endif %}{%- if message['role'] == 'assistant' and message['content'] is not none %}{% set content = message['content'] %}{% if '</think>' in content %}{% set content = content.split('</think>')[-1] %}{% endif %}{{'<｜Assistant｜>' + content + '<｜end▁of▁sentence｜>'}}{%- endif %}{%- endfor -%}{% if add_generation_prompt and not ns.is_tool %}{{'<｜Assistant｜><think>\n'}}{% endif %}";

    /// A template with one indented statement per line, which needs `trim_blocks` and
    /// `lstrip_blocks`.
    const BLOCKS: &str = r#"{{- bos_token }}
{%- if messages[0]['role'] == 'system' %}
    {%- set system = messages[0]['content'] | trim %}
    {%- set messages = messages[1:] %}
{%- else %}
    {%- set system = '' %}
{%- endif %}
{{- "<|system|>\n" + system + "\nToday: " + strftime_now("%d %b %Y") + "\n" }}
{% for message in messages %}
    {% if message.role not in ['user', 'assistant'] %}
        {{ raise_exception('only user and assistant may speak') }}
    {% endif %}
    {% if message.role == 'assistant' %}
<|assistant|>
{% generation %}{{ message.content.strip() }}{% endgeneration %}

    {% else %}
<|{{ message.role }}|>
{{ message | tojson }} {{ message.content.split('\n') | tojson(indent=2) }}
    {% endif %}
    {%- if not loop.last %}--{% endif %}
{% endfor %}
{% if add_generation_prompt %}
<|assistant|>
{% endif %}
"#;

    fn message(role: &str, content: &str) -> ChatMessage {
        ChatMessage::new(ChatRole::from_name(role), content)
    }

    fn conversation() -> Vec<ChatMessage> {
        vec![
            message("system", "  Be brief.  "),
            message("user", "Is \"a < b\" & 'c'?\nYes"),
            message("assistant", "<think>\nhm\n</think>\n\nYes. "),
            message("user", "é?"),
        ]
    }

    fn template(text: &str) -> ChatTemplate {
        let tokens = [("bos_token", "<BOS>"), ("eos_token", "<EOS>")];
        let tokens = tokens.map(|(name, text)| (name.to_owned(), text.to_owned()));
        // 2025-03-07 13:05:09 UTC
        ChatTemplate::new(text, &tokens).unwrap().at(1_741_352_709)
    }

    // The expected strings in this test were rendered by `transformers`.

    #[test]
    fn a_distilled_r1_template_renders_as_in_transformers() {
        let chat = template(R1);
        let all = conversation();
        assert_eq!(
            chat.render(&all, true).unwrap(),
            "<BOS>  Be brief.  <｜User｜>Is \"a < b\" & 'c'?\nYes<｜Assistant｜>\n\nYes. \
             <｜end▁of▁sentence｜><｜User｜>é?<｜Assistant｜><think>\n"
        );
        assert_eq!(
            chat.render(&[message("user", "hi")], false).unwrap(),
            "<BOS><｜User｜>hi"
        );
    }

    #[test]
    fn blocks_dates_json_and_generation_marks_render_as_in_transformers() {
        let chat = template(BLOCKS);
        assert_eq!(
            chat.render(&conversation(), true).unwrap(),
            "<BOS><|system|>\nBe brief.\nToday: 07 Mar 2025\n\n<|user|>\n{\"role\": \"user\", \
             \"content\": \"Is \\\"a < b\\\" & 'c'?\\nYes\"} [\n  \"Is \\\"a < b\\\" & 'c'?\",\n  \
             \"Yes\"\n]\n--<|assistant|>\n<think>\nhm\n</think>\n\nYes.\n--<|user|>\n{\"role\": \
             \"user\", \"content\": \"é?\"} [\n  \"é?\"\n]\n<|assistant|>\n"
        );
        assert_eq!(
            chat.render(&[message("user", "hi")], true).unwrap(),
            "<BOS><|system|>\n\nToday: 07 Mar 2025\n\n<|user|>\n{\"role\": \"user\", \
             \"content\": \"hi\"} [\n  \"hi\"\n]\n<|assistant|>\n"
        );
    }

    #[test]
    fn tools_are_none_which_is_not_iterable() {
        let text = "{%- if tools is iterable and tools | length > 0 %}tools{% endif %}\
                    {{ tools is none }} {{ [] is iterable }} {{ absent is iterable }}";
        assert_eq!(template(text).render(&[], true).unwrap(), "True True True");
    }

    #[test]
    fn arguments_reach_the_template_and_come_before_its_special_tokens() {
        let text = "{{ bos_token }}{% if enable_thinking is defined and not enable_thinking %}\
                    <think></think>{% endif %}{{ tools | length }}{{ messages | length }}";
        let arguments = serde_json::json!({
            "enable_thinking": false, "bos_token": "<B>", "tools": [1, 2], "messages": [],
        });
        let chat = template(text).with_arguments(arguments.as_object().unwrap());
        let rendered = chat.render(&[message("user", "hi")], true).unwrap();
        assert_eq!(rendered, "<B><think></think>21");
    }

    #[test]
    fn messages_have_the_fields_that_the_template_asks_for_and_tools_come_with_the_rendering() {
        let text = "{% for tool in tools %}{{ tool | tojson }}{% endfor %}{% for m in messages %}\
                    {% if m.tool_calls %}{{ m.tool_calls[0].function.arguments | tojson }}\
                    {% else %}{{ m.content }}{% endif %}{% endfor %}{{ kind }}";
        let chat = template(text).with_arguments(json!({"kind": "a"}).as_object().unwrap());
        let call = json!({"function": {"name": "add", "arguments": {"a": 1, "b": [2.5]}}});
        let messages = [
            json!({"role": "user", "content": "hi"}),
            json!({"role": "assistant", "content": null, "tool_calls": [call]}),
        ];
        let arguments = json!({"tools": [{"name": "add"}], "kind": "b"});
        let rendered = chat.render_json(&messages, arguments.as_object().unwrap(), true);
        assert_eq!(
            rendered.unwrap(),
            r#"{"name": "add"}hi{"a": 1, "b": [2.5]}b"#
        );
        assert!(chat.text().starts_with("{% for tool"));
    }

    fn in_minijinja(text: &str) -> ChatTemplate {
        ChatTemplate::in_dialect(text, &[], TemplateDialect::Minijinja).unwrap()
    }

    #[test]
    fn null_fields_are_dropped_and_reasoning_has_all_its_names() {
        let text = "{{ messages[0] | tojson }}";
        let cases = [
            (
                json!({"role": "assistant", "content": null, "tool_calls": [{"id": null}]}),
                r#"{"role": "assistant", "tool_calls": [{"id": null}]}"#,
            ),
            (
                json!({"reasoning_content": null, "reasoning": "a"}),
                r#"{"thinking": "a", "reasoning": "a", "reasoning_content": "a"}"#,
            ),
            (
                json!({"reasoning_content": "a", "thinking": "b"}),
                r#"{"thinking": "b", "reasoning_content": "a"}"#,
            ),
        ];
        for (message, expected) in cases {
            let render = |chat: ChatTemplate| {
                let messages = std::slice::from_ref(&message);
                chat.render_json(messages, &serde_json::Map::new(), true)
                    .unwrap()
            };
            assert_eq!(render(template(text)), expected);
            assert_eq!(render(in_minijinja(text)).parse::<Json>().unwrap(), message);
        }
    }

    #[test]
    fn line_endings_become_line_feeds_except_in_messages_and_escapes() {
        let text = "a\r\nb\r{{ 'c\r\n\\r' }}{{ messages[0].content }}\r\n";
        let messages = [ChatMessage::user("d\r\n")];
        let render = |chat: ChatTemplate| chat.render(&messages, true).unwrap();
        assert_eq!(render(template(text)), "a\nb\nc\n\rd\r\n");
        assert_eq!(render(in_minijinja(text)), "a\r\nb\rc\r\n\rd\r\n");
    }

    #[test]
    fn the_minijinja_dialect_prints_values_as_minijinja_does() {
        let text = "{{ small }} {{ 'é' | tojson(ensure_ascii=true) }} {{ '' is sequence }}";
        let chat = in_minijinja(text).with_arguments(json!({"small": 1e-5}).as_object().unwrap());
        assert_eq!(chat.render(&[], true).unwrap(), "0.00001 \"é\" False");
    }

    #[test]
    fn a_template_says_how_a_turn_ends() {
        let end = template(R1).end_of_turn().unwrap();
        assert_eq!(end, "<｜end▁of▁sentence｜>");
        let llama2 = "{% for m in messages %}{{ ' ' + m.content + ' ' + eos_token }}{% endfor %}";
        assert_eq!(template(llama2).end_of_turn().unwrap(), "<EOS>");
        assert_eq!(template("{{ raise_exception('no') }}").end_of_turn(), None);
    }

    #[test]
    fn what_a_template_refuses_is_said_with_its_line() {
        let refused = template(BLOCKS)
            .render(&[message("tool", "4")], true)
            .unwrap_err();
        let expected = "chat template: only user and assistant may speak (line 11 of the template)";
        assert_eq!(refused.to_string(), expected);
        let broken = ChatTemplate::new("a\n{% for %}", &[])
            .unwrap_err()
            .to_string();
        assert!(broken.contains("line 2"), "{broken}");
    }

    #[test]
    fn an_endless_template_ends() {
        let text = "{% for i in range(9999) %}{% for j in range(9999) %}{% endfor %}{% endfor %}";
        let error = template(text).render(&[], true).unwrap_err().to_string();
        assert!(error.contains("did not end within"), "{error}");
    }

    #[test]
    fn dates_are_those_of_python() {
        let cases = [
            (0, "Thu Thursday 01 Jan January 1970 00:00:00 70 12 AM"),
            (
                951_782_399,
                "Mon Monday 28 Feb February 2000 23:59:59 00 11 PM",
            ),
            (
                951_782_400,
                "Tue Tuesday 29 Feb February 2000 00:00:00 00 12 AM",
            ),
            (
                4_107_542_400,
                "Mon Monday 01 Mar March 2100 00:00:00 00 12 AM",
            ),
        ];
        for (seconds, expected) in cases {
            assert_eq!(
                strftime("%a %A %d %b %B %Y %H:%M:%S %y %I %p", seconds).unwrap(),
                expected
            );
        }
        assert_eq!(
            strftime("%-d.%-m. %F %T %e%%", 5).unwrap(),
            "1.1. 1970-01-01 00:00:05  1%"
        );
        assert!(strftime("%Q", 0).is_err());
    }
}
