//! The prompts of all sources, before the held-out set is split off.

use serde::{Deserialize, Serialize};

use super::packed::PackedPrompts;
use crate::SourceReport;

/// The tokenized prompts and the report of each source.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PreparedPrompts {
    pub(crate) packed: PackedPrompts,
    pub(crate) index: PromptIndex,
}

/// What the split needs to know about the prompts. Runs store it as JSON with these field names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PromptIndex {
    /// The sources to train on.
    pub(crate) sources: Vec<SourcePrompts>,
    /// The separate held-out source, if there is one.
    pub(crate) held_out: Option<SourcePrompts>,
    /// The separate source of the SFT steps, if there is one.
    pub(crate) sft: Option<SourcePrompts>,
    /// The token length of every prompt that was rendered from the training sources.
    pub(crate) lengths: Vec<u32>,
    /// For each prompt, the hash that it shares with its near-duplicates.
    pub(crate) near_keys: Vec<u64>,
    /// For each prompt, the hash that it shares with its group. It is empty without `data.held_out_by`.
    #[serde(default)]
    pub(crate) group_keys: Vec<u64>,
}

/// The indices of a source's usable prompts, and its report.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SourcePrompts {
    pub(crate) prompts: Vec<u32>,
    pub(crate) report: SourceReport,
}
