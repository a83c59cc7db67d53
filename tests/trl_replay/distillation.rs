//! Compares distillation over the whole vocabulary with values that TRL's `DistillationTrainer` computed
//! from the same completions. `distillation.py` records them, and compares whole gradients and adapters.

use std::path::Path;

use serde::Deserialize;

use super::{TrlStep, assert_steps, train};

#[derive(Deserialize)]
struct Case {
    beta: f64,
    temperature: f64,
    steps: Vec<TrlStep>,
}

#[test]
fn distillation_over_the_whole_vocabulary_is_that_of_trl() {
    let cases: Vec<Case> = serde_json::from_str(include_str!("distillation.json")).unwrap();
    assert_eq!(cases.len(), 4);
    let teacher = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/trl_replay/teacher");

    let runs = tempfile::tempdir().unwrap();
    for case in cases {
        let name = format!("beta-{}", case.beta);
        let sets = [
            format!("run.name={name}"),
            format!("teacher.source={}", teacher.display()),
            format!("teacher.beta={}", case.beta),
            format!("sampling.temperature={}", case.temperature),
        ];
        train("distillation", runs.path(), &sets);
        assert_steps(&runs.path().join(name), &case.steps, "distillation.py");
    }
}
