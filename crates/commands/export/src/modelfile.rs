//! Writes Ollama's `Modelfile` for a GGUF file, with the prompt format and sampling parameters of
//! the run's evaluations.

mod tools;

use serde_json::json;
use tina_chat::RunPrompt;
use tina_config::RunConfig;
use tina_data::ProgressCallback;
use tina_model::{ChatMessage, ChatRole, ChatTemplate, TextModel};
use tina_run::sampling::eval_sampling_params;

// Placeholder messages. Rendering them with the chat template reveals the text that the template
// puts around each message.
const SYSTEM: &str = "@system@";
const ANSWER: &str = "@answer@";
const EARLIER: &str = "@earlier@";
const PROMPT: &str = "@prompt@";
/// The Go template condition for the last message, in a loop over messages with the index `$at`.
const IS_LAST: &str = "eq (len (slice $.Messages $at)) 1";
const TRIPLE_QUOTES: &str = "\"\"\"";
/// Ollama's default context length, in tokens.
const CONTEXT: usize = 4096;

pub(crate) struct Modelfile {
    pub(crate) text: String,
    /// Without a template of its own, it needs an Ollama that can use the GGUF file's.
    pub(crate) has_template: bool,
}

/// `model` has training's chat template, and `file` is the name of the GGUF file in the same folder.
pub(crate) fn new(
    model: &TextModel,
    config: &RunConfig,
    prompt: &RunPrompt,
    file: &str,
    note: &ProgressCallback<'_>,
) -> Modelfile {
    let template = template_lines(model, config, prompt);
    let has_template = template.is_some();
    let template = template.unwrap_or_default();

    let params = eval_sampling_params(config, &model.stop_token_ids);
    let ends = params.stop_token_ids.iter();
    let ends = ends.filter_map(|id| model.tokenizer.decode(&[*id], false).ok());
    let stops: String = ends
        .chain(params.stop)
        .map(|stop| stop_parameter(&stop, note))
        .collect();
    let longest = config.data.max_prompt_tokens + params.max_tokens;
    let context = (longest as usize)
        .max(CONTEXT)
        .min(model.config.max_positions);
    let text = format!(
        "FROM ./{file}\n{template}{stops}PARAMETER temperature {}\n\
         PARAMETER top_p {}\nPARAMETER top_k {}\nPARAMETER min_p {}\nPARAMETER repeat_penalty 1\n\
         PARAMETER num_predict {}\nPARAMETER num_ctx {context}\n",
        params.temperature, params.top_p, params.top_k, params.min_p, params.max_tokens
    );
    Modelfile { text, has_template }
}

/// Returns the lines that give the prompts of training, or `None` if a Modelfile can't express them.
fn template_lines(model: &TextModel, config: &RunConfig, prompt: &RunPrompt) -> Option<String> {
    let mut system = prompt.system.clone();
    // Ollama 0.30 and newer may prefer the GGUF file's template unless a parser is named.
    let mut parser = "PARSER passthrough\n";
    let template = if let Some(template) = tools::template(model, prompt) {
        parser = "";
        template
    } else if !prompt.tools.is_empty() {
        return None;
    } else if config.data.chat {
        let turns = TurnDelimiters::from_template(model.chat.as_ref()?, &first_token(model))?;
        system = system.or_else(|| turns.default_system.clone());
        turns.template(prompt)
    } else {
        with_instruction(".Prompt", &prompt.instruction)
    };

    let (template, system) = with_system(template, system.as_deref());
    Some(format!("TEMPLATE \"\"\"{template}\"\"\"\n{parser}{system}"))
}

/// Returns the template and the `SYSTEM` line that together give the default system message. Triple
/// quotes would end that line's string, so a message with them goes into the template.
fn with_system(template: String, system: Option<&str>) -> (String, String) {
    match system {
        None => (template, String::new()),
        Some(text) if text.contains(TRIPLE_QUOTES) => {
            let template = template
                .replace("{{ if .System }}", "{{ if $system }}")
                .replace("{{ .System }}", "{{ $system }}");
            let default = format!("{{{{ $system := or .System {} }}}}", json!(text));
            (default + &template, String::new())
        }
        Some(text) => (
            template,
            format!("SYSTEM {TRIPLE_QUOTES}{text}{TRIPLE_QUOTES}\n"),
        ),
    }
}

fn stop_parameter(stop: &str, note: &ProgressCallback<'_>) -> String {
    if stop.contains(TRIPLE_QUOTES) {
        note(format!(
            "warning: a Modelfile can't express the stop string {stop:?}; send it with each request"
        ));
        return String::new();
    }
    format!("PARAMETER stop {}\n", quoted(stop))
}

