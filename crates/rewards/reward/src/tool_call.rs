//! The `tool_call` reward for function calling: a completion must call the correct functions with
//! the correct arguments.
//!
//! Source: the `ast_checker` of the Berkeley Function Calling Leaderboard (BFCL), which requires
//! the same function, all expected arguments and no others, and equal values. Partial credit is
//! Tina's own addition.

use tina_config_schema::section;

use crate::{
    CompletionView, RewardScore, Rule, RuleOutput, Verifier,
    calls::{ExpectedCall, parse_completion_calls, score_reply},
};

section! {
    /// Reward for function calling: 1 if the completion makes the tool calls of the reference
    /// answer, with the same arguments, and no others; otherwise partial credit. If the reference
    /// answer is plain text, 1 for a completion without tool calls.
    ToolCall {
        /// Partial credit for function calling: a tool call with the correct function earns half of
        /// its reward, and the other half is proportional to the fraction of correct arguments.
        /// `false`: the reward is 1 only if all tool calls are correct, else 0.
        partial: bool = true;
    }
}

impl Rule for ToolCall {
    fn verifier(&self) -> Option<Verifier> {
        Some(Verifier::ToolCalls)
    }

    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        let expected = ExpectedCall::from_reference(completion.reference.text());
        let given = parse_completion_calls(&completion.reply, &expected);
        let share = score_reply(&completion.reply, &expected, &given);
        let counts = self.partial || share >= 1.0;
        RewardScore::Scored(if counts { share } else { 0.0 }).into()
    }
}
