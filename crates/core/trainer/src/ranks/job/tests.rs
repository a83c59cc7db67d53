use tina_model::Distribution;

use super::*;
use crate::{
    Loss,
    loss::LossStats,
    ranks::{AdapterRole, LossSettings, PassGroup},
};

const LIMITS: SequenceLimits = SequenceLimits {
    vocab_size: 10,
    max_sequence_tokens: 8,
};

/// Builds three completions of two prompts. The first starts with a masked token from the
/// environment.
fn pass() -> Pass {
    let sequence = |prompt: &[u32], tokens: &[u32], start: &[f32]| TrainingSequence {
        logprobs: start.into(),
        advantage: 0.5.into(),
        weight: 0.25.into(),
        distribution: Distribution {
            temperature: 0.7,
            top_k: 5,
            ..Distribution::FULL
        },
        start_logprobs: Some(start.into()),
        ..TrainingSequence::new(prompt, tokens)
    };
    let episode = TrainingSequence {
        is_target: Some([false, true].into()),
        ..sequence(&[1, 2], &[3, 4], &[-1.0])
    };
    let group = |sequences: Vec<TrainingSequence>| PassGroup {
        shared: sequences[0].prompt.len(),
        sequences,
    };
    Pass {
        groups: vec![
            group(vec![episode, sequence(&[1, 2], &[5], &[-2.0])]),
            group(vec![sequence(&[2], &[6], &[-3.0])]),
        ],
    }
}

/// Builds a job with the last two of a gradient's three micro-batches.
fn job() -> RankJob {
    RankJob {
        computation: gradient_with_kl(),
        nodes: vec![Node { start: 1, end: 2 }, Node { start: 2, end: 3 }],
        passes: [(1, pass()), (2, pass())].into(),
        all_passes: 3,
    }
}

#[test]
fn an_invalid_job_is_rejected() {
    job().check(&LIMITS).unwrap();
    let refused = |spoil: fn(&mut RankJob)| {
        let mut job = job();
        spoil(&mut job);
        job.check(&LIMITS).unwrap_err().to_string()
    };
    assert!(refused(|job| job.all_passes = 0).contains("no micro-batches"));
    assert!(refused(|job| job.nodes[0].end = 3).contains("for 3 micro-batches"));
    assert!(refused(|job| job.nodes[0].start = 1 << 31).contains("for 3 micro-batches"));
    assert!(refused(|job| drop(job.passes.remove(&2))).contains("for 3 micro-batches"));
}

#[test]
fn settings_that_are_out_of_range_are_rejected() {
    let refused = |spoil: fn(&mut LossSettings)| {
        let mut settings = LossSettings::new(Loss::PPO);
        spoil(&mut settings);
        let mut job = job();
        job.computation = Computation::Gradient(settings);
        job.check(&LIMITS).unwrap_err().to_string()
    };
    assert!(refused(|settings| settings.dropout = 1.0).contains("dropout"));
    assert!(refused(|settings| settings.gradient_filter = f32::NAN).contains("gradient filter"));
    assert!(refused(|settings| settings.loss.kl.beta = -1.0).contains("out of range"));
    assert!(refused(|settings| settings.loss.clip.low = f64::NAN).contains("out of range"));
}

