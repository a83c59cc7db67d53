//! The switches that decide how files become prompts.

use std::fmt;

use encoding_rs::Encoding;
use serde_json::Value;
use tina_config::Repair;
use tina_reply::{ParsedReply, calls::ToolCalls};

use crate::Repairs;

/// How files are parsed and rows are converted. New runs have [`ReaderOptions::DEFAULT`], which
/// enables everything. A stored run has the options that give it the examples that it began with.
pub struct ReaderOptions {
    /// Identifies these options in the key of the prompt cache, and in a run's stored examples.
    pub name: &'static str,
    /// The header and the quoting of a CSV file are detected. Otherwise the first row is the header.
    pub csv_layouts: bool,
    /// A table whose first row looks like the others has no header.
    pub headerless_tables: bool,
    pub choices: ChoiceLayouts,
    /// Finds the calls of these tools in an assistant's text.
    pub find_calls: fn(&str, &[Value]) -> Option<ToolCalls>,
    /// Maps a dataset's name for a speaker to the role that chat templates use.
    pub role: fn(&str) -> Option<&'static str>,
    pub legacy_encoding: LegacyEncoding,
    /// The prompt includes a row's context, history and system message, and class numbers are
    /// replaced by their names. The default question and answer may be nested fields.
    pub context_fields: bool,
    /// A string may hold chat markup, a list of messages or SQuAD's answers.
    pub serialized_cells: bool,
    /// A row may lack a reference answer if nothing uses it.
    pub optional_answers: bool,
    /// JSON may have unescaped backslashes, lists as rows, and several questions in a row.
    pub lenient_json: bool,
    /// Messages may have other keys than those of OpenAI and ShareGPT.
    pub more_message_formats: bool,
    /// The default fields include those of Gemini, preference data and annotation tools.
    pub more_default_fields: bool,
    /// Spans, grids and objects of flags are answers, and end-of-text tokens are removed.
    pub structured_answers: bool,
    /// Parquet's timestamps and single-precision numbers are written as people write them.
    pub short_parquet_values: bool,
    pub tool_calls: bool,
    /// Tables may have a token in each row, rows of unequal length, or a separator such as `|||`.
    pub more_table_layouts: bool,
    /// A row of group headings above the header of a CSV file is skipped.
    pub csv_group_headings: bool,
    /// A cell that is merged over several rows has its value in each of them.
    pub merged_cells: bool,
    /// XML is decoded as it declares, and `<br/>` is a line break.
    pub xml_encodings_and_breaks: bool,
    /// Reasoning is read from its own fields and content parts, and earlier replies keep theirs.
    pub reasoning: bool,
    /// For a reasoning model, a thought between `<|begin_of_thought|>` and its end marker is a trace.
    pub thought_markers: bool,
    /// A template's placeholder may name a list or an object.
    pub lists_in_templates: bool,
    /// Valid text is read as it is, except for `data.repairs`. Otherwise every repair applies, some
    /// floats become strings, and a table of one column is split at any separator in it.
    pub verbatim: bool,
    /// A JSON number is a number however it is spelled, as in `3.50`, unless a float would lose its value.
    pub padded_numbers: bool,
    /// A CSV column with a repeated or empty name is read under a name of its own.
    pub all_csv_columns: bool,
    /// A table's header is also found below a title or remarks that have several cells.
    pub table_preambles: bool,
    /// Rewards get the numbers and booleans of a table as such, instead of as text.
    pub column_types: bool,
    /// With `data.bad_rows = "skip"`, pure distillation in groups still trains on rows without an answer.
    pub bare_prompts_in_groups: bool,
    /// Rows with the same prompt are no duplicates if they differ in what a reward reads.
    pub scored_variants: bool,
    /// JSON whose escapes look like LaTeX is refused until `data.repairs` says how to read them.
    pub refuses_doubtful_escapes: bool,
    /// All that a row says counts, wherever in the source it is: late fields, marks on replies, template
    /// variables and a target's whitespace. A table's padding doesn't.
    pub whole_rows: bool,
    /// Given these options, returns those to try if they don't find a column that the config names.
    pub column_fallbacks: fn(&Self) -> &'static [&'static Self],
}

