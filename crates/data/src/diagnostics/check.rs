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
    if let Some(conflict) = question_fields_conflict(config) {
        reader.error_at("data.question_fields", conflict);
    }
    let data = &config.data;
    let mut report_error = |key: &str, message: String| reader.error_at(key, message);
    if !data.answer_fields.is_empty()
        && !matches!(
            data.task,
            Some(TaskName::Record | TaskName::Labels | TaskName::Text | TaskName::Rewrite)
        )
    {
        report_error(
            "data.answer_fields",
            "needs data.task = \"record\", \"labels\", \"text\" or \"rewrite\"".to_owned(),
        );
    }
    if !data.answer_fields.is_empty() && data.answer_field != "answer" {
        report_error(
            "data.answer_fields",
            "replaces data.answer_field; remove one of them".to_owned(),
        );
    }
    let has_no_reply = data.tokenized || data.task == Some(TaskName::Document);
    if data.reasoning_field.is_some() && has_no_reply {
        let message = "tokenized rows and documents are trained on as they are; remove this key";
        report_error("data.reasoning_field", message.to_owned());
    }
    if config.sft.reasoning_field.is_some() && config.sft.source.is_none() {
        let message = "needs sft.source; for the dataset of [data], set data.reasoning_field";
        report_error("sft.reasoning_field", message.to_owned());
    }
    if data.task == Some(TaskName::Document) && data.chat {
        report_error(
            "data.task",
            "a document is no conversation; set data.chat = false".to_owned(),
        );
    }
    let sources = data.sources.iter().enumerate();
    let sources = sources.map(|(at, own)| (format!("data.sources.{at}.source"), &own.source));
    let one = data.source.iter().map(|s| ("data.source".to_owned(), s));
    let held_out = data.held_out_source.iter();
    let held_out = held_out.map(|s| ("data.held_out_source".to_owned(), s));
    let sft = config
        .sft
        .source
        .iter()
        .map(|s| ("sft.source".to_owned(), s));
    for (key, source) in sources.chain(one).chain(held_out).chain(sft) {
        if let Err(error) = source.parse::<Source>() {
            report_error(&key, error.to_string());
        }
    }
    let mut texts = |scope: &str, templates: [Option<&String>; 2], filter: &[String]| {
        for (key, template) in ["prompt_template", "answer_template"].iter().zip(templates) {
            if let Some(Err(message)) = template.map(|text| PromptTemplate::parse(text)) {
                report_error(&format!("{scope}.{key}"), message);
            }
        }
        for text in filter {
            if let Err(error) = Filter::parse(text) {
                report_error(&format!("{scope}.filter"), error.to_string());
            }
        }
    };
    let templates = [&data.prompt_template, &data.answer_template];
    texts("data", templates.map(Some), &data.filter);
    for (at, source) in data.sources.iter().enumerate() {
        let templates = [&source.prompt_template, &source.answer_template];
        let filter = source.filter.as_deref().unwrap_or(&[]);
        texts(
            &format!("data.sources.{at}"),
            templates.map(Option::as_ref),
            filter,
        );
    }
}
