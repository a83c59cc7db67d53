//! Picks a real prompt from a run, to show users how to prompt its model.

use tina_base::RoundId;
use tina_config::RunConfig;
use tina_data::{PromptFrame, QuestionTemplate};
use tina_model_files::TextModel;

use crate::journal::JournalReader;

/// An example of a user message for a run's model.
#[derive(Clone, Debug)]
pub struct UsageExample {
    /// The complete user message, including the run's prompt template, as the model saw it in
    /// training.
    pub message: String,
    /// The dataset's question text, without the prompt template around it. If the template has
    /// fields other than `{question}`, this is the complete message instead.
    pub question: String,
}

impl UsageExample {
    /// Builds the example from the shortest prompt of the latest evaluation or of the first
    /// training step, or from a placeholder if the run has no prompts yet. `text` supplies the
    /// run's chat template.
    pub fn new(
        journal: Option<&JournalReader>,
        config: &RunConfig,
        text: Option<&TextModel>,
    ) -> Self {
        let template = QuestionTemplate::from_config(config).ok();
        let recorded = match (journal, text) {
            (Some(journal), Some(text)) if !config.has_environment() => {
                recorded_message(journal, config, text)
            }
            _ => None,
        };
        let Some(message) = recorded else {
            let question = "Your question".to_owned();
            let message = template.map_or_else(|| question.clone(), |own| own.apply(&question));
            return Self { message, question };
        };
        let question = template.as_ref().and_then(|own| own.question_in(&message));
        let question = question.unwrap_or(&message).to_owned();
        Self { message, question }
    }
}

fn recorded_message(
    journal: &JournalReader,
    config: &RunConfig,
    text: &TextModel,
) -> Option<String> {
    let evals = journal.evals().unwrap_or_default();
    let held_out = evals.last().map(|eval| journal.held_out_prompts(eval));
    let rounds = held_out
        .into_iter()
        .chain([journal.prompts(RoundId::train(1))]);
    let mut prompts = rounds.filter_map(|round| {
        let prompts = round.ok()?.into_iter();
        prompts.min_by_key(|prompt| prompt.text.len())
    });
    let prompt = prompts.next()?.text;
    if text.chat.is_none() {
        return Some(prompt);
    }
    let message = PromptFrame::new(config, text).message(&prompt)?;
    Some(message.to_owned())
}
