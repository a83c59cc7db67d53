//! Compares each backend's log-probs of top-k classes, and their gradient, with the CPU backend's.

use tina_base::device::DeviceName;
use tina_gpu_emulator::with_gpu;
use tina_model::{
    Adapter, AllowedTokens, BlockFormat, Decoder, Distribution, Dtype, ForwardOptions, MapWeights,
    ModelConfig, PackedRows, PassShape, SavePolicy, Target, TopK, TopKRequest, Weights,
    kernels::distribution::MIN_LOGPROB,
};

use super::{Case, TORCH, flat, load, tokens};

#[derive(Clone, Copy, Debug)]
struct Setting {
    k: usize,
    temperature: f32,
    /// The distribution of the targets' own log-probs.
    distribution: Distribution,
    /// A grammar allows this many tokens besides every other target.
    allowed: Option<usize>,
    /// The size of the derivatives for the targets' own log-probs.
    target_grad: f32,
    completion_tokens: usize,
}

const PURE: Setting = Setting {
    k: 8,
    temperature: 1.0,
    distribution: Distribution::FULL,
    allowed: None,
    target_grad: 0.0,
    completion_tokens: 3,
};

/// The targets' own log-probs have another temperature, and are truncated.
const WITH_REWARDS: Setting = Setting {
    temperature: 0.7,
    distribution: Distribution {
        temperature: 1.3,
        top_p: 0.9,
        ..Distribution::FULL
    },
    allowed: Some(100),
    target_grad: 0.1,
    ..PURE
};

fn all_kinds(vocab_size: usize) -> [Setting; 6] {
    [
        PURE,
        WITH_REWARDS,
        Setting { k: 1, ..PURE },
        Setting {
            k: vocab_size,
            ..PURE
        },
        Setting {
            k: vocab_size - 1,
            ..WITH_REWARDS
        },
        Setting {
            allowed: Some(3),
            ..WITH_REWARDS
        },
    ]
}

/// One prompt with two completions, whose targets aren't sorted by row.
struct Batch {
    setting: Setting,
    rows: PackedRows,
    targets: Vec<Target>,
    allowed: Vec<AllowedTokens>,
}

impl Batch {
    fn new(setting: Setting, vocab_size: usize) -> Self {
        let mut rows = PackedRows::new();
        let completions = [&tokens(setting.completion_tokens, 2)[..], &tokens(2, 3)];
        let targets = rows.push_group(&tokens(3, 1), &completions).concat();

        let mut allowed = Vec::new();
        if let Some(count) = setting.allowed {
            allowed.resize(targets.len(), AllowedTokens::ALL);
            for (allowed, target) in allowed.iter_mut().zip(&targets).step_by(2) {
                let mut words = vec![0; vocab_size.div_ceil(32)];
                for token in (50..50 + count).chain([target.token as usize]) {
                    words[token / 32] |= 1 << (token % 32);
                }
                *allowed = AllowedTokens::from_bits(&words);
            }
        }
        Self {
            setting,
            rows,
            targets,
            allowed,
        }
    }

    fn request<'a>(&'a self, tokens: Option<&'a [u32]>) -> TopKRequest<'a> {
        TopKRequest {
            targets: &self.targets,
            allowed: &self.allowed,
            distribution: self.setting.distribution,
            temperature: self.setting.temperature,
            k: self.setting.k,
            tokens,
        }
    }

    /// Runs a teacher's pass, and checks that the targets get the results of a pass without top-k classes.
    fn teach(&self, decoder: &Decoder, tokens: Option<&[u32]>) -> TopK {
        let mut saved = decoder
            .forward(&self.rows, None, &ForwardOptions::default())
            .unwrap();
        let (scored, top_k) = decoder
            .top_k_log_probs(&mut saved, &self.request(tokens))
            .unwrap();
        assert!(top_k.has_positions(self.targets.len()));

        let distribution = &self.setting.distribution;
        let plain =
            decoder.constrained_log_probs(&mut saved, &self.targets, &self.allowed, distribution);
        for (found, expected) in scored.iter().zip(plain.unwrap()) {
            assert!((found.logprob - expected.logprob).abs() < 1e-5);
            assert!((found.entropy - expected.entropy).abs() < 1e-5);
        }
        top_k
    }

    /// Returns the policy's log-probs of the teacher's classes, and the gradient of their cross-entropy.
    fn learn(&self, decoder: &Decoder, adapter: &Adapter, teacher: &TopK) -> (TopK, Vec<f32>) {
        let options = ForwardOptions {
            save: SavePolicy::INPUTS,
            dropout: None,
        };
        let mut saved = decoder
            .forward(&self.rows, Some(adapter), &options)
            .unwrap();
        let (_, top_k) = decoder
            .top_k_log_probs(&mut saved, &self.request(Some(&teacher.tokens)))
            .unwrap();
        assert_eq!(top_k.tokens, teacher.tokens);

        let target_grad = |index| self.setting.target_grad * (index as f32).cos();
        let mut grads: Vec<f32> = (0..self.targets.len()).map(target_grad).collect();
        // Sharpening the teacher keeps the gradient far above the rounding errors of its terms.
        for position in 0..teacher.positions() {
            let (of_tokens, rest) = teacher.logprobs_at(position).split_at(teacher.k);
            grads.extend(
                of_tokens
                    .iter()
                    .map(|logprob| -20.0 * (2.0 * logprob).exp()),
            );
            grads.push(-0.1 * rest[0].exp());
        }

        let mut gradients = decoder.gradients();
        decoder
            .backward(saved, &grads, adapter, &mut gradients)
            .unwrap();
        (
            top_k,
            flat(&gradients.into_tensors(adapter).unwrap().unwrap()),
        )
    }
}

