//! Tests whole training steps on a tiny random model.

use std::{assert_matches, sync::Arc};

use candle_core::{Device, Tensor};
use tina_config::StageSchedule;
use tina_model::{Adapter, Decoder, Distribution};
use tina_trainer::{Trainer, TrainerOptions, loss::Aggregation};

use super::*;
use crate::{
    batch::{Group, ScoredSample, Staleness},
    checkpoint::CheckpointStore,
    settings::TrainSettings,
    testing::{
        batch, decoder, log_probs, make_gradient_infinite, model, nonzero_adapter, settings,
        trainer,
    },
};

/// Builds a batch that looks as if the current adapter of `trainer` had sampled it.
fn batch_for(trainer: &LearnerRun) -> Batch {
    let decoder = trainer.trainer.decoder();
    batch(decoder, trainer.trainer.adapter(), &trainer.version)
}

/// Returns the batch's training sequences, without a KL penalty in the reward.
fn sequences(batch: &Batch, settings: &TrainSettings) -> Vec<TrainingSequence> {
    let given = |group: &Group| group.samples.iter().map(|sample| sample.reward).collect();
    let rewards: Vec<Vec<Option<f64>>> = batch.groups.iter().map(given).collect();
    weighted_sequences(batch, settings, &advantages(&rewards, settings.advantage))
}

/// Returns the loss, the flattened gradient, and the number of computed token positions.
fn evaluate(
    decoder: &Arc<Decoder>,
    settings: &TrainSettings,
    adapter: &Adapter,
    batch: &Batch,
    dropout: Option<Dropout>,
) -> (f64, Vec<f32>, u64) {
    let options = TrainerOptions {
        dropout,
        ..model(settings.clone()).trainer_options()
    };
    let mut trainer = Trainer::new(decoder.clone(), adapter.clone(), options).unwrap();
    let sequences = sequences(batch, settings);
    let output = trainer
        .forward_backward(&sequences, &settings.loss)
        .unwrap();
    let values = trainer.gradients().unwrap().to_values().unwrap();
    let gradients = decoder.gradients_from_values(adapter, &values).unwrap();
    let tensors = gradients.into_tensors(adapter).unwrap().unwrap();
    let flat = tensors
        .iter()
        .flat_map(|g| g.flatten_all().unwrap().to_vec1::<f32>().unwrap());
    (output.stats.loss, flat.collect(), output.rows)
}

fn norm(values: &[f32]) -> f64 {
    values
        .iter()
        .map(|v| f64::from(*v).powi(2))
        .sum::<f64>()
        .sqrt()
}

fn distance(a: &[f32], b: &[f32]) -> f64 {
    assert_eq!(a.len(), b.len());
    norm(&a.iter().zip(b).map(|(a, b)| a - b).collect::<Vec<_>>())
}

/// Moves `adapter` by `step` along `direction`, which is flat and in the order of the parameters.
fn moved(adapter: &Adapter, direction: &[f32], step: f64) -> Adapter {
    let mut rest = direction;
    let tensors = adapter.parameters().into_iter().map(|t| {
        let (own, after) = rest.split_at(t.elem_count());
        rest = after;
        let by: Vec<f32> = own.iter().map(|d| (f64::from(*d) * step) as f32).collect();
        (&t + Tensor::from_vec(by, t.dims(), &Device::Cpu).unwrap()).unwrap()
    });
    let tensors = tensors.collect();
    adapter.with_parameters(tensors).unwrap()
}

