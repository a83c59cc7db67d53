//! A problem that a run asked, to show people how its model is asked.

use tina_config::RunConfig;
use tina_data::{QuestionTemplate, turn};
use tina_model::TextModel;
use tina_run_state::{RoundId, journal::Reader};

/// What stands for the user's message while the chat template is taken apart.
const MESSAGE: &str = "@message@";

/// A user's message that asks a run's model something.
#[derive(Clone, Debug)]
pub(crate) struct UsageExample {
    /// The whole message, as training asked it.
    pub(crate) message: String,
    /// The question alone, without the run's prompt template; the whole message where the template needs more than that.
    pub(crate) question: String,
}

impl UsageExample {
    /// The shortest problem of the newest evaluation, or of the first step; a text that stands for one where there is
    /// none yet. `text` has the chat template that the run asks through.
    pub(crate) fn of(
        journal: Option<&Reader>,
        config: &RunConfig,
        text: Option<&TextModel>,
    ) -> Self {
        let template = QuestionTemplate::of(config).ok();
        let asked = journal.filter(|_| !config.has_environment()).zip(text);
        let asked = asked.and_then(|(journal, text)| asked_message(journal, config, text));
        let Some(message) = asked else {
            let question = "Your question".to_owned();
            let message = template.map_or_else(|| question.clone(), |own| own.ask(&question));
            return Self { message, question };
        };
        let question = template.as_ref().and_then(|own| own.question_in(&message));
        let question = question.unwrap_or(&message).to_owned();
        Self { message, question }
    }
}

fn asked_message(journal: &Reader, config: &RunConfig, text: &TextModel) -> Option<String> {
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
    let (before, behind) = frame.split_once(MESSAGE)?;
    let message = prompt.strip_prefix(before)?.strip_suffix(behind)?;
    // Otherwise the problem is a conversation of several turns.
    (!message.contains(behind)).then(|| message.to_owned())
}
