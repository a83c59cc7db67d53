//! Ollama's `Modelfile` for a GGUF file: the model is asked as the run's evaluation asked it.

mod tools;

use serde_json::json;
use tina_config::RunConfig;
use tina_data::{QuestionTemplate, ToolList, turn};
use tina_model::{ChatTemplate, TextModel};

// What stands for texts while the chat template is taken apart.
const SYSTEM: &str = "@system@";
const ANSWER: &str = "@answer@";
const PROMPT: &str = "@prompt@";
/// Tokens of a conversation that Ollama keeps by default.
const CONTEXT: usize = 4096;

/// The file's text; `file` is the GGUF file beside it.
pub(super) fn text(model: &TextModel, config: &RunConfig, file: &str) -> String {
    let chat = model.chat.as_ref().filter(|_| config.data.chat);
    let turns = chat.and_then(|chat| Turns::of(chat, &first_token(model)));
    let question = QuestionTemplate::of(config).map_or(PROMPT.to_owned(), |own| own.ask(PROMPT));
    let prompt: Vec<String> = question.split(PROMPT).map(literal).collect();
    let prompt = prompt.join("{{ .Prompt }}");
    let template = turns
        .as_ref()
        .map_or_else(|| prompt.clone(), |turns| turns.template(&prompt));
    let functions = ToolList::of_config(config).ok().flatten();
    let with_tools = functions.and_then(|list| tools::template(model, list.functions()));
    // Beside functions a template's own system message is either left out or part of their text.
    let default = turns
        .and_then(|turns| turns.default_system)
        .filter(|_| with_tools.is_none());
    let template = with_tools.unwrap_or(template);
    let system = config.data.system_prompt.clone().or(default);
    let system = system.map_or_else(String::new, |text| format!("SYSTEM \"\"\"{text}\"\"\"\n"));

    let params = config.eval_sampling_params(&model.stop_token_ids);
    let ends = params.stop_token_ids.iter();
    let ends = ends.filter_map(|id| model.tokenizer.decode(&[*id], false).ok());
    let stops: String = ends
        .chain(params.stop)
        .map(|stop| format!("PARAMETER stop {}\n", quoted(&stop)))
        .collect();
    let longest = config.data.max_prompt_tokens + params.max_tokens;
    let context = (longest as usize)
        .max(CONTEXT)
        .min(model.config.max_positions);
    format!(
        "FROM ./{file}\nTEMPLATE \"\"\"{template}\"\"\"\n{system}{stops}PARAMETER temperature {}\n\
         PARAMETER top_p {}\nPARAMETER repeat_penalty 1\nPARAMETER num_ctx {context}\n",
        params.temperature, params.top_p
    )
}

/// A text in Go's template language. Braces would begin an action there, and three quotes end a text in a Modelfile.
fn literal(text: &str) -> String {
    match text.contains("{{") || text.ends_with('{') || text.contains("\"\"\"") {
        true => format!("{{{{ {} }}}}", json!(text)),
        false => text.to_owned(),
    }
}

/// A text in a Modelfile, which has no escapes.
fn quoted(text: &str) -> String {
    let quotes = if text.contains(['"', '\n']) {
        "\"\"\""
    } else {
        "\""
    };
    format!("{quotes}{text}{quotes}")
}

/// The token that every program puts before a text by itself; often none.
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

/// A chat template as pieces of text between what is said.
#[derive(Debug, PartialEq)]
struct Turns {
    /// Before the system message, and from there to the first question; none where there can't be one.
    system: Option<(String, String)>,
    /// Before a question without a system message.
    user: String,
    /// From the question to the answer.
    assistant: String,
    /// Behind the answer.
    end: String,
    default_system: Option<String>,
}

impl Turns {
    /// None where the template does more than that.
    fn of(chat: &ChatTemplate, first_token: &str) -> Option<Self> {
        let render = |turns: &[(&str, &str)], answer: bool| {
            let turns = turns.iter().map(|(role, content)| turn(role, *content));
            let turns: Vec<_> = turns.collect();
            let text = chat.render(&turns, answer).ok()?;
            Some(text.strip_prefix(first_token).unwrap_or(&text).to_owned())
        };
        let over = render(&[("user", "?"), ("assistant", ANSWER)], false)?;
        let (_, end) = over.split_once(ANSWER)?;
        let more = [("user", "?"), ("assistant", ANSWER), ("user", PROMPT)];
        let more = render(&more, true)?;
        let (_, rest) = more.split_once(ANSWER)?;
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
            end: end.to_owned(),
            default_system: own,
        })
    }

    /// In Go's template language; `prompt`: the user's message in it.
    fn template(&self, prompt: &str) -> String {
        let (user, assistant, end) = (&self.user, &self.assistant, &self.end);
        let start = match &self.system {
            Some((before, between)) => format!(
                "{{{{ if .System }}}}{before}{{{{ .System }}}}{between}{{{{ else }}}}{user}{{{{ end }}}}"
            ),
            None => user.clone(),
        };
        format!("{start}{prompt}{assistant}{{{{ .Response }}}}{end}")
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
        // As SmolLM2's.
        let chat = "{% for message in messages %}{% if loop.first and messages[0]['role'] != 'system' %}\
            {{ '<|im_start|>system\nYou are SmolLM<|im_end|>\n' }}{% endif %}\
            {{'<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>' + '\n'}}\
            {% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}";
        let turns = Turns::of(&ChatTemplate::new(chat, &[]).unwrap(), "").unwrap();
        assert_eq!(turns.default_system.as_deref(), Some("You are SmolLM"));
        assert_eq!(
            turns.template("{{ .Prompt }}"),
            "{{ if .System }}<|im_start|>system\n{{ .System }}<|im_end|>\n<|im_start|>user\n{{ else }}\
             <|im_start|>user\n{{ end }}{{ .Prompt }}<|im_end|>\n<|im_start|>assistant\n{{ .Response }}\
             <|im_end|>\n"
        );
        // One that has no place for a system message, behind a token that programs add by themselves.
        let chat = "<s>{% for m in messages %}{% if m.role == 'system' %}{{ raise_exception('no') }}{% endif %}\
            [{{ m.role }}]{{ m.content }}{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}";
        let turns = Turns::of(&ChatTemplate::new(chat, &[]).unwrap(), "<s>").unwrap();
        assert_eq!(
            turns.template("{{ .Prompt }}"),
            "[user]{{ .Prompt }}[assistant]{{ .Response }}"
        );
    }
}