#[test]
fn the_gradient_is_the_finite_difference_of_the_steps_loss() {
    let decoder = decoder();
    for aggregation in [
        Aggregation::SequenceMean,
        Aggregation::TokenMean,
        Aggregation::Constant,
    ] {
        let mut settings = settings();
        settings.aggregation = aggregation;
        settings.loss.kl.beta = 0.1;
        settings.learner.micro_batch_tokens = Some(20);
        let fresh = trainer(settings.clone());
        let sampler = nonzero_adapter(fresh.trainer.adapter());
        let batch = batch(&decoder, &sampler, &fresh.version);
        // Move slightly off-policy, so that the ratios differ from 1 but none is at a clip
        // boundary.
        let n: usize = sampler.parameters().iter().map(Tensor::elem_count).sum();
        let drift: Vec<f32> = (0..n).map(|i| ((i * 7) as f32).cos()).collect();
        let adapter = moved(&sampler, &drift, 2e-3);
        let loss = |direction: &[f32], step: f64| {
            let moved = moved(&adapter, direction, step);
            evaluate(&decoder, &settings, &moved, &batch, None).0
        };
        let (_, gradient, _) = evaluate(&decoder, &settings, &adapter, &batch, None);
        let size = norm(&gradient);
        assert!(size > 1e-3, "the test needs a non-zero gradient");

        // First check the derivative along the gradient, which involves every parameter.
        let along: Vec<f32> = gradient
            .iter()
            .map(|g| (f64::from(*g) / size) as f32)
            .collect();
        let h = 2e-3;
        let numeric = (loss(&along, h) - loss(&along, -h)) / (2.0 * h);
        assert!((numeric / size - 1.0).abs() < 0.01, "{numeric} != {size}");

        // Then check single parameters: the one with the largest gradient in every ninth tensor.
        let mut start = 0;
        for (index, tensor) in adapter.parameters().iter().enumerate() {
            let own = start..start + tensor.elem_count();
            start = own.end;
            if index % 9 != 0 {
                continue;
            }
            let steepest = own.max_by(|a, b| gradient[*a].abs().total_cmp(&gradient[*b].abs()));
            let at = steepest.unwrap();
            let mut single = vec![0.0; gradient.len()];
            single[at] = 1.0;
            let h = 1e-2;
            let numeric = (loss(&single, h) - loss(&single, -h)) / (2.0 * h);
            let exact = f64::from(gradient[at]);
            let close = (numeric - exact).abs() < 0.03 * exact.abs() + 2e-5;
            assert!(close, "parameter {index}: {numeric} != {exact}");
        }
    }
}

#[test]
fn micro_batches_of_any_budget_give_the_gradient_of_one_big_batch() {
    let decoder = decoder();
    let mut settings = settings();
    settings.loss.kl.beta = 0.05;
    let fresh = trainer(settings.clone());
    let adapter = nonzero_adapter(fresh.trainer.adapter());
    let batch = batch(&decoder, fresh.trainer.adapter(), &fresh.version);
    let (loss, gradient, rows) = evaluate(&decoder, &settings, &adapter, &batch, None);
    for budget in [1, 9, 16, 25, 40] {
        for memory in [None, Some(0)] {
            let mut cut = settings.clone();
            cut.learner.micro_batch_tokens = Some(budget);
            cut.memory = memory;
            let (cut_loss, cut_gradient, cut_rows) =
                evaluate(&decoder, &cut, &adapter, &batch, None);
            assert!(cut_rows >= rows);
            assert!((cut_loss - loss).abs() < 1e-9, "{cut_loss} != {loss}");
            let far = distance(&cut_gradient, &gradient) / norm(&gradient);
            assert!(far < 1e-6, "budget {budget}: {far}");
        }
    }
}

#[test]
fn a_step_makes_the_rewarded_completion_likelier_and_the_other_less() {
    let mut trainer = trainer(settings());
    let (prompt, good, bad) = ([1u32, 2, 3], [10u32, 11, 12], [20u32, 21]);
    let all = |trainer: &LearnerRun, tokens: &[u32]| {
        log_probs(
            trainer.trainer.decoder(),
            Some(trainer.trainer.adapter()),
            &prompt,
            tokens,
            &Distribution::FULL,
        )
    };
    let before = (all(&trainer, &good), all(&trainer, &bad));
    let sample = |index, tokens: &[u32], logprobs: &[f32], reward| ScoredSample {
        index,
        sequences: vec![TrainingSequence {
            logprobs: logprobs.into(),
            ..TrainingSequence::new(prompt, tokens)
        }],
        reward: Some(reward),
        truncated: false,
        staleness: Staleness::default(),
    };
    let group = Group {
        id: 1,
        entropy_coef: 0.0,
        samples: vec![
            sample(0, &good, &before.0, 1.0),
            sample(1, &bad, &before.1, 0.0),
        ],
    };
    let batch = Batch {
        version: trainer.version.clone(),
        groups: vec![group],
        held_out: Vec::new(),
        imitated: Vec::new(),
    };
    let result = trainer.step(&batch, &Progress::default()).unwrap();
    let after = (all(&trainer, &good), all(&trainer, &bad));
    assert!(after.0.iter().sum::<f32>() > before.0.iter().sum::<f32>() + 0.01);
    assert!(after.1.iter().sum::<f32>() < before.1.iter().sum::<f32>() - 0.01);
    assert_eq!(result.version.unwrap().step, 1);
}

