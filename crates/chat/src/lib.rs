//! Conversations with tools, written as each model's chat template has them, so that a model is trained as it is asked.
//!
//! - [`Renderer`]: a chat template that writes any conversation. `words` has what some templates can't write.
//! - [`template_with_tools`]: the same for programs that read the model's files.
//! - [`ToolCallGrammar`]: calls that fit the schemas of their functions.
//! - [`sort_arguments`]: the order in which a model writes arguments.
//! - [`text_with_marks`]: an answer's text, in which [`tina_reward::calls`] finds the calls.

mod grammar;
mod marks;
mod order;
mod rendering;
mod template;
mod words;

pub use grammar::{ToolCallGrammar, ToolCallGrammarError};
pub use marks::{text_with_marks, without_other_specials};
pub use order::sort_arguments;
pub use rendering::{Renderer, read_arguments};
pub use template::{ToolDescription, template_with_tools};
