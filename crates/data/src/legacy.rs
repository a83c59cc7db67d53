//! Reads datasets as earlier releases did. No other module knows which releases there were.
//!
//! A resumed run must keep its prompts, but these releases stored only their hash. So the
//! [`ReaderOptions`] of each are tried until the hash matches. Each is defined by what it lacks of the
//! next one. The list is complete, because later runs store their examples.

mod csv;

use std::io::ErrorKind;

use serde_json::Value;
use tina_config::RunConfig;
use tina_reply::calls::{self, ToolCalls};

use super::{
    Choices, DataError, Dataset, Fields, ProgressCallback, PromptRenderer, ReaderOptions,
    RowFormat, SourceFile, rows::Row,
};
use crate::conversion::{
    choices::{COLUMNS, ChoiceSyntax, LISTS, columns, labelled},
    fields::first_rows_as,
};

pub const RELEASE_96BBB406: ReaderOptions = ReaderOptions {
    name: "96bbb406",
    thought_markers: false,
    lists_in_templates: false,
    ..ReaderOptions::DEFAULT
};

pub const RELEASE_1C886022: ReaderOptions = ReaderOptions {
    name: "1c886022",
    find_calls: calls_after_last_think_tag,
    reasoning: false,
    ..RELEASE_96BBB406
};

pub const RELEASE_1425F176: ReaderOptions = ReaderOptions {
    name: "1425f176",
    csv_group_headings: false,
    merged_cells: false,
    xml_encodings_and_breaks: false,
    ..RELEASE_1C886022
};

pub const RELEASE_1BCA4A3C: ReaderOptions = ReaderOptions {
    name: "1bca4a3c",
    more_table_layouts: false,
    ..RELEASE_1425F176
};

pub const RELEASE_BEA0253: ReaderOptions = ReaderOptions {
    name: "bea0253",
    read_table: csv::rows,
    find_choices: choices_without_prodigy,
    role: sharegpt_role,
    lenient_json: false,
    more_message_formats: false,
    more_default_fields: false,
    structured_answers: false,
    short_parquet_values: false,
    tool_calls: false,
    ..RELEASE_1BCA4A3C
};

pub const RELEASE_344026D: ReaderOptions = ReaderOptions {
    name: "344026d",
    find_choices: choices_in_list_or_columns,
    windows_1252: false,
    context_fields: false,
    serialized_cells: false,
    optional_answers: false,
    ..RELEASE_BEA0253
};

/// Release a161531 read datasets in the same way.
pub const RELEASE_B4F79BC: ReaderOptions = ReaderOptions {
    name: "b4f79bc",
    find_choices: |_| None,
    ..RELEASE_344026D
};

/// The newest comes first.
const RELEASES: [&ReaderOptions; 7] = [
    &RELEASE_96BBB406,
    &RELEASE_1C886022,
    &RELEASE_1425F176,
    &RELEASE_1BCA4A3C,
    &RELEASE_BEA0253,
    &RELEASE_344026D,
    &RELEASE_B4F79BC,
];

pub(crate) fn options_named(name: &str) -> &'static ReaderOptions {
    let mut releases = RELEASES.into_iter();
    releases
        .find(|options| options.name == name)
        .unwrap_or_default()
}

fn calls_after_last_think_tag(text: &str, tools: &[Value]) -> Option<ToolCalls> {
    let rest = text.rsplit("</think>").next()?;
    if rest.contains("<think>") {
        return None;
    }
    calls::parse(text, text.len() - rest.len()..text.len(), tools)
}

fn sharegpt_role(name: &str) -> Option<&'static str> {
    match name {
        "human" => Some("user"),
        "gpt" | "chatgpt" | "model" | "bot" => Some("assistant"),
        _ => None,
    }
}

fn choices_without_prodigy(row: &Row) -> Option<Choices> {
    let syntax = ChoiceSyntax {
        column_prefixes: &COLUMNS[..7],
        is_prodigy_allowed: false,
    };
    Choices::from_row_with(row, syntax)
}

fn choices_in_list_or_columns(row: &Row) -> Option<Choices> {
    let listed = LISTS[..5]
        .iter()
        .find_map(|name| Some((*name, row.get(*name)?)));
    let (fields, (texts, labels)) = match listed {
        Some((name, value)) => (vec![name.to_owned()], labelled(value, false)?),
        None => columns(row, &COLUMNS[..5], &["abcde", "12345"])?,
    };
    Choices::new(fields, texts, labels)
}

/// Reads the first rows and their fields, and returns them with the options to read the source
/// with. A config may name a column that only an earlier release finds, because that release took
/// another row for the header. The source is then read as in that release.
pub(super) fn sample_with_named_fields(
    files: &[SourceFile],
    format: &RowFormat,
) -> Result<(&'static ReaderOptions, Vec<Row>, Fields), DataError> {
    let read = |options| {
        let rows = first_rows_as(files, options)?;
        let fields = Fields::from_rows_as(&rows, options).with_labels(files);
        let has_all = format.named().all(|name| fields.has(name));
        Ok::<_, DataError>((has_all, (options, rows, fields)))
    };
    let (has_all, own) = read(format.options)?;
    if has_all || files.is_empty() {
        return Ok(own);
    }
    let is_own = |release: &&ReaderOptions| release.name == format.options.name;
    let first_earlier = RELEASES.iter().position(is_own).map_or(0, |at| at + 1);
    // Releases before bea0253 find the same columns as it does.
    for options in RELEASES.into_iter().take(5).skip(first_earlier) {
        if let Ok((true, earlier)) = read(options) {
            return Ok(earlier);
        }
    }
    Ok(own)
}

impl Dataset {
    /// Loads the dataset with the parsing rules of the release that started the run. `begun_with`
    /// is the hash of the run's original prompts, or `None` for a new run. If no release's rules
    /// reproduce the hash, this uses the current rules, and the caller reports the mismatch.
    pub fn read_again(
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        note: &ProgressCallback<'_>,
        begun_with: Option<&str>,
    ) -> Result<Self, DataError> {
        let read = |options| Self::read(config, renderer, options, note);
        let current = read(&ReaderOptions::DEFAULT);
        let is_same = |data: &Self| begun_with == Some(&data.digest());
        if begun_with.is_none() || current.as_ref().is_ok_and(is_same) {
            return current;
        }
        match RELEASES.into_iter().flat_map(read).find(is_same) {
            Some(data) => Ok(data),
            None => current.map_err(with_advice_if_moved),
        }
    }
}

/// Adds the remedy to the error for a run whose dataset is missing.
fn with_advice_if_moved(error: DataError) -> DataError {
    match error {
        DataError::Unreadable { file, source } if source.kind() == ErrorKind::NotFound => {
            let message = format!(
                "the run's dataset can't be read: {source}. If it has moved, `tina up CONFIG --resume` with the \
                 new path in CONFIG records that in the run's config.toml"
            );
            DataError::source(file, message)
        }
        other => other,
    }
}
