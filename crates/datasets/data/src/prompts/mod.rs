//! Converts examples to tokenized prompts, and stores them.
//!
//! - `render` applies the chat template and tokenizes, and `prompt_frame` undoes that.
//!   `question_template` applies a run's prompt template at inference time. `teacher_prompt` adds
//!   the teacher's system message, and `solution` reads a row's worked solution.
//! - `prompt_filter` deduplicates prompts and filters them by length, which gives the `prepared`
//!   prompts. `near_duplicates` finds variants of held-out examples.
//! - `packed` stores them compactly, `cache` keeps them on disk between commands, and
//!   `stored_prompts` in a run's journal. `prompt_set` has only their hashes.

pub(crate) mod cache;
pub(crate) mod near_duplicates;
pub(crate) mod packed;
pub(crate) mod prepared;
pub(crate) mod prompt;
pub(crate) mod prompt_filter;
pub(crate) mod prompt_frame;
pub(crate) mod prompt_set;
pub(crate) mod question_template;
pub(crate) mod render;
pub(crate) mod solution;
pub(crate) mod stored_prompts;
pub(crate) mod teacher_prompt;
