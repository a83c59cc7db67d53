//! Releases up to 0.3.0 gave the teacher `teacher.system_prompt` as it is written, by replacing a prefix of
//! each prompt. Their runs keep that rule, and get their prompts in today's form.

use tina_config::RunConfig;
use tina_data::{Prompt, TeacherPromptError, TeacherPrompts};
use tina_model_files::{ChatMessage, TextModel};

use crate::open::Origin;

/// Converts the policy's prompts to the teacher's, by the rule that the run began with.
#[derive(Clone, Debug)]
pub struct TeacherPromptRule(Rule);

#[derive(Clone, Debug)]
enum Rule {
    Filled(Box<TeacherPrompts>),
    Prefix(PromptPrefixes),
}

impl TeacherPromptRule {
    /// Returns `None` without `teacher.system_prompt`. `text` must have the run's chat template.
    pub fn new(
        config: &RunConfig,
        text: &TextModel,
        origin: &Origin,
    ) -> Result<Option<Self>, TeacherPromptError> {
        let Some(system) = &config.teacher.system_prompt else {
            return Ok(None);
        };
        if origin.fills_teacher_prompt {
            let prompts = TeacherPrompts::new(config, text)?;
            return Ok(prompts.map(|prompts| Self(Rule::Filled(Box::new(prompts)))));
        }
        let prefixes = PromptPrefixes::new(config, system, text)?;
        Ok(Some(Self(Rule::Prefix(prefixes))))
    }

    /// Whether the teacher gets its system message for this prompt.
    pub fn applies_to(&self, prompt: &[u32]) -> bool {
        match &self.0 {
            Rule::Filled(_) => true,
            Rule::Prefix(prefixes) => prompt.starts_with(&prefixes.policy),
        }
    }

    /// Returns the teacher's prompt for an example of the dataset.
    pub fn tokens(&self, example: &Prompt) -> Result<Vec<u32>, TeacherPromptError> {
        match &self.0 {
            Rule::Filled(prompts) => prompts.tokens(example),
            Rule::Prefix(prefixes) => Ok(prefixes.replace_in(&example.tokens)),
        }
    }

    /// Returns the teacher's prompt for a conversation in an episode of `task`, which begins with `prompt`.
    pub fn tokens_in_episode(
        &self,
        task: &Prompt,
        prompt: &[u32],
    ) -> Result<Vec<u32>, TeacherPromptError> {
        match &self.0 {
            Rule::Filled(prompts) => prompts.tokens_in_episode(task, prompt),
            Rule::Prefix(prefixes) => Ok(prefixes.replace_in(prompt)),
        }
    }
}

/// The tokens before the user's message, with the run's system message and with the teacher's.
#[derive(Clone, Debug)]
struct PromptPrefixes {
    policy: Vec<u32>,
    teacher: Vec<u32>,
}

impl PromptPrefixes {
    fn new(config: &RunConfig, system: &str, text: &TextModel) -> Result<Self, TeacherPromptError> {
        let mut policy = render(text, config.data.system_prompt.as_deref())?;
        let mut teacher = render(text, Some(system))?;

        // The common suffix is everything after the system message.
        let pairs = policy.iter().rev().zip(teacher.iter().rev());
        let common = pairs.take_while(|(a, b)| a == b).count();
        policy.truncate(policy.len() - common);
        teacher.truncate(teacher.len() - common);
        Ok(Self { policy, teacher })
    }

    fn replace_in(&self, prompt: &[u32]) -> Vec<u32> {
        match prompt.strip_prefix(&*self.policy) {
            Some(rest) if !self.teacher.is_empty() => [&self.teacher, rest].concat(),
            _ => prompt.to_vec(),
        }
    }
}

fn render(text: &TextModel, system: Option<&str>) -> Result<Vec<u32>, TeacherPromptError> {
    let template = text.chat.as_ref();
    let template = template.ok_or(TeacherPromptError::NoChatTemplate)?;
    let mut turns = Vec::from_iter(system.map(ChatMessage::system));
    turns.push(ChatMessage::user("?"));
    Ok(text.tokenizer.encode(&template.render(&turns, true)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_prompt_with_the_policy_s_prefix_gets_the_teacher_s() {
        let prefixes = PromptPrefixes {
            policy: vec![1, 2],
            teacher: vec![1, 7, 8, 9],
        };
        assert_eq!(prefixes.replace_in(&[1, 2, 3]), [1, 7, 8, 9, 3]);
        assert_eq!(prefixes.replace_in(&[5, 2, 3]), [5, 2, 3]);
    }
}
