//! Up to 9b881cc1, a fork stored each of its changes as the sentence that was displayed.

use serde::{Deserialize, Deserializer};
use tina_config::SettingChange;
use toml::Value;

use crate::changes::Change;

#[derive(Deserialize)]
#[serde(untagged)]
enum Stored {
    Change(Change),
    Sentence(String),
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<Change>, D::Error> {
    let stored = Vec::<Stored>::deserialize(json)?.into_iter();
    let changes = stored.map(|stored| match stored {
        Stored::Change(change) => change,
        Stored::Sentence(text) => from_sentence(&text),
    });
    Ok(changes.collect())
}

/// Of a sentence that isn't understood, only the subject is kept, because the rest may be secret.
fn from_sentence(text: &str) -> Change {
    if let Some(change) = setting_in(text) {
        return Change::Setting(change);
    }
    let (input, _) = text.split_once(": ").unwrap_or_default();
    Change::Content(input.to_owned())
}

fn setting_in(text: &str) -> Option<SettingChange> {
    let (key, values) = text.split_once(": was ")?;
    let is_value = |text: &str| text == "unset" || text.parse::<Value>().is_ok();
    let mut splits = values.match_indices(", is ");
    let (at, separator) = splits.find(|(at, _)| is_value(&values[..*at]))?;
    Some(SettingChange {
        key: key.to_owned(),
        was: values[..at].to_owned(),
        is: values[at + separator.len()..].to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sentences_and_structures_give_the_same_changes() {
        let changes = vec![
            Change::Setting(SettingChange {
                key: "data.system_prompt".to_owned(),
                was: "\"a, is b\"".to_owned(),
                is: "unset".to_owned(),
            }),
            Change::Content("a.py (reward.0.path)".to_owned()),
            Change::Content("reward.0.command".to_owned()),
        ];
        let sentences = json!([
            "data.system_prompt: was \"a, is b\", is unset",
            "a.py (reward.0.path): changed",
            "reward.0.command: was [\"SECRET, is damaged",
        ]);

        assert_eq!(deserialize(sentences).unwrap(), changes);
        assert_eq!(deserialize(json!(changes)).unwrap(), changes);
    }
}
