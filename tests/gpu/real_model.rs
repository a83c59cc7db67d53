//! Runs the model from the README's first command on a GPU.
//!
//! The tests are skipped with a message if the model is unavailable, unless `TINA_NO_SKIP` or
//! `TINA_TEST_GPU` is set.

use tina_test_support::skip;

use crate::fixtures::{Bench, checkout, tina};

fn sample(device: &str) -> Result<String, String> {
    let answer = tina()
        .args([
            "sample",
            "--model",
            "hf:HuggingFaceTB/SmolLM2-135M-Instruct",
            "--raw",
        ])
        .args(["--max-tokens", "4", "--device", device, "1, 2, 3, 4,"])
        .output()
        .unwrap();
    if answer.status.success() {
        Ok(String::from_utf8(answer.stdout).unwrap())
    } else {
        Err(String::from_utf8_lossy(&answer.stderr).into_owned())
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_any_gpu_answers_as_a_cpu_does() {
    match sample("cpu") {
        Ok(answer) => {
            assert!(answer.contains('5'), "{answer}");
            assert_eq!(sample("cuda:0"), Ok(answer));
        }
        Err(error) => skip(error),
    }
}

/// One step of the README's run, with fewer and shorter completions.
#[test]
#[ignore = "minutes of two cores, in `.ci/nightly`"]
fn any_gpu_learns_a_step() {
    if let Err(error) = sample("cpu") {
        return skip(error);
    }
    let bench = Bench::new();
    let settings = [
        "run.steps=1",
        "eval.examples=0",
        "cluster.listen='127.0.0.1:0'",
        "learner.device=cuda:0",
        "rollout.workers=[{device='cuda:0'}]",
        "algorithm.prompts_per_step=2",
        "algorithm.completions_per_prompt=4",
        "sampling.max_tokens=8",
    ];
    let ended = tina()
        .current_dir(bench.path("."))
        .arg("up")
        .arg(checkout().join("deploy/quickstart.toml"))
        .args(settings.map(|set| ["--set", set]).as_flattened())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{said}");
    let steps = bench.steps("quickstart");
    let learned = steps[0].learner.as_ref().unwrap();
    assert!(learned.tokens_trained() > 0, "{learned:?}");
    assert!(learned.logprob_diff_max() < 0.1, "{learned:?}");
}