#[test]
fn what_was_sampled_and_what_is_computed_agree_to_the_last_bit() {
    let mut trainer = trainer(settings());
    for _ in 0..2 {
        let batch = batch_for(&trainer);
        let result = trainer.step(&batch, &Progress::default()).unwrap();
        assert!(
            result.apart.is_empty(),
            "identical log-probs are not reported"
        );
        let metrics = result.metrics.unwrap();
        assert_eq!(
            (metrics.logprob_diff_max(), metrics.logprob_diff_mean()),
            (0.0, 0.0)
        );
        assert_eq!(
            (
                metrics.ratio_mean(),
                metrics.ratio_max(),
                metrics.clip_fraction()
            ),
            (1.0, 1.0, 0.0)
        );
        assert!(metrics.entropy() > 0.0 && metrics.grad_norm() > 0.0);
        assert_eq!(metrics.lr(), 1e-2);
    }
}

#[test]
fn a_run_that_was_cut_and_restored_ends_in_the_same_bytes() {
    use tina_config::OptimizerName::{AdamW, Muon};
    assert_ne!(adapter_after_cuts(AdamW), adapter_after_cuts(Muon));
}

/// Checks that a run which is restored after every step equals an uninterrupted one, and returns
/// its adapter.
fn adapter_after_cuts(optimizer: tina_config::OptimizerName) -> Arc<Vec<u8>> {
    let mut settings = settings();
    settings.learner.optimizer = optimizer;
    settings.algorithm.iterations = 2;
    settings.lora.dropout = 0.1;
    settings.loss.kl.beta = 0.02;
    settings.schedule.warmup_steps = 2;
    settings.schedule.schedule_steps = 6;
    let mut straight = trainer(settings.clone());
    let folder = tempfile::tempdir().unwrap();
    let store = CheckpointStore::new(folder.path(), "run");
    let mut cut = LearnerRun::open(model(settings.clone()), store.clone(), None).unwrap();
    let mut versions = Vec::new();
    for _ in 0..4 {
        let batch = batch_for(&straight);
        straight.step(&batch, &Progress::default()).unwrap();
        versions.push(straight.version.clone());

        let batch = batch_for(&cut);
        cut.step(&batch, &Progress::default()).unwrap();
        cut.save().unwrap();
        let (version, result) = (cut.version.clone(), cut.result.clone());
        drop(cut);
        cut = LearnerRun::open(model(settings.clone()), store.clone(), Some(&version)).unwrap();
        assert_eq!(cut.result, result);
    }
    assert_eq!(
        cut.trainer.adapter_file().unwrap(),
        straight.trainer.adapter_file().unwrap()
    );
    assert_eq!(cut.version, *versions.last().unwrap());
    assert_eq!(cut.history, [versions[2].clone()]);
    assert_eq!(cut.trainer.updates(), 8);
    cut.trainer.adapter_file().unwrap()
}

