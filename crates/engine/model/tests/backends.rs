//! One suite for all backends, which compares each with the CPU backend. The tests of PyTorch are
//! ignored by default; `.ci/torch` runs them.

mod top_k;

use std::{path::Path, process::Command};

use candle_core::Tensor;
use tina_base::device::{DeviceName, Hardware};
use tina_gpu_emulator::with_gpu;
use tina_model::{
    Adapter, AdapterFolder, AllowedTokens, Decoder, Device, Distribution, Dtype, ForwardOptions,
    Gradients, LoadOptions, MapWeights, ModelConfig, ModelSource, OperationCounter, PackedRows,
    SampleSpec, SamplingScratch, SavePolicy, Target, Weights,
};

const TORCH: DeviceName = DeviceName::Torch(Hardware::Cpu);
/// The largest relative errors that rounding explains.
const F32_ROUNDING: f32 = 1e-4;
const BF16_ROUNDING: f32 = 0.05;
const F16_ROUNDING: f32 = 0.01;
/// With B within this bound, LoRA's output is about a quarter of the spacing of bf16.
const SMALL_UPDATE: f32 = 1e-3;
const TRUNCATED: Distribution = Distribution {
    temperature: 0.8,
    top_p: 0.9,
    top_k: 40,
    min_p: 0.01,
};

/// A backend under test.
struct Case<'a> {
    name: &'a str,
    decoder: Decoder,
    adapter: Adapter,
    tolerance: f32,
}

fn load(device: DeviceName, config: &ModelConfig, weights: &dyn Weights, dtype: Dtype) -> Decoder {
    let options = LoadOptions {
        dtype,
        ..LoadOptions::for_training(Device::open(device).unwrap())
    };
    Decoder::load(config, weights, &options).unwrap()
}

fn tokens(count: usize, seed: usize) -> Vec<u32> {
    (0..count)
        .map(|at| ((at * at * 7 + at + seed * 31) % 197 + 3) as u32)
        .collect()
}

fn flat(tensors: &[Tensor]) -> Vec<f32> {
    let values = |tensor: &Tensor| tensor.flatten_all().unwrap().to_vec1::<f32>().unwrap();
    tensors.iter().flat_map(values).collect()
}

/// Runs a pass, and checks that it reports progress for each layer and for its end.
fn with_progress<T>(decoder: &Decoder, pass: impl FnOnce() -> T) -> T {
    let operations = OperationCounter::default();
    let result = operations.count(pass);
    assert!(operations.total() > decoder.config().layers as u64);
    result
}

impl<'a> Case<'a> {
    /// Gives a decoder of this weight type a random adapter, and the tolerance for its rounding.
    fn new(name: &'a str, decoder: Decoder, dtype: Dtype) -> Self {
        Self {
            name,
            adapter: Adapter::random(4, decoder.config(), 3).unwrap(),
            decoder,
            tolerance: match dtype {
                Dtype::F32 => F32_ROUNDING,
                Dtype::F16 => F16_ROUNDING,
                _ => BF16_ROUNDING,
            },
        }
    }

    fn is_f32(&self) -> bool {
        self.tolerance <= F32_ROUNDING
    }

    fn assert_close(&self, what: &str, found: &[f32], expected: &[f32]) {
        assert_eq!(found.len(), expected.len(), "{}: {what}", self.name);
        let error: f32 = found
            .iter()
            .zip(expected)
            .map(|(a, b)| (a - b).powi(2))
            .sum();
        let error = (error / expected.iter().map(|a| a * a).sum::<f32>()).sqrt();
        println!("{}: the {what} differ by {error:.1e}", self.name);
        assert!(
            error <= self.tolerance,
            "{}: the {what} differ by {error}",
            self.name
        );
    }

