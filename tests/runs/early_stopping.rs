//! Tests the limits that end a run before its last step.

use tina_proto::v1::NoSignal;

use crate::fixtures::{Bench, tina};

/// Returns settings for a run whose only reward is this regex.
fn regex_reward_settings(pattern: &str) -> [String; 4] {
    let pattern = format!("reward.0.pattern='{pattern}'");
    let set = "--set".to_owned();
    let limit = "run.max_steps_without_signal=3".to_owned();
    [set.clone(), pattern, set, limit]
}

#[test]
fn a_run_that_learns_nothing_ends_and_says_why() {
    let bench = Bench::new();
    let run = |name: &str, pattern: &str| {
        let settings = regex_reward_settings(pattern);
        let ended = bench.up(name, &settings.each_ref().map(|s| &**s)).finish();
        let why = bench.steps(name).into_iter().map(|step| step.no_signal());
        (ended, why.collect::<Vec<_>>())
    };
    let (ended, why) = run("never", "never");
    assert_eq!(ended.status, Some(1));
    for words in [
        "got the same reward",
        "3 steps in a row",
        "run.max_steps_without_signal",
    ] {
        assert!(ended.stderr.contains(words), "{}", ended.stderr);
    }
    assert_eq!(why, [NoSignal::Alike; 3]);

    // A run that stops because every example is solved counts as finished.
    let (ended, why) = run("solved", "");
    let summary = ended.summary();
    assert!((3..=4).contains(&summary["steps"].as_u64().unwrap()));
    assert!(summary["accuracy_after"].is_number());
    assert!(why.iter().all(|why| *why == NoSignal::Solved), "{why:?}");
}

#[test]
fn a_run_ends_when_its_evaluations_get_no_better_and_resumed_it_stays_so() {
    let bench = Bench::new();
    let up = |more: &[&str]| {
        let settings = regex_reward_settings("never");
        let settings = settings.each_ref().map(|s| &**s);
        let every = ["--set", "eval.every=1", "--set", "run.steps=4", "--set"];
        bench
            .up("plateau", &[&settings[..], &every, more].concat())
            .finish()
    };
    let ended = up(&["eval.patience=2"]);
    assert_eq!(ended.summary()["steps"], 2);
    let status = tina()
        .arg("status")
        .arg(bench.path("runs/plateau"))
        .output();
    let status = String::from_utf8(status.unwrap().stdout).unwrap();
    assert!(status.contains("(eval.patience)"), "{status}");
    assert_eq!(up(&["eval.patience=2", "--resume"]).summary()["steps"], 2);
    let more = [
        "eval.patience=0",
        "--resume",
        "--set",
        "run.max_steps_without_signal=0",
    ];
    assert_eq!(up(&more).summary()["steps"], 4);
}

#[test]
fn a_run_stops_at_max_hours_and_resumes_with_a_higher_limit() {
    let bench = Bench::new();
    let steps = ["--set", "run.steps=1000000", "--set"];
    let up = |more: &[&str]| bench.up("short", &[&steps, more].concat()).finish();
    let summary = up(&["run.max_hours=0.001"]).summary();
    assert!(summary["accuracy_after"].is_number());
    let done = summary["steps"].as_u64().unwrap();
    assert!((1..1_000_000).contains(&done));

    let ended = up(&["run.max_hours=0.0001", "--resume"]);
    assert_eq!(ended.status, Some(1));
    assert!(ended.stderr.contains("set it higher"), "{}", ended.stderr);

    let more = format!("run.steps={}", done + 2);
    let ended = up(&["run.max_hours=1", "--resume", "--set", &more]);
    assert_eq!(ended.summary()["steps"], done + 2);
}
