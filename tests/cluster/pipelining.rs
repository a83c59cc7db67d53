//! Tests pipelined training, in which a worker shares the learner's process and samples several
//! steps at once. `gpu::documented_commands` has the layout with two GPUs.

use std::fs;

use crate::fixtures::Bench;

fn options<'a>(sets: &[&'a str]) -> Vec<&'a str> {
    sets.iter().flat_map(|set| ["--set", set]).collect()
}

#[test]
fn a_pipeline_runs_in_one_process_and_evaluations_leave_it_full() {
    let bench = Bench::new();
    let common = ["run.steps=12", "eval.every=3", "rollout.slots=256"];
    bench.up("sync", &options(&common)).finish().summary();
    let sets = [&common[..], &["algorithm.max_staleness=3"]].concat();
    bench.up("piped", &options(&sets)).finish().summary();

    assert!(!bench.path("runs/piped/logs/worker-0.log").exists());
    let stored = fs::read_to_string(bench.path("runs/piped/config.toml")).unwrap();
    assert!(stored.contains("importance = \"token\""), "{stored}");
    assert_eq!(bench.consumed("piped"), bench.consumed("sync"));
    assert!((1..=3).contains(&bench.staleness("piped")));

    // The second step after an evaluation was under way before it, or was sampled along with it.
    let steps = bench.steps("piped");
    for evaluated in [3, 6, 9] {
        let staleness = steps[evaluated + 1].learner.unwrap().staleness_max();
        assert!(staleness >= 1, "after step {evaluated}: {staleness}");
    }
}

#[test]
fn rl_never_trains_on_samples_from_before_the_end_of_sft() {
    for (name, source) in [("answers", "sft.from=answers"), ("own", "sft.from=own")] {
        let bench = Bench::new();
        let sets = [
            source,
            "sft.steps=4",
            "run.steps=8",
            "sampling.max_tokens=16",
            "algorithm.max_staleness=4",
        ];
        bench.up(name, &options(&sets)).finish().summary();

        for record in &bench.steps(name)[4..] {
            let rl_steps_before = record.step - 5;
            let staleness = record.learner.unwrap().staleness_max();
            assert!(staleness <= rl_steps_before, "{name}: {record:?}");
        }
    }
}

#[test]
fn a_fork_or_a_resumed_run_that_adds_staleness_gets_the_correction() {
    let bench = Bench::new();
    let synchronous = options(&["run.steps=2"]);
    bench.up("parent", &synchronous).finish().summary();
    let stale = options(&["run.steps=4", "algorithm.max_staleness=2"]);

    for (name, flag) in [("fork", "--from=runs/parent@2"), ("parent", "--resume")] {
        let named = format!("run.name={name}");
        let ended = bench.run(&[&["up", "run.toml", flag, "--set", &named], &stale[..]].concat());
        assert_eq!(ended.summary()["steps"], 4);
        let stored = fs::read_to_string(bench.path(&format!("runs/{name}/config.toml"))).unwrap();
        assert!(stored.contains("importance = \"token\""), "{stored}");
        let is_announced = ended.stdout.contains("corrects for stale tokens");
        assert!(is_announced, "{}", ended.stdout);
    }
}

#[test]
fn a_fork_of_a_pipeline_may_lower_the_token_limit() {
    let bench = Bench::new();
    let parent = [
        "run.steps=3",
        "algorithm.max_staleness=2",
        "sampling.max_tokens=16",
    ];
    bench.up("parent", &options(&parent)).finish().summary();

    let fork = ["up", "run.toml", "--json", "--from=runs/parent@3"];
    let changes = options(&[
        "run.name=fork",
        "run.steps=4",
        "algorithm.max_staleness=2",
        "sampling.max_tokens=2",
    ]);
    assert_eq!(
        bench.run(&[&fork[..], &changes].concat()).summary()["steps"],
        4
    );
}