#[test]
fn held_out_examples_are_measured_after_the_step_and_not_trained_on() {
    let mut settings = settings();
    settings.stages.sft_steps = 2;
    let (mut plain, mut measured) = (trainer(settings.clone()), trainer(settings));
    let mut batch = batch_for(&plain);
    let held_out = batch.groups.split_off(1);
    let without = plain.step(&batch, &Progress::default()).unwrap();
    batch.held_out.clone_from(&held_out);
    let with = measured.step(&batch, &Progress::default()).unwrap();
    assert_eq!(with.version, without.version);
    assert_eq!(without.metrics.unwrap().held_out_loss, None);

    // The loss of the next step, on the same examples, is that of the same adapter.
    let next = Batch {
        version: plain.version.clone(),
        groups: held_out,
        held_out: Vec::new(),
        imitated: Vec::new(),
    };
    let expected = plain
        .step(&next, &Progress::default())
        .unwrap()
        .metrics
        .unwrap()
        .loss();
    let loss = with.metrics.unwrap().held_out_loss.unwrap();
    assert!((loss - expected).abs() < 1e-6, "{loss} and {expected}");
}

#[test]
fn an_rl_step_above_the_limit_on_the_policy_change_is_scaled_down_to_it() {
    let change_and_lr = |sft_steps, limit| {
        let mut settings = TrainSettings {
            stages: StageSchedule {
                sft_steps,
                ..StageSchedule::default()
            },
            ..settings()
        };
        settings.schedule.peak_lr = 1e-4;
        settings.learner.max_policy_change = limit;
        let mut run = trainer(settings);
        let before = run.probe().unwrap();
        let result = run.step(&batch_for(&run), &Progress::default()).unwrap();
        let pairs = before.iter().zip(&result.probe_logprobs);
        let sum: f64 = pairs.map(|(old, new)| f64::from((new - old).abs())).sum();
        (sum / before.len() as f64, result.metrics.unwrap().lr())
    };
    let (change, lr) = change_and_lr(0, None);
    assert_eq!(change_and_lr(0, Some(2.0 * change)), (change, lr));
    let (limited_change, limited_lr) = change_and_lr(0, Some(change / 4.0));
    assert!(
        (limited_change / change - 0.25).abs() < 0.02,
        "{limited_change} of {change}"
    );
    assert!((limited_lr / lr - 0.25).abs() < 1e-9);
    assert_eq!(change_and_lr(1, Some(1e-9)), change_and_lr(1, None));
}

#[test]
fn gradient_filtering_changes_sft_steps_and_no_others() {
    let version_after_step = |sft_steps, sft_gradient_filter| {
        let mut trainer = trainer(TrainSettings {
            stages: StageSchedule {
                sft_steps,
                ..StageSchedule::default()
            },
            sft_gradient_filter,
            ..settings()
        });
        let batch = batch_for(&trainer);
        trainer.step(&batch, &Progress::default()).unwrap().version
    };
    assert_ne!(version_after_step(1, 0.1), version_after_step(1, 0.0));
    assert_eq!(version_after_step(1, 0.1), version_after_step(1, 0.1));
    assert_eq!(version_after_step(0, 0.1), version_after_step(0, 0.0));
}

#[test]
fn sft_minimises_the_cross_entropy_of_its_examples() {
    let mut settings = settings();
    settings.stages.sft_steps = 1;
    // SFT runs either on the model's own correct completions, or on one reference answer per
    // prompt.
    for given in [false, true] {
        let mut trainer = trainer(settings.clone());
        let mut batch = batch_for(&trainer);
        for group in &mut batch.groups {
            group.samples[0].reward = None;
            if given {
                group.samples.swap_remove(0);
                group.samples.truncate(1);
            }
            for sequence in group.samples.iter_mut().flat_map(|own| &mut own.sequences) {
                // SFT must ignore the sampling temperature.
                sequence.distribution.temperature = 0.3;
                if given {
                    sequence.prompt = [&[3, 4, 5], &*sequence.prompt].concat().into();
                }
            }
        }
        let cross_entropy = |trainer: &LearnerRun| {
            let (decoder, adapter) = (trainer.trainer.decoder(), Some(trainer.trainer.adapter()));
            let examples = batch.samples().filter(|sample| sample.reward.is_some());
            let sequences = examples.flat_map(|sample| &sample.sequences);
            let logprobs: Vec<f32> = sequences
                .flat_map(|one| {
                    log_probs(
                        decoder,
                        adapter,
                        &one.prompt,
                        &one.tokens,
                        &Distribution::FULL,
                    )
                })
                .collect();
            -logprobs.iter().map(|p| f64::from(*p)).sum::<f64>() / logprobs.len() as f64
        };
        let before = cross_entropy(&trainer);
        let result = trainer.step(&batch, &Progress::default()).unwrap();
        let metrics = result.metrics.unwrap();
        assert!(
            (metrics.loss() - before).abs() < 1e-5,
            "{} != {before}",
            metrics.loss()
        );
        assert!(cross_entropy(&trainer) < before);
        assert!(result.apart.is_empty());
        let prompts: usize = batch
            .groups
            .iter()
            .map(|group| group.samples[0].sequences[0].prompt.len())
            .sum();
        let rest: usize = batch.samples().map(|sample| sample.token_count() - 1).sum();
        if given {
            assert!(
                (metrics.tokens_forwarded() as usize) < prompts + rest,
                "a shared prefix is computed once"
            );
        }
    }
}