    /// Trains on two groups. Returns the log-probs with their entropies, and the gradients.
    fn train(
        &self,
        decoder: &Decoder,
        save: SavePolicy,
        dist: &Distribution,
    ) -> (Vec<f32>, Gradients) {
        let mut rows = PackedRows::new();
        let mut targets = rows
            .push_group(
                &tokens(18, 1),
                &[&tokens(5, 2), &tokens(1, 3), &tokens(4, 4)],
            )
            .concat();
        targets.extend(
            rows.push_group(&tokens(14, 5), &[&tokens(3, 6), &tokens(2, 7)])
                .concat(),
        );
        // Every other target is constrained to itself and half of the vocabulary.
        let mask = |(at, target): (usize, &Target)| {
            let mut words = [0x0f0f_0f0f; 7];
            words[target.token as usize / 32] |= 1 << (target.token % 32);
            if at % 2 == 0 {
                AllowedTokens::from_bits(&words)
            } else {
                AllowedTokens::ALL
            }
        };
        let allowed: Vec<AllowedTokens> = targets.iter().enumerate().map(mask).collect();
        let options = ForwardOptions {
            save,
            dropout: None,
        };
        let mut saved = with_progress(decoder, || {
            decoder.forward(&rows, Some(&self.adapter), &options)
        })
        .unwrap();
        let scores = decoder
            .constrained_log_probs(&mut saved, &targets, &allowed, dist)
            .unwrap();
        let logprob_grads: Vec<f32> = (0..targets.len()).map(|at| (at as f32).cos()).collect();
        let mut gradients = decoder.gradients();
        with_progress(decoder, || {
            decoder.backward(saved, &logprob_grads, &self.adapter, &mut gradients)
        })
        .unwrap();
        (
            scores
                .iter()
                .flat_map(|score| [score.logprob, score.entropy])
                .collect(),
            gradients,
        )
    }

    fn tensors(&self, gradients: Gradients) -> Vec<f32> {
        flat(&gradients.into_tensors(&self.adapter).unwrap().unwrap())
    }

    fn training_equals(&self, reference: &Decoder) {
        // In 16 bits, rounding may move a token across the cutoff of a truncation.
        let dist = if self.is_f32() {
            TRUNCATED
        } else {
            Distribution::FULL
        };
        let (expected_scores, expected) = self.train(reference, SavePolicy::ALL, &dist);
        let expected = self.tensors(expected);
        let (scores, first) = self.train(&self.decoder, SavePolicy::ALL, &dist);
        self.assert_close("log-probs and entropies", &scores, &expected_scores);

        // The first gradients travel as those of another rank do. The second come from checkpoints.
        let mut sum = self
            .decoder
            .gradients_from_values(&self.adapter, &first.to_values().unwrap())
            .unwrap();
        self.assert_close("gradients", &self.tensors(first), &expected);
        sum.add(self.train(&self.decoder, SavePolicy::INPUTS, &dist).1)
            .unwrap();
        let doubled: Vec<f32> = expected.iter().map(|value| 2.0 * value).collect();
        self.assert_close("summed gradients", &self.tensors(sum), &doubled);
    }

    fn scoring_equals(&self, reference: &Decoder) {
        let text = tokens(20, 8);
        for adapter in [None, Some(&self.adapter)] {
            let log_probs = |decoder: &Decoder| {
                decoder
                    .sequence_log_probs(&text, adapter, &Distribution::FULL)
                    .unwrap()
            };
            let expected = log_probs(reference);
            self.assert_close("log-probs of a text", &log_probs(&self.decoder), &expected);
            let ranked = self.decoder.top_log_probs(&text, 5, 2, adapter).unwrap();
            let found: Vec<f32> = ranked.iter().filter_map(|place| place.logprob).collect();
            self.assert_close("ranked log-probs", &found, &expected[5..]);
        }
    }

