//! Recovers the user's message and the dataset's question from a rendered prompt.

use tina_config::RunConfig;
use tina_model_files::{ChatMessage, TextModel};

use crate::QuestionTemplate;

/// Rendering this as the user's message reveals the text that the chat template puts around one.
const MESSAGE: &str = "@message@";
const SYSTEM_MESSAGE: &str = "@system@";

/// The text that a run's templates put around each question.
#[derive(Clone, Debug, Default)]
pub struct PromptFrame {
    /// The chat template's text before and after the user's message, if that is fixed.
    chat: Option<(String, String)>,
    /// The chat template's text between a system message and the user's.
    after_system: Option<String>,
    template: Option<QuestionTemplate>,
}

impl PromptFrame {
    /// `model` must have the run's chat template, which [`crate::PromptRenderer::new`] installs.
    pub fn new(config: &RunConfig, model: &TextModel) -> Self {
        let system = config.data.system_prompt.as_deref();
        let system = system.map(ChatMessage::system);
        let turns: Vec<_> = system
            .into_iter()
            .chain([ChatMessage::user(MESSAGE)])
            .collect();
        let rendered = match &model.chat {
            Some(chat) => chat.render(&turns, true).unwrap_or_default(),
            None => MESSAGE.to_owned(),
        };
        let around = rendered.split_once(MESSAGE);
        Self {
            chat: around.map(|(before, after)| (before.to_owned(), after.to_owned())),
            after_system: text_after_system(model),
            template: QuestionTemplate::from_config(config).ok(),
        }
    }

    /// Returns the user's message, or `None` if the prompt has more, such as earlier turns or tools.
    pub fn message<'a>(&self, prompt: &'a str) -> Option<&'a str> {
        let (before, after) = self.chat.as_ref()?;
        let message = prompt.strip_prefix(before)?.strip_suffix(after)?;
        // A second end-of-turn marker means that the prompt is a multi-turn conversation.
        (after.is_empty() || !message.contains(after)).then_some(message)
    }

    /// Returns the prompt without as much of the templates as can be removed. That lets runs with
    /// different instructions or system prompts recognise the same example.
    pub fn question<'a>(&self, prompt: &'a str) -> &'a str {
        self.message(prompt)
            .map_or(prompt, |message| self.question_in(message))
    }

    /// Returns the question of a single turn whose system message isn't the run's, as in a source or a
    /// row that has its own.
    pub(crate) fn question_after_any_system<'a>(&self, prompt: &'a str) -> Option<&'a str> {
        let (_, after) = self.chat.as_ref()?;
        let between = self.after_system.as_deref()?;
        let (_, message) = prompt.strip_suffix(after)?.split_once(between)?;
        Some(self.question_in(message))
    }

    fn question_in<'a>(&self, message: &'a str) -> &'a str {
        let template = self.template.as_ref();
        let question = template.and_then(|template| template.question_in(message));
        question.unwrap_or(message).trim()
    }
}

fn text_after_system(model: &TextModel) -> Option<String> {
    let turns = [
        ChatMessage::system(SYSTEM_MESSAGE),
        ChatMessage::user(MESSAGE),
    ];
    let rendered = model.chat.as_ref()?.render(&turns, true).ok()?;
    let (between, _) = rendered.split_once(SYSTEM_MESSAGE)?.1.split_once(MESSAGE)?;
    (!between.is_empty()).then(|| between.to_owned())
}
