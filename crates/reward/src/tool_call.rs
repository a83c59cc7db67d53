//! `tool_call`: whether a completion calls the right functions with the right arguments.
//!
//! Source: the rule of the Berkeley Function Calling Leaderboard (`ast_checker`): the same function, each argument that is
//! wanted and no other, and equal values. Its shares are this program's own.

use tina_config_schema::section;

use crate::{
    CompletionView, Finding, Judge, Rule, Verdict,
    calls::{WantedCall, calls_of_answer, share_of_calls},
};

section! {
    /// 1 if the completion calls the functions of the gold answer with the same arguments and no others, else the part
    /// of it that is right. If the gold answer is a text, 1 for a completion that calls nothing.
    ToolCall {
        /// A call with the right function gets half of its reward, and the other half for the share of its arguments
        /// that are right. `false`: only whole calls count.
        partial: bool = true;
    }
}

impl Rule for ToolCall {
    fn judge(&self) -> Option<Judge> {
        Some(Judge::Calls)
    }

    fn score(&self, completion: &CompletionView<'_>) -> Finding {
        let expected = WantedCall::of_gold(completion.reference.text());
        let given = calls_of_answer(completion.text, &expected, completion.prompt);
        let share = share_of_calls(&expected, &given);
        let counts = self.partial || share >= 1.0;
        Verdict::Scored(if counts { share } else { 0.0 }).into()
    }
}
