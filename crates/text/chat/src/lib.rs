//! Renders conversations with tool calls (function calling) through each model's chat template, so
//! that prompts have the same format in training and in inference.
//!
//! - [`Renderer`] renders any conversation. `tool_text` has fallbacks for chat templates without
//!   tool support.
//! - [`template_with_tools`] adds the same fallbacks to an exported chat template.
//! - [`RunPrompt`] adds a run's instruction, system message and tools to an exported chat template.
//! - [`ToolCallGrammar`] constrains tool calls to the JSON schemas of their tools.
//! - [`sort_arguments`] puts arguments in the order in which a model has to generate them.
//! - [`KeptMarkers`] decodes a completion for [`tina_reply::ParsedReply`].
//! - [`ReplyCheck`] says which of the chat template's replies Tina can read.

mod grammar;
mod markers;
mod order;
mod rendering;
mod reply_check;
mod run_prompt;
mod template;
mod tool_text;

pub use grammar::{ToolCallGrammar, ToolCallGrammarError};
pub use markers::KeptMarkers;
pub use order::sort_arguments;
pub use rendering::{Renderer, tool_variables};
pub use reply_check::{ReplyCheck, RoundTrip};
pub use run_prompt::{RunPrompt, reads_content_parts, without_run_prompt};
pub use template::{ToolDescription, template_with_tools};
