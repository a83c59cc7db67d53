//! Kills or interrupts each role once, and checks that the result stays the same. Faults are triggered
//! by progress, never by sleeping.

use serde_json::Value;
use tina_base::digest::sha256;

use crate::fixtures::{Bench, ENDLESS, STEPS};

#[test]
fn killing_any_role_leaves_the_adapter_byte_identical() {
    // The many steps leave time for the kill, and small ones do that as well as large ones.
    let small = [
        "--set=algorithm.prompts_per_step=2",
        "--set=algorithm.completions_per_prompt=4",
        "--set=run.steps=60",
    ];
    let bench = Bench::new();
    bench.up("whole", &small).finish().summary();
    let whole = bench.final_adapter("whole");

    for (role, log) in [("rollout-worker", "worker-0"), ("learner", "learner")] {
        let name = format!("killed-{role}");
        // Killing the learner also kills the worker that shares its process.
        let share = format!("rollout.share_model={}", role == "learner");
        let mut up = bench.up(&name, &[&small[..], &["--set", &share]].concat());
        up.wait_for_step(2);
        up.kill(role);
        assert_eq!(up.finish().summary()["steps"], 60);
        assert!(
            bench.final_adapter(&name) == whole,
            "SIGKILL of the {role} changed the adapter"
        );
        let log = bench.path(&format!("runs/{name}/logs/{log}.log"));
        let log = std::fs::read_to_string(log).unwrap();
        assert!(log.contains("signal: 9"), "it died in mid-run:\n{log}");
    }
}

