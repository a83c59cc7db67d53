//! Decodes an environment's episodes into readable transcripts.

use std::collections::HashMap;

use serde::Serialize;
use serde_json::Value;
use tina_chat::KeptMarkers;
use tina_model_files::{ModelError, Tokenizer};
use tina_proto::v1;
use tina_reply::{ParsedReply, ReasoningMode};

/// The conversations of an episode. Each model response belongs to exactly one of them.
#[derive(Serialize)]
pub(crate) struct Episode {
    /// The environment's explanation of the reward.
    pub(crate) reason: String,
    conversations: Vec<Vec<TranscriptTurn>>,
}

/// A model response, and the messages that the model received since its previous response.
#[derive(Debug, PartialEq, Serialize)]
struct TranscriptTurn {
    read: Vec<TranscriptMessage>,
    said: String,
    /// The names of the tools that the response calls. A malformed or unfinished call is only text.
    calls: Vec<String>,
    tokens: u32,
}

#[derive(Debug, PartialEq, Serialize)]
struct TranscriptMessage {
    /// The message's role: system, user, assistant or tool. Empty if the chat template doesn't mark
    /// the role.
    role: &'static str,
    text: String,
}

/// Turns the tokens of episodes into text.
pub(crate) struct EpisodeReader {
    tokenizer: Tokenizer,
    reasoning: ReasoningMode,
    /// Caches whether each token id is a special token.
    special: HashMap<u32, bool>,
}

impl EpisodeReader {
    pub(crate) fn new(tokenizer: Tokenizer, reasoning: ReasoningMode) -> Self {
        Self {
            tokenizer,
            reasoning,
            special: HashMap::new(),
        }
    }

    /// Decodes an episode. `sampled` is the concatenation of all its responses' tokens.
    pub(crate) fn read(
        &mut self,
        episode: &v1::Episode,
        mut sampled: &[u32],
    ) -> Result<Episode, ModelError> {
        let mut conversations = Vec::new();
        for conversation in &episode.conversations {
            let mut turns = Vec::new();
            for turn in &conversation.turns {
                let answer = sampled.split_off(..turn.sampled_tokens as usize);
                let said = KeptMarkers::ALL.decode(answer.unwrap_or_default(), &self.tokenizer)?;
                turns.push(TranscriptTurn {
                    read: self.messages(&turn.context_tokens)?,
                    calls: self.called_tools(&said, &turn.context_tokens)?,
                    said,
                    tokens: turn.sampled_tokens,
                });
            }
            conversations.push(turns);
        }
        Ok(Episode {
            reason: episode.reason.clone(),
            conversations,
        })
    }

    /// Uses the parser with which the environment's server answered. The request's tools aren't
    /// stored, so a call that only its name tells from text isn't found.
    fn called_tools(&self, said: &str, context: &[u32]) -> Result<Vec<String>, ModelError> {
        let prompt = self.tokenizer.decode(context, false)?;
        let reply = ParsedReply::new(said, &prompt, self.tokenizer.reply_format(), self.reasoning);
        let calls = reply.tool_calls(&[]).map(|found| found.calls);
        Ok(calls.into_iter().flatten().map(|call| call.name).collect())
    }

    /// Splits the output of a chat template into messages. Templates separate messages with special
    /// tokens, and name the role in such a token (`<|user|>`) or directly after it
    /// (`<|im_start|>user`).
    fn messages(&mut self, tokens: &[u32]) -> Result<Vec<TranscriptMessage>, ModelError> {
        let Self {
            tokenizer, special, ..
        } = self;
        for &id in tokens {
            let text = |skip| tokenizer.decode(&[id], skip).unwrap_or_default();
            let is_special = || text(true).is_empty() && !text(false).is_empty();
            special.entry(id).or_insert_with(is_special);
        }
        let is_special = |id: &u32| special.get(id) == Some(&true);
        let mut messages: Vec<TranscriptMessage> = Vec::new();
        for part in tokens.chunk_by(|_, next| !is_special(next)) {
            let mut text = tokenizer.decode(part, true)?;
            let mut role = None;
            if is_special(&part[0]) {
                role = role_of(&tokenizer.decode(&part[..1], false)?);
                let (first, rest) = text.split_once('\n').unwrap_or((&text, ""));
                if let (None, Some(named)) = (role, role_of(first)) {
                    (role, text) = (Some(named), rest.to_owned());
                }
            }
            match (role, messages.last_mut()) {
                (None, Some(message)) => message.text += &text,
                (role, _) => messages.push(TranscriptMessage {
                    role: role.unwrap_or_default(),
                    text,
                }),
            }
        }
        for message in &mut messages {
            message.text = message.text.trim_matches('\n').to_owned();
            // Qwen's template renders tool results as user messages.
            if message.text.starts_with("<tool_response>") {
                message.role = "tool";
            }
        }
        // Empty messages, such as the generation prompt of the next response, are dropped.
        messages.retain(|message| !message.text.trim().is_empty());
        Ok(messages)
    }
}