#[test]
fn the_initial_adapter_depends_only_on_the_seed() {
    let first = trainer(settings()).version;
    assert_eq!(first, trainer(settings()).version);
    assert_ne!(
        first,
        trainer(TrainSettings {
            seed: 18,
            ..settings()
        })
        .version
    );
}

#[test]
fn a_group_without_signal_costs_no_pass_but_counts() {
    let decoder = decoder();
    let mut with = settings();
    let fresh = trainer(with.clone());
    let adapter = nonzero_adapter(fresh.trainer.adapter());
    let mut batch = batch(&decoder, &adapter, &fresh.version);
    batch.groups.truncate(2);
    let (_, _, rows_of_both) = evaluate(&decoder, &with, &adapter, &batch, None);
    batch.groups[1]
        .samples
        .iter_mut()
        .for_each(|sample| sample.reward = Some(1.0));
    let (_, skipped, rows) = evaluate(&decoder, &with, &adapter, &batch, None);
    assert!(rows < rows_of_both);

    // A negligible KL coefficient forces the group to be computed, without changing the gradient.
    with.loss.kl.beta = 1e-300;
    let (_, computed, rows) = evaluate(&decoder, &with, &adapter, &batch, None);
    assert_eq!(rows, 2 * rows_of_both);
    assert!(distance(&skipped, &computed) / norm(&computed) < 1e-6);

    // Without the second group in the denominator, the gradient is twice as large.
    with.loss.kl.beta = 0.0;
    batch.groups.truncate(1);
    let (_, alone, _) = evaluate(&decoder, &with, &adapter, &batch, None);
    assert!((norm(&alone) / norm(&skipped) - 2.0).abs() < 1e-5);
}

#[test]
fn the_base_is_computed_only_where_kl_has_a_weight_and_once_a_batch() {
    let mut rows = Vec::new();
    for (kl_beta, iterations) in [(0.0, 1), (0.04, 1), (0.04, 3)] {
        let mut settings = settings();
        settings.loss.kl.beta = kl_beta;
        settings.algorithm.iterations = iterations;
        let mut trainer = trainer(settings);
        let batch = batch_for(&trainer);
        let metrics = trainer
            .step(&batch, &Progress::default())
            .unwrap()
            .metrics
            .unwrap();
        // In the first iteration the adapter is fresh, so the policy equals the reference model.
        assert_eq!(metrics.kl() == 0.0, iterations == 1);
        rows.push(metrics.tokens_forwarded());
    }
    assert_eq!(rows[1], 2 * rows[0]);
    assert_eq!(rows[2], 4 * rows[0]);
}

#[test]
fn the_importance_correction_needs_no_forward_pass_of_its_own() {
    let cost = |importance, iterations| {
        let mut config = crate::testing::config();
        config.algorithm.importance = Some(importance);
        config.algorithm.iterations = iterations;
        let mut run = trainer(TrainSettings::new(config, vec![1, 2, 3, 4]));
        let operations = tina_model::OperationCounter::default();
        let batch = batch_for(&run);
        let result = operations.count(|| run.step(&batch, &Progress::default()));
        let metrics = result.unwrap().metrics.unwrap();
        [metrics.tokens_forwarded(), operations.total()]
    };
    for iterations in [1, 2] {
        assert_eq!(
            cost(tina_config::Importance::Token, iterations),
            cost(tina_config::Importance::None, iterations)
        );
    }
}