/// The adapter is large, so that its upload is usually still running when its step is reported.
#[test]
fn a_learner_that_dies_during_an_upload_loses_no_adapter() {
    let sets = [
        "--set=algorithm.prompts_per_step=2",
        "--set=algorithm.completions_per_prompt=2",
        "--set=sampling.max_tokens=4",
        "--set=eval.examples=0",
        "--set=lora.rank=512",
        "--set=run.keep_every=3",
    ];
    let bench = Bench::new();
    let mut up = bench.up("run", &[&sets[..], &ENDLESS].concat());
    up.wait_for_step(2);
    up.kill("learner");
    let killed_at = up.wait_for_step(2).step;
    up.wait_for_step(killed_at + 2);
    up.signal("INT");
    let ended = up.finish();
    ended.summary_of_stopped();
    assert!(!ended.stdout.contains("could not load"), "{}", ended.stdout);

    let steps = bench.steps("run");
    let last = steps.len() as u64;
    let is_kept = |step: u64| step.is_multiple_of(3) || step == last;
    for step in steps.into_iter().filter(|step| is_kept(step.step)) {
        let name = format!("{:06}", step.step);
        let path = format!("runs/run/adapters/{name}/adapter_model.safetensors");
        let file = std::fs::read(bench.path(&path)).expect(&path);
        assert_eq!(sha256(&file)[..], step.version.unwrap().digest, "{name}");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_run_that_was_cut_and_resumed_ends_in_the_same_bytes() {
    let bench = Bench::new();
    bench.up("whole", &["--resume-or-start"]).finish().summary();
    let whole = bench.final_adapter("whole");

    let mut up = bench.up("interrupted", &[]);
    up.wait_for_step(3);
    up.signal("INT");
    let ended = up.finish();
    let steps = ended.summary_of_stopped()["steps"].as_u64().unwrap();
    assert!((3..STEPS).contains(&steps), "stopped after {steps} steps");
    assert!(
        ended.stderr.contains("--resume"),
        "it says how to go on:\n{}",
        ended.stderr
    );
    let again = bench.up("interrupted", &[]).finish();
    assert_eq!(
        again.status,
        Some(1),
        "a run that has begun is not begun again"
    );
    assert!(again.stderr.contains("--resume"), "{}", again.stderr);
    assert_eq!(
        bench.up("interrupted", &["--resume"]).finish().summary()["steps"],
        STEPS
    );
    assert!(
        bench.final_adapter("interrupted") == whole,
        "Ctrl-C and --resume"
    );

    let mut up = bench.up("killed", &[]);
    up.wait_for_step(3);
    up.kill_coordinator();
    // After the newest checkpoint is deleted, the learner resumes from an earlier step than the
    // coordinator has recorded, so it must repeat a step.
    let checkpoints = std::fs::read_dir(bench.path("runs/killed/checkpoints")).unwrap();
    let newest = checkpoints.map(|entry| entry.unwrap().path()).max();
    std::fs::remove_dir_all(newest.unwrap()).unwrap();
    assert_eq!(
        bench
            .up("killed", &["--resume-or-start"])
            .finish()
            .summary()["steps"],
        STEPS
    );
    assert!(
        bench.final_adapter("killed") == whole,
        "SIGKILL of the coordinator and --resume"
    );

    let more = ["--resume", "--set", "run.steps=122"];
    let longer = bench.up("killed", &more).finish().summary();
    assert_eq!(longer["steps"], 122, "a run that is done goes on");
    assert!(longer["accuracy_after"].is_number());
}

/// Returns an evaluation report without the fields that depend on timing.
fn numbers(mut report: Value) -> Value {
    fn strip(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.retain(|key, _| !["seconds", "cost_usd"].contains(&key.as_str()));
                fields.values_mut().for_each(strip);
            }
            Value::Array(items) => items.iter_mut().for_each(strip),
            _ => {}
        }
    }
    strip(&mut report);
    report
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_an_evaluation_that_was_killed_goes_on_to_the_same_numbers() {
    const PROBLEMS: usize = 400;
    let bench = Bench::new();
    bench
        .up("trained", &["--set", "run.steps=2"])
        .finish()
        .summary();
    let suite: String = (0..PROBLEMS)
        .map(|i| format!("{{\"problem\": \"say {i}\", \"answer\": \"{}\"}}\n", i % 10))
        .collect();
    std::fs::write(bench.path("digits.jsonl"), suite).unwrap();
    let how = |samples: &'static str| {
        let suites = ["--suite", "digits.jsonl,held-out", "--adapter", "base,2"];
        let sampling = [
            "--samples",
            samples,
            "--temperature",
            "1",
            "--max-tokens",
            "60",
        ];
        // `run.max_hours` limits training only, so the evaluation must ignore it.
        let limit = ["--prompt", "config", "--set", "run.max_hours=1e-9"];
        [&suites[..], &sampling[..], &limit[..]].concat()
    };

    let ended = bench.eval("trained", "whole", &how("4")).finish();
    let whole = numbers(ended.summary());
    assert!(
        !bench.path("whole/logs/learner.log").exists(),
        "nothing is trained"
    );
    assert_eq!(whole["samples"], 4);
    let adapters = whole["adapters"].as_array().unwrap();
    assert_eq!(adapters.len(), 2);
    assert_eq!(adapters[0]["adapter"], "base");
    let digits = &adapters[1]["suites"][0];
    assert_eq!(
        (&digits["suite"], &digits["problems"]),
        (&"digits".into(), &PROBLEMS.into())
    );
    let [value, low, high] =
        ["value", "low", "high"].map(|key| digits["pass_at_1"][key].as_f64().unwrap());
    assert!(0.0 <= low && low <= value && value <= high && low < high);
    assert_eq!(
        digits["pass_at_k"].as_array().unwrap().len(),
        3,
        "k is 1, 2 and 4"
    );
    assert!(
        whole["changes"]
            .as_array()
            .unwrap()
            .iter()
            .any(|change| change["suite"] == "all")
    );
    let page = std::fs::read_to_string(bench.path("whole/report.md")).unwrap();
    assert!(page.contains("| base | digits | 400 |"), "{page}");

    let mut eval = bench.eval("trained", "killed", &how("4"));
    let all = (PROBLEMS + 4) * 4;
    eval.wait_for("a good part of the second adapter", |status| {
        status.step == 1 && status.phase_done as usize > all / 8
    });
    eval.kill_coordinator();
    let before = bench.decode_times("killed");
    assert!(
        all < before.len() && before.len() < 2 * all,
        "{}",
        before.len()
    );
    let again = bench.eval("trained", "killed", &how("4")).finish();
    assert_eq!(numbers(again.summary()), whole, "SIGKILL and going on");
    let after = bench.decode_times("killed");
    assert_eq!(after.len(), 2 * all);
    let kept = before
        .iter()
        .filter(|sample| after.contains(sample))
        .count();
    assert_eq!(kept, before.len(), "what was scored is not sampled again");

    let third = bench.eval("trained", "killed", &how("4")).finish();
    assert_eq!(numbers(third.summary()), whole, "a report may be had again");
    let other = bench.eval("trained", "killed", &how("2")).finish();
    assert!(
        other.status == Some(1) && other.stderr.contains("samples: was 4, is 2"),
        "{}",
        other.stderr
    );
}
