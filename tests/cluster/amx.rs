//! Trains with AMX matmuls, on the emulation and on the hardware or its fallback.

use std::fs;

use tina_model::kernels::{matmul::has_amx_instructions, simd_level};

use crate::fixtures::Bench;

/// Returns the coordinator's log, which has the warnings that a run shows.
fn log(bench: &Bench, name: &str) -> String {
    fs::read_to_string(bench.path(&format!("runs/{name}/logs/coordinator.log"))).unwrap()
}

/// Trains three steps with these environment variables, checks that sampling and training computed the
/// same log-probs, and returns the adapter.
fn train(bench: &Bench, name: &str, environment: &[(&str, &str)]) -> Vec<u8> {
    let settings = ["run.steps=3", "model.dtype=bf16", "algorithm.kl_beta=0.04"];
    let arguments: Vec<&str> = settings.iter().flat_map(|key| ["--set", key]).collect();
    bench
        .up_with(name, &arguments, environment)
        .finish()
        .summary();

    let steps = bench.steps(name);
    assert_eq!(steps.len(), 3);
    for step in steps {
        let learner = step.learner.unwrap();
        assert!(learner.tokens_trained() > 0);
        assert_eq!(
            learner.logprob_diff_max(),
            0.0,
            "{name}, step {}",
            step.step
        );
    }
    bench.final_adapter(name)
}

#[test]
fn amx_is_reproducible_and_the_default_where_it_works() {
    let bench = Bench::new();
    let emulation = ("TINA_CPU", "amx-emulated");
    let vectors = train(&bench, "vectors", &[("TINA_CPU", simd_level().name())]);
    let emulated = train(&bench, "emulated", &[emulation]);
    assert!(emulated != vectors, "the emulation wasn't used");
    let on_three_threads = train(&bench, "threads", &[emulation, ("RAYON_NUM_THREADS", "3")]);
    assert!(on_three_threads == emulated);

    let requested = train(&bench, "requested", &[("TINA_CPU", "amx")]);
    let default = train(&bench, "default", &[("TINA_CPU", "")]);
    assert!(default == requested);
    let messages = log(&bench, "requested");
    if messages.contains("TINA_CPU=amx is set, but AMX isn't used") {
        assert!(requested == vectors);
    } else {
        assert!(has_amx_instructions(), "no warning in {messages}");
        assert!(requested == emulated, "AMX differs from its emulation");
    }
}

#[test]
fn a_run_warns_if_its_weights_cannot_use_amx() {
    let bench = Bench::new();
    let arguments = ["--set", "run.steps=1", "--set", "model.dtype=f32"];
    let up = bench.up_with("wide", &arguments, &[("TINA_CPU", "amx-emulated")]);
    up.finish().summary();
    let messages = log(&bench, "wide");
    let advice = r#"computes in f32; set model.dtype = "bf16" to use AMX"#;
    assert!(messages.contains(advice), "{messages}");
}

#[test]
fn a_run_warns_if_rounding_in_bf16_counts_against_its_limit_of_policy_change() {
    let bench = Bench::new();
    for dtype in ["bf16", "f32"] {
        let weights = format!("model.dtype={dtype}");
        let settings = ["run.steps=1", "learner.max_policy_change=0.03", &weights];
        let arguments: Vec<&str> = settings.iter().flat_map(|key| ["--set", key]).collect();
        let up = bench.up_with(dtype, &arguments, &[("TINA_CPU", "amx-emulated")]);
        up.finish().summary();
        let messages = log(&bench, dtype);
        let warns = messages.contains("can count as a policy change");
        assert_eq!(warns, dtype == "bf16", "{messages}");
    }
}
