//! Self-imitation learning (Oh et al., arXiv 1806.05635) trains again on the best completions of earlier
//! steps, drawn from a prioritised replay buffer. Without it, a solution that is rarely sampled is
//! reinforced once and then lost.

use tina_base::digest::sha256;
use tina_config::RunConfig;
use tina_proto::v1;
use tina_results::{Completion, Group, outcome::task_scores};

use crate::exploration::{
    logprob,
    scores::{Scores, ScoresByReward, excess},
};

/// A buffer with fewer successes gets proportionally fewer draws. Otherwise the first few successes
/// of a run would be trained on in every step, and the policy would overfit them.
const WARMUP_SUCCESSES: f64 = 64.0;

/// The best completion of a group whose scores differed.
#[derive(Debug)]
pub(crate) struct Success {
    target: v1::TrainingGroup,
    score: f64,
    is_correct: bool,
    group: Scores,
}

impl Success {
    pub(crate) fn find(
        config: &RunConfig,
        recorded: &v1::TrainingGroup,
        group: &Group,
    ) -> Option<Self> {
        let scored = group
            .iter()
            .zip(task_scores(config, group))
            .filter_map(|(one, score)| Some((score?, &**one)));
        let scores = Scores::of_group(config, group)?;

        // Of equally good completions, the likeliest has the least sampling noise in it.
        let (score, best) = scored.filter(|(_, one)| is_trainable(config, one)).max_by(
            |(score, one), (other_score, other)| {
                score
                    .total_cmp(other_score)
                    .then(one.reward.total_cmp(&other.reward))
                    .then(other.is_truncated().cmp(&one.is_truncated()))
                    .then(logprob(one).total_cmp(&logprob(other)))
            },
        )?;

        (excess(score, scores.mean()) > 0.0).then(|| Self {
            target: sft_target(config, recorded, best),
            score,
            is_correct: best.correct,
            group: scores,
        })
    }

    /// Returns MaxRL's advantage of the score. For scores of 0 and 1, it is the group's failures per success.
    fn rarity(&self) -> f64 {
        let mean = self.group.mean();
        (self.score - mean) / (mean - self.group.lowest)
    }

    /// Returns how far the success is ahead of both its group's worst score and the `present` batch's mean,
    /// as a fraction of the scale. With a graded reward, this retires what the policy has outgrown.
    pub(crate) fn lead(&self, present: &ScoresByReward, seen: &ScoresByReward) -> f64 {
        let reward = &self.group.reward;
        let (Some(present), Some(seen)) = (present.get(reward), seen.get(reward)) else {
            return 0.0;
        };
        let score = if seen.is_correctness {
            f64::from(self.is_correct)
        } else {
            self.score
        };

        let worst = self.group.on_scale_of(seen).lowest;
        let lead = excess(score, worst.max(present.on_scale_of(seen).mean()));
        if lead == 0.0 {
            return 0.0;
        }
        lead / (seen.highest - seen.lowest)
    }
}

fn is_trainable(config: &RunConfig, completion: &Completion) -> bool {
    let is_masked = config.algorithm.mask_truncated && completion.is_truncated();
    !is_masked && !completion.tokens().is_empty()
}

fn sft_target(
    config: &RunConfig,
    recorded: &v1::TrainingGroup,
    completion: &Completion,
) -> v1::TrainingGroup {
    let wire = completion.wire();
    let target = v1::Completion {
        group_id: wire.group_id,
        sample_index: wire.sample_index,
        tokens: wire.tokens.clone(),
        finish_reason: wire.finish_reason,
        episode: wire.episode.clone(),
        ..v1::Completion::default()
    };
    v1::TrainingGroup {
        completions: vec![v1::TrainingCompletion {
            completion: Some(target),
            reward: completion.reward,
            judged: true,
            advantages: Vec::new(),
        }],
        imitated: true,
        // A fork may have changed the temperature since.
        params: recorded.params.clone().map(|params| v1::SamplingParams {
            temperature: config.sampling.temperature as f32,
            ..params
        }),
        entropy_coef: 0.0,
        teacher_prompts: Vec::new(),
        ..recorded.clone()
    }
}

/// Draws at most one success for each of the random `points`, with replacement. `buffer` has the
/// successes of `groups_seen` groups, each with its [`Success::lead`].
pub(crate) fn draw(
    buffer: &[(&Success, f64)],
    groups_seen: usize,
    points: impl Iterator<Item = f64>,
) -> Vec<v1::TrainingGroup> {
    let largest_lead = buffer.iter().map(|(_, lead)| *lead).fold(0.0, f64::max);
    if largest_lead == 0.0 {
        return Vec::new();
    }

    let mut total = 0.0;
    let mut cumulative = Vec::with_capacity(buffer.len());
    for (success, lead) in buffer {
        total += success.rarity() * lead / largest_lead;
        cumulative.push(total);
    }

    // While successes are scarce, some points fall beyond the last one and draw nothing. Otherwise a lucky
    // completion would keep its weight for ever, until the policy gave no other answer.
    let warmup = (buffer.len() as f64 / WARMUP_SUCCESSES).min(1.0);
    let range = (total / warmup).max(groups_seen as f64);
    points
        .filter_map(|point| buffer.get(cumulative.partition_point(|end| *end <= point * range)))
        .map(|(success, _)| success.target.clone())
        .collect()
}

/// Returns numbers from 0 to below 1. A hash needs no state, and no library update can change it.
pub(crate) fn random_points(seed: u64, step: u64) -> impl Iterator<Item = f64> {
    (0u32..).map(move |number| {
        let [a, b, c, d, ..] =
            sha256(format!("tina self-imitation {seed} {step} {number}").as_bytes());
        f64::from(u32::from_be_bytes([a, b, c, d])) / 2f64.powi(32)
    })
}
