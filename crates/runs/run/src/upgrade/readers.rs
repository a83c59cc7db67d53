//! The reader options of earlier releases.
//!
//! A resumed run must keep its prompts, but these releases stored only their hash. So the
//! [`ReaderOptions`] of each are tried until the hash matches. Each is defined by what it lacks of the
//! next one. Since f375c287, runs store their examples and the name of their options, with which a fork
//! reads further rows.

use serde_json::Value;
use tina_data::{ChoiceLayouts, LegacyEncoding, ReaderOptions};
use tina_reply::calls::{self, ToolCalls};

const RELEASE_7C7E8298: ReaderOptions = ReaderOptions {
    // Its runs have stored this name.
    name: "unambiguous",
    // It refused some files, but read all others like this.
    legacy_encoding: LegacyEncoding::Guessed,
    whole_rows: false,
    column_fallbacks: with_fewer_guesses,
    ..ReaderOptions::DEFAULT
};

const RELEASE_9B881CC1: ReaderOptions = ReaderOptions {
    // Its runs have stored this name.
    name: "typed",
    scored_variants: false,
    refuses_doubtful_escapes: false,
    ..RELEASE_7C7E8298
};

pub(super) const RELEASE_ECF63490: ReaderOptions = ReaderOptions {
    // Its runs have stored this name.
    name: "lossless",
    table_preambles: false,
    column_types: false,
    bare_prompts_in_groups: false,
    column_fallbacks: earlier_column_readers,
    ..RELEASE_9B881CC1
};

const RELEASE_5ABD0F2F: ReaderOptions = ReaderOptions {
    // Its runs have stored this name.
    name: "verbatim",
    legacy_encoding: LegacyEncoding::Windows1252,
    padded_numbers: false,
    all_csv_columns: false,
    ..RELEASE_ECF63490
};

pub(super) const RELEASE_F375C287: ReaderOptions = ReaderOptions {
    // Its runs have stored this name.
    name: "default",
    verbatim: false,
    ..RELEASE_5ABD0F2F
};

const RELEASE_96BBB406: ReaderOptions = ReaderOptions {
    name: "96bbb406",
    thought_markers: false,
    lists_in_templates: false,
    ..RELEASE_F375C287
};

const RELEASE_1C886022: ReaderOptions = ReaderOptions {
    name: "1c886022",
    find_calls: calls_after_last_think_tag,
    reasoning: false,
    ..RELEASE_96BBB406
};

const RELEASE_1425F176: ReaderOptions = ReaderOptions {
    name: "1425f176",
    csv_group_headings: false,
    merged_cells: false,
    xml_encodings_and_breaks: false,
    ..RELEASE_1C886022
};

const RELEASE_1BCA4A3C: ReaderOptions = ReaderOptions {
    name: "1bca4a3c",
    more_table_layouts: false,
    ..RELEASE_1425F176
};

const RELEASE_BEA0253: ReaderOptions = ReaderOptions {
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

const RELEASE_344026D: ReaderOptions = ReaderOptions {
    name: "344026d",
    choices: ChoiceLayouts::ListOrColumns,
    legacy_encoding: LegacyEncoding::Refused,
    context_fields: false,
    serialized_cells: false,
    optional_answers: false,
    ..RELEASE_BEA0253
};

/// Release a161531 read datasets in the same way.
const RELEASE_B4F79BC: ReaderOptions = ReaderOptions {
    name: "b4f79bc",
    choices: ChoiceLayouts::None,
    ..RELEASE_344026D
};

/// The newest comes first.
pub(super) static RELEASES: [&ReaderOptions; 12] = [
    &RELEASE_7C7E8298,
    &RELEASE_9B881CC1,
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

/// Returns the options that a run has stored under this name.
pub fn options_named(name: &str) -> &'static ReaderOptions {
    let mut releases = RELEASES.into_iter();
    releases
        .find(|options| options.name == name)
        .unwrap_or_default()
}

/// These are the default's fallbacks, which would otherwise bring today's other rules along.
fn with_fewer_guesses(_: &ReaderOptions) -> &'static [&'static ReaderOptions] {
    const WITH_HEADER: ReaderOptions = ReaderOptions {
        headerless_tables: false,
        ..RELEASE_9B881CC1
    };
    const HEADER_FIRST: ReaderOptions = ReaderOptions {
        table_preambles: false,
        csv_group_headings: false,
        ..WITH_HEADER
    };
    const PLAIN_TABLE: ReaderOptions = ReaderOptions {
        more_table_layouts: false,
        ..HEADER_FIRST
    };
    &[&WITH_HEADER, &HEADER_FIRST, &PLAIN_TABLE]
}

