//! Conversations as rows have them: OpenAI's and TRL's `role` and `content`, ShareGPT's `from` and `value`, Gemini's `role`
//! and `parts`, and others.

use serde_json::Value;
use tina_model_files::ChatMessage;

use super::{
    ReaderVersion,
    rows::{Row, text},
};

/// Keys of a turn: who speaks, and what is said. Anybody may speak.
const LAYOUTS: [(&str, &str); 2] = [("role", "content"), ("from", "value")];
/// Further keys of who speaks, and of what is said. Other rows have them too, so they count only if the speaker is known.
const SPEAKERS: [&str; 5] = ["role", "from", "author", "speaker", "sender"];
const TEXTS: [&str; 4] = ["content", "value", "parts", "text"];

/// A conversation up to the question that the model answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Conversation {
    /// The system message and the turns before the question.
    pub(super) earlier: Vec<ChatMessage>,
    /// The last turn of the user.
    pub(super) question: String,
}

/// A message of a conversation.
pub fn turn(role: &str, content: impl Into<String>) -> ChatMessage {
    ChatMessage {
        role: role.to_owned(),
        content: content.into(),
    }
}

pub(super) fn is_turn(row: &Row, version: ReaderVersion) -> bool {
    speaker(row, version).is_some()
}

/// The role of a turn by the names that chat templates know, and what was said.
fn speaker(turn: &Row, version: ReaderVersion) -> Option<(&str, &Value)> {
    let read = |who: &str, what: &str| Some((turn.get(who)?.as_str()?, turn.get(what)?));
    if let Some((name, message_text)) = LAYOUTS.iter().find_map(|(who, what)| read(who, what)) {
        let role = match version {
            ReaderVersion::Current => role(name),
            _ => earlier_role(name),
        };
        return Some((role.unwrap_or(name), message_text));
    }
    let mut others = SPEAKERS
        .iter()
        .flat_map(|who| TEXTS.map(|what| (who, what)));
    let found = others.find_map(|(who, what)| {
        let (name, message_text) = read(who, what)?;
        Some((role(name)?, message_text))
    });
    found.filter(|_| version.is_current())
}

/// The name that chat templates have for who speaks.
fn role(name: &str) -> Option<&'static str> {
    match name.to_lowercase().as_str() {
        "system" | "developer" => Some("system"),
        "user" | "human" | "prompter" | "customer" | "usr" => Some("user"),
        "assistant" | "gpt" | "chatgpt" | "model" | "bot" | "chatbot" | "ai" | "agent" => {
            Some("assistant")
        }
        _ => None,
    }
}

/// [`role`] as earlier releases knew it.
fn earlier_role(name: &str) -> Option<&'static str> {
    match name {
        "human" => Some("user"),
        "gpt" | "chatgpt" | "model" | "bot" => Some("assistant"),
        _ => None,
    }
}

/// The turns of an object that has what both said under their names, in their order.
fn pair(row: &Row) -> Option<Vec<(&str, &Value)>> {
    let turns = row
        .iter()
        .map(|(name, message_text)| Some((role(name)?, message_text)));
    let turns: Vec<(&str, &Value)> = turns.collect::<Option<_>>()?;
    (turns.len() == 2).then_some(turns)
}

/// The turns of a value; `None`: it is no conversation.
fn turns(value: &Value, version: ReaderVersion) -> Option<Vec<(&str, &Value)>> {
    let items = value.as_array().filter(|items| !items.is_empty())?;
    let turns = items.iter().map(|item| {
        let item = item.as_object()?;
        let turn = speaker(item, version).map(|turn| vec![turn]);
        turn.or_else(|| pair(item).filter(|_| version.is_current()))
    });
    let turns: Option<Vec<_>> = turns.collect();
    Some(turns?.concat())
}

/// What was said, of which OpenAI's layout makes a list of parts.
fn message_text(content: &Value, version: ReaderVersion) -> Option<String> {
    let Value::Array(parts) = content else {
        return text(content);
    };
    let parts = parts.iter().map(|part| {
        let value = part.get("value").filter(|_| version.is_current());
        text(part.get("text").or(value)?)
    });
    let parts: Option<Vec<String>> = parts.collect();
    Some(parts?.join("\n"))
}

