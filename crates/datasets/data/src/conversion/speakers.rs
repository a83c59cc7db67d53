//! Converts a dialogue between any two speakers to the messages of a user and an assistant.

use serde_json::{Value, json};

use super::transcript::split_transcript;
use crate::{
    ReaderOptions,
    formats::{
        conversation::{Conversation, last_answer},
        object::cell,
    },
    rows::text,
};

const SPEAKER_KEYS: [&str; 9] = [
    "speaker", "role", "from", "author", "sender", "agent", "actor", "user", "id",
];
const TEXT_KEYS: [&str; 6] = ["text", "content", "utterance", "message", "value", "utt"];
/// Speakers who are the assistant even if they speak first.
const ASSISTANTS: &str = "\
    assistant system sys bot agent wizard supporter therapist counselor doctor teacher tutor recommender operator";
/// Marks between the turns of a dialogue that is written on one line.
const TURN_ENDS: [&str; 2] = ["__eou__", "|EOM|"];
/// The most words in the name of a speaker, as in `Speaker 1:`.
const MAX_NAME_WORDS: usize = 2;

/// A speaker, and what they say.
type Turn = (String, String);

/// Returns the messages of a value that holds a whole dialogue, which end with the assistant's. The
/// value is a list of messages or of texts, or a transcript.
pub fn dialogue_messages(value: &Value) -> Option<Value> {
    let options = &ReaderOptions::DEFAULT;
    let parsed = value.as_str().and_then(cell);
    let value = parsed.as_ref().unwrap_or(value);
    let is_standard = Conversation::read(value, options).is_some_and(|read| read.is_ok());
    if is_standard && last_answer(value, options).is_some() {
        return Some(value.clone());
    }
    match value {
        Value::String(text) => split_transcript(text).or_else(|| messages(&lines(text)?)),
        Value::Array(items) => {
            let turns = items
                .iter()
                .enumerate()
                .map(|(place, item)| turn(place, item));
            messages(&turns.collect::<Option<Vec<Turn>>>()?)
        }
        _ => None,
    }
}

/// Reads an item of a list. Items that don't name their speaker take turns.
fn turn(place: usize, item: &Value) -> Option<Turn> {
    let find = |keys: &[&str]| keys.iter().find_map(|key| text(item.get(key)?));
    let said = item
        .as_str()
        .map(str::to_owned)
        .or_else(|| find(&TEXT_KEYS))?;
    let speaker = find(&SPEAKER_KEYS).unwrap_or_else(|| (place % 2).to_string());
    Some((speaker, said))
}

/// Splits a transcript in which each turn begins with `NAME:` or ends with a mark.
fn lines(text: &str) -> Option<Vec<Turn>> {
    let named = |line: &str| {
        let (name, said) = line.split_once([':', '：'])?;
        let is_name = (1..=MAX_NAME_WORDS).contains(&name.split_whitespace().count());
        is_name.then(|| (name.trim().to_owned(), said.to_owned()))
    };
    let is_filled = |part: &&str| !part.trim().is_empty();
    let Some(end) = TURN_ENDS.iter().find(|end| text.contains(**end)) else {
        // Two lines of this form are more often the fields of a record.
        let turns: Option<Vec<Turn>> = text.lines().filter(is_filled).map(named).collect();
        return turns.filter(|turns| turns.len() > 2);
    };
    let parts: Vec<&str> = text.split(end).filter(is_filled).collect();
    let with_names: Option<Vec<Turn>> = parts.iter().map(|part| named(part)).collect();
    let alternating = (0..)
        .zip(parts)
        .map(|(place, said)| ((place % 2).to_string(), said.to_owned()));
    with_names.or_else(|| Some(alternating.collect()))
}

/// Gives two speakers their roles, and joins consecutive turns of one speaker. A final message of
/// the user has no reply to train on, so it is left out.
fn messages(turns: &[Turn]) -> Option<Value> {
    let first = &turns.first()?.0;
    let second = &turns.iter().find(|(speaker, _)| speaker != first)?.0;
    let is_known = ASSISTANTS
        .split(' ')
        .any(|name| first.eq_ignore_ascii_case(name));
    let assistant = if is_known { first } else { second };
    let mut joined: Vec<(&str, String)> = Vec::new();
    for (speaker, said) in turns {
        if speaker != first && speaker != second {
            return None;
        }
        let role = if speaker == assistant {
            "assistant"
        } else {
            "user"
        };
        match joined.last_mut() {
            Some((last, text)) if *last == role => *text += &format!("\n{}", said.trim()),
            _ => joined.push((role, said.trim().to_owned())),
        }
    }
    joined.pop_if(|(role, _)| *role == "user");
    let message = |(role, content): &(&str, String)| json!({"role": role, "content": content});
    (joined.len() > 1).then(|| joined.iter().map(message).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_layout_gives_the_same_messages() {
        let expected = json!([
            {"role": "user", "content": "Tea?"},
            {"role": "assistant", "content": "Yes."},
        ]);
        for value in [
            json!(["Tea?", "Yes.", "Good."]),
            json!("['Tea?', 'Yes.']"),
            json!("Tea? __eou__ Yes. __eou__"),
            json!("Orla: Tea?\nTimo: Yes.\nOrla: Good."),
            json!([{"speaker": "guest", "text": "Tea?"}, {"speaker": "host", "text": "Yes."}]),
            json!([{"role": "client", "content": "Tea?"}, {"role": "coach", "content": "Yes."}]),
        ] {
            assert_eq!(dialogue_messages(&value), Some(expected.clone()), "{value}");
        }
    }

    #[test]
    fn a_known_assistant_may_begin_and_three_speakers_are_no_dialogue() {
        let text = json!("Doctor: Hello.\nOrla: It hurts.\nOrla: Here.\nDoctor: I see.");
        let messages = dialogue_messages(&text).unwrap();
        assert_eq!(messages[0]["role"], "assistant");
        assert_eq!(messages[1]["content"], "It hurts.\nHere.");
        assert_eq!(
            dialogue_messages(&json!("A: One.\nB: Two.\nC: Three.")),
            None
        );
        assert_eq!(dialogue_messages(&json!("Name: Orla\nCity: Bern")), None);
    }
}