#[test]
fn masked_and_unscored_completions_are_as_if_they_were_not_there() {
    let decoder = decoder();
    let fresh = trainer(settings());
    let adapter = nonzero_adapter(fresh.trainer.adapter());
    let full = batch(&decoder, &adapter, &fresh.version);

    let mut unjudged = full.clone();
    let mut without = full.clone();
    for (a, b) in unjudged.groups.iter_mut().zip(&mut without.groups) {
        a.samples[2].reward = None;
        b.samples.remove(2);
    }
    let of = |settings: &TrainSettings, batch: &Batch| {
        evaluate(&decoder, settings, &adapter, batch, None)
    };
    let settings = settings();
    let (a, b) = (of(&settings, &unjudged), of(&settings, &without));
    assert_eq!(a.1, b.1);
    assert_eq!(a.2, b.2);

    // A masked truncated completion still counts in its group's statistics, but not in the loss.
    let mut truncated = full.clone();
    truncated
        .groups
        .iter_mut()
        .for_each(|group| group.samples[1].truncated = true);
    let mut masked = settings.clone();
    masked.algorithm.mask_truncated = true;
    assert_eq!(of(&settings, &truncated).1, of(&settings, &full).1);
    let computed = |batch: &Batch, settings: &TrainSettings| {
        let sequences = sequences(batch, settings);
        sequences
            .iter()
            .filter(|one| !one.has_zero_weight())
            .count()
    };
    assert_eq!(
        computed(&truncated, &masked),
        computed(&full, &settings) - 3
    );
}

#[test]
fn a_batch_without_any_signal_still_makes_a_step() {
    let mut trainer = trainer(settings());
    let mut batch = batch_for(&trainer);
    batch
        .groups
        .iter_mut()
        .flat_map(|g| &mut g.samples)
        .for_each(|s| s.reward = Some(0.5));
    let metrics = trainer
        .step(&batch, &Progress::default())
        .unwrap()
        .metrics
        .unwrap();
    assert_eq!(
        (
            metrics.grad_norm(),
            metrics.loss(),
            metrics.tokens_forwarded()
        ),
        (0.0, 0.0, 0)
    );
    assert_eq!((trainer.version.step, trainer.trainer.updates()), (1, 1));
}

#[test]
fn a_step_that_is_cancelled_changes_nothing() {
    let mut trainer = trainer(settings());
    let batch = batch_for(&trainer);
    let progress = Progress::default();
    progress.cancel();
    let before = trainer.version.clone();
    let error = trainer.step(&batch, &progress).unwrap_err();
    assert_matches!(error, LearnerError::Train(TrainError::Cancelled));
    assert_eq!(
        (trainer.version.clone(), trainer.trainer.updates()),
        (before, 0)
    );
    let progress = Progress::default();
    trainer.step(&batch, &progress).unwrap();
    let (done, total) = progress.done_of_total();
    assert!(done == total && total > 0);
}

#[test]
fn dropout_changes_the_gradient_independently_of_micro_batching() {
    let decoder = decoder();
    let settings = settings();
    let fresh = trainer(settings.clone());
    let adapter = nonzero_adapter(fresh.trainer.adapter());
    let batch = batch(&decoder, &adapter, &fresh.version);
    let dropout = Some(Dropout { p: 0.3, seed: 9 });
    let (_, plain, _) = evaluate(&decoder, &settings, &adapter, &batch, None);
    let (_, dropped, _) = evaluate(&decoder, &settings, &adapter, &batch, dropout);
    assert!(distance(&plain, &dropped) > 0.01 * norm(&plain));
    // With this budget, each group gets its own micro-batch.
    let mut cut = settings;
    cut.learner.micro_batch_tokens = Some(24);
    let (_, cut, _) = evaluate(&decoder, &cut, &adapter, &batch, dropout);
    assert!(distance(&cut, &dropped) < 1e-6 * norm(&dropped));
}

