//! Reward functions: pure functions from a completion and a reference answer to a score.
//!
//! - [`Reward`] is one `[[reward]]` of a config, and `reward` lists the kinds. Each kind implements
//!   [`Rule`], whose [`Rule::score`] scores one completion. If the score depends on the whole group
//!   ([`Rule::is_relative`]), it returns a [`PendingScore`], and [`Rule::finish`] computes the
//!   final scores.
//! - `accuracy`, `format`, `tag_count`, `reasoning_steps`, `length`, `cosine`, `repetition`, `l1`,
//!   `soft_overlong`, `pattern`, `external`, `python`, `caller`, `llm_judge`, `metric` and
//!   `tool_call` each define a reward, with its config keys, formula and source.
//! - [`CompletionView`] is the completion being scored.
//! - `verifier` selects the verifier from `tina-verifier` that compares an answer with the
//!   [`ReferenceAnswer`]. `compat` selects a published implementation to reproduce.
//! - [`code`] reads the tests of programming problems, and finds the code in a completion.
//! - [`task`] has the kinds of target, such as labels or JSON records, with their metrics.
//! - [`calls`] scores tool calls (function calling).
//!
//! Scoring is deterministic, and takes bounded work for any input.

mod accuracy;
mod caller;
pub mod calls;
pub mod code;
mod compat;
mod completion;
mod cosine;
mod external;
mod format;
mod l1;
mod length;
pub mod llm_judge;
mod metric;
mod pattern;
mod python;
mod reasoning_steps;
mod repetition;
mod reward;
mod rule;
mod soft_overlong;
mod tag_count;
pub mod task;
mod tool_call;
mod verifier;

pub use accuracy::{Accuracy, Numeric};
pub use compat::Compat;
pub use completion::{CompletionTokens, CompletionView, OutcomeCache};
pub use external::{External, RequestScope};
pub use metric::Metric;
pub use python::Python;
pub use reward::{Reward, RewardKind, UnscoredPolicy};
pub use rule::{PendingScore, Rule, RuleOutput, TokenNeeds};
pub use tina_verifier::{
    CommaStyle, MathConfig, ReferenceAnswer, ReferenceAnswerKind, UnscoredReason, VerifyOutcome,
};
pub use verifier::{Verifier, VerifierName};

/// The result of one reward function for one completion.
#[derive(Clone, Debug, PartialEq)]
pub enum RewardScore {
    Scored(f64),
    /// The completion could not be scored, for the given reason. This is different from a score of
    /// 0.
    Unscored(String),
}
