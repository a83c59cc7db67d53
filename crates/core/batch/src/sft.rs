//! Supervised fine-tuning on existing targets. Each prompt has one example instead of sampled completions.

use tina_base::{GroupId, RoundId};
use tina_data::SftExample;
use tina_proto::v1;

use crate::StepInputs;

pub(crate) fn groups(inputs: &StepInputs<'_>, examples: &[SftExample]) -> Vec<v1::TrainingGroup> {
    let mut groups = Vec::new();
    for (number, example) in (0..).zip(examples) {
        let group = RoundId::train(inputs.step).group(number);
        let prompt = inputs.prompts.get(&number);
        let prompt = prompt.map_or(&[][..], |prompt| &prompt.tokens);
        groups.push(inputs.group(group, vec![completion(group, prompt, example)]));
    }
    groups
}

/// Returns the examples on which the learner measures its loss after the step. That happens after the last
/// SFT step, and at the interval of evaluations. They don't affect the adapter, so no record has them.
pub fn held_out_groups(inputs: &StepInputs<'_>) -> Vec<v1::TrainingGroup> {
    let (config, step) = (inputs.config, inputs.step);
    let last = (inputs.sft_schedule.steps.len() as u64).min(config.run.steps);
    if step > last || step < last && !step.is_multiple_of(config.eval.every) {
        return Vec::new();
    }

    let mut groups = Vec::new();
    for (number, (prompt, example)) in (0..).zip(&inputs.sft_schedule.held_out) {
        let group = RoundId::eval(step).group(number);
        groups.push(v1::TrainingGroup {
            group_id: group.to_wire(),
            params: Some(inputs.params.clone()),
            prompt_tokens: prompt.clone(),
            completions: vec![completion(group, prompt, example)],
            held_out: true,
            ..v1::TrainingGroup::default()
        });
    }
    groups
}

/// Wraps an SFT example as a training completion.
fn completion(group: GroupId, prompt: &[u32], example: &SftExample) -> v1::TrainingCompletion {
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
        episode: is_episode.then(|| episode(prompt, example)),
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
fn episode(prompt: &[u32], example: &SftExample) -> v1::Episode {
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
