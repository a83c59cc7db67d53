//! Chooses the fault rates of a simulated cluster, and computes the expected result of a run
//! without faults.

use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use tina_base::{RoundId, SampleId, Version, digest::Sha256};
use tina_config::{SftTargets, StageSchedule};

use crate::types::{PromptKey, SchedulerPlan};

/// Milliseconds since the simulation's start.
pub(super) type Time = u64;

pub(super) const MODEL: &str = "model";

/// The fault rates of a simulated cluster. Probabilities are per message, or per thousand ticks.
#[derive(Clone, Debug)]
pub(super) struct World {
    pub(super) workers: usize,
    pub(super) plan: SchedulerPlan,
    /// The chance that a message breaks its stream.
    pub(super) breaks: f64,
    /// The probability that a sample fails, is sent twice, or is sent with the wrong policy
    /// version.
    pub(super) mischief: f64,
    /// The chance at each tick that the learner or the coordinator is killed.
    pub(super) kills: f64,
    pub(super) checkpoint_every: u64,
    /// Whether the learner produces a different adapter each time it repeats a step.
    pub(super) nondeterministic: bool,
    /// Whether the last worker is malicious: it withholds samples, fails them, and sends samples
    /// that were assigned to other workers.
    pub(super) hostile: bool,
    /// Whether an operator drains workers.
    pub(super) drains: bool,
    /// Whether the first worker is in the learner's process, and uploads take time.
    pub(super) is_colocated: bool,
}

fn plan(rng: &mut ChaCha8Rng) -> SchedulerPlan {
    let plan = SchedulerPlan {
        last_step_reason: tina_results::end::EndReason::Finished,
        steps: rng.random_range(2..6),
        groups_per_step: rng.random_range(1..9),
        samples_per_group: rng.random_range(1..9),
        prompt_tokens: 20.0,
        eval_examples: rng.random_range(0..20),
        max_tokens: 1000,
        eval_max_tokens: 2000,
        eval_samples: rng.random_range(1..4),
        eval_before: true,
        eval_after: true,
        eval_after_sft: None,
        eval_on_resume: false,
        eval_every: rng.random_range(0..3),
        waits_for_eval_results: false,
        is_paced: false,
        scores_whole_rounds: false,
        max_staleness: [0, 0, 1, 2, 4][rng.random_range(0..5)],
        drain: rng.random_bool(0.5),
        max_resamples: [0, 0, 1, 3][rng.random_range(0..4)],
        comparison: tina_results::Comparison::Sum,
        worker_timeout: Duration::from_secs(5),
        learner_timeout: Duration::from_secs(5),
        silence_timeout: Duration::from_secs(2),
        sync_deadline: Duration::from_secs(3),
        start_timeout: Duration::from_secs(600),
        stall_timeout: Duration::from_secs(2),
        progress_timeout: Duration::from_secs(30),
        learner_gpus: Vec::new(),
        launched_workers: 0,
        fixed_policies: Vec::new(),
        saved_adapter: None,
        intact_adapter: None,
        keep_every: rng.random_range(0..4),
        ends_after_rebuild: None,
        settings_since: None,
        episodes: false,
        probe_tolerance: 0.1,
        stages: StageSchedule::default(),
    };
    // Without steps on existing targets, some runs begin with SFT on their own samples.
    let stages = match rng.random_range(0..3) {
        0 => StageSchedule {
            sft_steps: plan.steps % 3,
            targets: SftTargets::SampledCompletions,
        },
        sft_steps => StageSchedule {
            sft_steps,
            targets: SftTargets::Dataset,
        },
    };
    SchedulerPlan { stages, ..plan }
}

/// Returns the scheduler settings for a standalone evaluation, which has a fixed list of adapters
/// and no learner.
fn evaluation(plan: SchedulerPlan) -> SchedulerPlan {
    let version = |step: u64| Version {
        step,
        digest: [step as u8 + 40; 32],
    };
    SchedulerPlan {
        eval_examples: plan.eval_examples + 1,
        eval_every: 1,
        max_staleness: 0,
        stages: StageSchedule::default(),
        fixed_policies: (0..=plan.steps).map(version).collect(),
        ..plan
    }
}

impl World {
    pub(super) fn of(seed: u64, rng: &mut ChaCha8Rng) -> Self {
        let calm = seed.is_multiple_of(4);
        let crowd = seed % 16 == 1;
        let hostile = seed % 8 == 3;
        let mut world = Self {
            workers: if crowd {
                rng.random_range(150..300)
            } else {
                rng.random_range(1..12)
            },
            plan: SchedulerPlan {
                episodes: seed % 5 == 2,
                ..if seed % 8 == 5 {
                    evaluation(plan(rng))
                } else {
                    plan(rng)
                }
            },
            breaks: if calm {
                0.0
            } else {
                rng.random_range(0.0..0.02)
            },
            mischief: if calm {
                0.0
            } else {
                rng.random_range(0.0..0.02)
            },
            // Some simulations never restart the coordinator, because a restart would hide work
            // that got stuck.
            kills: if calm || hostile || seed % 3 == 2 {
                0.0
            } else {
                rng.random_range(0.0..0.02)
            },
            checkpoint_every: rng.random_range(1..4),
            nondeterministic: seed % 8 == 7,
            hostile,
            drains: seed % 10 >= 6,
            is_colocated: matches!(seed % 11, 1..=4),
        };
        if matches!(seed % 11, 1..=3) {
            world.workers = world.workers.min(seed as usize % 11).min(2);
            world.plan.max_staleness = 0;
        }
        let plan = &mut world.plan;
        plan.scores_whole_rounds = seed % 7 < 3 && plan.max_resamples == 0 && !plan.episodes;
        world
    }
}