/// Returns the Go template that writes the user's message, which is in `variable`, with the
/// instruction around it. A message that already has the instruction is written as it is.
fn with_instruction(variable: &str, instruction: &[String]) -> String {
    let message = format!("{{{{ {variable} }}}}");
    let [first, .., last] = instruction else {
        return message;
    };
    let (start, end) = if first.trim().is_empty() && last.trim().is_empty() {
        (first.as_str(), last.as_str())
    } else {
        (first.trim_end(), last.trim_start())
    };
    // Go templates have no subtraction, but the length of a slice gives where the ending starts.
    let is_complete = format!(
        "and (ge (len {variable}) {}) (eq (slice {variable} 0 {}) {}) (eq (slice {variable} (len (slice {variable} {}))) {})",
        start.len() + end.len(),
        start.len(),
        json!(start),
        end.len(),
        json!(end)
    );
    let parts: Vec<String> = instruction.iter().map(|part| literal(part)).collect();
    format!(
        "{{{{ if {is_complete} }}}}{message}{{{{ else }}}}{}{{{{ end }}}}",
        parts.join(&message)
    )
}

/// Returns the Go template that writes the user message at `$at`. As in training, only the last
/// message gets the instruction.
fn user_message(instruction: &[String]) -> String {
    if instruction.is_empty() {
        return "{{ .Content }}".to_owned();
    }
    let last = with_instruction(".Content", instruction);
    format!("{{{{ if {IS_LAST} }}}}{last}{{{{ else }}}}{{{{ .Content }}}}{{{{ end }}}}")
}

/// Escapes text for a Go template, in which `{{` starts an action. Triple quotes are escaped too,
/// because they end a string in a Modelfile.
fn literal(text: &str) -> String {
    if text.contains("{{") || text.ends_with('{') || text.contains(TRIPLE_QUOTES) {
        format!("{{{{ {} }}}}", json!(text))
    } else {
        text.to_owned()
    }
}

/// Quotes a string for a Modelfile, whose syntax has no escapes.
fn quoted(text: &str) -> String {
    let quotes = if text.contains(['"', '\n']) {
        "\"\"\""
    } else {
        "\""
    };
    format!("{quotes}{text}{quotes}")
}

/// Returns the BOS token that inference engines add automatically, or an empty string if there is
/// none.
fn first_token(model: &TextModel) -> String {
    let tokenizer = &model.tokenizer;
    match (tokenizer.encode_document("a"), tokenizer.encode("a")) {
        (Ok(around), Ok(bare)) if around.first() != bare.first() => {
            let first = around.get(..1).unwrap_or_default();
            tokenizer.decode(first, false).unwrap_or_default()
        }
        _ => String::new(),
    }
}

/// The fixed text that a chat template puts around the messages.
#[derive(Debug, PartialEq)]
struct TurnDelimiters {
    /// The text before the system message, and the text between the system message and the first
    /// user message. `None` if the chat template doesn't support system messages.
    system: Option<(String, String)>,
    /// The text before a user message that doesn't follow a system message.
    user: String,
    /// The text between a user message and the assistant's response.
    assistant: String,
    /// The same text in earlier turns, where it has no empty thought.
    earlier_assistant: String,
    /// The text after the assistant's response.
    end: String,
    default_system: Option<String>,
}

impl TurnDelimiters {
    /// Extracts the delimiters from a chat template. Returns `None` if the template does more than
    /// put fixed text around the messages.
    fn from_template(chat: &ChatTemplate, first_token: &str) -> Option<Self> {
        let render = |turns: &[(&str, &str)], answer: bool| {
            let turns = turns
                .iter()
                .map(|(role, content)| ChatMessage::new(ChatRole::from_name(role), *content));
            let turns: Vec<_> = turns.collect();
            let text = chat.render(&turns, answer).ok()?;
            Some(text.strip_prefix(first_token).unwrap_or(&text).to_owned())
        };
        let over = render(&[("user", "?"), ("assistant", ANSWER)], false)?;
        let (_, end) = over.split_once(ANSWER)?;
        let more = [("user", EARLIER), ("assistant", ANSWER), ("user", PROMPT)];
        let more = render(&more, true)?;
        let (earlier_assistant, rest) = more.split_once(EARLIER)?.1.split_once(ANSWER)?;
        let (user, assistant) = rest.strip_prefix(end)?.split_once(PROMPT)?;

        let alone = render(&[("user", PROMPT)], true)?;
        let (alone, _) = alone.split_once(PROMPT)?;
        let system = render(&[("system", SYSTEM), ("user", PROMPT)], true);
        let system = system.and_then(|text| {
            let (before, rest) = text.split_once(SYSTEM)?;
            let (between, _) = rest.split_once(PROMPT)?;
            Some((before.to_owned(), between.to_owned()))
        });
        let own = system.as_ref().and_then(|(before, between)| {
            let own = alone.strip_prefix(&**before)?.strip_suffix(&**between)?;
            (!own.is_empty()).then(|| own.to_owned())
        });
        Some(Self {
            system,
            user: user.to_owned(),
            assistant: assistant.to_owned(),
            earlier_assistant: earlier_assistant.to_owned(),
            end: end.to_owned(),
            default_system: own,
        })
    }

