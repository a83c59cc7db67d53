use std::{path::Path, sync::Arc};

use tina_proto::v1;
use tina_results::{RewardValue, outcome::is_correct};

use super::*;

/// A program's reward has any scale, and doesn't say what is correct.
fn config() -> RunConfig {
    config_with("kind = 'external', command = ['r']")
}

fn config_with(reward: &str) -> RunConfig {
    let text = format!(
        "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
         eval.reward = 'r'\n\
         reward = [{{name = 'r', {reward}}}, {{name = 'of another dataset', kind = 'external', command = ['o']}}]\n\
         algorithm = {{self_imitation = 0.5, entropy_bonus = 2}}"
    );
    RunConfig::parse(&text, "test", Path::new("/"), &[], |_, _| ()).unwrap()
}

/// Each completion is one token, which is its index, with a surprisal of `nats`.
fn group(reward: &str, scores: [f64; 4], nats: f32) -> Group {
    let mut group = Vec::new();
    for (index, score) in (0..).zip(scores) {
        let version = Some(v1::PolicyVersion::new(0, [0; 32]));
        let mut completion = Completion::new(v1::Completion {
            tokens: vec![index],
            logprobs: vec![-nats],
            finish_reason: v1::FinishReason::Stop.into(),
            versions: vec![v1::VersionSpan { start: 0, version }],
            ..Default::default()
        })
        .unwrap();
        completion.rewards = vec![RewardValue {
            name: reward.into(),
            value: Some(score),
            ..Default::default()
        }];
        if reward != "r" {
            completion.rewards.push(RewardValue {
                name: "r".into(),
                is_inapplicable: true,
                ..Default::default()
            });
        }
        // Another reward favours the later completions, whether they are correct or not.
        completion.reward = score + f64::from(index);
        (completion.is_scored, completion.correct) = (true, score >= 1.0);
        group.push(Arc::new(completion));
    }
    group
}

fn record(
    exploration: &Exploration,
    config: &RunConfig,
    step: u64,
    batch: &[Group],
) -> UpdateRecord {
    let mut record = UpdateRecord {
        groups: vec![v1::TrainingGroup::default(); batch.len()],
        ..Default::default()
    };
    exploration.apply(config, step, &mut record, batch);
    record
}

fn coefficients(batch: &[Group]) -> Vec<f64> {
    let groups = record(&Exploration::default(), &config(), 1, batch).groups;
    Vec::from_iter(
        groups
            .iter()
            .map(|group| (group.entropy_coef * 1e4).round() / 1e4),
    )
}

/// Trains one step on each of the `earlier` groups, and checks how often each token is then imitated.
#[track_caller]
fn assert_draws(earlier: &[[f64; 4]], present: f64, expected: [f64; 4]) {
    let (config, mut exploration) = (config(), Exploration::default());
    for (step, scores) in (1..).zip(earlier) {
        let batch = [group("r", *scores, 0.0)];
        let record = record(&exploration, &config, step, &batch);
        exploration.add_step(&config, step, &record, &batch);
    }

    let mut shares = [0.0; 4];
    let batch = [group("r", [present; 4], 0.0)];
    for step in 1000..3000 {
        for drawn in record(&exploration, &config, step, &batch).imitated {
            shares[drawn.completions[0].completion.as_ref().unwrap().tokens[0] as usize] +=
                1.0 / 2000.0;
        }
    }
    for (share, expected) in shares.iter().zip(expected) {
        assert!((share - expected).abs() <= 0.15 * expected, "{shares:?}");
    }
}

const SCALES: [(f64, f64); 3] = [(0.0, 1.0), (5.0, 14.0), (-3.0, -0.1)];
const RARE: [f64; 4] = [1.0, 0.0, 0.0, 0.0];

#[test]
fn the_bonus_goes_to_groups_that_fail_and_repeat_themselves() {
    for (low, high) in SCALES {
        let batch = [
            group("r", [low; 4], 0.0),
            group("r", [low; 4], 2f32.ln()),
            group("r", [low; 4], 250.0),
            group("r", [low, high, high, high], 0.0),
            group("r", [high; 4], 0.0),
            group("of another dataset", [0.0, 0.0, 100.0, 100.0], 0.0),
        ];
        assert_eq!(coefficients(&batch), [2.0, 1.0, 0.0, 0.5, 0.0, 1.0]);
    }
    assert_eq!(coefficients(&[group("r", [0.0; 4], 0.0)]), [2.0]);
    assert_eq!(coefficients(&[group("r", [1.0; 4], 0.0)]), [0.0]);
}

#[test]
fn successes_are_drawn_by_their_failures_per_success_on_any_scale() {
    for (low, high) in SCALES {
        let earlier = [
            [high, low, low, low],
            [high, high, low, low],
            [low; 4],
            [high; 4],
        ];
        assert_draws(&earlier.repeat(32), low, [0.75, 0.25, 0.0, 0.0]);
    }
}

