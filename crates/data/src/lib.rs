//! Dataset loading. Guesses about what a dataset means belong in `tina-detect`, which writes them into
//! the config. The data passes through these modules in order:
//!
//! 1. `sources` finds the files that a config names.
//! 2. `formats` reads their rows.
//! 3. `conversion` converts each row to an [`Example`].
//! 4. `prompts` renders and tokenizes it, with a [`PromptRenderer`].
//! 5. `dataset` splits off the held-out set, and selects the prompts of each step.
//!    [`Dataset::prompts_of_step`] depends only on the seed and the step.
//!
//! `diagnostics` reports mistakes. [`ReaderOptions`] switch parsing rules, and [`legacy`] has the
//! options of earlier releases. [`synthetic`] has a larger model write a dataset. [`suites`] reads
//! benchmarks and test sets.

mod conversion;
mod dataset;
mod diagnostics;
mod error;
mod formats;
pub mod legacy;
mod options;
mod prompts;
mod sources;
pub mod suites;
pub mod synthetic;

pub use conversion::{
    choices::{Choices, shows_choices},
    code::{read_tests, signature_line},
    example::{Example, read_example, read_raw_target},
    fields::{Fields, FirstRows, first_rows, first_rows_up_to},
    filter::Filter,
    format::RowFormat,
    parts::Parts,
    speakers::dialogue_messages,
    target::{input_text, parsed, tokens},
    template::PromptTemplate,
    tools::{ToolChat, ToolList, ToolReader},
    traces::Traces,
};
pub use dataset::{
    batch_sizes::EarlierSteps,
    reward_scope::{RewardScope, RowReward},
    set::{
        Dataset, Prompt,
        stored::{EarlierExamples, ExampleSnapshot},
    },
    sft::{
        HELD_OUT_LOSS_EXAMPLES, ReplyFormat, SftExample, SftSchedule, SftSequence,
        reference_message, sft_schedule,
    },
};
pub use diagnostics::{
    check::check,
    model_fit::model_fit_warnings,
    references::{ReferenceKind, ReferenceReport, UnverifiableReference},
    report::{DataReport, SourceReport, first_names},
};
pub use error::{BadRow, DataError};
pub use formats::{
    explode::can_explode,
    label_folders::{LabelledFile, entries, is_documentation},
    looks,
    object::{object, object_of_line},
    paired::PairedFiles,
    rows,
    text::{Text, WINDOWS_NOTE, is_blank, utf8, utf8_noting},
    workbook::visible_sheets,
};
pub use options::ReaderOptions;
pub use prompts::{
    prompt_frame::PromptFrame,
    question_template::QuestionTemplate,
    render::{PromptRenderer, TEMPLATE_TIME, read_chat_template},
    stored_prompts::{prompts_from_json, prompts_to_json},
};
pub use sources::{
    folder,
    progress::{ProgressCallback, ReadProgress},
    source::{Source, SourceFile},
    spec::{read_for_evaluation, rewards_need_rows},
    stream::{SourceExamples, read_examples, stream_examples},
};
pub use tina_reply::literal;

#[cfg(test)]
mod tests;
