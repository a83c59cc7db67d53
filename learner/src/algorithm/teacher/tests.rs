//! Tests distillation on a tiny random model.

use tina_trainer::Progress;

use super::*;
use crate::testing::{batch, config, decoder, log_probs, nonzero_adapter, settings, trainer};

/// Builds a run whose teacher is the base model with `adapter`. All rewards in the batch are
/// equal, so the only learning signal comes from the teacher.
fn run_with_teacher(
    adapter: Option<Adapter>,
    weight: f64,
) -> (crate::LearnerRun, crate::batch::Batch) {
    let teacher = TeacherSettings {
        end_tokens: None,
        section: TeacherSection {
            weight,
            ..config().teacher
        },
        identity: TeacherIdentity::default(),
    };
    let mut train = settings();
    train.learner.weight_decay = 0.0;
    train.teacher = Some(teacher.clone());
    let mut run = trainer(train);
    run.model.teacher = Some(Arc::new(Teacher {
        backend: Backend::Local(LocalModel::Base {
            adapter: adapter.map(|adapter| for_ranks(adapter).unwrap()),
        }),
        settings: teacher,
        is_end_unchecked: AtomicBool::new(false),
    }));
    let mut batch = batch(&decoder(), run.trainer.adapter(), &run.version);
    for sample in batch.groups.iter_mut().flat_map(|group| &mut group.samples) {
        sample.reward = Some(1.0);
    }
    (run, batch)
}

#[test]
fn a_policy_that_is_its_own_teacher_learns_nothing() {
    let (mut run, batch) = run_with_teacher(None, 1.0);
    let before = run.trainer.adapter_file().unwrap();
    let result = run.step(&batch, &Progress::default()).unwrap();
    let metrics = result.metrics.unwrap();
    assert_eq!((metrics.grad_norm(), metrics.teacher_kl()), (0.0, 0.0));
    assert!(metrics.tokens_trained() > 0, "the teacher scored no tokens");
    assert_eq!(run.trainer.adapter_file().unwrap(), before);
}

#[test]
fn the_policy_comes_closer_to_its_teacher() {
    let teacher = nonzero_adapter(trainer(settings()).trainer.adapter());
    let (mut run, mut batch) = run_with_teacher(Some(teacher), 1.0);
    let mut step = || {
        let result = run.step(&batch, &Progress::default()).unwrap();
        // The same samples are trained on again, so they are one version older.
        for sample in batch.groups.iter_mut().flat_map(|group| &mut group.samples) {
            sample.staleness.max += 1;
        }
        result.metrics.unwrap().loss()
    };
    let first = step();
    assert!((0..5).all(|_| step() < first), "the loss doesn't fall");
}

#[test]
fn an_advantage_grows_by_the_weighted_difference_of_the_log_probs() {
    let teacher = nonzero_adapter(trainer(settings()).trainer.adapter());
    let (run, batch) = run_with_teacher(Some(teacher.clone()), 0.5);
    let mut sequences: Vec<TrainingSequence> = batch
        .samples()
        .flat_map(|sample| sample.sequences.clone())
        .collect();
    sequences[0].weight = 0.0.into();
    for sequence in &mut sequences {
        sequence.advantage = 0.25.into();
    }
    let given = sequences.clone();
    let own = run.model.teacher.clone().unwrap();
    own.add_distillation_advantages(&run.trainer, 0.5, &mut sequences)
        .unwrap();
    assert_eq!(sequences[0], given[0], "left out");
    for (sequence, given) in sequences.iter().zip(&given).skip(1) {
        let (prompt, tokens) = (&given.prompt, &given.tokens);
        let adapter = Some(&teacher);
        let expected = log_probs(&decoder(), adapter, prompt, tokens, &given.distribution);
        let expected = expected.iter().zip(given.logprobs.iter());
        let expected: Vec<f32> = expected
            .map(|(teacher, policy)| (0.25 + 0.5 * f64::from(teacher - policy)) as f32)
            .collect();
        assert_eq!(sequence.advantage, expected.into());
    }
}

