use std::sync::Arc;

use tina_trainer::Progress;

use crate::{
    LearnerRun,
    batch::{Batch, Group, Staleness},
    error::LearnerError,
    replay::RecordedSettings,
    settings::TrainSettings,
    testing::{batch, config, settings, trainer},
};

/// Returns a batch of 40 tokens that the current policy has sampled.
fn sampled(run: &LearnerRun) -> Batch {
    batch(run.trainer.decoder(), run.trainer.adapter(), &run.version)
}

fn spoil(groups: &mut [Group], nats: f32) {
    for sample in groups.iter_mut().flat_map(|group| &mut group.samples) {
        for logprob in Arc::make_mut(&mut sample.sequences[0].logprobs) {
            *logprob -= nats;
        }
    }
}

fn with_staleness(mut batch: Batch, run: &LearnerRun) -> Batch {
    let staleness = run.version.step - batch.version.step;
    for sample in batch.groups.iter_mut().flat_map(|group| &mut group.samples) {
        sample.staleness = Staleness {
            sum: staleness * sample.token_count() as u64,
            max: staleness,
        };
    }
    batch.version = run.version.clone();
    batch
}

fn is_refused(run: &mut LearnerRun, batch: &Batch) -> bool {
    match run.step(batch, &Progress::default()) {
        Ok(_) => false,
        Err(LearnerError::WrongSampler(_)) => true,
        Err(error) => panic!("{error}"),
    }
}

/// One step moves this policy's log-probs by several nats.
fn fast_and_pipelined() -> TrainSettings {
    let mut settings = settings();
    settings.algorithm.max_staleness = 2;
    settings.schedule.peak_lr = 0.2;
    settings
}

#[test]
fn a_wrong_sampler_changes_nothing_and_the_error_says_how_to_go_on() {
    let mut run = trainer(settings());
    let mut wrong = sampled(&run);
    spoil(&mut wrong.groups, 1.0);

    let error = run
        .step(&wrong, &Progress::default())
        .unwrap_err()
        .to_string();
    // The difference counts at the batch's temperature of 0.8.
    for words in [
        "step 1: the sampler is wrong",
        "by 0.80 nats",
        "`--resume` samples the step again",
    ] {
        assert!(error.contains(words), "{error}");
    }
    assert_eq!(run.version, trainer(settings()).version);
    assert_eq!(run.trainer.updates(), 0);

    run.model.settings.train.learner.max_logprob_mismatch = 0.0;
    assert!(!is_refused(&mut run, &wrong));
}

#[test]
fn rounding_and_a_repeated_outlier_pass_but_one_wrong_worker_among_several_does_not() {
    let mut run = trainer(settings());
    let mut rounded = sampled(&run);
    spoil(&mut rounded.groups, 0.15);
    Arc::make_mut(&mut rounded.groups[0].samples[0].sequences[0].logprobs)[0] -= 30.0;
    let outlier = rounded.groups[0].samples[0].clone();
    rounded.groups[0].samples.extend(vec![outlier; 7]);
    assert!(!is_refused(&mut run, &rounded));

    let mut partly_wrong = sampled(&run);
    spoil(&mut partly_wrong.groups[..1], 2.0);
    assert!(is_refused(&mut run, &partly_wrong));
}

#[test]
fn staleness_explains_any_change_of_the_policy_and_nothing_else() {
    let mut run = trainer(fast_and_pipelined());
    let first = sampled(&run);
    for step in 1..=3 {
        let batch = with_staleness(first.clone(), &run);
        let metrics = run
            .step(&batch, &Progress::default())
            .unwrap()
            .metrics
            .unwrap();
        assert_eq!(metrics.logprob_diff_mean() > 1.0, step > 1, "{metrics:?}");
    }

    let mut run = trainer(fast_and_pipelined());
    run.step(&first, &Progress::default()).unwrap();
    let mut wrong = with_staleness(first, &run);
    spoil(&mut wrong.groups, 30.0);
    assert!(is_refused(&mut run, &wrong));
}

#[test]
fn a_sampler_that_keeps_an_old_adapter_in_synchronous_training_is_wrong() {
    let mut settings = fast_and_pipelined();
    settings.algorithm.max_staleness = 0;
    let mut run = trainer(settings);
    let mut old = sampled(&run);
    run.step(&old, &Progress::default()).unwrap();

    old.version = run.version.clone();
    assert!(is_refused(&mut run, &old));
}

#[test]
fn completions_from_before_a_restart_are_not_checked_without_their_adapter() {
    let mut run = trainer(fast_and_pipelined());
    let first = sampled(&run);
    run.step(&first, &Progress::default()).unwrap();

    run.sampler_check = super::SamplerCheck::new(&fast_and_pipelined());
    let stale = with_staleness(first, &run);
    assert!(!is_refused(&mut run, &stale));
}

#[test]
fn dropout_is_not_blamed_on_the_sampler() {
    let mut settings = fast_and_pipelined();
    settings.algorithm.max_staleness = 0;
    settings.lora.dropout = 0.9;
    let mut run = trainer(settings);
    run.step(&sampled(&run), &Progress::default()).unwrap();

    let result = run.step(&sampled(&run), &Progress::default()).unwrap();
    assert!(result.metrics.unwrap().logprob_diff_mean() > 1.0);
}

#[test]
fn a_wrong_sampler_is_found_even_if_the_update_never_uses_its_log_probs() {
    let mut run = trainer(settings());
    let mut without_signal = sampled(&run);
    spoil(&mut without_signal.groups, 2.0);
    let mut rescored = without_signal.clone();
    for sample in without_signal
        .groups
        .iter_mut()
        .flat_map(|group| &mut group.samples)
    {
        sample.reward = Some(0.0);
    }
    assert!(is_refused(&mut run, &without_signal));

    run.model.settings.train.algorithm.logprob_temperature = Some(1.0);
    assert!(is_refused(&mut run, &rescored));
    rescored = sampled(&run);
    assert!(!is_refused(&mut run, &rescored));
}

#[test]
fn a_recorded_step_is_replayed_whatever_its_sampler_did() {
    let mut run = trainer(settings());
    let mut wrong = sampled(&run);
    spoil(&mut wrong.groups, 2.0);
    let recorded = RecordedSettings::new(config());
    run.replay(&wrong, recorded, &Progress::default()).unwrap();
    assert_eq!(run.version.step, 1);
}

#[test]
fn adapters_are_kept_only_if_the_check_is_on_and_then_also_in_a_replay() {
    for (limit, kept) in [(0.2, 2), (0.0, 0)] {
        let mut settings = fast_and_pipelined();
        settings.learner.max_logprob_mismatch = limit;
        let mut run = trainer(settings);
        let mut config = config();
        config.algorithm.max_staleness = 2;
        let recorded = RecordedSettings::new(config);

        run.replay(&sampled(&run), recorded, &Progress::default())
            .unwrap();
        run.step(&sampled(&run), &Progress::default()).unwrap();
        assert_eq!(run.sampler_check.earlier.len(), kept);
    }
}
