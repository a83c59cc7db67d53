//! Validates the `[data]` section of a config before any file is read.

use tina_config::{ConfigReader, RunConfig};
use tina_reward::task::TaskName;

use crate::{Filter, PromptTemplate, Source, dataset::reward_scope};

/// Says why `data.question_fields` can't be used with the rest of the config, if it is set.
fn question_fields_conflict(config: &RunConfig) -> Option<String> {
    let data = &config.data;
    if data.question_fields.is_empty() {
        return None;
    }
    let is_target = |name: &&String| match data.answer_fields[..] {
        [] => **name == data.answer_field,
        _ => data.answer_fields.contains(name),
    };
    if let Some(name) = data.question_fields.iter().find(is_target) {
        return Some(format!(
            "{name:?} is also the target, so the prompt would give it away; remove it"
        ));
    }
    let others = [
        ("data.question_field", data.question_field != "question"),
        ("data.tools", data.tools.is_some()),
        ("data.tokenized", data.tokenized),
        (
            "data.task = \"document\"",
            data.task == Some(TaskName::Document),
        ),
        ("an environment", config.has_environment()),
    ];
    let (other, _) = others.into_iter().find(|(_, is_set)| *is_set)?;
    Some(format!(
        "can't be combined with {other}; remove one of them"
    ))
}

/// Reports an error for each source, template or filter that doesn't parse.
pub fn check(config: &RunConfig, reader: &mut ConfigReader) {
    reward_scope::check(config, reader);
    check_conflicts(config, reader);
    check_sources(config, reader);

    let data = &config.data;
    check_template("data.prompt_template", &data.prompt_template, reader);
    check_template("data.answer_template", &data.answer_template, reader);
    check_filter("data.filter", &data.filter, reader);
    check_filter("data.held_out_filter", &data.held_out_filter, reader);
    check_filter("sft.filter", &config.sft.filter, reader);

    for (index, source) in data.sources.iter().enumerate() {
        let section = format!("data.sources.{index}");
        if let Some(template) = &source.prompt_template {
            check_template(&format!("{section}.prompt_template"), template, reader);
        }
        if let Some(template) = &source.answer_template {
            check_template(&format!("{section}.answer_template"), template, reader);
        }
        if let Some(filter) = &source.filter {
            check_filter(&format!("{section}.filter"), filter, reader);
        }
    }
}

/// Reports the keys that can't be combined with others.
fn check_conflicts(config: &RunConfig, reader: &mut ConfigReader) {
    if let Some(conflict) = question_fields_conflict(config) {
        reader.error_at("data.question_fields", conflict);
    }

    let data = &config.data;
    if !data.answer_fields.is_empty()
        && !matches!(
            data.task,
            Some(TaskName::Record | TaskName::Labels | TaskName::Text | TaskName::Rewrite)
        )
    {
        reader.error_at(
            "data.answer_fields",
            "needs data.task = \"record\", \"labels\", \"text\" or \"rewrite\"".to_owned(),
        );
    }
    if !data.answer_fields.is_empty() && data.answer_field != "answer" {
        reader.error_at(
            "data.answer_fields",
            "replaces data.answer_field; remove one of them".to_owned(),
        );
    }

    let has_no_reply = data.tokenized || data.task == Some(TaskName::Document);
    if data.reasoning_field.is_some() && has_no_reply {
        let message = "tokenized rows and documents are trained on as they are; remove this key";
        reader.error_at("data.reasoning_field", message.to_owned());
    }
    if config.sft.reasoning_field.is_some() && config.sft.source.is_none() {
        let message = "needs sft.source; for the dataset of [data], set data.reasoning_field";
        reader.error_at("sft.reasoning_field", message.to_owned());
    }

    if data.task == Some(TaskName::Document) && data.chat {
        reader.error_at(
            "data.task",
            "a document is no conversation; set data.chat = false".to_owned(),
        );
    }
}

fn check_sources(config: &RunConfig, reader: &mut ConfigReader) {
    for (index, section) in config.data.sources.iter().enumerate() {
        if let Err(error) = section.source.parse::<Source>() {
            reader.error_at(&format!("data.sources.{index}.source"), error.to_string());
        }
    }

    for (key, source) in [
        ("data.source", &config.data.source),
        ("data.held_out_source", &config.data.held_out_source),
        ("sft.source", &config.sft.source),
    ] {
        if let Some(source) = source
            && let Err(error) = source.parse::<Source>()
        {
            reader.error_at(key, error.to_string());
        }
    }
}

fn check_template(key: &str, template: &str, reader: &mut ConfigReader) {
    if let Err(error) = PromptTemplate::parse(template) {
        reader.error_at(key, error.to_string());
    }
}

fn check_filter(key: &str, conditions: &[String], reader: &mut ConfigReader) {
    for condition in conditions {
        if let Err(error) = Filter::parse(condition) {
            reader.error_at(key, error.to_string());
        }
    }
}