#[test]
fn the_teacher_reads_its_own_system_message_in_place_of_the_policy_s() {
    let prompts = [vec![1, 2, 3], vec![1, 2, 3], vec![5, 2, 3]];
    let mut given = prompts.map(|prompt| TrainingSequence::new(prompt, vec![4]));
    let hinted: Arc<[u32]> = vec![1, 7, 8, 9, 3].into();
    for sequence in &mut given[..2] {
        sequence.teacher_prompt = Some(hinted.clone());
    }
    let read = teacher_inputs(&given);
    assert_eq!(*read[0].prompt, [1, 7, 8, 9, 3]);
    assert!(Arc::ptr_eq(&read[0].prompt, &read[1].prompt));
    assert_eq!(*read[2].prompt, [5, 2, 3]);
    assert_eq!(read[0].tokens, given[0].tokens);
}

fn run_with_top_k(
    adapter: Option<Adapter>,
    k: u32,
    beta: f64,
) -> (crate::LearnerRun, crate::batch::Batch) {
    let (mut run, batch) = run_with_teacher(adapter, 1.0);
    let settings = run.model.settings.train.teacher.as_mut().unwrap();
    settings.section.top_k = Some(k);
    settings.section.beta = Some(beta);
    (run, batch)
}

#[test]
fn a_policy_that_is_its_own_teacher_has_no_divergence() {
    for beta in [0.0, 0.5, 1.0] {
        let (mut run, batch) = run_with_top_k(None, 5, beta);
        let metrics = run
            .step(&batch, &Progress::default())
            .unwrap()
            .metrics
            .unwrap();
        assert_eq!((metrics.grad_norm(), metrics.teacher_kl()), (0.0, 0.0));
        assert!(metrics.tokens_trained() > 0);
    }
}

#[test]
fn the_divergence_grows_with_k_up_to_the_vocabulary_and_falls_with_training() {
    let teacher = nonzero_adapter(trainer(settings()).trainer.adapter());
    for beta in [0.0, 0.5, 1.0] {
        let divergences = |k: u32, steps: usize| {
            let (mut run, mut batch) = run_with_top_k(Some(teacher.clone()), k, beta);
            let step = |_| {
                let metrics = run
                    .step(&batch, &Progress::default())
                    .unwrap()
                    .metrics
                    .unwrap();
                for sample in batch.groups.iter_mut().flat_map(|group| &mut group.samples) {
                    sample.staleness.max += 1;
                }
                assert!((metrics.loss() - metrics.teacher_kl()).abs() < 1e-9);
                metrics.teacher_kl()
            };
            (0..steps).map(step).collect::<Vec<f64>>()
        };

        // Merging classes can only lower a divergence.
        let [one, some, all, more] = [1, 8, 48, 1000].map(|k| divergences(k, 1)[0]);
        assert!(0.0 < one && one < some && some < all, "{one} {some} {all}");
        assert_eq!(all, more);

        let trained = divergences(8, 4);
        assert!(
            trained[1..].iter().all(|later| *later < some),
            "{trained:?}"
        );
    }
}

#[test]
fn the_gradients_of_rewards_and_of_the_divergence_add_up() {
    let teacher = nonzero_adapter(trainer(settings()).trainer.adapter());
    let gradient = |advantage: f64, has_teacher: bool| {
        let (mut run, batch) = run_with_top_k(Some(teacher.clone()), 5, 1.0);
        let samples = batch.samples().flat_map(|sample| sample.sequences.clone());
        let mut sequences: Vec<TrainingSequence> = samples.collect();
        for sequence in &mut sequences {
            sequence.advantage = advantage.into();
            sequence.distribution.top_k = 10;
        }

        let mut loss = tina_trainer::Loss::CROSS_ENTROPY;
        if has_teacher {
            let own = run.model.teacher.clone().unwrap();
            let settings = run.model.settings.train.teacher.as_ref().unwrap();
            let added = own.add_top_k(&run.trainer, settings.top_k_loss().unwrap(), &mut sequences);
            loss.distillation = Some(added.unwrap().0);
        }
        run.trainer.forward_backward(&sequences, &loss).unwrap();
        run.trainer.gradients().unwrap().to_values().unwrap()
    };

    let (rewards, divergence) = (gradient(0.01, false), gradient(0.0, true));
    let largest = |values: &[f32]| values.iter().fold(0f32, |max, value| max.max(value.abs()));
    let smaller = largest(&rewards).min(largest(&divergence));
    let sums = rewards.iter().zip(&divergence).map(|(a, b)| a + b);
    let errors: Vec<f32> = sums.zip(gradient(0.01, true)).map(|(a, b)| a - b).collect();
    assert!(
        largest(&errors) < 1e-2 * smaller,
        "{} {smaller}",
        largest(&errors)
    );
}
