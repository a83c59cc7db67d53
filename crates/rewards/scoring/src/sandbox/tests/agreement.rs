//! Compares the reward with plain Python, unittest and pytest on generated tests and solutions.

use std::{env, process::Command};

use serde::Deserialize;

use super::*;

const GENERATOR: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/src/sandbox/tests/generate_pairs.py"
);

#[derive(Debug, Deserialize)]
struct Pair {
    blocks: Vec<String>,
    tests: Value,
    passes: bool,
    /// The number of tests that pass, if a framework has counted them.
    passed: Option<usize>,
}

/// `TINA_CODE_SEED` and `TINA_CODE_PAIRS` choose other and more pairs.
fn generate_pairs() -> Vec<Pair> {
    let seed = env::var("TINA_CODE_SEED").unwrap_or("0".to_owned());
    let count = env::var("TINA_CODE_PAIRS").unwrap_or("60".to_owned());
    let mut command = Command::new(interpreter());
    let output = command.args([GENERATOR, &seed, &count]).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let lines = String::from_utf8(output.stdout).unwrap();
    lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn the_reward_agrees_with_python_on_generated_pairs() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let pairs = generate_pairs();
    let passing = pairs.iter().filter(|pair| pair.passes).count();
    println!("{passing} of {} pairs pass in Python", pairs.len());
    assert!(passing > pairs.len() / 2 && passing < pairs.len() * 9 / 10);

    let mut disagreements = Vec::new();
    for pair in &pairs {
        let tests = Tests::read(&pair.tests, &Default::default()).unwrap();
        let results = sandbox.run(&pair.blocks, &tests, Until::LastTest).await;
        let agrees = results.as_ref().is_ok_and(|results| {
            let has_same_count = pair.passed.is_none_or(|passed| passed == results.passed);
            (results.failed == 0) == pair.passes && has_same_count
        });
        if !agrees {
            disagreements.push(format!("{results:?} for {pair:?}"));
        }
    }
    assert!(disagreements.is_empty(), "{}", disagreements.join("\n\n"));
}
