//! Verdicts on text: pure functions from a completion and a gold answer to a number.
//!
//! - [`Reward`]: one `[[reward]]` of a config; `reward` lists the kinds. Each is a [`Rule`]: [`Rule::score`]
//!   looks at one completion. Where the verdict depends on all completions of the prompt
//!   ([`Rule::is_relative`]), it gives a [`Share`], and [`Rule::finish`] the values.
//! - `accuracy`, `format`, `tag_count`, `reasoning_steps`, `length`, `cosine`, `repetition`, `l1`,
//!   `soft_overlong`, `pattern`, `external`, `llm_judge`, `tool_call`: one file a reward, with its keys, its formula and its source.
//! - [`CompletionView`]: the completion that is judged.
//! - `correct`: the judges that rewards can ask whether an answer is the [`ReferenceAnswer`] one. They come from `tina-verifier`.
//!   `compat`: published numbers.
//! - [`calls`]: calls of functions in what a model wrote.
//!
//! Every verdict takes bounded work, whatever the text is, and none depends on a clock or on chance.

mod accuracy;
pub mod calls;
mod compat;
mod completion;
mod correct;
mod cosine;
mod external;
mod format;
mod l1;
mod length;
pub mod llm_judge;
mod pattern;
mod reasoning_steps;
mod repetition;
mod reward;
mod rule;
mod soft_overlong;
mod tag_count;
mod tool_call;

pub use accuracy::{Accuracy, Numeric};
pub use compat::Compat;
pub use completion::{CompletionView, OutcomeCache, Tokens};
pub use correct::{Judge, VerifierName};
pub use external::External;
pub use reward::{NotJudged, Reward, RewardKind};
pub use rule::{Finding, Needs, Rule, Share};
pub use tina_verifier::{
    Comma, Kind, MathConfig, Outcome, ReferenceAnswer, behind_thoughts, literal,
};

/// What a reward says of a completion.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    Scored(f64),
    /// Could not be judged, and why: not the same as 0.
    NotJudged(String),
}
