//! Makes the copy of a run's config that may leave the machine.
//!
//! Tina reads its own secrets from files and environment variables. But users also put keys into a
//! program's arguments and into URLs, so those parts are left out.

use serde_json::{Map, Value};
use tina_config::RunConfig;

const OMITTED: &str = "(omitted)";

/// Returns the config as a JSON object with an object for each section.
pub(super) fn public_config(config: &RunConfig) -> Map<String, Value> {
    let Ok(Value::Object(mut sections)) = serde_json::to_value(config.to_table()) else {
        return Map::new();
    };

    sections.remove("cluster");
    // W&B can filter and group by the keys of an object, but not by the items of a list.
    if let Some(Value::Array(rewards)) = sections.remove("reward") {
        let numbered = rewards.into_iter().enumerate();
        let numbered = numbered.map(|(index, reward)| (index.to_string(), reward));
        sections.insert("reward".to_owned(), numbered.collect());
    }

    sections.values_mut().for_each(remove_secrets);
    sections
}

fn remove_secrets(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match &**name {
                    "command" | "kwargs" => omit_texts(value),
                    _ => remove_secrets(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(remove_secrets),
        Value::String(text) => {
            if let Some(url) = without_credentials(text) {
                *text = url;
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn omit_texts(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(omit_texts),
        Value::Array(items) => items.iter_mut().for_each(omit_texts),
        Value::String(text) => OMITTED.clone_into(text),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns a URL without its user, password and query, or `None` if the text isn't a URL.
fn without_credentials(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    if scheme.contains(char::is_whitespace) {
        return None;
    }
    let rest = rest.split(['?', '#']).next()?;
    let rest = rest.rsplit('@').next()?;
    Some(format!("{scheme}://{rest}"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn arguments_and_credentials_stay_on_the_machine() {
        let text = r#"
[run]
name = "t"
[model]
source = "hf:org/name@main"
[data]
source = "p.jsonl"
system_prompt = "Is https://a.example up? Say so."
[learner]
lr = 0.5
[[reward]]
kind = "external"
command = ["score", "--key", "SECRET"]
[[reward]]
kind = "python"
path = "r.py"
kwargs = { scale = 2, auth = { key = "SECRET" } }
[[reward]]
kind = "judge"
url = "https://me:SECRET@judge.example/v1?key=SECRET"
criteria = ["It is polite."]
[cluster]
token_file = "SECRET.txt"
"#;
        let config = RunConfig::parse(text, "c", Path::new("/"), &[], |_, _| {}).unwrap();
        let public = Value::Object(public_config(&config));

        assert!(!public.to_string().contains("SECRET"), "{public}");
        assert_eq!(public["learner"]["lr"], 0.5);
        assert_eq!(public["model"]["source"], "hf:org/name@main");
        let prompt = &public["data"]["system_prompt"];
        assert_eq!(prompt, "Is https://a.example up? Say so.");
        assert_eq!(public["reward"]["1"]["kwargs"]["scale"], 2);
        assert_eq!(public["reward"]["2"]["url"], "https://judge.example/v1");
    }
}
