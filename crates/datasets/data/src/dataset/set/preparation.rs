//! Describes all that the user has given to prepare a dataset: its files, the settings and the model's
//! files. It must not depend on how Tina reads them, nor on where they are.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::Path,
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tina_base::digest::{Sha256, hex};
use tina_config::RunConfig;

use crate::{
    DataError, Filter, PromptRenderer, ReaderOptions, RowReward, Source,
    prompts::cache::hash_all,
    sources::spec::{SourceSpec, Sources},
};

/// The keys of `[data]` that name files, which are compared by their content.
const FILE_KEYS: [&str; 3] = ["source", "held_out_source", "chat_template"];
/// The keys that apply only after the examples are prepared. Any other key counts, so a new one can't
/// be overlooked.
const LATER_KEYS: [&str; 10] = [
    "balance_labels",
    "epochs",
    "held_out",
    "held_out_seed",
    "limit",
    "pass_rate",
    "pass_rate_policy",
    "require_reasoning",
    "shuffle",
    "weight",
];

/// Runs store this as JSON. A change of its names or values makes them prepare their examples again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Preparation {
    /// The values by their config keys.
    pub settings: BTreeMap<String, Value>,
    sources: Vec<Value>,
    model: Value,
}

impl Preparation {
    pub fn new(config: &RunConfig, renderer: &PromptRenderer<'_>) -> Result<Self, DataError> {
        let sources = Sources::from_config(config, &ReaderOptions::DEFAULT)?;
        Ok(Self {
            settings: settings(config)?,
            sources: sources.all().map(describe).collect::<Result<_, _>>()?,
            model: renderer.given_files(),
        })
    }

    /// Whether this preparation, which is that of `config`, has the same inputs as a stored one.
    pub fn repeats(&self, stored: &Self, config: &RunConfig) -> bool {
        // A key that `stored` lacks makes no difference while it has its default.
        let mut settings = self.settings.clone();
        for key in config.keys() {
            if !key.changed && !stored.settings.contains_key(&key.key) {
                settings.remove(&key.key);
            }
        }

        // Examples that all have reference answers also serve pure distillation, which needs none.
        let mut sources = self.sources.clone();
        for (source, stored) in sources.iter_mut().zip(&stored.sources) {
            if config.is_pure_distillation() && stored["answered_rows"].is_null() {
                source["answered_rows"] = Value::Null;
            }
        }
        settings == stored.settings && sources == stored.sources && self.model == stored.model
    }

    /// Whether each source is one that a stored preparation has too.
    pub fn has_files_of(&self, stored: &Self) -> bool {
        let is_stored = |source: &Value| {
            let mut others = stored.sources.iter();
            others.any(|other| other["content"] == source["content"])
        };
        self.sources.iter().all(is_stored)
    }
}

fn settings(config: &RunConfig) -> Result<BTreeMap<String, Value>, DataError> {
    let sections: toml::Table = config
        .to_toml()
        .parse()
        .map_err(|error| DataError::Other(format!("the config can't be stored: {error}")))?;
    let mut settings = BTreeMap::new();
    add_data_keys("data", &json!(sections.get("data")), &mut settings);

    let sft = &config.sft;
    for (key, value) in [
        ("sft.question_field", json!(sft.question_field)),
        ("sft.answer_field", json!(sft.answer_field)),
        ("sft.reasoning_field", json!(sft.reasoning_field)),
        ("sft.filter", json!(sft.filter)),
        ("sft.all_turns", json!(sft.all_turns)),
        ("sampling.tool_schemas", json!(config.sampling.tool_schemas)),
        ("reward.tool_call", json!(config.has_tool_call_reward())),
        ("environment", json!(config.has_environment())),
    ] {
        settings.insert(key.to_owned(), value);
    }
    Ok(settings)
}

fn add_data_keys(path: &str, table: &Value, settings: &mut BTreeMap<String, Value>) {
    for (key, value) in table.as_object().into_iter().flatten() {
        if key == "sources" {
            for (at, source) in value.as_array().into_iter().flatten().enumerate() {
                add_data_keys(&format!("{path}.sources.{at}"), source, settings);
            }
        } else if !FILE_KEYS.contains(&&**key) && !LATER_KEYS.contains(&&**key) {
            settings.insert(format!("{path}.{key}"), value.clone());
        }
    }
}

/// Describes a source's files, and what the rewards and SFT need of its rows.
fn describe(spec: &SourceSpec) -> Result<Value, DataError> {
    let format = &spec.format;
    let rewards = format.rewards.iter();
    let scored = if format.rewards.is_empty() {
        None
    } else {
        rows_of(rewards.clone())
    };
    let answered = if format.needs_answer {
        None
    } else {
        rows_of(rewards.filter(|reward| reward.needs_answer))
    };
    Ok(json!({
        "content": content_digest(&spec.source)?,
        "id_prefix": spec.prefix,
        "keeps_rows": format.keep_row,
        "scored_rows": scored,
        "answered_rows": answered,
    }))
}

/// Returns the filters of these rewards, or `None` if one of them applies to all rows.
fn rows_of<'a>(rewards: impl Iterator<Item = &'a RowReward>) -> Option<BTreeSet<Vec<&'a str>>> {
    let filters: BTreeSet<Vec<&str>> = rewards
        .map(|reward| reward.filter.iter().map(Filter::text).collect())
        .collect();
    (!filters.contains(&Vec::new())).then_some(filters)
}

fn content_digest(source: &Source) -> Result<String, DataError> {
    let name = source.to_string();
    let mut paths = Vec::new();
    for file in source.files()? {
        paths.extend(file.paths()?);
    }
    let Some(first) = paths.first() else {
        return Ok(name);
    };

    // The extension selects the format, and what follows `#` a sheet or a list.
    let mut hash = Sha256::default();
    hash.update(first.extension().unwrap_or_default().as_encoded_bytes());
    hash.update(name.split_once('#').map_or("", |(_, selection)| selection));

    // Within a dataset's folder, the names are ids, labels or columns.
    let is_common = |folder: &&Path| paths.iter().all(|path| path.starts_with(folder));
    let root = first.ancestors().find(is_common).unwrap_or(first);
    for path in &paths {
        let mut content = Sha256::default();
        File::open(path)
            .and_then(|file| hash_all(&mut content, file))
            .map_err(|error| DataError::unreadable(&path.display().to_string(), error))?;
        hash.update(content.finish());
        let relative = path.strip_prefix(root).unwrap_or(path);
        hash.update(relative.as_os_str().as_encoded_bytes());
    }
    Ok(hex(&hash.finish()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_that_all_have_answers_serve_pure_distillation_but_not_the_reverse() {
        let config = |weight: f64| {
            let text = format!(
                "run.name = 'r'\nmodel.source = 'hf:a/b'\ndata.source = 'hf:a/c'\n\
                 teacher.source = 'hf:a/d'\nreward = [{{kind = 'accuracy', weight = {weight:?}}}]"
            );
            RunConfig::from_toml(&text).unwrap()
        };
        let preparation = |answered_rows: Value| Preparation {
            settings: BTreeMap::new(),
            sources: vec![json!({ "answered_rows": answered_rows })],
            model: Value::Null,
        };
        let (all_answered, some_bare) = (preparation(Value::Null), preparation(json!([])));

        assert!(some_bare.repeats(&all_answered, &config(0.0)));
        assert!(!some_bare.repeats(&all_answered, &config(1.0)));
        assert!(!all_answered.repeats(&some_bare, &config(1.0)));
    }
}