#[test]
fn a_divergence_in_the_reward_changes_advantages_and_adds_no_term() {
    let decoder = decoder();
    let mut with = settings();
    (with.loss.kl.beta, with.loss.kl.in_reward) = (0.3, true);
    let fresh = trainer(with.clone());
    let adapter = nonzero_adapter(fresh.trainer.adapter());
    let batch = batch(&decoder, &adapter, &fresh.version);
    let rewards = Rewards::new(&fresh.trainer, &batch, &with.loss.kl, None).unwrap();
    assert!(rewards.cost.rows > 0);
    let progress = &fresh.trainer.options.progress;
    assert_eq!(progress.done_of_total(), (12, 12));
    let mut penalised = batch.clone();
    let mut found = 0.0;
    // Recompute the penalty from the reference model's log-probs, one completion at a time.
    for (group, rewards) in penalised.groups.iter_mut().zip(&rewards.by_group) {
        for (sample, reward) in group.samples.iter_mut().zip(rewards) {
            let penalty = sample.reward.unwrap() - reward.unwrap();
            let sequence = &sample.sequences[0];
            let whole = [&sequence.prompt[..], &sequence.tokens].concat();
            let base = decoder
                .sequence_log_probs(&whole, None, &sequence.distribution)
                .unwrap();
            let base = &base[sequence.prompt.len() - 1..];
            let k3: f64 = base
                .iter()
                .zip(&*sequence.logprobs)
                .map(|(base, sampled)| {
                    let d = f64::from(*base) - f64::from(*sampled);
                    d.exp() - d - 1.0
                })
                .sum();
            assert!((penalty - 0.3 * k3).abs() < 1e-6, "{penalty} != {k3}");
            found += penalty;
            sample.reward = *reward;
        }
    }
    let tokens: usize = batch
        .samples()
        .map(|sample| sample.sequences[0].tokens.len())
        .sum();
    let mean = found / 0.3 / tokens as f64;

    let mut plain = trainer(settings());
    let mut own = trainer(with);
    for trainer in [&mut plain, &mut own] {
        let options = trainer.trainer.options.clone();
        trainer.trainer = Trainer::new(decoder.clone(), adapter.clone(), options).unwrap();
    }
    plain.step(&penalised, &Progress::default()).unwrap();
    let result = own.step(&batch, &Progress::default()).unwrap();
    assert_eq!(
        own.trainer.adapter_file().unwrap(),
        plain.trainer.adapter_file().unwrap()
    );
    // The KL metric is reported even though the loss has no KL term.
    let reported = result.metrics.unwrap().kl();
    assert!(
        mean > 0.0 && (reported - mean).abs() < 1e-12,
        "{reported} != {mean}"
    );
}

/// With several updates per step, clipping stays relative to the policy at the start of the step.
#[test]
fn corrected_steps_weigh_by_the_distance_from_the_sampler_at_their_start() {
    let decoder = decoder();
    let mut corrected = settings();
    corrected.loss.importance = Some(tina_trainer::loss::Importance {
        sequence: false,
        cap: 1.0,
        mode: tina_config::ImportanceMode::Truncate,
    });
    corrected.algorithm.iterations = 2;
    // The sampling adapter is no version of this run, which would otherwise end it.
    corrected.learner.max_logprob_mismatch = 0.0;
    let mut trainer = trainer(corrected);
    let sampler = nonzero_adapter(trainer.trainer.adapter());
    let batch = batch(&decoder, &sampler, &trainer.version);
    // The batch is off-policy, so some importance weights are truncated to 1 and others are below
    // it.
    let metrics = trainer
        .step(&batch, &Progress::default())
        .unwrap()
        .metrics
        .unwrap();
    assert!(
        (0.05..0.95).contains(&metrics.corrected_fraction()),
        "{metrics:?}"
    );
    assert!((0.0..1.0).contains(&metrics.effective_sample_share()));
}