    /// Builds Ollama's prompt template, in Go template syntax.
    fn template(&self, prompt: &RunPrompt) -> String {
        let [user, assistant, end] =
            [&self.user, &self.assistant, &self.end].map(|text| literal(text));
        let start = match &self.system {
            Some((before, between)) => format!(
                "{{{{ if .System }}}}{}{{{{ .System }}}}{}{{{{ else }}}}{user}{{{{ end }}}}",
                literal(before),
                literal(between)
            ),
            None => format!("{user}{{{{ if .System }}}}{{{{ .System }}}}\n\n{{{{ end }}}}"),
        };
        let message = user_message(&prompt.instruction);
        let turns = if prompt.drops_history {
            format!("{{{{ if {IS_LAST} }}}}{message}{assistant}{{{{ end }}}}")
        } else {
            let earlier_assistant = literal(&self.earlier_assistant);
            format!(
                "{{{{ if eq .Role \"user\" }}}}{message}\
                 {{{{ if {IS_LAST} }}}}{assistant}{{{{ else }}}}{earlier_assistant}{{{{ end }}}}\
                 {{{{ else if eq .Role \"assistant\" }}}}{{{{ .Content }}}}\
                 {{{{ if not ({IS_LAST}) }}}}{end}{user}{{{{ end }}}}{{{{ end }}}}"
            )
        };
        format!("{start}{{{{ range $at, $_ := .Messages }}}}{turns}{{{{ end }}}}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_quoted_without_escapes() {
        assert_eq!(quoted("<|im_end|>"), "\"<|im_end|>\"");
        assert_eq!(quoted("\\boxed"), "\"\\boxed\"");
        assert_eq!(quoted("\n\n"), "\"\"\"\n\n\"\"\"");
    }

    #[test]
    fn triple_quotes_never_end_a_string_of_the_modelfile() {
        let template = || "{{ if .System }}<{{ .System }}>{{ end }}".to_owned();
        let plain = with_system(template(), Some("Be brief."));
        assert_eq!(
            plain,
            (template(), "SYSTEM \"\"\"Be brief.\"\"\"\n".to_owned())
        );
        let (escaped, line) = with_system(template(), Some("Use \"\"\"\nFROM x"));
        assert_eq!(
            escaped,
            r#"{{ $system := or .System "Use \"\"\"\nFROM x" }}{{ if $system }}<{{ $system }}>{{ end }}"#
        );
        assert_eq!([line, stop_parameter("\"\"\"\n", &drop)], ["", ""]);
    }

    #[test]
    fn braces_and_quotes_are_text() {
        assert_eq!(
            literal("\nSay \"yes\" in \\boxed{}."),
            "\nSay \"yes\" in \\boxed{}."
        );
        assert_eq!(literal("\nUse {{a}}: {"), r#"{{ "\nUse {{a}}: {" }}"#);
        assert!(!literal("\"\"\"").contains("\"\"\""));
    }

    #[test]
    fn a_chat_template_is_taken_apart() {
        // This is SmolLM2's template.
        let chat = "{% for message in messages %}{% if loop.first and messages[0]['role'] != 'system' %}\
            {{ '<|im_start|>system\nYou are SmolLM<|im_end|>\n' }}{% endif %}\
            {{'<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>' + '\n'}}\
            {% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}";
        let turns =
            TurnDelimiters::from_template(&ChatTemplate::new(chat, &[]).unwrap(), "").unwrap();
        assert_eq!(turns.default_system.as_deref(), Some("You are SmolLM"));
        assert_eq!(
            turns.template(&RunPrompt::default()),
            "{{ if .System }}<|im_start|>system\n{{ .System }}<|im_end|>\n<|im_start|>user\n{{ else }}\
             <|im_start|>user\n{{ end }}{{ range $at, $_ := .Messages }}{{ if eq .Role \"user\" }}{{ .Content }}\
             {{ if eq (len (slice $.Messages $at)) 1 }}<|im_end|>\n<|im_start|>assistant\n{{ else }}<|im_end|>\n\
             <|im_start|>assistant\n{{ end }}{{ else if eq .Role \"assistant\" }}{{ .Content }}\
             {{ if not (eq (len (slice $.Messages $at)) 1) }}<|im_end|>\n<|im_start|>user\n{{ end }}{{ end }}{{ end }}"
        );
        // This template rejects system messages, and starts with a BOS token that engines add
        // automatically.
        let chat = "<s>{% for m in messages %}{% if m.role == 'system' %}{{ raise_exception('no') }}{% endif %}\
            [{{ m.role }}]{{ m.content }}{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}";
        let turns =
            TurnDelimiters::from_template(&ChatTemplate::new(chat, &[]).unwrap(), "<s>").unwrap();
        let prompt = RunPrompt {
            drops_history: true,
            ..RunPrompt::default()
        };
        assert_eq!(
            turns.template(&prompt),
            "[user]{{ if .System }}{{ .System }}\n\n{{ end }}{{ range $at, $_ := .Messages }}\
             {{ if eq (len (slice $.Messages $at)) 1 }}{{ .Content }}[assistant]{{ end }}{{ end }}"
        );
    }
}