#[test]
fn an_invalid_micro_batch_is_rejected() {
    let refused = |spoil: fn(&mut TrainingSequence)| {
        let mut pass = pass();
        spoil(&mut pass.groups[0].sequences[1]);
        pass.check(&LIMITS).unwrap_err().to_string()
    };
    assert!(refused(|one| one.prompt = [1, 3].into()).contains("several prompts"));
    assert!(refused(|one| one.tokens = [10].into()).contains("vocabulary"));
    assert!(refused(|one| one.tokens = [1; 9].into()).contains("log-probs"));
    assert!(refused(|one| one.logprobs = [f32::NAN].into()).contains("NaN"));
    assert!(refused(|one| one.logprobs = [-1.0; 2].into()).contains("log-probs"));
    assert!(refused(|one| one.advantage = vec![1.0; 2].into()).contains("advantages"));
    assert!(refused(|one| one.targets = Some([1].into())).contains("explicit targets"));
    assert!(refused(|one| one.base_logprobs = Some([0.5].into())).contains("positive"));
    assert!(refused(|one| one.start_logprobs = Some([f32::NAN].into())).contains("NaN"));
    assert!(refused(|one| *one = TrainingSequence::new([1, 2], [1; 7])).contains("limit is 8"));
    assert!(refused(|one| one.start_logprobs = Some([-1.0; 2].into())).contains("start_logprobs"));
    let mut strange = pass();
    strange.groups[1].shared = usize::MAX;
    assert!(
        strange
            .check(&LIMITS)
            .unwrap_err()
            .to_string()
            .contains("prefix")
    );
    strange.groups[1].sequences.clear();
    assert!(
        strange
            .check(&LIMITS)
            .unwrap_err()
            .to_string()
            .contains("empty group")
    );
    strange.groups[0].sequences[0].distribution.temperature = f32::NAN;
    assert!(
        strange
            .check(&LIMITS)
            .unwrap_err()
            .to_string()
            .contains("temperature")
    );
}

fn outcome() -> PassOutcome {
    PassOutcome {
        stats: LossStats {
            tokens: 3,
            ..LossStats::default()
        },
        logprobs: vec![-0.5, f32::NEG_INFINITY, -1.0],
        base_logprobs: Some(vec![-4.0; 3]),
        ..PassOutcome::default()
    }
}

fn gradient_with_kl() -> Computation {
    let mut loss = Loss::PPO;
    loss.kl.beta = 0.1;
    Computation::Gradient(LossSettings::new(loss))
}

fn sum() -> NodeSum {
    NodeSum {
        node: Node { start: 1, end: 2 },
        outcomes: vec![outcome()],
        gradient: vec![1.5, -0.0, f32::NAN],
    }
}

#[test]
fn the_values_of_a_sum_arrive_to_the_bit() {
    let sum = sum();
    let values = sum.values(&[pass()], 3, &gradient_with_kl()).unwrap();
    let bits: Vec<u32> = values.iter().map(|value| value.to_bits()).collect();
    assert_eq!(bits, [1.5, -0.0, f32::NAN].map(f32::to_bits));
}

#[test]
fn a_gradient_sum_that_does_not_match_its_job_is_rejected() {
    let refused = |spoil: fn(&mut NodeSum)| {
        let mut sum = sum();
        spoil(&mut sum);
        sum.values(&[pass()], 3, &gradient_with_kl())
            .unwrap_err()
            .to_string()
    };
    assert!(refused(|sum| sum.gradient.truncate(2)).contains("8 bytes"));
    assert!(refused(|sum| sum.outcomes.clear()).contains("don't match"));
    assert!(refused(|sum| sum.outcomes[0].stats.tokens = 2).contains("don't match"));
    assert!(refused(|sum| sum.outcomes[0].logprobs[0] = f32::NAN).contains("don't match"));
    assert!(refused(|sum| sum.outcomes[0].base_logprobs = None).contains("don't match"));
}

#[test]
fn the_reply_to_a_forward_pass_has_only_log_probs() {
    let computation = Computation::LogProbs(Some(AdapterRole::Reference));
    let check = |spoil: fn(&mut NodeSum)| {
        let mut sum = NodeSum {
            gradient: Vec::new(),
            ..sum()
        };
        sum.outcomes[0].stats.tokens = 0;
        sum.outcomes[0].base_logprobs = None;
        spoil(&mut sum);
        sum.values(&[pass()], 0, &computation).map(<[f32]>::to_vec)
    };
    assert!(check(|_| {}).unwrap().is_empty());
    assert!(check(|sum| sum.gradient = vec![0.0]).is_err());
    assert!(check(|sum| sum.outcomes[0].logprobs.truncate(2)).is_err());
    assert!(check(|sum| sum.outcomes[0].logprobs[0] = 1.0).is_err());
    assert!(check(|sum| sum.outcomes[0] = outcome()).is_err());
}
