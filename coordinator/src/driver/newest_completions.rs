//! Keeps a few scored completions for the live view, cut to a size that every status can carry.

use std::{collections::VecDeque, sync::Arc};

use tina_base::Purpose;
use tina_config::RunConfig;
use tina_data::Prompt;
use tina_proto::v1::StatusCompletion;
use tina_results::{Completion, questions};

const MAX_COMPLETIONS: usize = 8;
const MAX_PROMPT_BYTES: usize = 600;
const MAX_REFERENCE_BYTES: usize = 200;
const MAX_TEXT_BYTES: usize = 1600;

#[derive(Default)]
pub(super) struct NewestCompletions {
    newest: VecDeque<(Arc<Completion>, Arc<Prompt>)>,
    /// The last report, unless a completion has been added since.
    reported: Option<Vec<StatusCompletion>>,
}

impl NewestCompletions {
    pub(super) fn add(&mut self, completion: Arc<Completion>, prompt: Arc<Prompt>) {
        if self.newest.len() == MAX_COMPLETIONS {
            self.newest.pop_front();
        }
        self.newest.push_back((completion, prompt));
        self.reported = None;
    }

    pub(super) fn report(&mut self, config: &RunConfig) -> Vec<StatusCompletion> {
        if let Some(reported) = &self.reported {
            return reported.clone();
        }

        let texts = Vec::from_iter(self.newest.iter().map(|(_, prompt)| &*prompt.text));
        let mut report = Vec::new();
        for ((completion, prompt), question) in self.newest.iter().zip(questions(&texts)) {
            // Equal prompts share all of their text.
            let question = if question.is_empty() {
                &prompt.text
            } else {
                &question
            };
            let round = completion.id().group.round();
            report.push(StatusCompletion {
                step: round.step(),
                is_evaluation: round.purpose() == Purpose::Eval,
                prompt: without_middle(question, MAX_PROMPT_BYTES),
                reference_answer: without_middle(prompt.reference.text(), MAX_REFERENCE_BYTES),
                text: without_middle(&completion.text, MAX_TEXT_BYTES),
                reward: shown_reward(completion, config),
                tokens: completion.tokens().len() as u32,
                is_truncated: completion.is_truncated(),
            });
        }
        self.reported.insert(report).clone()
    }
}

/// The weighted sum is always 0 in pure distillation, so the reward that measures takes its place.
fn shown_reward(completion: &Completion, config: &RunConfig) -> Option<f64> {
    if !config.is_pure_distillation() {
        return completion.is_scored.then_some(completion.reward);
    }
    let measuring = config.eval_reward()?;
    let mut rewards = completion.rewards.iter();
    rewards.find(|reward| *reward.name == measuring.name)?.value
}

/// Keeps more of the end than of the start, because the end has the answer.
fn without_middle(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let start_bytes = max_bytes / 3;
    let start = &text[..text.floor_char_boundary(start_bytes)];
    let end = &text[text.ceil_char_boundary(text.len() - (max_bytes - start_bytes))..];
    format!("{start} [...] {end}")
}

#[cfg(test)]
mod tests {
    use tina_proto::v1;
    use tina_reward::ReferenceAnswer;

    use super::*;

    #[test]
    fn long_completions_keep_their_ends_and_the_report_stays_small() {
        let config = RunConfig::from_toml("run.name = 'r'\nmodel.source = 'hf:a/b'").unwrap();
        let mut newest = NewestCompletions::default();
        for number in 0..20 {
            let long = format!("start {number} {} end {number}", "思".repeat(4000));
            let wire = v1::Completion {
                finish_reason: v1::FinishReason::Length.into(),
                episode: Some(v1::Episode::default()),
                ..v1::Completion::default()
            };
            let mut completion = Completion::new(wire).unwrap();
            completion.text.clone_from(&long);
            let text = format!("<user>{long}<assistant>");
            let mut prompt = Prompt::without_row(String::new(), text, Vec::new());
            prompt.reference = ReferenceAnswer::read(&long);
            newest.add(Arc::new(completion), Arc::new(prompt));
            newest.report(&config);
        }

        let report = newest.report(&config);
        assert_eq!(report.len(), 8);
        for (one, number) in report.iter().zip(12..) {
            assert!(one.prompt.len() + one.reference_answer.len() + one.text.len() < 2500);
            assert_eq!(one.reward, None);
            for text in [&one.prompt, &one.text] {
                assert!(text.starts_with(&format!("start {number} 思")), "{text}");
                assert!(text.ends_with(&format!("思 end {number}")), "{text}");
            }
        }
    }

    #[test]
    fn pure_distillation_shows_the_reward_that_only_measures() {
        let text = "run.name = 'r'\nmodel.source = 'hf:a/b'\nteacher.source = 'hf:a/c'\n\
                    reward = [{kind = 'accuracy', name = 'correct', weight = 0.0}]";
        let mut config = RunConfig::from_toml(text).unwrap();
        let wire = v1::Completion {
            episode: Some(v1::Episode::default()),
            finish_reason: v1::FinishReason::Length.into(),
            ..v1::Completion::default()
        };
        let mut completion = Completion::new(wire).unwrap();
        completion.is_scored = true;
        completion.rewards = vec![tina_results::RewardValue {
            name: "correct".into(),
            value: Some(1.0),
            ..Default::default()
        }];
        assert_eq!(shown_reward(&completion, &config), Some(1.0));

        config.reward[0].weight = 0.5;
        completion.reward = 0.5;
        assert_eq!(shown_reward(&completion, &config), Some(0.5));
    }
}
