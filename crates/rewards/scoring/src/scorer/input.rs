//! The data that reward programs and LLM judges receive about a completion.

use serde_json::{Value, json};
use tina_base::{GroupId, Purpose, RoundId};
use tina_data::{Prompt, TypedRow};
use tina_model_files::Tokenizer;
use tina_reward::{CompletionTokens, CompletionView, llm_judge::JudgeTask};

/// A completion to score, with the example that it responds to.
#[derive(Debug)]
pub struct CompletionToScore<'a> {
    pub view: CompletionView<'a>,
    /// The example's id. It is empty if the completion doesn't come from a dataset.
    pub example_id: &'a str,
    /// The example's dataset row as JSON.
    pub row: Option<&'a str>,
    /// The completion's group, which also identifies its step. Outside a run, the step is 0.
    pub group: GroupId,
}

pub(super) struct ScoringInput {
    /// The JSON request for reward programs.
    pub(super) request: Value,
    pub(super) round: RoundId,
    /// The prompt without special tokens.
    prompt: String,
    reference: String,
    /// The completion without its reasoning, for judges and for the tests of code.
    pub(super) answer: String,
}

impl ScoringInput {
    /// `prompt` is the prompt without special tokens.
    pub(super) fn new(completion: &CompletionToScore<'_>, prompt: String) -> Self {
        let (view, round) = (&completion.view, completion.group.round());
        let reference = view.reference.text();
        let answer = view.reply.answer_from_last_tags().unwrap_or_default();
        let mut request = json!({
            "completion": view.reply.text(),
            "final_answer": answer.trim(),
            "reference": reference,
            "prompt": view.reply.prompt(),
            "tokens": view.tokens.count(),
            "truncated": view.truncated,
            "row": null,
            "example": completion.example_id,
            "group": completion.group.number(),
            "step": round.step(),
            "evaluation": round.purpose() == Purpose::Eval,
        });
        if let Some(row) = completion.row.and_then(TypedRow::from_kept) {
            request["row"] = row.fields.into();
            if let Some(names) = row.absent {
                request["absent_fields"] = names;
            }
        }
        // The input of `tina reward` may have no token ids.
        if let CompletionTokens::Ids(ids) = view.tokens {
            request["token_ids"] = ids.into();
        }

        Self {
            request,
            round,
            prompt,
            reference: reference.to_owned(),
            answer: answer.into_owned(),
        }
    }

    pub(super) fn task(&self) -> JudgeTask<'_> {
        JudgeTask {
            prompt: &self.prompt,
            reference: &self.reference,
        }
    }
}

/// Decodes a prompt without special tokens.
pub(super) fn plain_prompt(tokenizer: &Tokenizer, prompt: Option<&Prompt>) -> String {
    let text = |prompt: &Prompt| tokenizer.decode(&prompt.tokens, true).ok();
    prompt.and_then(text).unwrap_or_default()
}