/// How text is decoded that is neither UTF-8 nor UTF-16.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LegacyEncoding {
    /// The text is refused if its encoding is ambiguous.
    Detected,
    /// No text is refused, and one with few letters is read as Windows-1252.
    Guessed,
    Windows1252,
    /// All of a text is decoded, unless all of it is UTF-8.
    Named(&'static Encoding),
    /// A text is decoded unless most of it is UTF-8.
    Fallback(&'static Encoding),
    /// The text passes through, so that the parser can report the line that isn't UTF-8.
    Refused,
}

/// The layouts of multiple-choice rows that are recognized.
#[derive(Clone, Copy)]
pub enum ChoiceLayouts {
    All,
    WithoutProdigy,
    ListOrColumns,
    None,
}

impl ReaderOptions {
    pub const DEFAULT: Self = Self {
        name: "whole rows",
        csv_layouts: true,
        headerless_tables: true,
        choices: ChoiceLayouts::All,
        find_calls: |text, tools| ParsedReply::without_prompt(text).tool_calls(tools),
        role,
        legacy_encoding: LegacyEncoding::Detected,
        context_fields: true,
        serialized_cells: true,
        optional_answers: true,
        lenient_json: true,
        more_message_formats: true,
        more_default_fields: true,
        structured_answers: true,
        short_parquet_values: true,
        tool_calls: true,
        more_table_layouts: true,
        csv_group_headings: true,
        merged_cells: true,
        xml_encodings_and_breaks: true,
        reasoning: true,
        thought_markers: true,
        lists_in_templates: true,
        verbatim: true,
        padded_numbers: true,
        all_csv_columns: true,
        table_preambles: true,
        column_types: true,
        bare_prompts_in_groups: true,
        scored_variants: true,
        refuses_doubtful_escapes: true,
        whole_rows: true,
        column_fallbacks: with_fewer_guesses,
    };

    /// Returns the repairs that apply if the config asks for these.
    pub fn repairs(&self, wanted: &[Repair]) -> Repairs {
        if self.verbatim {
            Repairs::from_list(wanted)
        } else {
            Repairs::ALL
        }
    }
}

/// A config overrules the detection of a table's header by naming its columns, as in `text,spam` above rows
/// that end with `spam` or `ham`.
fn with_fewer_guesses(_: &ReaderOptions) -> &'static [&'static ReaderOptions] {
    const WITH_HEADER: ReaderOptions = ReaderOptions {
        name: "with header",
        headerless_tables: false,
        ..ReaderOptions::DEFAULT
    };
    const HEADER_FIRST: ReaderOptions = ReaderOptions {
        name: "header first",
        table_preambles: false,
        csv_group_headings: false,
        ..WITH_HEADER
    };
    const PLAIN_TABLE: ReaderOptions = ReaderOptions {
        name: "plain table",
        more_table_layouts: false,
        ..HEADER_FIRST
    };
    &[&WITH_HEADER, &HEADER_FIRST, &PLAIN_TABLE]
}

/// Returns the default options, with these switches off.
#[cfg(test)]
macro_rules! without {
    ($($switch:ident),+) => {
        &const { $crate::ReaderOptions { $($switch: false,)+ ..$crate::ReaderOptions::DEFAULT } }
    };
}
#[cfg(test)]
pub(crate) use without;

impl Default for &ReaderOptions {
    fn default() -> Self {
        &ReaderOptions::DEFAULT
    }
}

/// Prints only the name, because the addresses of the functions differ between processes.
impl fmt::Debug for ReaderOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Maps a role name from a dataset to the name that chat templates use.
pub(crate) fn role(name: &str) -> Option<&'static str> {
    match name.to_lowercase().as_str() {
        "system" | "developer" => Some("system"),
        "user" | "human" | "prompter" | "customer" | "usr" => Some("user"),
        "assistant" | "gpt" | "chatgpt" | "model" | "bot" | "chatbot" | "ai" | "agent" => {
            Some("assistant")
        }
        _ => None,
    }
}
