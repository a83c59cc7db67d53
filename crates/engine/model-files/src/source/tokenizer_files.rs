//! Reads the chat template and the special tokens that `transformers` saves with a tokenizer.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::read_text_if_there;
use crate::chat::{TemplateDialect, named::NamedTemplates};
use crate::error::{ModelError, Result};

pub(crate) const TOKENIZER_CONFIG: &str = "tokenizer_config.json";
pub(super) const SPECIAL_TOKENS_MAP: &str = "special_tokens_map.json";
/// The file from which `transformers` reads the default chat template.
pub const TEMPLATE: &str = "chat_template.jinja";
pub(super) const TOOL_USE_TEMPLATE: &str = "additional_chat_templates/tool_use.jinja";

/// The special tokens of a text model.
pub(crate) const TEXT_TOKENS: [&str; 6] = [
    "bos_token",
    "eos_token",
    "unk_token",
    "pad_token",
    "sep_token",
    "cls_token",
];

/// The source of a chat template that transformers has saved with a model or an adapter.
#[derive(Clone, Debug)]
pub struct SavedTemplate {
    pub file: PathBuf,
    /// This includes the `tool_use` template, if there is one.
    pub text: String,
}

impl SavedTemplate {
    /// Reads the templates' own files, or else `tokenizer_config.json`.
    pub fn find(folder: &Path) -> Result<Option<Self>> {
        Self::in_dialect(folder, TemplateDialect::Transformers)
    }

    pub(super) fn in_dialect(folder: &Path, dialect: TemplateDialect) -> Result<Option<Self>> {
        let file = folder.join(TEMPLATE);
        let in_files = NamedTemplates {
            default: read_text_if_there(&file)?,
            tool_use: read_text_if_there(&folder.join(TOOL_USE_TEMPLATE))?,
        };
        if let Some(text) = in_files.join(dialect) {
            return Ok(Some(Self { file, text }));
        }

        let file = folder.join(TOKENIZER_CONFIG);
        let in_config = named_templates(&read_json(&file)?["chat_template"]);
        Ok(in_config.join(dialect).map(|text| Self { file, text }))
    }
}

/// Reads `chat_template`, which is one template or a list of named ones.
fn named_templates(value: &Value) -> NamedTemplates {
    let named = |name: &str| {
        let mut entries = value.as_array()?.iter();
        entries.find(|entry| entry["name"] == name)?["template"].as_str()
    };
    NamedTemplates {
        default: value.as_str().or(named("default")).map(str::to_owned),
        tool_use: named("tool_use").map(str::to_owned),
    }
}

/// Returns the variables that a chat template gets for special tokens, with their texts.
pub(crate) fn special_tokens(
    folder: &Path,
    dialect: TemplateDialect,
) -> Result<Vec<(String, String)>> {
    let config = read_json(&folder.join(TOKENIZER_CONFIG))?;
    let mut tokens = Vec::new();
    if !dialect.has_all_special_tokens() {
        for name in TEXT_TOKENS {
            set_token(&mut tokens, name, &config[name]);
        }
        return Ok(tokens);
    }

    add_named_tokens(&mut tokens, &config);
    // `transformers` prefers the older file, unless the config is recent enough to list its tokens.
    if config.get("added_tokens_decoder").is_none() {
        add_named_tokens(&mut tokens, &read_json(&folder.join(SPECIAL_TOKENS_MAP))?);
    }
    Ok(tokens)
}

fn add_named_tokens(tokens: &mut Vec<(String, String)>, file: &Value) {
    let fields = |object| Value::as_object(object).into_iter().flatten();
    let named = fields(&file["model_specific_special_tokens"])
        .chain(fields(file).filter(|(name, _)| name.ends_with("_token")))
        .chain(fields(&file["extra_special_tokens"]));
    for (name, token) in named {
        set_token(tokens, name, token);
    }
}

/// A token is a string or an `AddedToken` object. Any other value, such as null, unsets the name.
fn set_token(tokens: &mut Vec<(String, String)>, name: &str, token: &Value) {
    tokens.retain(|(other, _)| other != name);
    if let Some(text) = token.as_str().or_else(|| token["content"].as_str()) {
        tokens.push((name.to_owned(), text.to_owned()));
    }
}

/// Returns null if there is no such file.
fn read_json(path: &Path) -> Result<Value> {
    match read_text_if_there(path)? {
        Some(text) => serde_json::from_str(&text)
            .map_err(|error| ModelError::bad_file(path, format!("not JSON: {error}"))),
        None => Ok(Value::Null),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use itertools::Itertools as _;
    use serde_json::json;

    use super::*;
    use crate::ChatTemplate;
    use TemplateDialect::{Minijinja, Transformers};

    #[test]
    fn files_replace_the_templates_of_the_config_and_tools_select_tool_use() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name, text: &str| fs::write(folder.path().join(name), text).unwrap();
        let prompts = |dialect| {
            let saved = SavedTemplate::in_dialect(folder.path(), dialect)
                .unwrap()
                .unwrap();
            let template = ChatTemplate::new(&saved.text, &[]).unwrap();
            [json!({}), json!({"tools": [1]})].map(|variables| {
                template
                    .render_with(&[], variables.as_object().unwrap(), true)
                    .unwrap()
            })
        };

        let named =
            ["rag", "tool_use", "default"].map(|name| json!({"name": name, "template": name}));
        write(
            TOKENIZER_CONFIG,
            &json!({"chat_template": named}).to_string(),
        );
        assert_eq!(prompts(Transformers), ["default", "tool_use"]);
        assert_eq!(prompts(Minijinja), ["default", "default"]);

        write(TEMPLATE, "file");
        assert_eq!(prompts(Transformers), ["file", "file"]);

        fs::create_dir(folder.path().join("additional_chat_templates")).unwrap();
        write(TOOL_USE_TEMPLATE, "other file");
        assert_eq!(prompts(Transformers), ["file", "other file"]);
        assert_eq!(prompts(Minijinja), ["file", "file"]);
    }

    #[test]
    fn all_named_tokens_are_variables() {
        let folder = tempfile::tempdir().unwrap();
        let write =
            |name, json: &Value| fs::write(folder.path().join(name), json.to_string()).unwrap();
        let tokens = |dialect| {
            let tokens = special_tokens(folder.path(), dialect).unwrap().into_iter();
            tokens
                .map(|(name, text)| format!("{name}={text}"))
                .sorted()
                .join(" ")
        };

        let mut config = json!({
            "add_bos_token": true, "bos_token": "b", "pad_token": null, "mask_token": {"content": "m"},
            "eot_token": "t", "extra_special_tokens": {"image": "i"},
        });
        write(TOKENIZER_CONFIG, &config);
        write(
            SPECIAL_TOKENS_MAP,
            &json!({"bos_token": "B", "eos_token": {"content": "E"}}),
        );
        assert_eq!(
            tokens(Transformers),
            "bos_token=B eos_token=E eot_token=t image=i mask_token=m"
        );
        assert_eq!(tokens(Minijinja), "bos_token=b");

        config["added_tokens_decoder"] = json!({});
        write(TOKENIZER_CONFIG, &config);
        assert_eq!(
            tokens(Transformers),
            "bos_token=b eot_token=t image=i mask_token=m"
        );
    }
}