/// Backends give impossible classes different hugely negative log-probs. They become 0 here, so that they
/// don't hide the errors of the others.
fn possible(logprobs: &[f32]) -> Vec<f32> {
    let is_impossible = |logprob: f32| f64::from(logprob) < MIN_LOGPROB;
    let values = logprobs.iter();
    values
        .map(|&logprob| if is_impossible(logprob) { 0.0 } else { logprob })
        .collect()
}

/// Rounding may swap tokens that are almost equally likely, so a selection is compared by its sorted log-probs.
fn sorted_log_probs(top_k: &TopK) -> Vec<f32> {
    let mut logprobs = top_k.logprobs.clone();
    for position in logprobs.chunks_exact_mut(top_k.k + 1) {
        position[..top_k.k].sort_by(f32::total_cmp);
    }
    possible(&logprobs)
}

impl Case<'_> {
    fn distillation_equals(&self, reference: &Decoder, setting: Setting) {
        let batch = Batch::new(setting, reference.config().vocab_size);
        let assert_close = |what: &str, found: &[f32], expected: &[f32]| {
            self.assert_close(&format!("{what} of {setting:?}"), found, expected);
        };

        let teacher = batch.teach(reference, None);
        let selected = batch.teach(&self.decoder, None);
        let rescored = batch.teach(reference, Some(&selected.tokens));
        assert_close(
            "selected tokens",
            &sorted_log_probs(&rescored),
            &sorted_log_probs(&teacher),
        );
        assert_close(
            "teacher's log-probs",
            &possible(&selected.logprobs),
            &possible(&rescored.logprobs),
        );

        let (expected, expected_gradient) = batch.learn(reference, &self.adapter, &teacher);
        let (found, gradient) = batch.learn(&self.decoder, &self.adapter, &teacher);
        assert_close(
            "log-probs",
            &possible(&found.logprobs),
            &possible(&expected.logprobs),
        );
        assert_close("gradients", &gradient, &expected_gradient);
    }
}

fn compare(
    device: DeviceName,
    config: &ModelConfig,
    weights: &dyn Weights,
    dtype: Dtype,
    settings: &[Setting],
) {
    let case = Case::new(dtype.as_str(), load(device, config, weights, dtype), dtype);
    let reference_dtype = match dtype {
        Dtype::Blocks(_) => dtype,
        _ => Dtype::F32,
    };
    let reference = load(DeviceName::Cpu, config, weights, reference_dtype);
    for setting in settings {
        case.distillation_equals(&reference, *setting);
    }
    // An overflow in fp16 would have switched to f32.
    assert!(!case.decoder.numerics().ends_with("f32") || dtype == Dtype::F32);
}

fn small_llama(vocab_size: usize) -> ModelConfig {
    ModelConfig {
        vocab_size,
        hidden_size: 64,
        intermediate_size: 64,
        ..crate::gpu::config("llama", 64, 3)
    }
}

fn compare_on_gpu(vocab_size: usize, dtype: Dtype, settings: &[Setting]) {
    let config = small_llama(vocab_size);
    let weights = MapWeights::random(&config, 1).unwrap();
    compare(DeviceName::Cuda(0), &config, &weights, dtype, settings);
}

/// Checks the CPU's top-k against the model of transformers, which applies softcapping itself.
pub(super) fn compare_in_f32_on_torch(config: &ModelConfig, weights: &dyn Weights) {
    compare(
        TORCH,
        config,
        weights,
        Dtype::F32,
        &all_kinds(config.vocab_size),
    );
}

/// The suite of PyTorch calls this, because writing its models takes much longer than the comparison.
pub(super) fn compare_on_torch(config: &ModelConfig, weights: &dyn Weights) {
    for dtype in [Dtype::F32, Dtype::F16] {
        compare(TORCH, config, weights, dtype, &all_kinds(config.vocab_size));
    }

    // The plan has room for the token, the log-prob and the derivative of every class.
    let decoder = load(TORCH, config, weights, Dtype::F32);
    let planned = |top_k| {
        let shape = PassShape {
            top_k,
            ..PassShape::at_most(1000, 50)
        };
        decoder.pass_memory(&shape, None).vocabulary
    };
    assert!(planned(100) >= planned(0) + 1000 * 100 * 16);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_cuda_backend_distils_through_softcapping_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let config = ModelConfig {
            logit_softcap: Some(1.5),
            ..small_llama(203)
        };
        let weights = MapWeights::random(&config, 1).unwrap();
        compare(
            DeviceName::Cuda(0),
            &config,
            &weights,
            Dtype::Bf16,
            &all_kinds(203),
        );
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_cuda_backend_distils_like_the_cpu_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare_on_gpu(203, Dtype::Bf16, &all_kinds(203)))
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_cuda_backend_distils_in_chunks_and_with_a_large_vocabulary_on_any_gpu()
-> Result<(), String> {
    with_gpu(|| {
        // A chunk has 256 targets.
        let two_chunks = Setting {
            completion_tokens: 260,
            ..WITH_REWARDS
        };
        compare_on_gpu(200, Dtype::Bf16, &[two_chunks]);
        compare_on_gpu(256, Dtype::Blocks(BlockFormat::Q8_0), &[WITH_REWARDS]);

        // Each thread has several of the k tokens, and reads its logits in several rounds.
        let many_tokens = Setting {
            k: 2500,
            ..WITH_REWARDS
        };
        compare_on_gpu(20_001, Dtype::Bf16, &[many_tokens]);
    })
}