/// Returns the message role, such as `user`, that a word in the rendered chat template stands for.
/// The word may be a special token, such as `<|user|>`.
fn role_of(word: &str) -> Option<&'static str> {
    let name = word.trim_matches(['<', '|', '｜', '>', '[', ']']);
    Some(match name.to_lowercase().as_str() {
        "system" | "developer" | "system_prompt" => "system",
        "user" | "inst" => "user",
        "assistant" | "model" | "/inst" => "assistant",
        "tool" | "ipython" | "observation" | "function" | "tool_results" => "tool",
        _ => return None,
    })
}

/// Formats a task's JSON row with one line per field.
pub(crate) fn task_text(row: &str) -> String {
    let Ok(Value::Object(fields)) = serde_json::from_str(row) else {
        return row.to_owned();
    };
    let line = |(name, value): (&String, &Value)| match value {
        Value::String(text) => format!("{name}: {text}"),
        _ => format!("{name}: {value}"),
    };
    fields.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Builds a tokenizer with one token per character, plus these special tokens.
    fn tokenizer(special: &[&str]) -> Tokenizer {
        let characters = ('!'..='~').chain(['Ġ', 'Ċ']);
        let vocab: serde_json::Map<_, _> = characters
            .zip(0..)
            .map(|(c, id): (_, u32)| (c.to_string(), json!(id)))
            .collect();
        let bytes = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false});
        let added: Vec<Value> = special
            .iter()
            .zip(vocab.len()..)
            .map(|(text, id)| {
                json!({"id": id, "content": text, "special": true, "single_word": false, "lstrip": false,
                       "rstrip": false, "normalized": false})
            })
            .collect();
        let json = json!({
            "version": "1.0", "added_tokens": added, "pre_tokenizer": bytes, "decoder": bytes,
            "model": {"type": "BPE", "vocab": vocab, "merges": []},
        });
        Tokenizer::from_json(json.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn messages_are_found_whatever_the_chat_template() {
        let expected = [
            ("system", "Be brief."),
            ("user", "user\n\n  Hi!"),
            ("tool", "4"),
        ];
        let chat_ml = "<|im_start|>system\nBe brief.<|im_end|>\n<|im_start|>user\nuser\n\n  Hi!<|im_end|>\n\
                       <|im_start|>tool\n4<|im_end|>\n<|im_start|>assistant\n";
        let llama = "<|start_header_id|>system<|end_header_id|>\n\nBe brief.<|eot_id|><|start_header_id|>user\
                     <|end_header_id|>\n\nuser\n\n  Hi!<|eot_id|><|start_header_id|>ipython<|end_header_id|>\n\n\
                     4<|eot_id|><|start_header_id|>assistant<|end_header_id|>\n\n";
        let named = "<|system|>Be brief.<|user|>user\n\n  Hi!<|observation|>\n4<|assistant|>";
        let mistral = "[SYSTEM_PROMPT]Be brief.[/SYSTEM_PROMPT][INST]user\n\n  Hi![/INST][TOOL_RESULTS]4[/TOOL_RESULTS]";
        for text in [chat_ml, llama, named, mistral] {
            let mut special: Vec<&str> = Vec::new();
            for (open, close) in [("<|", "|>"), ("[", "]")] {
                let parts = text.match_indices(open);
                special.extend(parts.map(|(at, _)| {
                    let end = text[at..].find(close).unwrap() + close.len();
                    &text[at..at + end]
                }));
            }
            special.sort_unstable();
            special.dedup();
            let tokenizer = tokenizer(&special);
            let tokens = tokenizer.encode(text).unwrap();
            let found = EpisodeReader::new(tokenizer, ReasoningMode::Optional)
                .messages(&tokens)
                .unwrap();
            let found: Vec<_> = found.iter().map(|one| (one.role, &*one.text)).collect();
            assert_eq!(found, expected, "{text}");
        }
    }

    #[test]
    fn a_text_without_a_template_is_one_message() {
        let tokenizer = tokenizer(&["<s>"]);
        let tokens = tokenizer.encode("<s>Once upon\na time").unwrap();
        let found = EpisodeReader::new(tokenizer, ReasoningMode::Optional)
            .messages(&tokens)
            .unwrap();
        let text = "Once upon\na time".to_owned();
        assert_eq!(found, [TranscriptMessage { role: "", text }]);
    }

    #[test]
    fn a_task_has_a_line_for_each_field() {
        let row = r#"{"word": "stone", "letters": 5, "hints": ["grey"]}"#;
        assert_eq!(task_text(row), "word: stone\nletters: 5\nhints: [\"grey\"]");
        assert_eq!(task_text("What is 2 + 2?"), "What is 2 + 2?");
    }
}