    /// Sequences join and leave a running batch, and one of them gets several tokens at once, as
    /// after preemption. Each sampled token must be the one that its whole text gives.
    fn sampling_equals(&self, reference: &Decoder) {
        let (decoder, adapter) = (&self.decoder, Some(&self.adapter));
        let texts = [tokens(14, 1), tokens(9, 2)];
        let mut cache = decoder.new_cache(4, 64).unwrap();
        let prompts = decoder
            .prefill(&mut cache, &[&texts[0], &texts[1]], adapter)
            .unwrap();
        // These are each sequence's prompt, its first and last step, and its number of given tokens.
        let plans = [(0, 0, 3, 0), (0, 0, 6, 0), (1, 2, 6, 0), (1, 3, 5, 3)];
        let mut sequences = plans.map(|(prompt, ..)| texts[prompt].clone());
        let mut logits = Vec::new();
        for step in 0..=6 {
            let spec = |slot: usize| self.spec(step * 4 + slot);
            for (slot, &(prompt, first, last, given)) in plans.iter().enumerate() {
                if step == first {
                    cache.attach(slot, &prompts[prompt].0).unwrap();
                    let next = decoder
                        .first_tokens(&[(&prompts[prompt].0, spec(slot))])
                        .unwrap()[0];
                    self.append(reference, &mut sequences[slot], next, &spec(slot));
                    sequences[slot].extend(tokens(given, slot));
                } else if step > last {
                    cache.release(slot);
                }
            }
            let running: Vec<usize> = (0..4).filter(|slot| !cache.is_empty(*slot)).collect();
            let slots: Vec<_> = running
                .iter()
                .map(|&slot| (slot, &sequences[slot][cache.len(slot)..]))
                .collect();
            let specs: Vec<SampleSpec> = running.iter().map(|slot| spec(slot + 50)).collect();
            let next = decoder
                .next_tokens(
                    &mut cache,
                    &mut [],
                    &slots,
                    &Vec::from_iter(specs.chunks(1)),
                    adapter,
                    &mut logits,
                )
                .unwrap();
            for ((slot, next), spec) in running.into_iter().zip(next).zip(&specs) {
                self.append(reference, &mut sequences[slot], next, spec);
            }
        }
    }

    fn spec(&self, number: usize) -> SampleSpec {
        let greedy = Distribution {
            temperature: 0.0,
            ..Distribution::FULL
        };
        let truncated = if self.is_f32() {
            TRUNCATED
        } else {
            Distribution::FULL
        };
        SampleSpec {
            distribution: [Distribution::FULL, truncated, greedy][number % 3],
            allowed: if number.is_multiple_of(2) {
                AllowedTokens::from_bits(&[0x3333_3333; 7])
            } else {
                AllowedTokens::ALL
            },
            uniform: (number as f64 * 0.618_034 + 0.1).fract(),
        }
    }

    fn append(
        &self,
        reference: &Decoder,
        text: &mut Vec<u32>,
        next: tina_model::NextToken<'_>,
        spec: &SampleSpec,
    ) {
        let mut scratch = SamplingScratch::default();
        let sampled = next.token(spec, &mut scratch);
        let mut cache = reference.new_cache(1, 64).unwrap();
        let mut logits = reference
            .prefill(&mut cache, &[text], Some(&self.adapter))
            .unwrap()
            .remove(0)
            .1;
        spec.allowed.mask_logits(&mut logits);
        if self.is_f32() {
            let expected = spec
                .distribution
                .sample(&logits, spec.uniform, &mut scratch);
            assert_eq!(
                sampled.token, expected.token,
                "{}: after {text:?}",
                self.name
            );
        }
        let expected = spec
            .distribution
            .log_prob(&logits, sampled.token, &mut scratch)
            .logprob;
        let error = (sampled.logprob - expected).abs();
        assert!(
            error <= 10.0 * self.tolerance,
            "{}: a log-prob differs by {error} after {text:?}",
            self.name
        );
        text.push(sampled.token);
    }

    fn rejects_misuse(&self) {
        let mut rows = PackedRows::new();
        let targets = rows.push_group(&[3, 4], &[&[5]]).concat();
        let mut saved = self
            .decoder
            .forward(&rows, Some(&self.adapter), &ForwardOptions::default())
            .unwrap();
        self.decoder
            .log_probs(&mut saved, &targets, &Distribution::FULL)
            .unwrap();
        assert!(
            self.decoder
                .backward(saved, &[1.0], &self.adapter, &mut Gradients::default())
                .is_err()
        );
        assert!(
            self.decoder
                .gradients_from_values(&self.adapter, &[0.0])
                .is_err()
        );
        assert!(
            self.decoder
                .sequence_log_probs(&[3, 1 << 20], None, &Distribution::FULL)
                .is_err()
        );
    }

