//! Draws histories of evaluations, and checks the promises of [`tina_results::measure`] on the records
//! that are built from their completions.

use std::{path::Path, time::Duration};

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use tina_base::Version;
use tina_results::{
    Completion, Group,
    advice::notes::notes,
    measure::Measure,
    statistics::Verdict,
    summary::{best_step, has_stopped_improving},
};

use super::{
    step::{reward_records, tests::scored},
    *,
};

const HISTORIES: u64 = 40;
const EVALUATIONS: usize = 6;
const BINARY: [f64; 2] = [0.0, 1.0];
/// Sums of tenths depend on their order, so ties aren't exact.
const GRADED: [f64; 6] = [-0.7, 0.0, 0.1, 0.2, 0.3, 1.0];
/// Each is a factor and a shift.
const TRANSFORMS: [(f64, f64); 4] = [(1.0, -5.0), (12.0, 1.0), (1e-7, 0.0), (0.3, 1000.0)];

/// The reward of each completion of each example. An unscored completion has none.
type Rewards = Vec<Vec<Option<f64>>>;

fn config() -> RunConfig {
    let text = "run.name = 't'\nmodel.source = 'm'\ndata.source = 'p.jsonl'\n\
                eval = {every = 1, patience = 2}\nreward = [{kind = 'python', name = 'r', path = 'r.py'}]";
    RunConfig::parse(text, "t", Path::new("/"), &[], |_, _| ()).unwrap()
}

/// Draws evaluations of the same examples. Many are an earlier one with a small change, as in training,
/// and some have only rewards of 0 and 1.
fn draw_history(rng: &mut ChaCha8Rng, values: &[f64]) -> Vec<Rewards> {
    let (examples, samples) = (rng.random_range(1..=6), rng.random_range(1..=3));
    let unscored_share = *[0.0, 0.0, 0.2, 0.7].choose(rng).unwrap();
    let draw = |rng: &mut ChaCha8Rng, values: &[f64]| {
        let value = *values.choose(rng).unwrap();
        (!rng.random_bool(unscored_share)).then_some(value)
    };

    let mut history: Vec<Rewards> = Vec::new();
    while history.len() < EVALUATIONS {
        let earlier = history.choose(rng).cloned();
        let mut next = earlier.unwrap_or_else(|| vec![vec![None; samples]; examples]);
        let kind = if history.is_empty() {
            0
        } else {
            rng.random_range(0..4)
        };
        match kind {
            0 => {
                let values = *[values, values, &BINARY, &[1.0]].choose(rng).unwrap();
                next.iter_mut()
                    .flatten()
                    .for_each(|one| *one = draw(rng, values));
            }
            1 => next.reverse(),
            _ => next[rng.random_range(0..examples)][0] = draw(rng, values),
        }
        history.push(next);
    }
    history
}

fn groups(rewards: &Rewards) -> Vec<Group> {
    let completion = |reward: &Option<f64>| {
        scored(
            reward.unwrap_or(0.0),
            reward.is_some(),
            2,
            v1::FinishReason::Stop,
        )
    };
    rewards
        .iter()
        .map(|own| own.iter().map(completion).collect())
        .collect()
}

/// Builds the records as a run does, and returns them as they were after each evaluation.
fn record(history: &[Rewards], steps: &[StepRecord]) -> Vec<Vec<v1::EvalRecord>> {
    let config = config();
    let mut evals = Vec::new();
    let mut stages = Vec::new();
    for (step, rewards) in (0..).zip(history) {
        let done = EvalDone {
            version: Version {
                step,
                digest: [0; 32],
            },
            seconds: Duration::ZERO,
            groups: groups(rewards),
            tokens: 0,
        };
        add_evaluation(
            &mut evals,
            eval_record(&done, &[], &config, tina_reply::ReplyFormat::unknown()),
            steps,
            &config,
        );
        stages.push(evals.clone());
    }
    stages
}

fn outcomes(rewards: &Rewards, config: &RunConfig) -> Vec<Vec<Outcome>> {
    let outcome = |one: &Arc<Completion>| Outcome::from_completion(one, Some(config));
    groups(rewards)
        .iter()
        .map(|group| group.iter().map(outcome).collect())
        .collect()
}

/// Whether a completion of `one` has a higher reward, none has a lower one, and the same are unscored.
fn dominates(one: &Rewards, other: &Rewards) -> bool {
    let mut pairs = one.iter().flatten().zip(other.iter().flatten());
    one != other && pairs.all(|(own, theirs)| own.is_some() == theirs.is_some() && own >= theirs)
}

