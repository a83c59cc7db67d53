//! Finds a run's longest sequence, and refuses the settings that its workers and its learner would
//! only reject after loading the model.

use tina_config::{MAX_PROMPTS, MAX_STOPS, RunConfig};
use tina_data::Dataset;
use tina_grammar::ReasoningBlock;
use tina_model::{LoraConfig, ModelConfig, ModelError, TextModel};
use tina_reply::ReplyStart;
use tina_reward::RewardKind;
use tina_run::sampling::sampling_params;
use tina_scoring::NeedsCaller;

use crate::{TeacherError, teacher};

/// A config value that doesn't fit the model, the dataset or the way in which the run was started.
#[derive(Debug, thiserror::Error)]
pub enum SequenceError {
    #[error(
        "sampling.stop_token_ids: token id {id} is outside the model's vocabulary of {vocabulary} tokens"
    )]
    UnknownStopToken { id: u32, vocabulary: usize },
    #[error(
        "sampling.stop_token_ids: there are {0} stop tokens, including the model's own; the maximum is {MAX_STOPS}"
    )]
    TooManyStopTokens(usize),
    #[error(
        "data.require_reasoning: constrained decoding doesn't let this model reason, because <think> isn't \
         one of its tokens; end the chat template's generation prompt with <think>, or set this key to false"
    )]
    ReasoningForbidden,
    #[error(
        "constrained decoding doesn't work with this model's tokenizer; remove the constraint from the config"
    )]
    CannotConstrain(#[source] ModelError),
    #[error(
        "environment.max_tokens: is more than the model's context of {context} tokens; lower it, or raise model.context_length"
    )]
    EpisodeTooLong { context: usize },
    #[error(
        "{key}: a prompt and a completion of {completion} tokens exceed the model's context of {context} \
         tokens; lower this value, or raise model.context_length"
    )]
    CompletionTooLong {
        key: &'static str,
        completion: u32,
        context: usize,
    },
    #[error(
        "{key}: the longest prompt ({prompt} tokens) and a completion of {completion} tokens exceed the \
         model's context of {context} tokens; lower this value, or skip long prompts with \
         data.max_prompt_tokens, or raise model.context_length"
    )]
    SequenceTooLong {
        key: &'static str,
        prompt: usize,
        completion: u32,
        context: usize,
    },
    #[error(
        "eval.suites: the longest prompt of {name} ({prompt} tokens) and a completion of {completion} tokens \
         exceed the model's context of {context} tokens; lower eval.max_tokens, or remove the suite"
    )]
    SuiteTooLong {
        name: String,
        prompt: usize,
        completion: u32,
        context: usize,
    },
    #[error(
        "eval.suites: an evaluation would have {0} prompts, and the maximum is {MAX_PROMPTS}; use smaller files"
    )]
    TooManyPrompts(usize),
    #[error(
        "eval.suites: a script evaluates only its own eval_dataset; remove this key, and use \
         `tina eval RUN --suite`"
    )]
    SuitesWithCaller,
    #[error("reward: {0}")]
    NoCaller(#[from] NeedsCaller),
    #[error("lora.target_modules: {0}")]
    LoraTargets(#[source] ModelError),
    #[error(transparent)]
    Teacher(#[from] TeacherError),
}

/// What a run's sequences are used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceUse {
    Evaluation,
    Training,
    /// A script requests each step. If it runs the episodes itself, they have up to `episode_tokens`.
    Caller {
        episode_tokens: Option<u32>,
    },
}

impl SequenceUse {
    fn has_caller(self) -> bool {
        matches!(self, Self::Caller { .. })
    }
}

/// Checks a config against its model and its dataset, and returns the run's maximum sequence length in
/// tokens.
pub fn check_sequences(
    config: &RunConfig,
    text: &TextModel,
    data: &Dataset,
    usage: SequenceUse,
) -> Result<u32, SequenceError> {
    check_caller(config, usage)?;
    check_stop_tokens(config, text)?;
    check_constraint(config, text, data)?;

    let context = text.config.max_positions;
    let of_suites = longest_of_suites(config, data, context, usage)?;
    let longest = match usage {
        SequenceUse::Caller {
            episode_tokens: Some(tokens),
        } if !config.has_environment() => tokens.min(u32::try_from(context).unwrap_or(u32::MAX)),
        _ => longest_sequence(config, &text.config, data.longest_prompt())?.max(of_suites),
    };

    if usage != SequenceUse::Evaluation {
        let lora = LoraConfig::from(&config.lora);
        lora.targets(&text.config)
            .map_err(SequenceError::LoraTargets)?;
        teacher::check_context(config, text, data, longest as usize)?;
    }
    Ok(longest)
}

/// Returns the tokens of the longest prompt and the longest training completion.
pub fn longest_training_sequence(config: &RunConfig, data: &Dataset) -> usize {
    data.longest_prompt() + config.max_tokens() as usize
}

/// Returns the tokens of the longest episode, or of a prompt of `prompt` tokens and the longest
/// completion. Fails if the model's context is shorter.
pub fn longest_sequence(
    config: &RunConfig,
    model: &ModelConfig,
    prompt: usize,
) -> Result<u32, SequenceError> {
    let context = model.max_positions;
    if config.has_environment() {
        let longest = config.environment.max_tokens;
        if longest as usize > context {
            return Err(SequenceError::EpisodeTooLong { context });
        }
        return Ok(longest);
    }

    let mut longest = 0;
    for (key, completion) in [
        ("sampling.max_tokens", config.max_tokens()),
        ("eval.max_tokens", config.eval_max_tokens()),
    ] {
        if completion as usize >= context {
            return Err(SequenceError::CompletionTooLong {
                key,
                completion,
                context,
            });
        }
        let tokens = prompt.saturating_add(completion as usize);
        match u32::try_from(tokens) {
            Ok(fitting) if tokens <= context => longest = longest.max(fitting),
            _ => {
                return Err(SequenceError::SequenceTooLong {
                    key,
                    prompt,
                    completion,
                    context,
                });
            }
        }
    }
    Ok(longest)
}

/// Refuses rewards that are Python functions, unless their script is driving the run.
fn check_caller(config: &RunConfig, usage: SequenceUse) -> Result<(), NeedsCaller> {
    let mut rewards = config.reward.iter();
    match rewards.find(|reward| matches!(reward.kind, RewardKind::Caller(_))) {
        Some(reward) if !usage.has_caller() => Err(NeedsCaller {
            reward: reward.name.clone(),
        }),
        _ => Ok(()),
    }
}

fn check_stop_tokens(config: &RunConfig, text: &TextModel) -> Result<(), SequenceError> {
    let vocabulary = text.config.vocab_size;
    let stops = sampling_params(config, &text.stop_token_ids).stop_token_ids;
    if let Some(&id) = stops.iter().find(|&&id| id as usize >= vocabulary) {
        return Err(SequenceError::UnknownStopToken { id, vocabulary });
    }
    if stops.len() > MAX_STOPS {
        return Err(SequenceError::TooManyStopTokens(stops.len()));
    }
    Ok(())
}

fn check_constraint(
    config: &RunConfig,
    text: &TextModel,
    data: &Dataset,
) -> Result<(), SequenceError> {
    if constraint_forbids_reasoning(config, text, data) {
        return Err(SequenceError::ReasoningForbidden);
    }
    if !config.grammar().is_empty() || config.data.constraint_field.is_some() {
        text.tokenizer
            .token_bytes()
            .map_err(SequenceError::CannotConstrain)?;
    }
    Ok(())
}

/// Whether a list of choices or a schema excludes the reasoning without which no answer counts. A
/// regular expression may spell out the tags itself.
fn constraint_forbids_reasoning(config: &RunConfig, text: &TextModel, data: &Dataset) -> bool {
    let is_constrained = !config.sampling.choices.is_empty() || config.sampling.schema.is_some();
    if !is_constrained || config.has_environment() {
        return false;
    }
    data.train().next().is_some_and(|prompt| {
        let block = ReasoningBlock::after(&prompt.tokens, &text.tokenizer);
        let format = text.tokenizer.reply_format();
        ReplyStart::after(&prompt.text, format, config.reasoning_mode()) == ReplyStart::Required
            && matches!(block, Ok(None))
    })
}

/// Checks that the run can sample its suites, and returns the tokens of their longest sequence.
fn longest_of_suites(
    config: &RunConfig,
    data: &Dataset,
    context: usize,
    usage: SequenceUse,
) -> Result<u32, SequenceError> {
    let suites = data.suites();
    if suites.is_empty() {
        return Ok(0);
    }
    if usage.has_caller() {
        return Err(SequenceError::SuitesWithCaller);
    }
    let prompts = config.eval_examples() + data.suites_len();
    if prompts > MAX_PROMPTS as usize {
        return Err(SequenceError::TooManyPrompts(prompts));
    }
    // An environment's tasks aren't prompts, and its episodes have their own limit.
    if config.has_environment() {
        return Ok(0);
    }

    let completion = config.eval_max_tokens();
    let mut longest = 0;
    for suite in suites {
        let lengths = suite.prompts.iter().map(|prompt| prompt.tokens.len());
        let prompt = lengths.max().unwrap_or(0);
        longest = longest.max(prompt + completion as usize);
        if longest > context {
            return Err(SequenceError::SuiteTooLong {
                name: suite.name.clone(),
                prompt,
                completion,
                context,
            });
        }
    }
    Ok(longest as u32)
}