/// The tokens that a version samples for a prompt.
pub(super) fn tokens_of(version: Version, key: PromptKey) -> Vec<u32> {
    let mut hash = Sha256::default();
    hash.update(version.digest);
    hash.update(key);
    let hash = hash.finish();
    vec![u32::from(hash[0]), u32::from(hash[1])]
}

/// Returns the hash that identifies a sample's prompt. `before` holds the tokens generated so far
/// in the sample's episode.
pub(super) fn key_of(id: SampleId, before: &[u32]) -> PromptKey {
    let mut hash = Sha256::default();
    hash.update(id.group.to_wire().to_le_bytes());
    hash.update(id.index.to_le_bytes());
    before
        .iter()
        .for_each(|token| hash.update(token.to_le_bytes()));
    hash.finish()
}

/// The concurrent model calls that an episode makes after `turns` turns. The episode ends when
/// there are none. `before` holds the tokens generated so far.
pub(super) fn calls_of(id: SampleId, before: &[u32], turns: usize) -> Vec<SampleId> {
    let most = usize::from(key_of(id, &[])[0] % 4);
    let at_once = if turns < most {
        key_of(id, before)[1] % 3 + 1
    } else {
        0
    };
    (1..=at_once).map(|call| id.with_call(call)).collect()
}

/// Returns all tokens of a sample, assuming that the policy version doesn't change during sampling.
fn sampled(plan: &SchedulerPlan, version: Version, id: SampleId) -> Vec<u32> {
    if !plan.episodes {
        return tokens_of(version, key_of(id, &[]));
    }
    let (mut tokens, mut turns) = (Vec::new(), 0);
    loop {
        let calls = calls_of(id, &tokens, turns);
        if calls.is_empty() {
            return tokens;
        }
        let answers = calls
            .iter()
            .map(|call| tokens_of(version, key_of(*call, &tokens)));
        tokens = [tokens.clone(), answers.collect::<Vec<_>>().concat()].concat();
        turns += calls.len();
    }
}

pub(super) fn train(version: Version, batch: &[Vec<u32>], nonce: u64) -> Version {
    let mut hash = Sha256::default();
    hash.update(version.digest);
    hash.update(nonce.to_le_bytes());
    for tokens in batch {
        tokens
            .iter()
            .for_each(|token| hash.update(token.to_le_bytes()));
    }
    Version {
        step: version.step + 1,
        digest: hash.finish(),
    }
}

pub(super) fn first_version() -> Version {
    Version {
        step: 0,
        digest: [7; 32],
    }
}

/// The reward of a completion, chosen so that in some groups all rewards are equal.
pub(super) fn reward_of(tokens: &[u32]) -> f64 {
    f64::from(tokens.iter().sum::<u32>() % 3)
}

/// The versions that an on-policy run without faults produces.
pub(super) fn expected(plan: &SchedulerPlan) -> Vec<Version> {
    if !plan.fixed_policies.is_empty() {
        return plan.fixed_policies.clone();
    }
    let mut versions = vec![first_version()];
    for step in 1..=plan.steps {
        let version = versions[step as usize - 1];
        let round = RoundId::train(step);
        let group = |number: u32| -> Vec<Vec<u32>> {
            let group = round.group(number);
            (0..plan.samples_per_group)
                .map(|index| sampled(plan, version, SampleId { group, index }))
                .collect()
        };
        let lacks_spread = |group: &Vec<Vec<u32>>| {
            let mut rewards = group.iter().map(|tokens| reward_of(tokens));
            let first = rewards.next();
            rewards.all(|reward| Some(reward) == first)
        };
        let batch: Vec<Vec<u32>> = (0..plan.groups_of(step))
            .flat_map(|place| {
                let number = |n| place + n * plan.groups_per_step;
                let mut tries = (0..plan.max_resamples).map(|n| group(number(n)));
                let kept = tries.find(|group| !lacks_spread(group));
                kept.unwrap_or_else(|| group(number(plan.max_resamples)))
            })
            .collect();
        versions.push(train(version, &batch, 0));
    }
    versions
}

pub(super) fn probe(version: Version) -> Vec<f32> {
    version.digest[..3]
        .iter()
        .map(|byte| -f32::from(*byte))
        .collect()
}
