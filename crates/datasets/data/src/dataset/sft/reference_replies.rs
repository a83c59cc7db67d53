//! Writes a dataset's own answers as completions, so that a reward can be tested on them.

use std::sync::Arc;

use tina_config::RunConfig;
use tina_model_files::TextModel;

use super::TargetWriter;
use crate::{Dataset, Prompt};

/// The tokens that a model would sample if it gave the dataset's answer.
#[derive(Clone, Debug)]
pub struct ReferenceReply {
    pub prompt: Arc<Prompt>,
    pub tokens: Vec<u32>,
}

#[derive(Clone, Debug)]
pub struct ReferenceReplies {
    /// This is `sft.solution_field` if the replies are worked solutions instead of reference answers.
    pub solution_field: Option<String>,
    pub replies: Vec<ReferenceReply>,
}

impl ReferenceReplies {
    /// Writes the replies of the first `count` of `prompts` that have one, as SFT would.
    pub fn new<I: Iterator<Item = Arc<Prompt>>>(
        config: &RunConfig,
        model: &TextModel,
        data: &Dataset,
        prompts: impl Fn() -> I,
        count: usize,
    ) -> Self {
        let worked = Self::write(config, model, data, prompts(), count);
        if worked.solution_field.is_none() || !worked.replies.is_empty() {
            return worked;
        }

        // The solutions may be only in `sft.source`, whose rows no reward scores.
        let mut config = config.clone();
        config.sft.solution_field = None;
        Self::write(&config, model, data, prompts(), count)
    }

    fn write(
        config: &RunConfig,
        model: &TextModel,
        data: &Dataset,
        prompts: impl Iterator<Item = Arc<Prompt>>,
        count: usize,
    ) -> Self {
        let writer = TargetWriter::new(config, model, data.options);
        let replies = prompts.filter_map(|prompt| {
            let message = writer.reply(&prompt, 0).ok()?;
            let tokens = writer.format.target_tokens(&prompt.text, &message).ok()?;
            Some(ReferenceReply { prompt, tokens })
        });
        Self {
            solution_field: config.sft.solution_field.clone(),
            replies: replies.take(count).collect(),
        }
    }
}
