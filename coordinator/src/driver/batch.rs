//! Makes the messages in which the learner receives the batch of a step.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tina_base::{GroupId, RoundId, Version};
use tina_config::RunConfig;
use tina_data::{Prompt, SftExample, SftSchedule};
use tina_proto::v1;
use tina_results::{Comparison, Completion, Group};

use super::prompts::with_grammar;

pub(super) struct StepBatch<'a> {
    /// The config of this step, which for a replayed step may not be the run's current one.
    pub(super) config: &'a RunConfig,
    pub(super) params: v1::SamplingParams,
    pub(super) sft_schedule: &'a SftSchedule,
    /// The policy version that the step starts from.
    pub(super) version: Version,
    /// The keys are the numbers of the prompts' groups.
    pub(super) prompts: BTreeMap<u32, Arc<Prompt>>,
    /// An SFT step on existing targets has no groups.
    pub(super) groups: &'a [Group],
}

impl StepBatch<'_> {
    /// Returns the announcement of the batch, and the groups to train on.
    pub(super) fn messages(&self) -> (v1::BeginStep, Vec<v1::TrainingGroup>) {
        let groups = match self.sft_schedule.steps.get(self.version.step as usize) {
            Some(examples) => self.sft_groups(examples),
            None => self.sampled_groups(),
        };
        let completions = self.groups.iter().flatten();
        let known: BTreeSet<&Version> = completions.flat_map(|one| one.versions()).collect();
        let begin = v1::BeginStep {
            version: Some(self.version.into()),
            groups: groups.len() as u32,
            known: known.into_iter().map(|&version| version.into()).collect(),
            replay_config: String::new(),
        };
        (begin, groups)
    }

    /// Returns the examples on which the learner measures its loss after the step. That happens after
    /// the last SFT step, and at the interval of evaluations.
    pub(super) fn held_out_groups(&self) -> Vec<v1::TrainingGroup> {
        let step = self.version.step + 1;
        let last = (self.sft_schedule.steps.len() as u64).min(self.config.run.steps);
        if step > last || step < last && !step.is_multiple_of(self.config.eval.every) {
            return Vec::new();
        }

        let mut groups = Vec::new();
        for (number, (prompt, example)) in (0..).zip(&self.sft_schedule.held_out) {
            let group = RoundId::eval(step).group(number);
            groups.push(v1::TrainingGroup {
                group_id: group.to_wire(),
                params: Some(self.params.clone()),
                prompt_tokens: prompt.clone(),
                completions: vec![sft_completion(group, self.version, prompt, example)],
                held_out: true,
            });
        }
        groups
    }

    /// In an SFT step, each prompt has one example instead of sampled completions.
    fn sft_groups(&self, examples: &[SftExample]) -> Vec<v1::TrainingGroup> {
        let mut groups = Vec::new();
        for (number, example) in (0..).zip(examples) {
            let group = RoundId::train(self.version.step + 1).group(number);
            let prompt = self.prompts.get(&number);
            let prompt = prompt.map_or(&[][..], |prompt| &prompt.tokens);
            let completion = sft_completion(group, self.version, prompt, example);
            groups.push(self.message(group, vec![completion]));
        }
        groups
    }

    fn sampled_groups(&self) -> Vec<v1::TrainingGroup> {
        // SFT on the model's own completions (rejection sampling) trains only on the correct ones.
        let is_sft = self.version.step < self.config.sft.steps;
        let comparison = Comparison::new(self.config);

        let mut groups = Vec::new();
        for group in self.groups {
            let Some(first) = group.first() else {
                continue;
            };
            let mut completions = Vec::with_capacity(group.len());
            for (scored, reward) in group.iter().zip(comparison.values(group)) {
                completions.push(v1::TrainingCompletion {
                    completion: Some(scored.wire().clone()),
                    reward: reward.unwrap_or(0.0),
                    judged: reward.is_some() && (scored.correct || !is_sft),
                });
            }
            groups.push(self.message(first.id().group, completions));
        }
        groups
    }

    fn message(
        &self,
        group: GroupId,
        completions: Vec<v1::TrainingCompletion>,
    ) -> v1::TrainingGroup {
        // Episodes carry their own prompts.
        let mut sampled = completions.iter().flat_map(|one| &one.completion);
        let prompt = if sampled.any(|completion| completion.episode.is_some()) {
            None
        } else {
            self.prompts.get(&group.number()).map(Arc::as_ref)
        };
        v1::TrainingGroup {
            group_id: group.to_wire(),
            params: Some(with_grammar(&self.params, prompt)),
            prompt_tokens: prompt.map_or_else(Vec::new, |prompt| prompt.tokens.clone()),
            completions,
            held_out: false,
        }
    }
}

/// Given all completions that were sampled for a step of `config`, returns the groups that it was
/// trained on. If dynamic sampling replaced a group, only the last replacement is returned.
pub(super) fn trained_on(config: &RunConfig, sampled: Vec<Arc<Completion>>) -> Vec<Group> {
    let places = config.algorithm.prompts_per_step.max(1);
    let mut groups: BTreeMap<u32, Group> = BTreeMap::new();
    for scored in sampled {
        let group = scored.id().group;
        let completions = groups.entry(group.number() % places).or_default();
        // Completions are ordered by group, so a later group replaces an earlier one.
        completions.retain(|other| other.id().group == group);
        completions.push(scored);
    }
    groups.into_values().collect()
}

/// Wraps an SFT example as a training completion.
fn sft_completion(
    group: GroupId,
    version: Version,
    prompt: &[u32],
    example: &SftExample,
) -> v1::TrainingCompletion {
    let mut tokens = example.tokens.clone();
    tokens.extend(
        example
            .separate
            .iter()
            .flat_map(|sequence| &sequence.target),
    );

    let is_episode = !example.masked.is_empty() || !example.separate.is_empty();
    let completion = v1::Completion {
        group_id: group.to_wire(),
        // The learner expects log-probs, but doesn't use them for SFT.
        logprobs: vec![0.0; tokens.len()],
        tokens,
        finish_reason: v1::FinishReason::Stop.into(),
        versions: vec![v1::VersionSpan {
            start: 0,
            version: Some(version.into()),
        }],
        episode: is_episode.then(|| sft_episode(prompt, example)),
        ..v1::Completion::default()
    };
    v1::TrainingCompletion {
        completion: Some(completion),
        reward: 1.0,
        judged: example.is_correct,
    }
}

/// Describes an SFT example with several replies as a multi-turn episode, because the learner trains
/// only on the model's turns of an episode.
fn sft_episode(prompt: &[u32], example: &SftExample) -> v1::Episode {
    let masked = example.masked.iter().map(|(at, tokens)| (*at, &tokens[..]));
    let prompt = &prompt[..prompt.len().saturating_sub(example.overlap)];
    let contexts = std::iter::once((0, prompt)).chain(masked);
    let ends = example.masked.iter().map(|(at, _)| *at);
    let ends = ends.chain([example.tokens.len()]);
    let turns = contexts.zip(ends).map(|((start, context), end)| v1::Turn {
        context_tokens: context.to_vec(),
        sampled_tokens: (end - start) as u32,
        form: String::new(),
    });

    let mut conversations = vec![v1::Conversation {
        turns: turns.collect(),
    }];
    for sequence in &example.separate {
        let turn = v1::Turn {
            context_tokens: sequence.prompt.clone(),
            sampled_tokens: sequence.target.len() as u32,
            form: String::new(),
        };
        conversations.push(v1::Conversation { turns: vec![turn] });
    }
    v1::Episode {
        conversations,
        reason: String::new(),
    }
}
