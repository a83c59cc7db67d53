//! Tests the trainer on a tiny random model.

use tina_model::{LoadOptions, LoraModule, MapWeights, ModelConfig};

use super::*;
use crate::AdamW;
use crate::PerToken;

const MODEL: &str = r#"{"model_type": "llama", "vocab_size": 40, "hidden_size": 64,
    "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "head_dim": 64,
    "num_key_value_heads": 1, "max_position_embeddings": 2048, "rms_norm_eps": 1e-5,
    "rope_theta": 10000.0, "hidden_act": "silu", "tie_word_embeddings": false}"#;

fn trainer() -> Trainer {
    let config = ModelConfig::from_hf_json(MODEL).unwrap();
    let weights = MapWeights::random(&config, 7).unwrap();
    let options = LoadOptions::for_training(tina_model::Device::Cpu);
    let decoder = Arc::new(Decoder::load(&config, &weights, &options).unwrap());
    let lora = LoraConfig {
        rank: 4,
        alpha: 32.0,
        dropout: 0.0,
        rslora: false,
        target_modules: LoraModule::ALL.to_vec(),
    };
    let adapter = Adapter::init(&lora, decoder.config(), 1).unwrap();
    Trainer::new(decoder, adapter, TrainerOptions::default()).unwrap()
}

/// Builds a sequence of `length` tokens that has `columns` explicit targets per token, as in top-k
/// distillation.
fn text(length: u32, columns: u32) -> TrainingSequence {
    let tokens: Vec<u32> = (0..length).map(|at| at * at % 40).collect();
    TrainingSequence {
        targets: Some((0..length * columns).map(|at| at * 7 % 40).collect()),
        ..TrainingSequence::new([], tokens)
    }
}

fn learn(trainer: &mut Trainer, sequences: &[TrainingSequence]) -> ForwardOutput {
    let output = trainer.forward_backward(sequences, &Loss::CROSS_ENTROPY);
    let output = output.unwrap();
    let adamw = AdamW {
        lr: 1e-2,
        ..AdamW::default()
    };
    assert!(trainer.step(&adamw).unwrap() > 0.0);
    output
}

#[test]
fn texts_trained_on_five_times_are_learned() {
    let mut trainer = trainer();
    let sequences = [text(20, 1), text(1100, 1), text(9, 3)];
    let mut losses = Vec::new();
    for _ in 0..5 {
        let output = learn(&mut trainer, &sequences);
        let counts = output.logprobs.iter().map(|own| own.len());
        assert_eq!(counts.collect::<Vec<_>>(), [20, 1100, 27]);
        losses.push(output.stats.loss);
    }
    assert!(losses.is_sorted_by(|a, b| a > b), "{losses:?}");
    assert_eq!(trainer.updates(), 5);
}

#[test]
fn a_completion_has_the_log_probs_that_it_has_as_a_text() {
    let trainer = trainer();
    let (prompt, tokens) = ([1, 2, 3], [4, 5, 6]);
    let completion = TrainingSequence::new(prompt, tokens);
    let text = TrainingSequence {
        targets: Some([2, 3, 4, 5, 6].into()),
        ..TrainingSequence::new([], [1, 2, 3, 4, 5])
    };
    let output = trainer.forward(&[completion, text], &Loss::CROSS_ENTROPY);
    let logprobs = output.unwrap().logprobs;
    assert_eq!(logprobs[0][..], logprobs[1][2..]);
}

#[test]
fn texts_with_a_shared_prefix_give_the_same_bits_in_fewer_rows() {
    let of = |own: &[u32]| {
        let tokens: Vec<u32> = (0..20).chain(own.iter().copied()).collect();
        let targets = tokens[1..].iter().copied().chain([0]).collect();
        TrainingSequence {
            targets: Some(targets),
            ..TrainingSequence::new([], tokens)
        }
    };
    let sequences = [of(&[5, 6]), of(&[7]), of(&[]), of(&[5, 9, 1]), text(30, 1)];
    let trainer = trainer();
    let together = trainer.forward(&sequences, &Loss::CROSS_ENTROPY).unwrap();
    // Four sequences share 20 tokens, and two of them also share the next token. The last sequence
    // shares only its first two tokens.
    assert_eq!(together.rows, 20 + 5 + 28);
    let alone = sequences.each_ref().map(|one| {
        let one = std::slice::from_ref(one);
        let output = trainer.forward(one, &Loss::CROSS_ENTROPY);
        output.unwrap().logprobs.remove(0)
    });
    assert_eq!(together.logprobs, alone);
}

