//! Writes a run's prompt format into a chat template, so that other programs prompt an exported
//! model as training did.
//!
//! The result is a Jinja prelude that rewrites `messages` before the model's own template renders
//! them. It uses only what Jinja2, minijinja and llama.cpp's Jinja engine all support.

use serde_json::{Map, Value, json};
use tina_model_files::ChatTemplate;

use crate::rendering::XML_TOOLS;

const FIRST_LINE: &str =
    "{#- The next lines add the prompt that Tina trained this model with. #}\n";
const LAST_LINE: &str = "{%- set messages = tina.messages %}\n";

/// Finds the user message to respond to. After a tool result there is none, as in training.
const FIND_QUESTION: &str = r#"{%- set tina = namespace(messages=[], question=-1, text="") %}
{%- for message in messages %}
{%- if message.role == "user" %}
{%- set tina.question = loop.index0 %}
{%- elif message.role == "tool" %}
{%- set tina.question = -1 %}
{%- endif %}
{%- endfor %}
"#;

/// Sets `tina.text` to a message's content, with a list of text parts joined as vLLM joins them.
const JOIN_PARTS: &str = r#"{%- if message.content and message.content is not string %}
{%- set tina.text = "" %}
{%- for part in message.content %}
{%- if tina.text is string and part.type == "text" %}
{%- set tina.text = tina.text + ("" if loop.first else "\n") + part.text %}
{%- else %}
{%- set tina.text = none %}
{%- endif %}
{%- endfor %}
{%- endif %}
"#;

/// Moves the system message into the first user message, for templates without that role.
const MERGE_SYSTEM: &str = r#"{%- if tina.messages | length > 1 and tina.messages[0].role == "system" %}
{%- set tina.messages = [{"role": "user", "content": tina.messages[0].content + "\n\n" + tina.messages[1].content}] + tina.messages[2:] %}
{%- endif %}
"#;

/// What all prompts of a run have in common. A client may send any of it, and it isn't repeated.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RunPrompt {
    /// The texts that the user's question goes between, or none if the question is sent as it is.
    pub instruction: Vec<String>,
    /// The system message for conversations that have none.
    pub system: Option<String>,
    /// The tools for requests that have none.
    pub tools: Vec<Value>,
    /// Template variables such as `enable_thinking`. They override a request's, because llama.cpp
    /// sets that one in every request.
    pub variables: Map<String, Value>,
    /// Whether the turns before the last user message are left out.
    pub drops_history: bool,
}

impl RunPrompt {
    /// Returns the Jinja source of `template` with this prompt added.
    pub fn add_to(&self, template: &ChatTemplate) -> String {
        if *self == Self::default() {
            return template.text().to_owned();
        }
        let mut text = FIRST_LINE.to_owned();
        for (name, value) in &self.variables {
            text += &set(name, &literal(value));
        }
        if !self.tools.is_empty() {
            text += "{%- if not tools %}\n";
            text += &set("tools", &literal(&json!(self.tools)));
            if template.text().contains(XML_TOOLS) {
                let texts: Value = self.tools.iter().map(Value::to_string).collect();
                text += &set(XML_TOOLS, &literal(&texts));
            }
            text += "{%- endif %}\n";
        }
        text += FIND_QUESTION;
        if let Some(system) = &self.system {
            let message = json!([{"role": "system", "content": system}]);
            text +=
                "{%- if not messages or messages[0].role not in [\"system\", \"developer\"] %}\n";
            text += &set("tina.messages", &literal(&message));
            text += "{%- endif %}\n";
        }
        text += &self.copy_messages(template);
        if !has_system_role(template) {
            text += MERGE_SYSTEM;
        }
        text + LAST_LINE + template.text()
    }

