//! Builds Ollama's template for a model that was trained for function calling with a fixed tool
//! list.
//!
//! The tool list is embedded as literal text, exactly as in training. The rest of the template is
//! found by rendering a conversation of placeholders and taking the text between them.

use serde_json::{Map, json};
use tina_chat::{Renderer, RunPrompt};
use tina_model::{ChatMessage, ChatToolCall, TextModel};

use super::{first_token, literal, user_message};

/// The placeholders of [`conversation`], in the order in which a chat template renders them.
const MARKS: [&str; 9] = [
    "@q1@", "@f1@", ARGUMENTS, "@f2@", ARGUMENTS, "@r1@", "@r2@", "@answer@", "@q2@",
];
const ARGUMENTS: &str = r#"{"@a@": 1}"#;

fn call(id: &str, name: &str) -> ChatToolCall {
    ChatToolCall {
        id: Some(id.to_owned()),
        name: name.to_owned(),
        arguments: json!({"@a@": 1}),
    }
}

fn conversation() -> Vec<ChatMessage> {
    vec![
        ChatMessage::user("@q1@"),
        ChatMessage::from_tool_calls(vec![call("000000001", "@f1@"), call("000000002", "@f2@")]),
        ChatMessage::tool_result("000000001", "@r1@"),
        ChatMessage::tool_result("000000002", "@r2@"),
        ChatMessage::assistant("@answer@"),
        ChatMessage::user("@q2@"),
    ]
}

/// Returns the Go template, or `None` if there is no fixed tool list, or the model's chat template
/// doesn't write tool calls as JSON.
pub(super) fn template(model: &TextModel, prompt: &RunPrompt) -> Option<String> {
    let tools = &prompt.tools;
    if tools.is_empty() {
        return None;
    }
    let renderer = Renderer::new(model.chat.as_ref()?, &model.tokenizer, tools, Map::new());
    let first = first_token(model);
    let render = |system: Option<&str>| {
        let text = renderer
            .conversation(conversation(), system.map(str::to_owned))
            .ok()?;
        Some(text.strip_prefix(&first).unwrap_or(&text).to_owned())
    };
    from_renderings(
        &render(None)?,
        &render(Some("@system@"))?,
        &prompt.instruction,
    )
}

/// Derives Ollama's Go template from the placeholder [`conversation`] as the chat template renders
/// it, once without a system message (`text`) and once with one (`with_system`).
fn from_renderings(text: &str, with_system: &str, instruction: &[String]) -> Option<String> {
    let (mut parts, mut rest) = ([""; MARKS.len()], text);
    for (part, mark) in parts.iter_mut().zip(MARKS) {
        (*part, rest) = rest.split_once(mark)?;
    }
    let [start, call, arguments, next_call, ..] = parts;
    let [.., result, next_result, answer, user] = parts;

    // Ollama recognizes tool calls by a prefix, such as `<tool_call>`, that it reads from the
    // template's source. The prefix must therefore be text that needs no escaping.
    let (earlier_assistant, call) = call.split_at(shared_lines(call, rest));
    if call.is_empty() || call.contains("{{") {
        return None;
    }

    // The last turn may start with more than earlier ones, such as an empty thought.
    let [earlier_assistant, opening] =
        [earlier_assistant, &rest[earlier_assistant.len()..]].map(literal);
    let (before_system, after_system) =
        with_system.split_once(MARKS[0])?.0.split_once("@system@")?;
    let [start, before_system, after_system] = [start, before_system, after_system].map(literal);
    let message = user_message(instruction);
    let [arguments, next_call, result, next_result, answer, user] =
        [arguments, next_call, result, next_result, answer, user].map(literal);

    Some(format!(
        "{{{{ if .Tools }}}}{{{{ end }}}}\
         {{{{ if .System }}}}{before_system}{{{{ .System }}}}{after_system}{{{{ else }}}}{start}{{{{ end }}}}\
         {{{{ $last := \"\" }}}}{{{{ range $at, $_ := .Messages }}}}{{{{ if ne .Role \"system\" }}}}\
         {{{{ if eq .Role \"user\" }}}}{{{{ if $last }}}}{user}{{{{ end }}}}{message}\
         {{{{ else if eq .Role \"tool\" }}}}{{{{ if eq $last \"tool\" }}}}{next_result}{{{{ else }}}}{result}{{{{ end }}}}{{{{ .Content }}}}\
         {{{{ else }}}}{{{{ if eq $last \"tool\" }}}}{answer}{{{{ else }}}}{earlier_assistant}{{{{ end }}}}{{{{ .Content }}}}\
         {{{{ if .ToolCalls }}}}{call}{{{{ range $at, $call := .ToolCalls }}}}{{{{ if $at }}}}{next_call}{{{{ end }}}}\
         {{{{ $call.Function.Name }}}}{arguments}{{{{ $call.Function.Arguments }}}}{{{{ end }}}}{{{{ end }}}}\
         {{{{ end }}}}{{{{ $last = .Role }}}}{{{{ end }}}}{{{{ end }}}}\
         {{{{ if eq $last \"tool\" }}}}{answer}{{{{ else }}}}{earlier_assistant}{{{{ end }}}}{opening}"
    ))
}

/// Returns the length of `prefix` if `text` starts with it, and else that of the whole lines that both
/// start with.
fn shared_lines(text: &str, prefix: &str) -> usize {
    if text.starts_with(prefix) {
        return prefix.len();
    }
    let pairs = text.split_inclusive('\n').zip(prefix.split_inclusive('\n'));
    pairs
        .take_while(|(a, b)| a == b)
        .map(|(line, _)| line.len())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tools_are_embedded_in_the_template_as_text() {
        let turns = r#"[U]@q1@[A]<c>@f1@:{"@a@": 1}</c><c>@f2@:{"@a@": 1}</c>[T]@r1@[T]@r2@[A]@answer@[U]@q2@[A]"#;
        let with_system = format!("[S]@system@ f({{{{x)){turns}");
        let template = from_renderings(&format!("[S]f(x){turns}"), &with_system, &[]).unwrap();
        for part in [
            r#"{{ if .System }}[S]{{ .System }}{{ " f({{x))[U]" }}{{ else }}[S]f(x)[U]{{ end }}"#,
            "{{ if .ToolCalls }}<c>{{ range $at, $call := .ToolCalls }}{{ if $at }}</c><c>{{ end }}",
            r#"{{ if eq $last "tool" }}[T]{{ else }}</c>[T]{{ end }}"#,
        ] {
            assert!(template.contains(part), "{part}: {template}");
        }
        // Some models write tool calls in Python syntax, which isn't supported.
        assert_eq!(
            from_renderings(&turns.replace(ARGUMENTS, "(@a@=1)"), &with_system, &[]),
            None
        );
    }
}