#[test]
fn only_gradients_change_weights_and_a_failed_call_leaves_none() {
    let mut trainer = trainer();
    let before = trainer.adapter_file().unwrap();
    trainer
        .forward(&[text(9, 1)], &Loss::CROSS_ENTROPY)
        .unwrap();
    let unknown = TrainingSequence::new([1], [99; 9]);
    let infinite = TrainingSequence {
        advantage: (-1.0).into(),
        logprobs: [-1e30].into(),
        ..TrainingSequence::new([1], [2])
    };
    let misfit = TrainingSequence {
        weight: vec![1.0; 3].into(),
        ..TrainingSequence::new([1], [2, 3])
    };
    for (sequence, says) in [
        (unknown, "99"),
        (infinite, "no finite derivative"),
        (misfit, "sequences[1]: 3 weights for 2 tokens"),
        (TrainingSequence::new([], [2, 3]), "without a prompt"),
    ] {
        let failed = trainer.forward_backward(&[text(2000, 1), sequence], &Loss::PPO);
        let error = failed.unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
    assert_eq!(trainer.step(&AdamW::default()).unwrap(), 0.0);
    assert_eq!(
        (trainer.updates(), trainer.adapter_file().unwrap()),
        (0, before)
    );
}

#[test]
fn a_zero_weight_sequence_is_skipped_and_the_empty_update_still_counts() {
    let mut trainer = trainer();
    let mut left_out = TrainingSequence::new([1], [2, 3]);
    left_out.weight = PerToken::Same(0.0);
    let output = trainer.forward_backward(&[left_out], &Loss::PPO).unwrap();
    assert_eq!((output.rows, output.logprobs[0].len()), (0, 0));
    assert_eq!(trainer.step(&AdamW::default()).unwrap(), 0.0);
    assert_eq!(trainer.updates(), 1);
}

#[test]
fn a_loaded_trainer_resumes_bit_for_bit() {
    let mut whole = trainer();
    learn(&mut whole, &[text(12, 1)]);
    let (saved, snapshot) = (whole.save().unwrap(), whole.snapshot());
    let decoder = Arc::clone(whole.decoder());
    let mut loaded = Trainer::load(decoder, &saved, TrainerOptions::default()).unwrap();
    learn(&mut whole, &[text(12, 1)]);
    learn(&mut loaded, &[text(12, 1)]);
    assert_eq!(whole.save().unwrap(), loaded.save().unwrap());
    assert_ne!(whole.save().unwrap(), saved);
    whole.restore(snapshot);
    assert_eq!(whole.save().unwrap(), saved);
}

#[test]
fn masked_tokens_have_no_log_prob_and_no_gradient() {
    let tokens = [4, 5, 6, 7, 8];
    let trained = [true, true, false, false, true];
    let conversation = TrainingSequence {
        is_target: Some(trained.into()),
        ..TrainingSequence::new([1, 2], tokens)
    };
    let whole = TrainingSequence {
        weight: vec![1.0, 1.0, 0.0, 0.0, 1.0].into(),
        ..TrainingSequence::new([1, 2], tokens)
    };
    let mut steps = [conversation, whole].map(|sequence| {
        let mut trainer = trainer();
        let output = learn(&mut trainer, &[sequence]);
        let change = trainer.adapter().parameters()[1].clone();
        (
            output,
            change.flatten_all().unwrap().to_vec1::<f32>().unwrap(),
        )
    });
    let all = std::mem::take(&mut steps[1].0.logprobs);
    let expected = [0, 1, 4].map(|at| all[0][at]);
    assert_eq!(steps[0].0.logprobs[0][..], expected);
    assert_eq!(steps[0].0.stats, steps[1].0.stats);
    let pairs = steps[0].1.iter().zip(&steps[1].1);
    let difference = pairs.map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
    assert!(
        steps[0].1.iter().any(|value| *value != 0.0) && difference < 1e-4,
        "{difference}"
    );
}

#[test]
fn a_teacher_s_top_tokens_are_in_the_policy_s_vocabulary_even_if_its_own_is_padded() {
    let config = ModelConfig::from_hf_json(&MODEL.replace(": 40", ": 72")).unwrap();
    let weights = MapWeights::random(&config, 3).unwrap();
    let options = LoadOptions::for_sampling(tina_model::Device::Cpu);
    let teacher = FrozenModel::Other {
        decoder: &Decoder::load(&config, &weights, &options).unwrap(),
        adapter: None,
    };

    let sequences = [TrainingSequence::new([1, 2], [3, 4, 5])];
    let output = trainer().frozen_log_probs(teacher, Some(100), &sequences);
    let top_k = &output.unwrap().top_k[0];
    assert_eq!((top_k.k, top_k.positions()), (40, 3));
    assert!(top_k.tokens.iter().all(|token| *token < 40));

    let listed = top_k.logprobs_at(2)[..40].iter();
    assert!((listed.map(|logprob| logprob.exp()).sum::<f32>() - 1.0).abs() < 1e-5);
}
