//! The teacher as a policy that workers can sample, so that `tina try` can compare it with the student.

use std::{path::Path, sync::Arc};

use tina_config::{FrozenPolicy, RunConfig};
use tina_data::{Prompt, TeacherPrompts};
use tina_model::{AdapterFolder, LoraConfig, TextModel};

use super::{InitialAdapter, InitialPolicy, Measurement};
use crate::{PrepareError, TeacherError, UnusableAdapter, teacher};

pub struct TeacherPolicy {
    /// The run's config, with the teacher's model and adapter in place of the student's.
    config: RunConfig,
    pub text: TextModel,
    adapter: Option<InitialAdapter>,
    prompts: Option<TeacherPrompts>,
}

impl TeacherPolicy {
    /// Returns `None` unless the run has a teacher that it loads itself. `student` must have the run's chat
    /// template. This function blocks.
    pub fn open(run: &RunConfig, student: &TextModel) -> Result<Option<Self>, PrepareError> {
        if !run.has_teacher() || run.teacher.url.is_some() {
            return Ok(None);
        }

        let mut config = run.clone();
        let mut text = student.clone();
        let context = teacher::own_context(run)?;
        if let Some(source) = config.teacher.source.take() {
            text = teacher::open_with_context(run, context)?;
            // In training, the teacher gets the student's prompts.
            text.set_chat(student.chat.clone());
            config.model.source = source;
        } else if context != run.model.longer_context() {
            text.config = teacher::open_with_context(run, context)?.config;
        }
        if context != run.model.longer_context() {
            config.model.set_longer_context(context);
        }

        config.lora.init_from = config.teacher.adapter.take();
        config.data.pass_rate_policy = FrozenPolicy::Initial;
        if let Some(path) = config.lora.init_from.clone() {
            let lora = read_shape(Path::new(&path), &text)?;
            config.lora.rank = lora.rank as u32;
            config.lora.alpha = lora.alpha.into();
            config.lora.rslora = lora.rslora;
            config.lora.target_modules = lora.target_modules;
        }

        Ok(Some(Self {
            adapter: InitialAdapter::find(&config, &text.config, None)?,
            prompts: TeacherPrompts::new(run, student).map_err(TeacherError::from)?,
            config,
            text,
        }))
    }

    /// Prepares to sample the teacher on the examples of the student's measurement, in the same order.
    pub fn measurement(&self, of_student: &Measurement) -> Measurement {
        let prompts = of_student.data.held_out(usize::MAX).into_iter();
        let prompts: Vec<Prompt> = prompts.map(|prompt| self.own_prompt(prompt)).collect();
        let policy = InitialPolicy {
            run: &self.config,
            text: &self.text,
            adapter: self.adapter.as_ref(),
            earlier_run: None,
        };
        let samples = of_student.config.eval.samples;
        let rewards = self.config.reward.clone();
        Measurement::new(
            policy,
            of_student.data.with_prompts(&prompts),
            samples,
            rewards,
        )
    }

    /// Puts `teacher.system_prompt` into the tokens. Rewards still get the text that the student saw.
    fn own_prompt(&self, prompt: Arc<Prompt>) -> Prompt {
        let mut prompt = Arc::unwrap_or_clone(prompt);
        if let Some(prompts) = &self.prompts
            && let Ok(tokens) = prompts.tokens(&prompt)
        {
            prompt.tokens = tokens;
        }
        prompt
    }
}

/// The adapter is loaded here, so that an error names the key that the user has set.
fn read_shape(path: &Path, text: &TextModel) -> Result<LoraConfig, UnusableAdapter> {
    let unusable = |error| UnusableAdapter::new("teacher.adapter", path, error);
    let folder = AdapterFolder::open(path).map_err(unusable)?;
    folder
        .load(&text.config, &tina_model::Device::Cpu)
        .map_err(unusable)?;
    Ok(folder.config)
}
