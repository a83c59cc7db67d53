//! Workers and the learner join, leave and crash as real processes, and the coordinator reports each change.

use std::fs;

use tina_proto::v1::RunStatus;

use crate::fixtures::{Bench, ENDLESS, signal, tina};

fn count_in_state(status: &RunStatus, state: &str) -> usize {
    let workers = status.workers.iter();
    workers.filter(|worker| worker.state == state).count()
}

#[test]
fn joins_departures_and_losses_are_printed_and_logged() {
    let bench = Bench::new();
    let mut coordinator = tina();
    coordinator.current_dir(bench.path(""));
    coordinator
        .args(["coordinator", "run.toml", "--set", "run.name=members"])
        .args(ENDLESS);
    let mut up = Bench::launch(coordinator, bench.path("runs/members"));
    let learner = bench.join(&mut up, "learner", 1);
    let [interrupted, killed, _staying] = [0; 3].map(|_| bench.join(&mut up, "rollout-worker", 1));
    up.wait_for("three workers", |status| {
        status.workers.len() == 3 && status.step > 0
    });

    interrupted.signal("INT");
    assert_eq!(interrupted.exit_status(), Some(3));
    up.wait_for("a departure", |status| count_in_state(status, "left") == 1);
    killed.signal("KILL");
    let status = up.wait_for("a loss", |status| {
        count_in_state(status, "lost: the connection broke") == 1
    });
    up.wait_for_step(status.step + 2);
    learner.signal("TERM");
    assert_eq!(learner.exit_status(), Some(3));
    up.wait_for("the learner's departure", |status| status.learner.is_none());

    let _next_learner = bench.join(&mut up, "learner", 1);
    up.wait_for("the next learner", |status| status.learner.is_some());
    up.signal("INT");
    let printed = up.finish().stdout;
    let logged = fs::read_to_string(bench.path("runs/members/logs/coordinator.log")).unwrap();
    for text in [printed, logged] {
        for (words, count) in [
            (" joined (cpu, ", 5),
            (" left; 2 workers connected", 1),
            (" was lost: the connection broke; 1 worker connected", 1),
            (" was lost", 1),
            ("learner left", 1),
        ] {
            assert_eq!(text.matches(words).count(), count, "{words}:\n{text}");
        }
    }
}

#[test]
fn a_launched_worker_is_restarted_after_a_crash_but_not_after_it_has_left() {
    let bench = Bench::new();
    let mut arguments = ENDLESS.to_vec();
    arguments.extend(["--set", "rollout.share_model=false"]);
    arguments.extend(["--set", "rollout.workers=[{device='cpu'},{device='cpu'}]"]);
    let mut up = bench.up("scaled", &arguments);
    let status = up.wait_for("two workers", |status| {
        status.workers.len() == 2 && status.step > 0
    });
    assert!(
        status
            .workers
            .iter()
            .all(|worker| worker.probe_diff_max == 0.0),
        "on a CPU the probe of another process agrees to the bit"
    );
    let [stopped, crashed] = up.pids("rollout-worker")[..] else {
        panic!("the run has two workers");
    };

    signal(stopped, "TERM");
    up.wait_for("a departure", |status| count_in_state(status, "left") == 1);
    up.wait("the exit", |up| up.pids("rollout-worker") == [crashed]);
    // If the first worker were wrongly restarted, that would happen before the worker killed here
    // is restarted. Waiting for the latter is therefore enough, and the test needs no sleep.
    signal(crashed, "KILL");
    let status = up.wait_for("a restart", |status| status.warnings.len() >= 2);
    let status = up.wait_for_step(status.step + 3);

    assert_eq!(count_in_state(&status, "left"), 1, "{status:?}");
    // One warning is about the loss, and one about the restart.
    assert_eq!(status.warnings.len(), 2, "{status:?}");
    let losses = status
        .warnings
        .iter()
        .filter(|one| one.contains("was lost"));
    assert_eq!(losses.count(), 1, "{status:?}");
    assert_eq!(up.pids("rollout-worker").len(), 1);
}

#[test]
fn the_learner_stays_connected_when_a_batch_comes_with_held_out_examples() {
    let bench = Bench::new();
    let problems: String = (0..100)
        .map(|i| format!("{{\"question\": \"say {i}\", \"answer\": \"{i}\"}}\n"))
        .collect();
    fs::write(bench.path("problems.jsonl"), problems).unwrap();
    // Every step sends the largest set of held-out examples together with its batch.
    let settings = [
        "run.steps=20",
        "sft.steps=20",
        "sampling.max_tokens=32",
        "data.held_out=64",
        "eval.every=1",
        "eval.examples=1",
        "algorithm.max_resamples=0",
    ];
    let arguments: Vec<&str> = settings.iter().flat_map(|one| ["--set", one]).collect();
    bench.up("burst", &arguments).finish().summary();
    let logged = fs::read_to_string(bench.path("runs/burst/logs/coordinator.log")).unwrap();
    assert_eq!(logged.matches("learner joined").count(), 1, "{logged}");
    let steps = bench.steps("burst");
    let losses = steps.iter().filter_map(|step| step.learner?.held_out_loss);
    assert_eq!(losses.count(), 20);
}