#[test]
fn a_success_that_the_policy_has_outgrown_is_not_drawn() {
    let earlier = [RARE, [0.0, 0.4, 0.0, 0.0]].repeat(32);
    assert_draws(&earlier, 0.5, [1.0, 0.0, 0.0, 0.0]);
}

#[test]
fn a_small_buffer_gets_proportionally_fewer_draws() {
    for (successes, share) in [(16, 0.25), (32, 0.5), (64, 1.0)] {
        assert_draws(&vec![RARE; successes], 0.0, [share, 0.0, 0.0, 0.0]);
    }
}

#[test]
fn a_fork_with_a_larger_batch_draws_as_often_per_group() {
    let (config, mut exploration) = (config(), Exploration::default());
    for step in 1..=64 {
        let batch = [group("r", RARE, 0.0)];
        let record = record(&exploration, &config, step, &batch);
        exploration.add_step(&config, step, &record, &batch);
    }

    let batch = vec![group("r", [0.0; 4], 0.0); 100];
    assert_eq!(
        record(&exploration, &config, 65, &batch).imitated.len(),
        100
    );
}

#[test]
fn successes_that_do_not_recur_fade_and_expire() {
    let mut earlier = vec![RARE; 32];
    earlier.resize(12 * 32, [0.0; 4]);
    assert_draws(&earlier, 0.0, [0.25, 0.0, 0.0, 0.0]);

    earlier.resize(window_steps(&config()) as usize + 32, [0.0; 4]);
    assert_draws(&earlier, 0.0, [0.0; 4]);
}

/// Returns the entropy coefficient of a group that repeats itself, and the token that is imitated.
fn explore(config: &RunConfig, group: Group) -> (f64, Option<u32>) {
    let (mut exploration, batch) = (Exploration::default(), vec![group; 64]);
    let first = record(&exploration, config, 1, &batch);
    exploration.add_step(config, 1, &first, &batch);

    let imitated = record(&exploration, config, 2, &batch).imitated;
    let token = imitated
        .first()
        .map(|one| one.completions[0].completion.as_ref().unwrap().tokens[0]);
    (first.groups[0].entropy_coef, token)
}

fn group_with_acc(config: &RunConfig, scores: [f64; 4], accuracies: [Option<f64>; 4]) -> Group {
    let mut group = group("r", scores, 0.0);
    for (one, accuracy) in group.iter_mut().zip(accuracies) {
        let one = Arc::make_mut(one);
        one.rewards[0].metrics = Vec::from_iter(accuracy.map(|value| ("acc".into(), value)));
        one.correct = is_correct(&one.rewards[0], config.reward.first());
    }
    group
}

#[test]
fn groups_without_acc_go_by_correctness_if_others_of_their_reward_do() {
    let config = config_with("kind = 'python', path = 'r.py'");
    let malformed = group_with_acc(&config, [-1.0, 0.1, -1.0, -1.0], [None; 4]);
    let wrong = group_with_acc(&config, [0.1; 4], [Some(0.0); 4]);
    let mut batch = vec![malformed; 64];
    batch.insert(32, wrong);

    let mut exploration = Exploration::default();
    let first = record(&exploration, &config, 1, &batch);
    assert!(first.groups.iter().all(|group| group.entropy_coef == 2.0));
    exploration.add_step(&config, 1, &first, &batch);
    assert_eq!(record(&exploration, &config, 2, &batch[..32]).imitated, []);
}

#[test]
fn acc_decides_on_success_whatever_the_score() {
    let config = config_with("kind = 'python', path = 'r.py'");
    let with_acc =
        |scores, accuracies| explore(&config, group_with_acc(&config, scores, accuracies));
    let (wrong, correct) = (Some(0.0), Some(1.0));

    assert_eq!(with_acc([0.0, 0.1, 0.0, 2.0], [wrong; 4]), (2.0, None));
    assert_eq!(
        with_acc([-1.0, 0.1, -1.0, -1.0], [None, wrong, None, None]),
        (2.0, None)
    );
    assert_eq!(
        with_acc([0.9, 0.5, 0.0, 0.0], [wrong, correct, wrong, wrong]),
        (1.5, Some(1))
    );
    assert_eq!(with_acc([0.9, 0.5, 0.7, 0.5], [correct; 4]), (0.0, None));
    assert_eq!(with_acc([0.0, 0.1, 0.0, 0.0], [None; 4]), (1.5, Some(1)));
}

#[test]
fn passing_some_tests_is_no_success_but_a_high_task_metric_is() {
    let partly = || group("r", [0.0, 0.5, 0.0, 0.0], 0.0);
    let code = config_with("kind = 'code', partial = true");
    assert_eq!(explore(&code, partly()), (2.0, None));
    let metric = config_with("kind = 'metric', task = 'text'");
    assert_eq!(explore(&metric, partly()), (1.5, Some(1)));
}
