//! Decides what each step trains on, and what is held out.
//!
//! - `set` holds the tokenized prompts and splits them.
//! - `epochs` orders the prompts, `mixture` samples sources by weight, and `batch_sizes` maps steps to
//!   positions in that order.
//! - `sft` builds the targets for supervised fine-tuning (SFT), and `sft_source` has its own dataset.
//! - `reward_scope` says to which examples a reward applies.

pub(crate) mod batch_sizes;
pub(crate) mod epochs;
pub(crate) mod mixture;
pub(crate) mod reward_scope;
pub(crate) mod set;
pub(crate) mod sft;
pub(crate) mod sft_source;
