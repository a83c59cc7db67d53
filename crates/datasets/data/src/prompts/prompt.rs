//! The prompt of an example, as the sampler and the learner receive it.

use std::sync::Arc;

use tina_reply::ThinkBlock;
use tina_reward::ReferenceAnswer;

use crate::Traces;

/// A rendered and tokenized example.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prompt {
    /// The example's id, prefixed with the name of its source if there are several sources.
    pub id: String,
    /// The whole text that the model continues, chat template applied.
    pub text: String,
    /// The token ids of `text`, which both the sampler and the learner use.
    pub tokens: Vec<u32>,
    pub reference: ReferenceAnswer,
    /// The grammar for constrained decoding, or an empty string if the example has none.
    pub grammar: String,
    /// The example's whole row as JSON, for external reward programs.
    pub row: Option<Arc<str>>,
    /// The text to rewrite, without the instruction. It is empty for other tasks.
    pub input: String,
    /// The name of the example's dataset. It is only set for the prompts of a mixture.
    pub source: Option<Arc<str>>,
    /// Whether a benchmark's own verifier scores the completions, in place of the run's rewards.
    pub is_benchmark: bool,
    pub traces: Traces,
}

impl Prompt {
    /// Creates a prompt that doesn't come from the dataset, and so has no reference answer.
    pub fn without_row(id: String, text: String, tokens: Vec<u32>) -> Self {
        Self {
            traces: Traces::default(),
            id,
            text,
            tokens,
            reference: ReferenceAnswer::default(),
            grammar: String::new(),
            row: None,
            input: String::new(),
            source: None,
            is_benchmark: false,
        }
    }
}

/// Moves a thought between a dataset's own markers from the reference answer to the traces, so that
/// SFT writes it in the model's think tags. Returns whether there was one.
pub(crate) fn extract_marked_thought(prompt: &mut Prompt) -> bool {
    let references = prompt.reference.each();
    let Some(first) = ThinkBlock::in_thought_markers(references[0].text()) else {
        return false;
    };
    prompt
        .traces
        .reasoning
        .get_or_insert_with(|| first.reasoning.to_owned());

    let mut answers = Vec::new();
    for text in references.iter().map(ReferenceAnswer::text) {
        let rest = ThinkBlock::in_thought_markers(text).and_then(|block| block.rest);
        answers.push(rest.unwrap_or(text).to_owned());
    }
    prompt.reference = ReferenceAnswer::any_of(&answers, prompt.reference.comma());
    true
}