#[test]
fn an_evaluation_that_is_better_somewhere_and_worse_nowhere_never_loses() {
    let config = config();
    let mut dominated = 0;
    for seed in 0..2 * HISTORIES {
        let values = if seed % 2 == 0 { &GRADED[..] } else { &BINARY };
        let history = draw_history(&mut ChaCha8Rng::seed_from_u64(seed), values);
        for evals in record(&history, &[]) {
            let (last, earlier) = history[..evals.len()].split_last().unwrap();
            if let Some(best) = best_step(&evals) {
                let mut trained = history[1..evals.len()].iter();
                let winner = &history[best as usize];
                assert!(
                    !trained.any(|other| dominates(other, winner)),
                    "seed {seed}"
                );
            }
            dominated += earlier.iter().filter(|one| dominates(one, last)).count();

            let is_progress = !earlier.is_empty() && earlier.iter().all(|one| dominates(last, one));
            let is_perfect =
                !Measure::for_run(&evals).is_graded() && evals[earlier.len()].accuracy == 1.0;
            if is_progress && !is_perfect {
                assert!(!has_stopped_improving(&evals, &config), "seed {seed}");
            }
        }
    }
    assert!(dominated > 50, "{dominated}");
}

/// What a run has decided after one of its evaluations.
#[derive(Debug, PartialEq)]
struct Choices {
    best: Option<u64>,
    stops: bool,
    reports_regression: bool,
    /// The result of the paired comparison with the first evaluation.
    verdict: Verdict,
}

/// `trained` has the rewards of a training step.
fn choices(history: &[Rewards], trained: &Rewards) -> Vec<Choices> {
    let config = config();
    let steps = [StepRecord {
        step: 1,
        rewards: reward_records(&groups(trained)),
        ..Default::default()
    }];
    let first = outcomes(&history[0], &config);

    let mut all = Vec::new();
    for (evals, rewards) in record(history, &steps).iter().zip(history) {
        let measure = Measure::for_run(evals);
        let difference = measure.reward_difference(&outcomes(rewards, &config), &first);
        all.push(Choices {
            best: best_step(evals),
            stops: has_stopped_improving(evals, &config),
            reports_regression: notes(&steps, evals, Some(&config))
                .concat()
                .contains(" fell from "),
            verdict: Verdict::from_difference(difference.unwrap()),
        });
    }
    all
}

#[test]
fn shifting_or_scaling_a_graded_reward_changes_no_choice() {
    let trained = vec![GRADED.map(Some).to_vec()];
    let mut seen = Vec::new();
    for seed in 0..HISTORIES {
        let history = draw_history(&mut ChaCha8Rng::seed_from_u64(seed), &GRADED);
        let expected = choices(&history, &trained);
        for (factor, shift) in TRANSFORMS {
            let transform = |rewards: &Rewards| {
                let mut rewards = rewards.clone();
                let values = rewards.iter_mut().flatten().flatten();
                values.for_each(|value| *value = factor * *value + shift);
                rewards
            };
            let other: Vec<Rewards> = history.iter().map(transform).collect();
            let found = choices(&other, &transform(&trained));
            assert_eq!(found, expected, "seed {seed}, {factor} r + {shift}");
        }
        seen.extend(expected);
    }

    assert!(seen.iter().any(|one| one.stops));
    assert!(seen.iter().any(|one| one.reports_regression));
    assert!(
        seen.iter()
            .any(|one| one.verdict != Verdict::NotSignificant)
    );
}

#[test]
fn making_a_negative_reward_fail_gains_nothing() {
    let evaluation = |rewards: [Option<f64>; 2]| rewards.map(|reward| vec![reward]).to_vec();
    let history = [
        [Some(-9.0), Some(-9.0)],
        [Some(-1.0), Some(-9.0)],
        [Some(-1.0), None],
        [None, None],
    ];
    let evals = record(&history.map(evaluation), &[]).pop().unwrap();
    assert_eq!(best_step(&evals), Some(1));
    assert_eq!(evals[2].reward.unwrap().mean, -5.0);
}

#[test]
fn less_of_a_penalty_is_better() {
    let mut config = config();
    config.reward[0].weight = -2.0;
    let penalties = outcomes(&vec![vec![Some(0.0), Some(1.0)]], &config).concat();
    let measure = Measure::from_outcomes(&penalties);
    assert_eq!(measure.score(&penalties), -0.5);
    assert!(!measure.has_accuracy());
}
