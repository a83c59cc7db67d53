//! Arranges a run's public settings for W&B.

use serde_json::{Map, Value};
use tina_config::RunConfig;

/// Returns the config as a JSON object with an object for each section.
pub(super) fn public_config(config: &RunConfig) -> Map<String, Value> {
    let Ok(Value::Object(mut sections)) = serde_json::to_value(config.public_table()) else {
        return Map::new();
    };

    sections.remove("cluster");
    // W&B can filter and group by the keys of an object, but not by the items of a list.
    if let Some(Value::Array(rewards)) = sections.remove("reward") {
        let numbered = rewards.into_iter().enumerate();
        let numbered = numbered.map(|(index, reward)| (index.to_string(), reward));
        sections.insert("reward".to_owned(), numbered.collect());
    }
    sections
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
        assert_eq!(public["reward"]["2"]["url"], "(omitted)");
    }
}
