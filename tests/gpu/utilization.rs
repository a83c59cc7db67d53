//! Tests the metrics that say how well a GPU is used.

use tina_metrics::{Metric, StepRecord, wire};

use crate::fixtures::{Bench, ENDLESS, FOR_GPUS};

const MEMORY: [Metric; 2] = [Metric::LearnerPeakGpuBytes, Metric::SamplerPeakGpuBytes];
const SHARES_OF_PEAKS: [Metric; 2] = [Metric::Mfu, Metric::SamplerMbu];
const SMALL: [&str; 6] = [
    "--set=eval.examples=0",
    "--set=sampling.max_tokens=4",
    "--set=algorithm.prompts_per_step=2",
    "--set=algorithm.completions_per_prompt=4",
    "--set=algorithm.kl_beta=0.01",
    "--set=cluster.heartbeat_ms=100",
];

/// Trains until a step has all of these metrics, and returns it. A worker's part comes with its
/// heartbeats, which a short step may lack.
fn step_with(metrics: &[Metric], device: &str, environment: &[(&str, &str)]) -> StepRecord {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    let options = [&SMALL[..], &ENDLESS, &["--device", device]].concat();
    let mut up = bench.up_with("run", &options, environment);

    let has_all = |step: &StepRecord| metrics.iter().all(|metric| step.get(*metric).is_some());
    let status = up.wait_for("a step with the metrics", |status| {
        wire::recent_steps(status).any(|step| has_all(&step))
    });
    up.signal("INT");
    up.finish().summary_of_stopped();
    bench.assert_no_gpu_faults();
    wire::recent_steps(&status).find(has_all).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn memory_and_flops_are_measured_on_any_gpu() {
    let step = step_with(&MEMORY, "cuda:0", &[]);
    // The tiny model has about 70,000 weights of two bytes.
    for metric in MEMORY {
        assert!(step.amount(metric) > 140_000.0, "{step:?}");
    }

    // The reference pass, the forward pass and the backward pass each take two FLOPs per row and weight
    // of the layers, and the first two count as forwarded. Attention, LoRA and the LM head add a little.
    let layer_weights = 2.0 * 7.0 * 64.0 * 64.0;
    let matmuls = 3.0 * step.amount(Metric::TokensForwarded) * layer_weights;
    let ratio = step.amount(Metric::ModelFlops) / matmuls;
    assert!((1.1..1.4).contains(&ratio), "{ratio}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_known_card_has_shares_of_its_peaks() {
    let name = ("TINA_GPU_EMULATOR_NAME", "NVIDIA H200");
    let step = step_with(&SHARES_OF_PEAKS, "cuda:0", &[name]);

    let seconds = step.amount(Metric::SecondsForward) + step.amount(Metric::SecondsBackward);
    let expected = step.amount(Metric::ModelFlops) / seconds / 989e12;
    assert!((step.amount(Metric::Mfu) / expected - 1.0).abs() < 1e-9);
    // An H200 would read the weights in 30 ns, and a pass on the emulator takes milliseconds.
    let mbu = step.amount(Metric::SamplerMbu);
    assert!(mbu > 0.0 && mbu < 1e-3, "{mbu}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn an_unknown_card_has_no_shares_of_its_peaks() {
    let step = step_with(&MEMORY, "cuda:0", &[]);
    assert_eq!(SHARES_OF_PEAKS.map(|metric| step.get(metric)), [None; 2]);
}

#[test]
fn a_cpu_has_no_metrics_of_a_gpu() {
    let step = step_with(&[Metric::SecondsBackward], "cpu", &[]);
    for metric in [&MEMORY[..], &SHARES_OF_PEAKS, &[Metric::ModelFlops]].concat() {
        assert_eq!(step.get(metric), None, "{metric:?}");
    }
}
