//! Compares GRPO's updates with values that TRL computed from the same completions and rewards.
//! `replay.py` records them, and makes the whole comparison with a real model.

mod distillation;

use std::{collections::BTreeMap, path::Path};

use candle_core::{Device, safetensors};
use serde::Deserialize;
use serde_json::Value;

use crate::fixtures::tina;

#[derive(Deserialize)]
struct TrlStep {
    loss: f64,
    grad_norm: f64,
    /// The L2 norm of all B matrices after the step. In a new adapter they start at zero.
    lora_b_norm: f64,
}

fn lora_b_norm(adapter: &Path) -> f64 {
    let tensors =
        safetensors::load(adapter.join("adapter_model.safetensors"), &Device::Cpu).unwrap();
    let b = tensors.iter().filter(|(name, _)| name.contains("lora_B"));
    let values = b.flat_map(|(_, tensor)| tensor.flatten_all().unwrap().to_vec1::<f32>().unwrap());
    values
        .map(|value| f64::from(value).powi(2))
        .sum::<f64>()
        .sqrt()
}

/// Trains the tiny model with a config of this folder.
fn train(name: &str, runs: &Path, sets: &[String]) {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests");
    let places = [
        format!(
            "model.source={}",
            tests.join("stored/b4f79bc/model").display()
        ),
        format!("run.dir={}", runs.display()),
    ];
    let trained = tina()
        .arg("up")
        .arg(tests.join(format!("trl_replay/{name}.toml")))
        .args(places.iter().chain(sets).flat_map(|set| ["--set", set]))
        .output()
        .unwrap();
    assert!(trained.status.success(), "{trained:?}");
}

/// Compares a run with the steps that `script` has recorded.
fn assert_steps(run: &Path, expected: &[TrlStep], script: &str) {
    let report = tina()
        .args(["run", "report", "--json"])
        .arg(run)
        .output()
        .unwrap();
    let report: Value = serde_json::from_slice(&report.stdout).unwrap();
    for (index, trl) in expected.iter().enumerate() {
        let metric = |key: &str| report["steps"][index]["learner"][key].as_f64().unwrap();
        let b_norm = lora_b_norm(&run.join(format!("adapters/{:06}", index + 1)));
        for (what, ours, theirs) in [
            ("loss", metric("loss"), trl.loss),
            ("gradient norm", metric("grad_norm"), trl.grad_norm),
            ("norm of B", b_norm, trl.lora_b_norm),
        ] {
            assert!(
                (ours - theirs).abs() <= 1e-4 * theirs.abs() + 2e-7,
                "{}, step {}: the {what} is {ours}, but TRL's is {theirs}. If sampling or rounding has changed on \
                 purpose, run `tests/trl_replay/{script} TINA --record`",
                run.display(),
                index + 1
            );
        }
    }
}

#[test]
fn losses_gradients_and_adapters_are_those_of_trl() {
    let recorded: BTreeMap<String, Vec<TrlStep>> =
        serde_json::from_str(include_str!("recorded.json")).unwrap();
    assert_eq!(recorded.len(), 4);
    let runs = tempfile::tempdir().unwrap();
    for (name, expected) in recorded {
        let mut sets = vec![format!("run.steps={}", expected.len())];
        if name == "after_sft" {
            train("sft", runs.path(), &[]);
            let adapter = runs.path().join("sft/adapters/latest");
            sets.push(format!("lora.init_from={}", adapter.display()));
        }
        train(&name, runs.path(), &sets);
        assert_steps(&runs.path().join(&name), &expected, "replay.py");
    }
}
