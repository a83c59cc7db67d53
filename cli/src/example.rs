//! Picks a real prompt from a run, to show users how to prompt its model.

use tina_config::RunConfig;
use tina_data::{QuestionTemplate, turn};
use tina_model::TextModel;
use tina_run_state::{RoundId, journal::JournalReader};

/// A placeholder user message. Rendering it with the chat template reveals the text that the
/// template puts around a user message.
const MESSAGE: &str = "@message@";

/// An example of a user message for a run's model.
#[derive(Clone, Debug)]
pub(crate) struct UsageExample {
    /// The complete user message, including the run's prompt template, as the model saw it in
    /// training.
    pub(crate) message: String,
    /// The dataset's question text, without the prompt template around it. If the template has
    /// fields other than `{question}`, this is the complete message instead.
    pub(crate) question: String,
}

impl UsageExample {
    /// Builds the example from the shortest prompt of the latest evaluation or of the first
    /// training step, or from a placeholder if the run has no prompts yet. `text` supplies the
    /// run's chat template.
    pub(crate) fn new(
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
    let held_out = evals.last().map(|eval| RoundId::eval(eval.step));
    let rounds = held_out.into_iter().chain([RoundId::train(1)]);
    let mut prompts = rounds.filter_map(|round| {
        let prompts = journal.prompts(round).ok()?.into_iter();
        prompts.min_by_key(|prompt| prompt.text.len())
    });
    let prompt = prompts.next()?.text;
    let Some(chat) = &text.chat else {
        return Some(prompt);
    };
    let system = config.data.system_prompt.as_deref();
    let system = system.map(|text| turn("system", text));
    let turns = system.into_iter().chain([turn("user", MESSAGE)]);
    let frame = chat.render(&turns.collect::<Vec<_>>(), true).ok()?;
    let (before, after) = frame.split_once(MESSAGE)?;
    let message = prompt.strip_prefix(before)?.strip_suffix(after)?;
    // A second end-of-turn marker means that the prompt is a multi-turn conversation, which can't
    // serve as an example of a single message.
    (!message.contains(after)).then(|| message.to_owned())
}