    fn run_suite(&self, reference: &Decoder) {
        self.training_equals(reference);
        self.scoring_equals(reference);
        self.sampling_equals(reference);
        self.rejects_misuse();
    }
}

/// Returns how an adapter changes the logits of prefill and of decoding, for this many texts.
fn effect(decoder: &Decoder, adapter: &Adapter, texts: usize) -> Vec<f32> {
    let prompts: Vec<Vec<u32>> = (0..texts).map(|seed| tokens(2, seed)).collect();
    let prompts: Vec<&[u32]> = prompts.iter().map(Vec::as_slice).collect();
    let step: Vec<(usize, u32)> = tokens(texts, 0).into_iter().enumerate().collect();

    let [with, without] = [Some(adapter), None].map(|adapter| {
        let mut cache = decoder.new_cache(2 * texts, 16).unwrap();
        let prefilled = decoder.prefill(&mut cache, &prompts, adapter).unwrap();
        for (slot, (prompt, _)) in prefilled.iter().enumerate() {
            cache.attach(slot, prompt).unwrap();
        }

        let mut logits = Vec::new();
        decoder
            .decode(&mut cache, &step, adapter, &mut logits)
            .unwrap();
        logits.extend(prefilled.into_iter().flat_map(|(_, logits)| logits));
        logits
    });
    with.iter().zip(without).map(|(a, b)| a - b).collect()
}

/// Returns an update that is as small for f16 as [`SMALL_UPDATE`] is for bf16. Its B is that of a first
/// step of warm-up, which rounds to zero in f16. A makes up for that, so that the effect can be measured.
fn small_update_below_f16(config: &ModelConfig) -> Adapter {
    const WARM_UP_STEP: f32 = 1e-8;
    let adapter = Adapter::random(4, config, 3).unwrap();
    let adapter = adapter.with_random_update(WARM_UP_STEP, 3).unwrap();

    let gain = f64::from(SMALL_UPDATE / 8.0 / WARM_UP_STEP);
    let mut parameters = adapter.parameters();
    for (name, tensor) in adapter.parameter_names().iter().zip(&mut parameters) {
        if name.contains("lora_A") {
            *tensor = (&*tensor * gain).unwrap();
        }
    }
    adapter.with_parameters(parameters).unwrap()
}

/// A backend that adds LoRA's output to one that is already rounded loses much of a young adapter.
/// What is kept is the regression slope of the effect against that in f32. More texts average out
/// more of the rounding noise.
fn assert_keeps_small_update(decoder: &Decoder, weights: &dyn Weights, dtype: Dtype, texts: usize) {
    let config = decoder.config();
    let reference = load(DeviceName::Cpu, config, weights, Dtype::F32);
    let adapter = if dtype == Dtype::F16 {
        small_update_below_f16(config)
    } else {
        let adapter = Adapter::random(4, config, 3).unwrap();
        adapter.with_random_update(SMALL_UPDATE, 3).unwrap()
    };

    let expected = effect(&reference, &adapter, texts);
    let found = effect(decoder, &adapter, texts);
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
    let kept = dot(&found, &expected) / dot(&expected, &expected);
    assert!(
        (0.9..=1.1).contains(&kept),
        "{} keeps {kept} of a small update",
        dtype.as_str()
    );
}

fn compare_with_cpu(
    name: &str,
    device: DeviceName,
    config: &ModelConfig,
    weights: &dyn Weights,
    dtype: Dtype,
) -> Decoder {
    let case = Case::new(name, load(device, config, weights, dtype), dtype);
    case.run_suite(&load(DeviceName::Cpu, config, weights, Dtype::F32));
    case.decoder
}