    /// Returns the loop that adds the instruction to the question and leaves out the history.
    fn copy_messages(&self, template: &ChatTemplate) -> String {
        let mut text = "{%- for message in messages %}\n".to_owned();
        let is_kept = if self.drops_history {
            r#"loop.index0 >= tina.question or message.role in ["system", "developer"]"#
        } else {
            "true"
        };
        if let [first, .., last] = &self.instruction[..] {
            text += &set("tina.text", "message.content");
            // Servers send parts to a template that loops over them, so a template that can't read
            // them must not get this loop.
            if reads_content_parts(template) {
                text += JOIN_PARTS;
            }
            let is_complete = if first.trim().is_empty() && last.trim().is_empty() {
                starts_and_ends("tina.text", first, last)
            } else {
                starts_and_ends("tina.text.strip()", first.trim(), last.trim())
            };
            let parts: Vec<String> = self.instruction.iter().map(|part| string(part)).collect();
            let content = parts.join(" + tina.text + ");
            text += &format!(
                "{{%- if loop.index0 == tina.question and tina.text is string and not ({is_complete}) %}}\n"
            );
            let message = format!(r#"tina.messages + [{{"role": "user", "content": {content}}}]"#);
            text += &set("tina.messages", &message);
            text += &format!("{{%- elif {is_kept} %}}\n");
        } else {
            text += &format!("{{%- if {is_kept} %}}\n");
        }
        text += &set("tina.messages", "tina.messages + [message]");
        text + "{%- endif %}\n{%- endfor %}\n"
    }
}

/// Returns a template's source without what [`RunPrompt::add_to`] added, or `None` if it has no such
/// prompt.
pub fn without_run_prompt(template: &str) -> Option<&str> {
    let (_, own) = template.strip_prefix(FIRST_LINE)?.split_once(LAST_LINE)?;
    Some(own)
}

/// Whether a template renders a system message, rather than rejecting or dropping it.
fn has_system_role(template: &ChatTemplate) -> bool {
    const SYSTEM: &str = "@system@";
    let messages = [
        json!({"role": "system", "content": SYSTEM}),
        json!({"role": "user", "content": "?"}),
    ];
    let text = template.render_json(&messages, &Map::new(), true);
    text.is_ok_and(|text| text.contains(SYSTEM))
}

/// Whether a template renders a list with one text part like that text.
pub fn reads_content_parts(template: &ChatTemplate) -> bool {
    let render = |content: Value| {
        let messages = [json!({"role": "user", "content": content})];
        template.render_json(&messages, &Map::new(), true).ok()
    };
    let from_parts = render(json!([{"type": "text", "text": "@part@"}]));
    from_parts.is_some() && from_parts == render(json!("@part@"))
}

fn starts_and_ends(text: &str, start: &str, end: &str) -> String {
    let (start, end) = (string(start), string(end));
    format!("{text}.startswith({start}) and {text}.endswith({end})")
}

fn set(name: &str, expression: &str) -> String {
    format!("{{%- set {name} = {expression} %}}\n")
}

/// Writes a JSON value as a Jinja expression.
fn literal(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => string(text),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(literal).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Object(fields) => {
            let field =
                |(name, value): (&String, &Value)| format!("{}: {}", string(name), literal(value));
            let fields: Vec<String> = fields.iter().map(field).collect();
            // The spaces keep two closing braces from being read as the end of an expression.
            format!("{{ {} }}", fields.join(", "))
        }
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

/// Writes a Jinja string. JSON's `\u` escapes are avoided, because llama.cpp doesn't read them.
fn string(text: &str) -> String {
    let escaped = text
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
        .replace('\r', "\\r");
    format!("\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "{% if tools %}<{{ tools | tojson }}>{% endif %}{% for m in messages %}[{{ m.role }}]\
                       {{ m.content }}{% endfor %}{% if enable_thinking is false %}[no thought]{% endif %}";

    fn render(prompt: &RunPrompt, own: &str, turns: &[(&str, &str)], variables: &Value) -> String {
        let text = prompt.add_to(&ChatTemplate::new(own, &[]).unwrap());
        assert_eq!(without_run_prompt(&text), Some(own));
        let messages = turns
            .iter()
            .map(|(role, text)| json!({"role": role, "content": text}));
        let messages: Vec<Value> = messages.collect();
        let template = ChatTemplate::new(&text, &[]).unwrap();
        let rendered = template.render_json(&messages, variables.as_object().unwrap(), true);
        rendered.unwrap()
    }

    #[test]
    fn a_question_in_content_parts_gets_the_instruction() {
        let own = "{% for m in messages %}{% if m.content is string %}{{ m.content }}{% else %}\
                   {% for part in m.content %}{{ part.text or '<image>' }}{% endfor %}{% endif %}{% endfor %}";
        let prompt = RunPrompt {
            instruction: vec!["Sort: ".to_owned(), "!".to_owned()],
            ..RunPrompt::default()
        };
        let exported = |own| prompt.add_to(&ChatTemplate::new(own, &[]).unwrap());
        let template = ChatTemplate::new(&exported(own), &[]).unwrap();
        let text = |text| json!({"type": "text", "text": text});
        for (parts, expected) in [
            (json!([text("a")]), "Sort: a!"),
            (json!([text("a"), text("b")]), "Sort: a\nb!"),
            (json!([text("Sort: a!")]), "Sort: a!"),
            (json!([{"type": "image"}, text("a")]), "<image>a"),
        ] {
            let messages = [json!({"role": "user", "content": parts})];
            let rendered = template.render_json(&messages, &Map::new(), true);
            assert_eq!(rendered.unwrap(), expected);
        }
        assert!(!exported(OWN).contains("for part in"));
    }

    fn classifier() -> RunPrompt {
        RunPrompt {
            instruction: vec!["Sort it.\n".into(), "\nOne word.".into()],
            system: Some("Be brief.".into()),
            ..RunPrompt::default()
        }
    }

    #[test]
    fn the_instruction_and_the_system_message_are_added_once() {
        let expected = "[system]Be brief.[user]Sort it.\nHi\nOne word.";
        for turns in [
            &[("user", "Hi")][..],
            &[("user", "Sort it.\nHi\nOne word.")],
            &[("system", "Be brief."), ("user", "Hi")],
        ] {
            assert_eq!(render(&classifier(), OWN, turns, &json!({})), expected);
        }
        let own = [("system", "Mine."), ("user", "Sort it. Hi")];
        assert_eq!(
            render(&classifier(), OWN, &own, &json!({})),
            "[system]Mine.[user]Sort it.\nSort it. Hi\nOne word."
        );
    }

    #[test]
    fn history_is_kept_or_dropped() {
        let turns = [("user", "A"), ("assistant", "a"), ("user", "B")];
        let mut prompt = classifier();
        let question = "[user]Sort it.\nB\nOne word.";
        assert_eq!(
            render(&prompt, OWN, &turns, &json!({})),
            format!("[system]Be brief.[user]A[assistant]a{question}")
        );
        prompt.drops_history = true;
        assert_eq!(
            render(&prompt, OWN, &turns, &json!({})),
            format!("[system]Be brief.{question}")
        );
    }

    #[test]
    fn variables_override_a_request_and_tools_do_not() {
        let prompt = RunPrompt {
            tools: vec![json!({"a": {"b": null}})],
            variables: Map::from_iter([("enable_thinking".to_owned(), false.into())]),
            ..RunPrompt::default()
        };
        let turns = [("user", "Hi")];
        assert_eq!(
            render(&prompt, OWN, &turns, &json!({"enable_thinking": true})),
            r#"<[{"a": {"b": null}}]>[user]Hi[no thought]"#
        );
        assert_eq!(
            render(&prompt, OWN, &turns, &json!({"tools": [1]})),
            "<[1]>[user]Hi[no thought]"
        );
    }

    #[test]
    fn a_template_without_the_system_role_gets_it_in_the_first_message() {
        let own = "{% for m in messages if m.role != 'system' %}[{{ m.role }}]{{ m.content }}{% endfor %}";
        assert_eq!(
            render(&classifier(), own, &[("user", "Hi")], &json!({})),
            "[user]Be brief.\n\nSort it.\nHi\nOne word."
        );
    }

    #[test]
    fn any_instruction_stays_text() {
        let pieces = [
            "{{", "}}", "{%", "%}", "{#", "#}", "\"", "'", "\\", "\n", "\r", "\t", "é", "\u{1}",
            LAST_LINE,
        ];
        for first in pieces {
            for second in pieces {
                let text = format!("a{first}{second}b");
                let prompt = RunPrompt {
                    instruction: vec![text.clone(), String::new()],
                    ..RunPrompt::default()
                };
                let rendered = render(&prompt, OWN, &[("user", "?")], &json!({}));
                assert_eq!(rendered, format!("[user]{text}?"));
            }
        }
    }
}
