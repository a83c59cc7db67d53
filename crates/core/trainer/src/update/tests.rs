//! Compares the optimizer step on a GPU with that on the host.

use tina_gpu_emulator::{copied_to_host, fail_allocation, with_gpu};
use tina_model::{Decoder, Device, DeviceName, Distribution, LoadOptions, MapWeights};

use super::*;
use crate::{Loss, Trainer, TrainerOptions, TrainingSequence};

const ADAMW: AdamW = AdamW {
    lr: 1e-2,
    beta1: 0.9,
    beta2: 0.95,
    eps: 1e-8,
    weight_decay: 0.1,
    max_grad_norm: 1.0,
};

/// Phi-3 fuses its projections, so that several modules share one A.
fn decoder(model_type: &str) -> Decoder {
    let json = serde_json::json!({
        "model_type": model_type, "vocab_size": 48, "hidden_size": 128, "intermediate_size": 192,
        "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 1,
        "max_position_embeddings": 64, "rms_norm_eps": 1e-6, "hidden_act": "silu",
        "tie_word_embeddings": true,
    });
    let config = ModelConfig::from_hf_json(&json.to_string()).unwrap();
    let options = LoadOptions::for_training(Device::open(DeviceName::Cuda(0)).unwrap());
    Decoder::load(&config, &MapWeights::random(&config, 5).unwrap(), &options).unwrap()
}

/// The values span many magnitudes, and include zeros.
fn gradients(decoder: &Decoder, adapter: &Adapter, scale: f32) -> Gradients {
    let value = |index: u64| scale * (index as f32).sin().powi(9) * (index % 5) as f32;
    let values: Vec<f32> = (0..adapter.gradient_count()).map(value).collect();
    decoder.gradients_from_values(adapter, &values).unwrap()
}

fn start(decoder: &Decoder, rank: usize) -> Updated {
    let adapter = Adapter::random(rank, decoder.config(), 3).unwrap();
    Updated {
        moments: StoredMoments::Host(Moments::new(&adapter.parameters()).unwrap()),
        adapter,
        norm: 0.0,
    }
}

impl Updated {
    fn next(&self) -> Update<'_> {
        Update {
            optimizer: Optimizer::AdamW(ADAMW),
            offload: false,
            adapter: &self.adapter,
            moments: &self.moments,
        }
    }

    fn step(&self, decoder: &Decoder, scale: f32) -> Self {
        let gradients = gradients(decoder, &self.adapter, scale);
        self.next().apply(gradients, decoder.config()).unwrap()
    }

    fn step_on_host(&self, decoder: &Decoder, scale: f32) -> Self {
        let gradients = gradients(decoder, &self.adapter, scale);
        self.next().on_host(gradients, None).unwrap()
    }

    fn is_on_gpu(&self) -> bool {
        matches!(self.moments, StoredMoments::Gpu { .. })
    }

    fn assert_equals(&self, other: &Self) {
        let files = |state: &Self| {
            let names = state.adapter.parameter_names();
            let moments = state.moments.to_host().unwrap().to_safetensors(&names);
            (state.adapter.to_safetensors().unwrap(), moments.unwrap())
        };
        assert!(files(self) == files(other));
        assert_eq!(self.moments.updates(), other.moments.updates());
        assert!((self.norm / other.norm - 1.0).abs() < 1e-12);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn adamw_has_the_bits_of_the_host_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        for (model_type, rank) in [("llama", 8), ("phi3", 5)] {
            let decoder = decoder(model_type);
            let (mut gpu, mut host) = (start(&decoder, rank), start(&decoder, rank));
            // Only the second gradient is clipped.
            for scale in [1e-3, 2.0, 1e-4] {
                (gpu, host) = (
                    gpu.step(&decoder, scale),
                    host.step_on_host(&decoder, scale),
                );
                assert!(gpu.is_on_gpu() && !host.is_on_gpu());
                gpu.assert_equals(&host);
            }

            let log_probs = |state: &Updated| {
                let adapter = Some(&state.adapter);
                decoder.sequence_log_probs(&[1, 2, 3, 4], adapter, &Distribution::FULL)
            };
            assert_eq!(log_probs(&gpu).unwrap(), log_probs(&host).unwrap());
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_step_may_be_repeated_or_follow_changed_weights_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let decoder = decoder("llama");
        let first = start(&decoder, 4).step(&decoder, 1.0);
        first
            .step(&decoder, 0.5)
            .assert_equals(&first.step(&decoder, 0.5));

        let changed = Updated {
            adapter: Adapter::random(4, decoder.config(), 9).unwrap(),
            ..first
        };
        let expected = changed.step_on_host(&decoder, 0.5);
        changed.step(&decoder, 0.5).assert_equals(&expected);

        let infinite = gradients(&decoder, &changed.adapter, f32::INFINITY);
        let refused = changed.next().apply(infinite, decoder.config());
        assert!(matches!(refused, Err(TrainError::InfiniteGradient { .. })));
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn only_the_new_weights_leave_the_gpu() -> Result<(), String> {
    with_gpu(|| {
        let decoder = decoder("llama");
        let first = start(&decoder, 4).step(&decoder, 1.0);
        let before = copied_to_host().unwrap();
        first.step(&decoder, 1.0);
        let sums_of_squares = 16 * 4;
        assert_eq!(
            copied_to_host().unwrap() - before,
            4 * first.adapter.parameter_count() + sums_of_squares
        );
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_host_takes_over_a_step_that_lacks_memory() -> Result<(), String> {
    with_gpu(|| {
        let decoder = decoder("phi3");
        let first = start(&decoder, 4).step(&decoder, 1.0);
        let expected = first.step(&decoder, 2.0);

        let offloaded = Update {
            offload: true,
            ..first.next()
        };
        let second = offloaded.apply(gradients(&decoder, &first.adapter, 2.0), decoder.config());
        assert!(!second.unwrap().is_on_gpu());

        // The first allocation is the norm's, and the next four are the new state.
        for successes in 1..5 {
            let gradients = gradients(&decoder, &first.adapter, 2.0);
            fail_allocation(successes).unwrap();
            let second = first.next().apply(gradients, decoder.config()).unwrap();
            assert!(!second.is_on_gpu(), "{successes}");
            second.assert_equals(&expected);
            assert!(second.step(&decoder, 1.0).is_on_gpu());
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_step_without_a_gradient_leaves_the_moments_on_the_gpu() -> Result<(), String> {
    with_gpu(|| {
        let decoder = Arc::new(decoder("phi3"));
        let adapter = Adapter::random(4, decoder.config(), 3).unwrap();
        let train = |offload_optimizer| {
            let options = TrainerOptions {
                offload_optimizer,
                ..TrainerOptions::default()
            };
            let mut trainer = Trainer::new(decoder.clone(), adapter.clone(), options).unwrap();
            let mut copied = 0;
            for batch in [vec![TrainingSequence::new([1, 2], [3, 4])], Vec::new()] {
                let before = copied_to_host().unwrap();
                trainer
                    .forward_backward(&batch, &Loss::CROSS_ENTROPY)
                    .unwrap();
                trainer.step(Optimizer::AdamW(ADAMW)).unwrap();
                copied = copied_to_host().unwrap() - before;
            }
            (trainer.save().unwrap(), copied)
        };

        let (saved, copied) = train(false);
        assert!(saved == train(true).0);
        assert!(copied < 2 * 4 * adapter.parameter_count(), "{copied}");
    })
}
