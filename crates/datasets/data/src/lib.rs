//! Dataset loading. Guesses about what a dataset means belong in `tina-detect`, which writes them into
//! the config. Rows flow one way through these layers, and each imports only earlier ones
//! (`layer_tests.rs`):
//!
//! 1. `error`, `repairs` and `options` have the errors, the [`Repairs`] that a config may
//!    ask for, and the [`ReaderOptions`] that switch parsing rules.
//! 2. `formats` reads the rows of a file.
//! 3. `conversion` converts a row to an [`Example`].
//! 4. `sources` finds the files that a config names, and streams their examples.
//! 5. `prompts` renders and tokenizes an example as a [`Prompt`].
//! 6. [`suites`] reads and renders benchmarks and test sets.
//! 7. `dataset` splits off the held-out set, and selects the prompts of each step.
//!    [`Dataset::prompts_of_step`] depends only on the seed and the step.
//! 8. `diagnostics` reports mistakes, and [`synthetic`] has a larger model write a dataset.

mod conversion;
mod dataset;
mod diagnostics;
mod error;
mod formats;
mod options;
mod prompts;
mod repairs;
mod sources;
pub mod suites;
pub mod synthetic;

pub use conversion::{
    cells::{input_text, parsed, tokens},
    choices::{Choices, shows_choices},
    code::{ReadTestsError, read_tests, signature_line},
    column_types::TypedRow,
    error::ExampleError,
    example::{Example, read_example, read_raw_target},
    fields::Fields,
    filter::Filter,
    format::RowFormat,
    parts::Parts,
    row_reward::{RowReward, rewards_need_rows},
    sft_example::{SftExample, SftSequence},
    speakers::dialogue_messages,
    teacher_template::TeacherPromptError,
    template::{PromptTemplate, TemplateError},
    tools::{ToolChat, ToolError, ToolList, ToolListError, ToolReader},
    traces::Traces,
};
pub use dataset::{
    batch_sizes::EarlierSteps,
    reward_scope::RewardScope,
    set::{
        Dataset,
        finder::PromptFinder,
        preparation::Preparation,
        separation::Separation,
        stored::{ExampleSnapshot, ExamplesFile, StoredExamples},
    },
    sft::{
        HELD_OUT_LOSS_EXAMPLES, ReferenceReplies, ReferenceReply, ReplyWriter, SftSchedule,
        reference_message, sft_schedule, worked_solution,
    },
};
pub use diagnostics::{
    check::check,
    model_fit::model_fit_warnings,
    references::{ReferenceKind, ReferenceReport, UnverifiableReference},
    replies::require_readable_replies,
};
pub use error::{BadRow, DataError};
pub use formats::{
    encoding::GuessedEncoding,
    error::{FolderError, MalformedRow},
    explode::can_explode,
    label_folders::{LabelledFile, entries, is_documentation},
    looks,
    object::{object, object_of_line},
    paired::PairedFiles,
    rows,
    text::{Text, is_blank, utf8, utf8_noting},
    workbook::visible_sheets,
};
pub use options::{ChoiceLayouts, LegacyEncoding, ReaderOptions};
pub use prompts::{
    prompt::Prompt,
    prompt_frame::PromptFrame,
    prompt_set::{PromptHash, PromptSet},
    question_template::{QuestionTemplate, QuestionTemplateError},
    render::{PromptRenderer, TEMPLATE_TIME, read_chat_template},
    stored_prompts::{prompts_from_json, prompts_to_json},
    teacher_prompt::TeacherPrompts,
};
pub use repairs::Repairs;
pub use sources::{
    file::SourceFile,
    folder,
    progress::{ProgressCallback, ReadProgress},
    report::{DataReport, SourceReport, first_names},
    sample::{FirstRows, first_rows, first_rows_up_to},
    source::Source,
    stream::{SourceExamples, read_examples, stream_examples},
};
pub use tina_reply::literal;

#[cfg(test)]
mod layer_tests;
#[cfg(test)]
mod split_tests;
#[cfg(test)]
mod tests;