/// The last answer in a conversation that ends with one, or the answer that one turn is.
pub(super) fn last_answer(value: &Value, version: ReaderVersion) -> Option<String> {
    let (role, content) = match value {
        Value::Object(turn) if version.is_current() => speaker(turn, version)?,
        value => turns(value, version)?.pop()?,
    };
    (role == "assistant").then(|| message_text(content, version))?
}

/// The turns before a question: as turns, or as Alpaca has them, pairs of what the user and the model said.
pub(super) fn history(value: &Value, version: ReaderVersion) -> Option<Vec<ChatMessage>> {
    if let Some(turns) = turns(value, version) {
        let turns = turns.into_iter();
        return turns
            .map(|(role, content)| Some(turn(role, message_text(content, version)?)))
            .collect();
    }
    let pairs = value.as_array().filter(|pairs| !pairs.is_empty())?.iter();
    let pairs = pairs.map(|pair| match &pair.as_array()?[..] {
        [user_text, answer] => Some([
            turn("user", text(user_text)?),
            turn("assistant", text(answer)?),
        ]),
        _ => None,
    });
    let pairs: Option<Vec<_>> = pairs.collect();
    Some(pairs?.concat())
}

impl Conversation {
    /// A question that nothing was said before.
    pub(super) fn of(question: String) -> Self {
        let earlier = Vec::new();
        Self { earlier, question }
    }

    /// Reads a conversation. Answers at its end are left out: the model is to give them. `None`: the value is
    /// none.
    /// An error: a turn without text, or no turn of a user to answer.
    pub(super) fn read(value: &Value, version: ReaderVersion) -> Option<Result<Self, String>> {
        let mut turns = turns(value, version)?;
        while turns.last().is_some_and(|(role, _)| *role == "assistant") {
            turns.pop();
        }
        let mut earlier = Vec::with_capacity(turns.len());
        for (index, (role, content)) in turns.iter().enumerate() {
            let Some(content) = message_text(content, version) else {
                return Some(Err(format!(
                    "turn {} of the conversation has something other than text, such as a picture, and the model reads \
                     text alone",
                    index + 1
                )));
            };
            earlier.push(turn(role, content));
        }
        Some(match earlier.pop() {
            Some(last) if last.role == "user" && !last.content.trim().is_empty() => Ok(Self {
                earlier,
                question: last.content,
            }),
            _ => Err("the conversation has no turn of a user to answer".to_owned()),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn layouts_of_all_kinds_are_one_conversation() {
        let openai = json!([
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": [{"type": "text", "text": "1 + 1?"}]},
            {"role": "assistant", "content": "2"},
            {"role": "user", "content": "And 3 more?", "name": "x"},
            {"role": "assistant", "content": "5"},
        ]);
        let sharegpt = json!([
            {"from": "system", "value": "Be brief."},
            {"from": "human", "value": "1 + 1?"},
            {"from": "gpt", "value": "2"},
            {"from": "human", "value": "And 3 more?"},
            {"from": "gpt", "value": "5"},
        ]);
        for value in [openai, sharegpt] {
            let read = Conversation::read(&value, ReaderVersion::Current)
                .unwrap()
                .unwrap();
            assert_eq!(read.question, "And 3 more?");
            let roles: Vec<&str> = read.earlier.iter().map(|turn| turn.role.as_str()).collect();
            assert_eq!(roles, ["system", "user", "assistant"]);
            assert_eq!(read.earlier[1].content, "1 + 1?");
            assert_eq!(
                last_answer(&value, ReaderVersion::Current).as_deref(),
                Some("5")
            );
        }
    }

    #[test]
    fn what_is_no_conversation_or_a_broken_one_is_told_apart() {
        for none in [json!("hi"), json!([]), json!(["a"]), json!([{"a": 1}])] {
            assert_eq!(
                Conversation::read(&none, ReaderVersion::Current),
                None,
                "{none}"
            );
        }
        let image = json!([{"role": "user", "content": [{"type": "image_url", "image_url": "x"}]}]);
        let alone = json!([{"role": "assistant", "content": "2"}]);
        for (broken, word) in [(image, "turn 1"), (alone, "no turn of a user")] {
            let error = Conversation::read(&broken, ReaderVersion::Current)
                .unwrap()
                .unwrap_err();
            assert!(error.contains(word), "{error}");
        }
    }
}