/// Returns the releases before that of `options` that may find other columns in a file. Up to 5abd0f2f, a
/// config could name the columns of any of them.
fn earlier_column_readers(options: &ReaderOptions) -> &'static [&'static ReaderOptions] {
    let position = |name| RELEASES.iter().position(|release| release.name == name);
    // Releases before bea0253 find the same columns as it does.
    match (position(options.name), position(RELEASE_BEA0253.name)) {
        (Some(own), Some(last)) if own < last => &RELEASES[own + 1..=last],
        _ => &[],
    }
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

#[cfg(test)]
mod tests {
    use std::fs;

    use tina_config::BadRows;
    use tina_data::{Example, RowFormat, read_examples};

    use super::*;

    fn read(name: &str, text: &str, format: &RowFormat) -> Option<Vec<Example>> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(name);
        fs::write(&path, text).unwrap();
        let source = path.to_str().unwrap().parse().unwrap();
        Some(read_examples(&source, format, BadRows::Fail).ok()?.examples)
    }

    fn read_row(row: &str, options: &'static ReaderOptions) -> Example {
        let format = RowFormat {
            options,
            ..RowFormat::default()
        };
        read("a.jsonl", &row.replace('\n', " "), &format)
            .unwrap()
            .remove(0)
    }

    #[test]
    fn a_stored_run_may_name_what_earlier_releases_called_the_columns() {
        let table =
            String::from_iter((0..20).map(|n| format!("{},Soup {n}\n", ["good", "bad"][n % 2])));
        let read_named = |options| {
            let format = RowFormat {
                question_field: "Soup 0".to_owned(),
                answer_field: "good".to_owned(),
                options,
                ..RowFormat::default()
            };
            read("a.csv", &table, &format)
        };

        let begun_with = read_named(&RELEASE_BEA0253).unwrap();
        assert_eq!(begun_with.len(), 19);
        assert_eq!(read_named(&RELEASE_5ABD0F2F), Some(begun_with));
    }

    #[test]
    fn conversations_keep_the_roles_that_their_release_gave_them() {
        let row = r#"{"question": [{"role": "developer", "content": "Be brief."}, {"role": "User", "content": "Hi"},
            {"role": "ai", "content": "Hello"}, {"role": "user", "content": "Soup?"}], "answer": "good"}"#;
        let turns = read_row(row, &RELEASE_BEA0253).earlier;
        let roles = Vec::from_iter(turns.iter().map(|turn| turn.role.to_string()));
        assert_eq!(roles, ["developer", "User", "ai"]);
    }

    #[test]
    fn prompts_omit_the_fields_that_their_release_left_out() {
        let row = r#"{"context": "Ice is cold.", "system": "Be brief.", "question": "Which is 5?", "choices": "6|5",
            "options": ["A)6", "B)5"], "answer": "B"}"#;
        let bare = read_row(row, &RELEASE_B4F79BC);
        assert_eq!((&*bare.prompt, bare.earlier.len()), ("Which is 5?", 0));

        let listed = read_row(&row.replace(r#""choices": "6|5","#, ""), &RELEASE_344026D);
        assert_eq!(listed.prompt, "Which is 5?\n\nA) A)6\nB) B)5");
    }
}
