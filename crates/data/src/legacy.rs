//! The reader options of earlier releases. No other module knows which releases there were.
//!
//! A resumed run must keep its prompts, but these releases stored only their hash. So the
//! [`ReaderOptions`] of each are tried until the hash matches. Each is defined by what it lacks of the
//! next one. Since f375c287, runs store their examples and the name of their options, with which a fork
//! reads further rows.

use serde_json::Value;
use tina_reply::calls::{self, ToolCalls};

use crate::{
    ReaderOptions,
    options::{ChoiceLayouts, LegacyEncoding},
};

pub const RELEASE_ECF63490: ReaderOptions = ReaderOptions {
    // Its runs have stored this name.
    name: "lossless",
    table_preambles: false,
    column_types: false,
    ..ReaderOptions::DEFAULT
};

pub const RELEASE_5ABD0F2F: ReaderOptions = ReaderOptions {
    // Its runs have stored this name.
    name: "verbatim",
    legacy_encoding: LegacyEncoding::Windows1252,
    padded_numbers: false,
    all_csv_columns: false,
    ..RELEASE_ECF63490
};

pub const RELEASE_F375C287: ReaderOptions = ReaderOptions {
    // Its runs have stored this name.
    name: "default",
    verbatim: false,
    ..RELEASE_5ABD0F2F
};

pub const RELEASE_96BBB406: ReaderOptions = ReaderOptions {
    name: "96bbb406",
    thought_markers: false,
    lists_in_templates: false,
    ..RELEASE_F375C287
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
    csv_layouts: false,
    choices: ChoiceLayouts::WithoutProdigy,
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
    choices: ChoiceLayouts::ListOrColumns,
    legacy_encoding: LegacyEncoding::Refused,
    context_fields: false,
    serialized_cells: false,
    optional_answers: false,
    ..RELEASE_BEA0253
};

/// Release a161531 read datasets in the same way.
pub const RELEASE_B4F79BC: ReaderOptions = ReaderOptions {
    name: "b4f79bc",
    choices: ChoiceLayouts::None,
    ..RELEASE_344026D
};

/// The newest comes first.
pub(crate) const RELEASES: [&ReaderOptions; 10] = [
    &RELEASE_ECF63490,
    &RELEASE_5ABD0F2F,
    &RELEASE_F375C287,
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

/// Returns the releases before that of `options` that may find other columns in a file.
pub(crate) fn earlier_column_readers(
    options: &ReaderOptions,
) -> impl Iterator<Item = &'static ReaderOptions> {
    let own = RELEASES
        .iter()
        .position(|release| release.name == options.name);
    // Releases before bea0253 find the same columns as it does.
    RELEASES
        .into_iter()
        .take(8)
        .skip(own.map_or(0, |at| at + 1))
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
