//! Fuzzing entry points, which validate jobs and replies without a network.

use std::borrow::Cow;

use tina_model::{LoraConfig, LoraModule};
use tina_trainer::{
    Loss, SequenceLimits, TrainingSequence,
    loss::LossStats,
    ranks::{
        Computation, LossSettings, Node, NodeSum, Pass, PassGroup, PassOutcome, RankJob, RankReply,
    },
};

use super::messages::{SentAdapter, SentJob, SentWeights, decode, encode};

/// Builds a job of two micro-batches with two tokens each.
pub(super) fn two_passes() -> RankJob {
    let sequence = TrainingSequence {
        logprobs: [-0.5, -1.0].into(),
        ..TrainingSequence::new([1], [2, 3])
    };
    let group = PassGroup {
        shared: 1,
        sequences: vec![sequence],
    };
    let pass = Pass {
        groups: vec![group],
    };
    RankJob {
        computation: Computation::Gradient(LossSettings::new(Loss::PPO)),
        nodes: vec![Node { start: 0, end: 1 }, Node { start: 1, end: 2 }],
        passes: [(0, pass.clone()), (1, pass)].into(),
        all_passes: 2,
    }
}

/// Returns an example job, encoded as rank 0 would send it.
pub fn job() -> Vec<u8> {
    let lora = LoraConfig {
        rank: 1,
        alpha: 2.0,
        dropout: 0.0,
        rslora: false,
        target_modules: vec![LoraModule::Q],
    };
    encode(&SentJob {
        adapter: Some(SentAdapter::new(&lora, SentWeights::File(&[1; 16]))),
        job: Cow::Owned(two_passes()),
    })
}

/// Returns whether a rank would accept `bytes` as a valid job.
pub fn try_job(bytes: &[u8], limits: &SequenceLimits) -> bool {
    decode::<SentJob<'_>>(bytes).is_ok_and(|sent| sent.job.check(limits).is_ok())
}

/// Returns an encoded reply to [`job`]. Its gradient has 4 values.
pub fn answer() -> Vec<u8> {
    let outcome = PassOutcome {
        stats: LossStats {
            tokens: 2,
            ..LossStats::default()
        },
        logprobs: vec![-0.5, -1.0],
        ..PassOutcome::default()
    };
    let sum = NodeSum {
        node: Node { start: 1, end: 2 },
        outcomes: vec![outcome],
        gradient: vec![0.0; 4],
    };
    encode(&RankReply::Sum(sum))
}

/// Returns whether rank 0 would accept these bytes as a reply to [`job`].
pub fn try_answer(bytes: &[u8]) -> bool {
    match decode(bytes) {
        Ok(RankReply::Passed(_) | RankReply::LacksAdapter) => true,
        Ok(RankReply::Sum(sum)) => {
            let job = two_passes();
            let passes = job.passes.get(&sum.node.start).cloned();
            job.nodes.contains(&sum.node)
                && sum.values(passes.as_slice(), 4, &job.computation).is_ok()
        }
        Err(_) => false,
    }
}
