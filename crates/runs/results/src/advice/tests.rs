//! Tests the notes on made-up records. `tests/training/advice.rs` tests them on real runs.

use std::path::Path;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tina_config::RunConfig;
use tina_metrics::{Metric, Metrics, StepRecord};
use tina_proto::v1::{CommonAnswer, EvalRecord, LabelRecord, NoSignal, RewardRecord, RewardSpread};

use super::{history::MIN_STEPS, mode_collapse::few_answers, notes::*, trend::Curve};

fn config(sets: &[&str]) -> RunConfig {
    let text = "[run]\nname = \"t\"\n[model]\nsource = \"hf:a/b\"\n[data]\nsource = \"arithmetic:add1\"\n\
                    [learner]\nlr = 3e-4\n[[reward]]\nkind = \"numeric\"\n";
    let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
    RunConfig::parse(text, "test", Path::new("/"), &sets, |_, _| ()).unwrap()
}

/// Returns these metrics, and those that every step with scored completions has.
fn sampled<const N: usize>(values: [(Metric, f64); N]) -> Metrics {
    let mut metrics = Metrics::from([
        (Metric::RewardMean, 0.0),
        (Metric::RewardStd, 0.0),
        (Metric::RewardMin, 0.0),
        (Metric::RewardMax, 0.0),
        (Metric::UnscoredShare, 0.0),
        (Metric::TruncatedShare, 0.0),
        (Metric::GroupsWithoutSignal, 0.0),
    ]);
    metrics.extend(values);
    metrics
}

/// Creates a step with 8 prompts. `share` is the fraction of completions that give one of
/// `answers`, and `right` is the fraction of prompts for which those answers are correct.
fn step(answers: &str, share: f64, right: f64) -> StepRecord {
    let mut answers = answers.split('|').map(str::to_owned);
    StepRecord {
        step: 9,
        metrics: sampled([]),
        rewards: vec![RewardRecord::default()],
        common_answer: Some(CommonAnswer {
            answer: answers.next().unwrap(),
            others: answers.collect(),
            share,
            right,
            prompts: 8,
        }),
        ..Default::default()
    }
}

#[test]
fn differing_log_probs_are_blamed_on_staleness_only_if_samples_were_stale() {
    let note = |staleness_mean, sets: &[&str]| {
        let step = StepRecord {
            metrics: sampled([
                (Metric::LogprobDiffMean, 0.2),
                (Metric::StalenessMean, staleness_mean),
            ]),
            ..step("4", 0.1, 1.0)
        };
        let config = config(sets);
        notes(&vec![step; MIN_STEPS], &[], Some(&config)).concat()
    };
    let stale = "algorithm.max_staleness=2";
    let corrected = note(1.5, &[stale]);
    assert_eq!(corrected, "");
    let uncorrected = note(1.5, &[stale, "algorithm.importance=none"]);
    assert!(
        uncorrected.contains("algorithm.importance"),
        "{uncorrected}"
    );
    let fresh = note(0.0, &["algorithm.max_staleness=2"]);
    assert!(
        fresh.contains("tina doctor") && !fresh.contains("max_staleness"),
        "{fresh}"
    );
    assert!(note(0.0, &["lora.dropout=0.1"]).contains("lora.dropout"));
}

