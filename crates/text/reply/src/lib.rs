//! Splits a model's reply into reasoning, answer and tool calls. Rewards, evaluations, constraints,
//! SFT targets, the server and the dashboard all use this crate, so that they agree.
//!
//! - [`ReplyFormat`] is derived from the model's chat template, and says where those parts are.
//! - [`ParsedReply`] splits a finished completion, and [`ReasoningStream`] one that is being generated.
//! - [`ReplyStart`] says whether the prompt has already opened or closed the reasoning.
//! - [`ThinkBlock`] is the reasoning at the start of a message that has no prompt, such as a target.
//! - [`tags`] has the tags of reasoning, and [`calls`] the syntaxes of tool calls.
//! - [`turn`] has the markers that begin the model's turn.
//! - [`literal`] parses the JSON and Python literals in which models write arguments and answers.

pub mod calls;
mod format;
pub mod literal;
mod reply;
mod start;
mod stream;
pub mod tags;
mod think_block;
pub mod turn;

pub use format::{Delimiters, Exchange, Probe, RenderChat, ReplyFormat, Vocabulary};
pub use reply::ParsedReply;
pub use start::{ReasoningMode, ReplyStart, prefilled_tags};
pub use stream::{ReasoningStream, ReplyPiece};
pub use tags::ThinkTags;
pub use think_block::ThinkBlock;
