//! Compares the sampling kernel `sample_tokens` with a reference that follows
//! crates/engine/kernels/src/distribution.rs, using f64 and a full sort.

use tina_gpu_emulator::with_gpu;

use crate::gpu::{Gpu, Parameters, numbers};

/// Mirrors the struct `SamplingParams` in sampling.cuh.
#[derive(Clone, Copy, Debug)]
struct Distribution {
    temperature: f32,
    top_p: f32,
    min_p: f32,
    uniform: f32,
    top_k: i32,
    token: i32,
}

impl Distribution {
    fn words(&self, logits: u64) -> [i32; 8] {
        let Self {
            temperature,
            top_p,
            min_p,
            uniform,
            top_k,
            token,
        } = *self;
        let [temperature, top_p, min_p, uniform] =
            [temperature, top_p, min_p, uniform].map(|x| x.to_bits() as i32);
        let [low, high] = [logits as i32, (logits >> 32) as i32];
        [temperature, top_p, min_p, uniform, top_k, token, low, high]
    }
}

const PLAIN: Distribution = Distribution {
    temperature: 1.0,
    top_p: 1.0,
    min_p: 0.0,
    uniform: 0.0,
    top_k: 0,
    token: -1,
};

/// Returns the expected token and its log-prob. The token is `d.token` if that is non-negative, and
/// is sampled otherwise.
fn expected(logits: &[f32], d: &Distribution) -> (usize, f64) {
    let greedy = d.temperature == 0.0;
    let temperature = if greedy {
        1.0
    } else {
        f64::from(d.temperature)
    };
    let largest = f64::from(logits.iter().copied().fold(f32::MIN, f32::max));
    let exps: Vec<f64> = logits
        .iter()
        .map(|x| ((f64::from(*x) - largest) / temperature).exp())
        .collect();
    let sum = |ids: &[usize]| ids.iter().map(|id| exps[*id]).sum::<f64>();
    let mut kept: Vec<usize> = (0..logits.len()).collect();
    kept.sort_by(|a, b| logits[*b].total_cmp(&logits[*a]).then(a.cmp(b)));
    if greedy {
        let token = if d.token < 0 {
            kept[0]
        } else {
            d.token as usize
        };
        return (token, exps[token].ln() - sum(&kept).ln());
    }
    kept.retain(|id| exps[*id] >= f64::from(d.min_p));
    if d.top_k > 0 {
        kept.truncate(d.top_k as usize);
    }
    if d.top_p < 1.0 {
        let goal = f64::from(d.top_p) * sum(&kept);
        let reached = (1..kept.len()).find(|n| sum(&kept[..*n]) >= goal);
        kept.truncate(reached.unwrap_or(kept.len()));
    }
    if d.token >= 0 && !kept.contains(&(d.token as usize)) {
        kept.push(d.token as usize);
    }
    kept.sort_unstable();
    let goal = f64::from(d.uniform) * sum(&kept);
    let sampled = (1..=kept.len()).find(|n| sum(&kept[..*n]) > goal);
    let token = if d.token < 0 {
        kept[sampled.unwrap() - 1]
    } else {
        d.token as usize
    };
    (token, exps[token].ln() - sum(&kept).ln())
}

fn check(vocabulary: usize, scale: f32, distributions: &[Distribution]) {
    let (mut gpu, rows) = (Gpu::new(), distributions.len());
    // As in a real model, a few tokens are much more likely than the rest.
    let logits = numbers(5, rows * vocabulary, 1.0);
    let logits: Vec<f32> = logits.iter().map(|x| x.powi(5) * scale + 0.0).collect();
    let start = gpu.put(&logits);
    let by = distributions.iter().enumerate();
    let by = by.flat_map(|(row, d)| d.words(start + (row * vocabulary * size_of::<f32>()) as u64));
    // Append a padding row, for which the kernel must do nothing.
    let by: Vec<i32> = by.chain([0; 8]).collect();
    let sampled = gpu.room::<[i32; 2]>(rows);
    let parameters = Parameters::default().and(gpu.put(&by)).and(sampled);
    gpu.launch(
        "sample_tokens",
        [rows + 1, 1, 1],
        1024,
        parameters.and(vocabulary as i32),
    );
    let found = gpu.get::<i32>(sampled, 2 * rows);
    let found = found
        .as_chunks::<2>()
        .0
        .iter()
        .map(|sampled| (sampled[0], f32::from_bits(sampled[1] as u32)));
    for ((logits, d), (token, logprob)) in logits
        .chunks_exact(vocabulary)
        .zip(distributions)
        .zip(found)
    {
        let (expected, expected_logprob) = expected(logits, d);
        assert_eq!(token as usize, expected, "{d:?}");
        assert!(
            (f64::from(logprob) - expected_logprob).abs() < 2e-5,
            "{d:?}: {logprob} for {expected_logprob}"
        );
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn tokens_are_sampled_as_on_a_cpu_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let mut all = Vec::new();
        for uniform in [0.0, 0.37, 0.999] {
            let plain = Distribution { uniform, ..PLAIN };
            all.extend([
                plain,
                Distribution {
                    temperature: 0.0,
                    ..plain
                },
                Distribution {
                    temperature: 0.6,
                    top_p: 0.95,
                    ..plain
                },
                Distribution {
                    temperature: 1.5,
                    top_k: 20,
                    ..plain
                },
                Distribution {
                    top_k: 50,
                    top_p: 0.8,
                    ..plain
                },
                Distribution {
                    min_p: 0.05,
                    ..plain
                },
                Distribution {
                    min_p: 0.01,
                    top_k: 30,
                    top_p: 0.5,
                    ..plain
                },
            ]);
        }
        check(5003, 12.0, &all);
        // When all logits are equal, top-k keeps the lowest ids.
        check(
            1000,
            0.0,
            &[
                Distribution {
                    top_k: 10,
                    uniform: 0.99,
                    ..PLAIN
                },
                PLAIN,
            ],
        );
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_named_token_is_scored_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let named = Distribution { token: 77, ..PLAIN };
        check(
            49152,
            12.0,
            &[
                named,
                Distribution { top_k: 5, ..named },
                Distribution {
                    temperature: 0.0,
                    ..named
                },
            ],
        );
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn tokens_that_a_grammar_forbids_get_no_probability_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let (mut gpu, vocabulary, rows) = (Gpu::new(), 300, 2);
        let words = 300_usize.div_ceil(32);
        let before = numbers(5, rows * vocabulary, 1.0);
        // The first row allows every third token, and the second row allows all the others.
        let bits = (0..rows * words * 32)
            .map(|bit| ((bit % (words * 32)).is_multiple_of(3)) == (bit < words * 32));
        let bits: Vec<bool> = bits.collect();
        let word = |bits: &[bool; 32]| (0..32).map(|at| i32::from(bits[at]) << at).sum::<i32>();
        let allowed: Vec<i32> = bits.as_chunks().0.iter().map(word).collect();
        let logits = gpu.put(&before);
        let parameters = Parameters::default().and(logits).and(gpu.put(&allowed));
        let parameters = parameters.and(vocabulary as i32).and(words as i32);
        gpu.launch(
            "apply_token_bitmask",
            [vocabulary.div_ceil(256), rows, 1],
            256,
            parameters,
        );
        for (at, (after, before)) in gpu
            .get::<f32>(logits, before.len())
            .iter()
            .zip(&before)
            .enumerate()
        {
            let is_allowed = bits[at / vocabulary * words * 32 + at % vocabulary];
            assert_eq!(*after, if is_allowed { *before } else { -1e20 }, "{at}");
        }
    })
}