#[test]
fn a_step_without_a_finite_gradient_leaves_the_adapter_and_the_third_in_a_row_ends_the_run() {
    let mut settings = settings();
    // Every step gets the first policy's samples, which would otherwise end the run.
    settings.learner.max_logprob_mismatch = 0.0;
    let mut trainer = trainer(settings);
    let sound = batch_for(&trainer);
    let broken = |trainer: &LearnerRun| {
        let mut batch = sound.clone();
        batch.version = trainer.version.clone();
        make_gradient_infinite(&mut batch.groups[0].samples[0]);
        batch
    };
    let before = trainer.version.clone();
    let metrics = trainer
        .step(&broken(&trainer), &Progress::default())
        .unwrap()
        .metrics
        .unwrap();
    assert!(metrics.skipped());
    assert!(metrics.loss.is_none() && metrics.grad_norm.is_none());
    assert_eq!(trainer.version.step, before.step + 1);
    assert_eq!(trainer.version.digest, before.digest);
    // A successful step resets the count of skipped steps.
    let mut good = sound.clone();
    good.version = trainer.version.clone();
    let metrics = trainer.step(&good, &Progress::default()).unwrap();
    assert!(!metrics.metrics.unwrap().skipped());
    assert_ne!(trainer.version.digest, before.digest);
    for _ in 0..2 {
        trainer
            .step(&broken(&trainer), &Progress::default())
            .unwrap();
    }
    let error = trainer
        .step(&broken(&trainer), &Progress::default())
        .unwrap_err();
    assert!(error.to_string().contains("in a row"), "{error}");
}

#[test]
fn logprob_mismatches_are_reported_token_by_token() {
    let mut trainer = trainer(settings());
    let mut batch = batch_for(&trainer);
    let (id, sample) = (batch.groups[1].id, &mut batch.groups[1].samples[1]);
    let logprobs = Arc::make_mut(&mut sample.sequences[0].logprobs);
    let (tokens, last) = (logprobs.len(), logprobs.len() - 1);
    logprobs[0] -= 0.25;
    logprobs[last] += 0.002;
    let index = sample.index;
    let logprob_mismatch = trainer.step(&batch, &Progress::default()).unwrap().apart;
    assert_eq!(logprob_mismatch.len(), 1, "{logprob_mismatch:?}");
    assert_eq!(
        (
            logprob_mismatch[0].group_id,
            logprob_mismatch[0].sample_index
        ),
        (id, index)
    );
    let values = logprob_mismatch[0].thousandths.as_chunks::<2>().0.iter();
    let mut expected = vec![0; tokens];
    (expected[0], expected[last]) = (250, -2);
    assert_eq!(
        values
            .map(|value| i16::from_le_bytes(*value))
            .collect::<Vec<_>>(),
        expected
    );
}

#[test]
fn rounding_in_the_sampler_changes_no_on_policy_update_and_clips_nothing() {
    let step = |rounding: f32, staleness: u64| {
        let mut settings = settings();
        settings.loss = tina_config::LossName::Gspo.into();
        settings.algorithm.iterations = 1;
        let mut run = trainer(settings);
        let mut batch = batch_for(&run);
        for sample in batch.groups.iter_mut().flat_map(|group| &mut group.samples) {
            sample.staleness = Staleness {
                sum: staleness,
                max: staleness,
            };
            for logprob in Arc::make_mut(&mut sample.sequences[0].logprobs) {
                *logprob -= rounding;
            }
        }
        let result = run.step(&batch, &Progress::default()).unwrap();
        (result.version, result.metrics.unwrap())
    };

    let (exact, _) = step(0.0, 0);
    let (rounded, metrics) = step(0.03, 0);
    assert_eq!(rounded, exact);
    assert_eq!(metrics.clip_fraction(), 0.0);
    assert!((metrics.logprob_diff_max() - 0.03).abs() < 1e-5);
    // The same difference in stale samples is a change of policy.
    assert!(step(0.03, 1).1.clip_fraction() > 0.3);
}