#[test]
fn a_failing_program_is_quoted_to_the_operator_only() {
    let config = config(&["reward=[{kind='python', path='r.py'}]"]);
    let step = StepRecord {
        no_signal: NoSignal::NotJudged,
        rewards: vec![RewardRecord {
            name: "python".to_owned(),
            not_judged: 8,
            unscored_reason: "OSError: /home/me/grader is down".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let steps = vec![step; MIN_STEPS];
    let text = |audience| notes_for(audience, &steps, &[], Some(&config)).concat();
    let own = text(Audience::Operator);
    assert!(
        own.contains("logs/reward-0.log. The reason: OSError"),
        "{own}"
    );
    assert!(!own.contains("tina data"), "{own}");
    assert!(!text(Audience::Public).contains("/home/me"));
}

#[test]
fn one_answer_to_everything_is_a_collapse() {
    let note_for = |steps: &[StepRecord]| few_answers(steps).map(|(answers, _)| answers.concat());
    let is_reported = |steps: &[StepRecord]| note_for(steps).is_some();
    assert_eq!(note_for(&[step("Billing", 0.98, 0.25)]).unwrap(), "Billing");
    assert!(is_reported(&[step("12", 0.95, 0.0)]));
    // "no" is correct for 7 of 8 prompts, so it takes four steps to see enough prompts for
    // which it is incorrect.
    let common = step("no", 1.0, 0.875);
    assert!(!is_reported(&vec![common.clone(); 3]));
    assert!(is_reported(&vec![common; 4]));
    // No collapse is reported if the model gives other answers to some of the prompts for which
    // "no" is incorrect.
    assert!(!is_reported(&vec![step("no", 0.92, 0.875); 9]));
    // No collapse is reported if the most common answer changed between steps, or is no longer
    // frequent.
    assert!(!is_reported(&[
        step("yes", 1.0, 0.5),
        step("no", 1.0, 0.75)
    ]));
    assert!(!is_reported(&[step("no", 1.0, 0.5), step("no", 0.6, 0.5)]));
    assert!(!is_reported(&[]));
    for (answer, words) in [
        ("", "95 % of all completions say nothing, regardless"),
        (&*"word ".repeat(30), "say \"word word"),
    ] {
        let note = notes(&[step(answer, 0.95, 0.0)], &[], None).concat();
        assert!(note.contains(words), "{note}");
    }
}

#[test]
fn a_few_answers_to_everything_are_a_collapse_where_others_are_asked_for() {
    let two = |right| step("Billing|Sales", 0.99, right);
    let three = |right| step("Billing|Sales|Tech", 1.0, right);
    let note_for = |steps: &[StepRecord]| notes(steps, &[], None).concat();
    let words = "99 % of all completions say \"Billing\" or \"Sales\", regardless of the \
            prompt";
    let note = note_for(&[two(0.5)]);
    assert!(note.starts_with(words), "{note}");
    // The collapse is still reported if the latest step has only one of the two answers, or has
    // no prompt for which they are incorrect.
    for newest in [step("sales", 0.99, 0.25), two(1.0)] {
        assert_eq!(note_for(&[two(0.5), newest]), note);
    }
    // One step has too few prompts to establish a collapse to three answers.
    assert_eq!(note_for(&[three(0.5)]), "");
    assert_ne!(note_for(&[three(0.5), three(0.5)]), "");
    // No collapse is reported if the repeated answers cover all or nearly all of the dataset's
    // labels.
    assert_eq!(note_for(&vec![two(1.0); 9]), "");
    assert_eq!(few_answers(&vec![three(0.95); 99]), None);
    // The collapse is reported even though "Sales" made up only half of the answers in the
    // previous step.
    let now = note_for(&[step("Sales", 0.5, 0.3), step("Sales", 0.99, 0.3)]);
    assert!(now.contains("say \"Sales\", regardless"), "{now}");
    // The collapse is no longer reported once the model gives other answers again.
    assert_eq!(note_for(&[two(0.5), three(0.9)]), "");
    assert_eq!(note_for(&[two(0.5), step("Sales", 0.5, 0.3)]), "");
}

#[test]
fn the_advice_on_a_collapse_is_what_was_not_tried_yet() {
    let steps = [step("Billing", 0.99, 0.25)];
    let labelled = EvalRecord {
        labels: vec![LabelRecord::default()],
        ..Default::default()
    };
    let config = config(&[]);
    let [with, without] = [vec![labelled], Vec::new()].map(|evals| {
        let notes = notes(&steps, &evals, Some(&config));
        assert_eq!(notes.len(), 1, "{notes:?}");
        notes[0].clone()
    });
    assert!(
        with.starts_with("99 % of all completions say \"Billing\", regardless of the prompt"),
        "{with}"
    );
    assert!(
        with.ends_with("--from runs/t@0 --set sft.steps=20"),
        "{with}"
    );
    assert!(
        without.ends_with("tina up runs/t/config.toml --from runs/t@8 --set learner.lr=1e-4"),
        "{without}"
    );
}

#[test]
fn a_task_is_solved_after_several_steps_of_high_accuracy() {
    let config = config(&[]);
    let step = |no_signal: NoSignal, right: f64| StepRecord {
        no_signal,
        metrics: sampled([
            (Metric::Accuracy, right),
            (Metric::GroupsAllCorrect, right * right),
            (Metric::GroupsAllWrong, (1.0 - right) * (1.0 - right)),
            (
                Metric::GroupsWithoutSignal,
                if no_signal == NoSignal::Unspecified {
                    0.7
                } else {
                    1.0
                },
            ),
        ]),
        rewards: vec![RewardRecord {
            name: "numeric".to_owned(),
            mean: right,
            ..Default::default()
        }],
        ..Default::default()
    };
    let (solved, half) = (
        step(NoSignal::Solved, 1.0),
        step(NoSignal::Unspecified, 0.53),
    );
    let note_for = |steps: &[StepRecord]| notes(steps, &[], Some(&config)).concat();
    assert_eq!(note_for(std::slice::from_ref(&solved)), "");
    assert!(note_for(&vec![solved.clone(); 3]).contains("there is little left"));
    let some = note_for(&vec![half; 3]);
    assert!(
        some.contains("28 % of groups were all correct, and 22 % all wrong. Raise"),
        "{some}"
    );

    let reason = |steps: &[StepRecord]| {
        no_signal_reason(steps, steps.len(), &[], &config)
            .unwrap()
            .0
    };
    let alike = step(NoSignal::Alike, 0.95);
    assert_eq!(
        reason(&[solved.clone(), solved.clone(), alike]),
        NoSignal::Solved
    );
    let wrong = step(NoSignal::Alike, 0.0);
    assert_eq!(reason(&[wrong.clone(), wrong, solved]), NoSignal::Alike);
}

#[test]
fn small_updates_are_reported_only_if_the_whole_run_cannot_move_the_policy() {
    let step = StepRecord {
        metrics: sampled([(Metric::PolicyChange, 0.002), (Metric::Lr, 3e-4)]),
        ..step("4", 0.1, 1.0)
    };
    let note =
        |step: &StepRecord, set| notes(&vec![step.clone(); 8], &[], Some(&config(&[set]))).concat();
    assert!(note(&step, "run.steps=30").ends_with("learner.lr=3e-3"));
    assert_eq!(note(&step, "run.steps=500"), "");
    assert_eq!(note(&step, "sft.steps=9"), "");
    let only_kl_penalty = StepRecord {
        no_signal: NoSignal::Alike,
        ..step
    };
    assert_eq!(note(&only_kl_penalty, "run.steps=30"), "");
}

/// Draws 500 steps of the paper's batch, 4 prompts with 6 completions. The prompts' pass rates differ
/// widely, and have the mean `accuracy(step)`.
fn paper_run(seed: u64, accuracy: impl Fn(u64) -> f64) -> Vec<StepRecord> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut steps = Vec::new();
    for step in 1..=500 {
        let means = [(); 4].map(|()| {
            let pass_rate = rng.random::<f64>().powf(1.0 / accuracy(step) - 1.0);
            (0..6)
                .map(|_| f64::from(rng.random_bool(pass_rate)))
                .sum::<f64>()
                / 6.0
        });
        let mean = means.iter().sum::<f64>() / 4.0;
        let variance = means.iter().map(|one| (one - mean).powi(2)).sum::<f64>() / 4.0;
        let spread = RewardSpread {
            lowest: 0.0,
            highest: f64::from(mean > 0.0),
            groups: 4,
            group_variance: variance.max(mean * (1.0 - mean) / 6.0),
        };
        let reward = RewardRecord {
            mean,
            spread: Some(spread),
            ..Default::default()
        };
        steps.push(StepRecord {
            step,
            rewards: vec![reward],
            ..Default::default()
        });
    }
    steps
}

/// Returns the step at which a fall is first reported, and the step that the fork goes back to.
fn first_alarm(steps: &[StepRecord]) -> Option<(usize, u64)> {
    (1..=steps.len())
        .find_map(|done| Some((done, Curve::from_reward(&steps[..done], "").fall()?.policy)))
}

#[test]
fn a_noisy_plateau_is_no_fall() {
    for seed in 0..30 {
        let accuracy = [0.1, 0.4, 0.8][seed as usize % 3];
        assert_eq!(first_alarm(&paper_run(seed, |_| accuracy)), None, "{seed}");
    }
}

/// SmolLM2-135M had these accuracies while a format reward displaced the verifier.
#[test]
fn a_rare_reward_that_stops_paying_has_fallen() {
    let mut steps = paper_run(0, |_| 1e-9);
    for (step, mean) in steps.iter_mut().zip([0.094, 0.156, 0.094, 0.0, 0.031]) {
        step.rewards[0].mean = mean;
        let spread = step.rewards[0].spread.as_mut().unwrap();
        spread.highest = f64::from(mean > 0.0);
        spread.group_variance = 3.0 * mean * mean;
    }
    assert_eq!(first_alarm(&steps), Some((15, 1)));
}

#[test]
fn a_late_collapse_and_a_slow_decline_are_found_despite_the_noise() {
    for seed in 0..5 {
        let collapse = paper_run(seed, |step| if step <= 300 { 0.5 } else { 0.02 });
        let (reported, fork) = first_alarm(&collapse).unwrap();
        assert!((301..=315).contains(&reported), "{seed}: {reported}");
        assert!((250..300).contains(&fork), "{seed}: {fork}");

        let decline = paper_run(seed, |step| 0.5 - 0.3 * step as f64 / 500.0);
        assert!(first_alarm(&decline).is_some(), "{seed}");
    }
}

/// Returns 100 steps, of which the last 60 have the given entropy and share of all-wrong groups.
fn stalling_run(entropy: f64, all_wrong: f64) -> Vec<StepRecord> {
    let record = |number| {
        let (entropy, all_wrong) = if number > 40 {
            (entropy, all_wrong)
        } else {
            (0.3, 0.4)
        };
        StepRecord {
            step: number,
            metrics: sampled([
                (Metric::Accuracy, 0.1),
                (Metric::GroupsAllWrong, all_wrong),
                (Metric::GroupsWithoutSignal, all_wrong),
                (Metric::Entropy, entropy),
            ]),
            ..step("4", 0.1, 1.0)
        }
    };
    (1..=100).map(record).collect()
}

#[test]
fn a_stall_is_blamed_on_the_policy_only_if_its_entropy_has_fallen() {
    let note = |entropy, all_wrong, sets| {
        notes(&stalling_run(entropy, all_wrong), &[], Some(&config(sets))).concat()
    };
    let collapse = note(0.03, 0.9, &[]);
    assert!(collapse.contains("from 0.30 to 0.03"), "{collapse}");

    let (_, settings) = collapse.split_once("@25 --set ").expect(&collapse);
    let settings = Vec::from_iter(settings.split(" --set "));
    assert!(config(&settings).explores());
    assert!(note(0.03, 0.9, &settings).contains("easier examples"));
    assert!(note(0.3, 0.9, &[]).contains("easier examples"));
    assert_eq!(note(0.03, 0.4, &[]), "");
}

/// Returns 16 steps whose reward goes from 0.2 to `last_reward` within four, and whose accuracy goes
/// from 0.1 to `last_accuracy`.
fn rising_run(last_reward: f64, last_accuracy: f64) -> Vec<StepRecord> {
    let mut steps = Vec::new();
    for step in 1..=16 {
        let (reward, accuracy) = if step <= 4 {
            (0.2, 0.1)
        } else {
            (last_reward, last_accuracy)
        };
        steps.push(StepRecord {
            step,
            metrics: sampled([
                (Metric::RewardMean, reward),
                (Metric::RewardStd, 0.3),
                (Metric::RewardMax, 1.0),
                (Metric::Accuracy, accuracy),
                (Metric::GroupsAllWrong, 0.5),
            ]),
            rewards: vec![RewardRecord::default()],
            ..Default::default()
        });
    }
    steps
}

/// `evals` has the step and the accuracy of each evaluation, whose interval reaches `margin` to either side.
fn flat_accuracy_note(steps: &[StepRecord], evals: &[(u64, f64)], margin: f64) -> Option<String> {
    let record = |&(step, accuracy): &(u64, f64)| EvalRecord {
        step,
        accuracy,
        accuracy_low: accuracy - margin,
        accuracy_high: accuracy + margin,
        ..Default::default()
    };
    let evals = Vec::from_iter(evals.iter().map(record));
    let config = config(&["reward=[{kind='numeric'}, {kind='format'}]"]);
    let mut notes = diagnose(Audience::Operator, steps, &evals, Some(&config)).into_iter();
    Some(notes.find(|note| note.cause == Cause::FlatAccuracy)?.text)
}

#[test]
fn a_reward_that_rises_without_held_out_accuracy_is_reported() {
    let rising = rising_run(0.65, 0.37);
    let text = flat_accuracy_note(&rising, &[(0, 0.37), (16, 0.37)], 0.12).unwrap();
    let facts =
        "The reward rose from 0.200 to 0.650, but held-out accuracy went from 37 % to 37 %.";
    assert!(text.starts_with(facts), "{text}");
    assert!(text.contains("only the other rewards"), "{text}");
    assert!(text.contains("50 % of groups were all wrong"), "{text}");

    let is_silent =
        |evals: &[(u64, f64)], margin| flat_accuracy_note(&rising, evals, margin).is_none();
    assert!(is_silent(&[(0, 0.37), (16, 0.5)], 0.12), "it has risen");
    assert!(is_silent(&[(0, 0.95), (16, 0.95)], 0.04), "it can't rise");
    assert!(is_silent(&[(0, 0.37), (16, 0.37)], 0.5), "too few examples");
    assert!(is_silent(&[(0, 0.37), (4, 0.37)], 0.12), "it is too old");
    assert!(is_silent(&[(0, 0.37)], 0.12), "it hasn't been measured");

    let within_noise = rising_run(0.3, 0.1);
    let flat = [(0, 0.37), (16, 0.37)];
    assert_eq!(flat_accuracy_note(&within_noise, &flat, 0.01), None);
}

#[test]
fn a_run_without_evaluations_is_judged_by_its_training_accuracy() {
    let text = flat_accuracy_note(&rising_run(0.65, 0.11), &[], 0.0).unwrap();
    assert!(text.contains("accuracy went from 10 % to 11 %"), "{text}");
    assert_eq!(flat_accuracy_note(&rising_run(0.65, 0.37), &[], 0.0), None);

    let mut graded = rising_run(0.65, 0.11);
    graded[15].reward_range.get_or_insert_default().graded = true;
    let text = flat_accuracy_note(&graded, &[], 0.0).unwrap();
    assert!(text.contains("partial credit"), "{text}");
}

/// Returns 20 steps, whose metrics depend on their number.
fn run_with(metrics: impl Fn(f64) -> Metrics) -> Vec<StepRecord> {
    let record = |number: u32| StepRecord {
        step: number.into(),
        metrics: metrics(number.into()),
        ..step("4", 0.1, 1.0)
    };
    (1..=20).map(record).collect()
}

/// Returns the note on a run whose held-out accuracy has fallen to 0, with all completions truncated.
fn regression_note(steps: &[StepRecord], sets: &[&str]) -> String {
    let evals = [(0, 0.8), (20, 0.0)].map(|(step, accuracy)| EvalRecord {
        step,
        accuracy,
        accuracy_low: accuracy - 0.1,
        accuracy_high: accuracy + 0.1,
        truncated_share: f64::from(step > 0),
        ..Default::default()
    });
    let notes = diagnose(Audience::Operator, steps, &evals, Some(&config(sets)));
    let mut notes = notes.into_iter();
    notes
        .find(|note| note.cause == Cause::Regression)
        .unwrap()
        .text
}

#[test]
fn a_decline_is_blamed_on_the_learning_rate_only_if_updates_were_large() {
    let note = |change| {
        regression_note(
            &run_with(|_| sampled([(Metric::PolicyChange, change)])),
            &[],
        )
    };
    let large = note(2.0);
    assert!(
        large.contains("by 2.0 nats") && large.ends_with("learner.lr=3e-5"),
        "{large}"
    );
    let usual = note(0.1);
    assert!(
        usual.contains("don't show why") && !usual.contains("too much"),
        "{usual}"
    );
    let small = note(0.001);
    assert!(
        small.contains("were small") && !small.contains("learner.lr"),
        "{small}"
    );
}

#[test]
fn a_decline_in_sft_is_explained_by_its_losses() {
    let note = |slope: f64, held_out_slope: f64| {
        let steps = run_with(|step| {
            Metrics::from([
                (Metric::Loss, 2.0 + slope * step),
                (Metric::HeldOutLoss, 2.0 + held_out_slope * step),
                (Metric::PolicyChange, 1.0),
            ])
        });
        regression_note(&steps, &["sft.steps=20"])
    };
    let fitted = note(-0.05, -0.05);
    assert!(
        fitted.contains("truncation rose from 0 % to 100 %"),
        "{fitted}"
    );
    assert!(
        fitted.contains("`tina data`") && !fitted.contains("sft.lr"),
        "{fitted}"
    );
    assert!(note(-0.05, 0.05).contains("overfitting"));
    assert!(note(1.0, 1.0).contains("--set sft.lr="));
}

#[test]
fn a_student_that_hardly_changes_needs_a_higher_rate_only_if_it_stays_far_from_its_teacher() {
    let config = config(&["teacher.source=hf:a/c", "reward.0.weight=0", "run.steps=20"]);
    let causes = |divergence: fn(f64) -> f64, grad_norm: f64| {
        let steps = run_with(|step| {
            sampled([
                (Metric::TeacherKl, divergence(step)),
                (Metric::GradNorm, grad_norm),
                (Metric::PolicyChange, 1e-4),
                (Metric::Lr, 3e-4),
            ])
        });
        let notes = diagnose(Audience::Operator, &steps, &[], Some(&config));
        Vec::from_iter(notes.iter().map(|note| note.cause))
    };
    assert_eq!(causes(|_| 0.5, 1.0), [Cause::LowLearningRate]);
    assert_eq!(causes(|_| 1e-4, 1.0), [Cause::TeacherLikeStudent]);
    assert_eq!(causes(|step| 0.5 / step, 1.0), []);
    assert_eq!(causes(|_| 0.5, 0.0), []);
}

#[test]
fn a_student_that_unlearns_to_stop_is_reported() {
    let config = config(&["teacher.source=hf:a/c", "reward.0.weight=0"]);
    let note = |truncated: fn(f64) -> f64| {
        let metrics = |step| {
            sampled([
                (Metric::TeacherKl, 1.0 / step),
                (Metric::TruncatedShare, truncated(step)),
            ])
        };
        notes(&run_with(metrics), &[], Some(&config)).concat()
    };
    assert!(note(|step| f64::from(step > 5.0)).contains("from 0 % to 100 %"));
    assert_eq!(note(|_| 1.0), "");
}

#[test]
fn a_first_gradient_that_is_not_finite_is_not_blamed_on_the_learning_rate() {
    let note = |skipped: f64| {
        let steps = run_with(|step| sampled([(Metric::Skipped, f64::from(step == skipped))]));
        notes(&steps, &[], Some(&config(&[]))).concat()
    };
    assert!(note(1.0).contains("tina doctor"));
    assert!(note(7.0).contains("learning rate"));
}