fn compare_random_model(device: DeviceName, dtype: Dtype) {
    let config = crate::gpu::config("llama", 64, 3);
    let weights = MapWeights::random(&config, 1).unwrap();
    let decoder = compare_with_cpu("llama", device, &config, &weights, dtype);
    assert_keeps_small_update(&decoder, &weights, dtype, 48);
}

#[test]
fn the_cpu_backend_passes_the_suite() {
    compare_random_model(DeviceName::Cpu, Dtype::F32);
}

#[test]
fn the_cpu_backend_keeps_a_small_update_in_each_smaller_type() {
    let config = crate::gpu::config("llama", 64, 3);
    let weights = MapWeights::random(&config, 1).unwrap();
    for name in ["bf16", "q8_0", "q4_1", "q4_0", "w8a8"] {
        let dtype = name.parse().unwrap();
        let decoder = load(DeviceName::Cpu, &config, &weights, dtype);
        assert_keeps_small_update(&decoder, &weights, dtype, 192);
    }
}

#[test]
fn the_cpu_backend_refuses_f16_with_a_remedy() {
    let config = crate::gpu::config("llama", 64, 3);
    let weights = MapWeights::random(&config, 1).unwrap();
    let options = LoadOptions {
        dtype: Dtype::F16,
        ..LoadOptions::for_training(Device::Cpu)
    };
    let refusal = Decoder::load(&config, &weights, &options).unwrap_err();
    assert!(
        refusal.to_string().contains("model.backend=torch"),
        "{refusal}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_cuda_backend_passes_the_suite_on_any_gpu() -> Result<(), String> {
    with_gpu(|| compare_random_model(DeviceName::Cuda(0), Dtype::Bf16))
}

/// Calls `test` with the name and the folder of each model of this kind in `make_models.py`.
pub(crate) fn each_model(kind: &str, test: impl Fn(&str, &Path)) -> usize {
    let folder = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../torch/tests/make_models.py");
    let output = Command::new(tina_base::device::python())
        .arg(script)
        .arg(folder.path())
        .arg(kind)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let models = std::fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    models
        .map(|model| test(&model.file_name().unwrap().to_string_lossy(), &model))
        .count()
}

#[test]
#[ignore = "needs PyTorch"]
fn the_torch_backend_passes_the_suite_for_each_known_family() {
    let count = each_model("known", |name, folder| {
        let model = tina_model::open(&ModelSource::Folder(folder.to_owned())).unwrap();
        assert_eq!(model.text.config.architecture.model_type(), name);
        let (config, weights) = (&model.text.config, &*model.weights);
        let in_f32 = compare_with_cpu(name, TORCH, config, weights, Dtype::F32);
        let in_f16 = compare_with_cpu(
            &format!("{name} in f16"),
            TORCH,
            config,
            weights,
            Dtype::F16,
        );
        assert_eq!(in_f16.numerics(), "torch-cpu-f16", "{name}");
        let lost_shortcuts = |decoder: &Decoder| decoder.device_warning().matches("can't").count();
        assert_eq!(lost_shortcuts(&in_f16), lost_shortcuts(&in_f32), "{name}");
        if name == "gemma4_text" {
            top_k::compare_in_f32_on_torch(config, weights);
        }
        if name == "llama" {
            top_k::compare_on_torch(config, weights);
            assert_keeps_small_update(&in_f16, weights, Dtype::F16, 192);
            let in_bf16 = compare_with_cpu("llama in bf16", TORCH, config, weights, Dtype::Bf16);
            assert_eq!(in_bf16.device_warning(), "");
            assert_keeps_small_update(&in_f32, weights, Dtype::F32, 192);
            assert_keeps_small_update(&in_bf16, weights, Dtype::Bf16, 192);
        }
    });
    assert_eq!(count, tina_model_files::config::FAMILIES.len());
}

#[test]
#[ignore = "needs PyTorch"]
fn the_torch_backend_equals_peft_for_unknown_families() {
    let count = each_model("unknown", |name, folder| {
        let model = tina_model::open(&ModelSource::Folder(folder.to_owned())).unwrap();
        let config = &model.text.config;
        let refusal = Decoder::load(
            config,
            &*model.weights,
            &LoadOptions::for_training(Device::Cpu),
        )
        .unwrap_err();
        assert!(
            refusal.to_string().contains("--device torch:cpu"),
            "{refusal}"
        );
        let decoder = load(TORCH, config, &*model.weights, Dtype::F32);
        let warning = decoder.device_warning();
        let can_pack = !["bloom", "mamba"].contains(&name);
        assert_eq!(!warning.contains("can't pack"), can_pack, "{warning}");

        let adapter = AdapterFolder::open(&folder.join("adapter"))
            .unwrap()
            .load(config, decoder.device())
            .unwrap();
        let case = Case {
            name,
            decoder,
            adapter,
            tolerance: F32_ROUNDING,
        };
        equals_peft(&case, folder);
        // Decoding with a cache must agree with the forward pass, which PEFT has just confirmed.
        case.run_suite(&case.decoder);
    });
    assert_eq!(count, 5);
}

/// These models have heads of 256 and 512, sequences beyond their window, and random norms and scalars.
#[test]
#[ignore = "needs PyTorch"]
fn the_cpu_and_cuda_backends_equal_peft_for_gemma() -> Result<(), String> {
    with_gpu(|| {
        let count = each_model("gemma", |name, folder| {
            let model = tina_model::open(&ModelSource::Folder(folder.to_owned())).unwrap();
            let config = &model.text.config;
            assert_eq!(config.architecture.model_type(), name);
            let adapter = AdapterFolder::open(&folder.join("adapter")).unwrap();
            for (device, dtype) in [
                (DeviceName::Cpu, Dtype::F32),
                (DeviceName::Cpu, Dtype::Bf16),
                (DeviceName::Cuda(0), Dtype::Bf16),
            ] {
                let name = format!("{name} on {device} in {}", dtype.as_str());
                let decoder = load(device, config, &*model.weights, dtype);
                let case = Case {
                    adapter: adapter.load(config, decoder.device()).unwrap(),
                    ..Case::new(&name, decoder, dtype)
                };
                equals_peft(&case, folder);
            }
        });
        assert_eq!(count, 3);
    })
}

fn equals_peft(case: &Case<'_>, folder: &Path) {
    let reference = std::fs::read(folder.join("reference.json")).unwrap();
    let (text, expected): (Vec<u32>, Vec<f32>) = serde_json::from_slice(&reference).unwrap();
    // The text is split at a shared prefix, and a second branch gets no weight.
    let mut rows = PackedRows::new();
    let branches =
        rows.push_with_shared_prefix(&[text[..23].to_vec(), [&text[..20], &[9]].concat()], 20);
    let targets: Vec<Target> = branches[0]
        .iter()
        .zip(&text[1..])
        .map(|(&row, &token)| Target { row, token })
        .collect();
    let options = ForwardOptions {
        save: SavePolicy::INPUTS,
        dropout: None,
    };
    let mut saved = case
        .decoder
        .forward(&rows, Some(&case.adapter), &options)
        .unwrap();
    let scores = case
        .decoder
        .log_probs(&mut saved, &targets, &Distribution::FULL)
        .unwrap();
    case.assert_close(
        "log-probs",
        &Vec::from_iter(scores.iter().map(|score| score.logprob)),
        &expected,
    );
    let mut gradients = Gradients::default();
    case.decoder
        .backward(
            saved,
            &vec![1.0; targets.len()],
            &case.adapter,
            &mut gradients,
        )
        .unwrap();
    let mut expected = candle_core::safetensors::load(
        folder.join("gradients.safetensors"),
        &candle_core::Device::Cpu,
    )
    .unwrap();
    let in_order: Vec<Tensor> = case
        .adapter
        .parameter_names()
        .iter()
        .map(|name| expected.remove(name).expect(name))
        .collect();
    assert!(expected.is_empty(), "{}: {:?}", case.name, expected.keys());
    case.assert_close("gradients", &case.tensors(gradients), &flat(&in_order));
}
