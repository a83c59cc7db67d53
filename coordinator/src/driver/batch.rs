//! Makes the record of a step's batch, and from that the messages for the learner. A new step and
//! a replayed one therefore reach the learner in the same way.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tina_base::{GroupId, RoundId, Version};
use tina_config::RunConfig;
use tina_data::{Prompt, SftExample, SftSchedule};
use tina_proto::v1;
use tina_results::{Comparison, Group};
use tina_run::journal::UpdateRecord;

use super::prompts::with_grammar;

pub(super) struct StepBatch<'a> {
    /// The config of this step, which for a replayed step may not be the run's current one.
    pub(super) config: &'a RunConfig,
    pub(super) params: v1::SamplingParams,
    pub(super) sft_schedule: &'a SftSchedule,
    pub(super) step: u64,
    /// The keys are the numbers of the prompts' groups.
    pub(super) prompts: BTreeMap<u32, Arc<Prompt>>,
    /// An SFT step on existing targets has no groups.
    pub(super) groups: &'a [Group],
}

impl StepBatch<'_> {
    pub(super) fn record(&self) -> UpdateRecord {
        let examples = self.sft_schedule.steps.get(self.step as usize - 1);
        UpdateRecord {
            groups: match examples {
                Some(examples) => self.sft_groups(examples),
                None => self.sampled_groups(),
            },
            is_sampled: examples.is_none(),
            ..UpdateRecord::default()
        }
    }

    /// Returns the examples on which the learner measures its loss after the step. That happens after
    /// the last SFT step, and at the interval of evaluations.
    pub(super) fn held_out_groups(&self) -> Vec<v1::TrainingGroup> {
        let step = self.step;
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
                completions: vec![sft_completion(group, prompt, example)],
                held_out: true,
                ..v1::TrainingGroup::default()
            });
        }
        groups
    }

    /// In an SFT step, each prompt has one example instead of sampled completions.
    fn sft_groups(&self, examples: &[SftExample]) -> Vec<v1::TrainingGroup> {
        let mut groups = Vec::new();
        for (number, example) in (0..).zip(examples) {
            let group = RoundId::train(self.step).group(number);
            let prompt = self.prompts.get(&number);
            let prompt = prompt.map_or(&[][..], |prompt| &prompt.tokens);
            let completion = sft_completion(group, prompt, example);
            groups.push(self.message(group, vec![completion]));
        }
        groups
    }

    fn sampled_groups(&self) -> Vec<v1::TrainingGroup> {
        // SFT on the model's own completions (rejection sampling) trains only on the correct ones.
        let is_sft = self.config.stage(self.step).is_supervised();
        let comparison = Comparison::new(self.config);

        let mut groups = Vec::new();
        for group in self.groups {
            let Some(first) = group.first() else {
                continue;
            };
            let mut completions = Vec::with_capacity(group.len());
            for (scored, reward) in group.iter().zip(comparison.values(group)) {
                completions.push(v1::TrainingCompletion {
                    completion: Some(v1::Completion {
                        group_id: scored.id().group.to_wire(),
                        sample_index: scored.id().index,
                        ..v1::Completion::default()
                    }),
                    reward: reward.unwrap_or(0.0),
                    advantages: scored.advantages.clone(),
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
        let prompt = self.prompts.get(&group.number()).map(Arc::as_ref);
        v1::TrainingGroup {
            group_id: group.to_wire(),
            params: Some(with_grammar(&self.params, prompt)),
            prompt_tokens: prompt.map_or_else(Vec::new, |prompt| prompt.tokens.clone()),
            completions,
            ..v1::TrainingGroup::default()
        }
    }
}

/// Returns the announcement and the groups of the step after `version`. `sampled` has the
/// completions that the record refers to, in its order.
pub(super) fn messages(
    record: UpdateRecord,
    sampled: &[Group],
    version: Version,
) -> (v1::BeginStep, Vec<v1::TrainingGroup>) {
    let mut groups = record.groups;
    groups.extend(record.imitated);
    for (position, group) in groups.iter_mut().enumerate() {
        let completions = group
            .completions
            .iter_mut()
            .flat_map(|one| &mut one.completion);
        match sampled.get(position) {
            Some(sampled) => {
                for (completion, scored) in completions.zip(sampled) {
                    completion.clone_from(scored.wire());
                }
            }
            None => completions.for_each(|target| complete_sft_target(target, version)),
        }
    }

    let known: BTreeSet<&Version> = sampled
        .iter()
        .flatten()
        .flat_map(|one| one.versions())
        .collect();
    let begin = v1::BeginStep {
        version: Some(version.into()),
        groups: groups
            .iter()
            .filter(|group| !group.held_out && !group.imitated)
            .count() as u32,
        known: known.into_iter().map(|&version| version.into()).collect(),
        replay_config: String::new(),
        updated_config: String::new(),
        replay_probe_tokens: record.probe_tokens,
    };
    (begin, groups)
}

/// The learner expects log-probs and a policy version, but doesn't use them for SFT.
fn complete_sft_target(target: &mut v1::Completion, version: Version) {
    target.logprobs = vec![0.0; target.tokens.len()];
    target.versions = vec![v1::VersionSpan {
        start: 0,
        version: Some(version.into()),
    }];
}

/// Wraps an SFT example as a training completion.
fn sft_completion(group: GroupId, prompt: &[u32], example: &SftExample) -> v1::TrainingCompletion {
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
        tokens,
        finish_reason: v1::FinishReason::Stop.into(),
        episode: is_episode.then(|| sft_episode(prompt, example)),
        ..v1::Completion::default()
    };
    v1::TrainingCompletion {
        completion: Some(completion),
        reward: 1.0,
        judged: example.is_correct,
        advantages: Vec::new(),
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
