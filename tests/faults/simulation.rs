//! Deterministic simulation tests. The real coordinator, rollout workers and learner, including
//! gRPC, journal, engine and trainer, run in virtual time under turmoil. A seed determines message
//! delays, network partitions, crashes and restarts, and replays exactly until shutdown.
//! `crates/core/scheduler/src/simulation/` simulates the scheduler alone with many more seeds.

mod world;

use crate::fixtures::Bench;
use tracing_subscriber::{filter::Targets, prelude::*};
use world::{Faults, Scenario, run_scenario};

const STEPS: u64 = 16;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs `check` once per seed. `TINA_SIMULATION_CLUSTERS` sets the number of seeds (default 3), and
/// `TINA_FIRST_SEED` the first. `TINA_SIMULATION_SEED` selects a single seed, for which `TINA_LOG=info`
/// shows the logs of the simulated processes.
fn for_each_seed(check: impl Fn(u64)) {
    if let Some(seed) = number("TINA_SIMULATION_SEED") {
        // The first test to get here installs the subscriber for all tests.
        let levels = std::env::var("TINA_LOG").unwrap_or_default();
        let layer = tracing_subscriber::fmt::layer()
            .with_timer(world::Clock)
            .with_filter(levels.parse().unwrap_or(Targets::new()));
        let _ = tracing_subscriber::registry().with(layer).try_init();
        return check(seed);
    }
    let first = number("TINA_FIRST_SEED").unwrap_or(0);
    for seed in first..first + number("TINA_SIMULATION_CLUSTERS").unwrap_or(3) {
        check(seed);
    }
}

/// In synchronous (on-policy) training, faults must not change the final adapter.
#[test]
fn in_lock_step_no_fault_changes_a_byte() {
    let bench = Bench::new();
    run_scenario(&bench, &Scenario::new("calm", 0, Faults::None));
    let (adapter, consumed) = (bench.final_adapter("calm"), bench.consumed("calm"));
    assert_eq!(bench.steps("calm").len() as u64, STEPS);
    for_each_seed(|seed| {
        let name = format!("seed-{seed}");
        let trace = run_scenario(&bench, &Scenario::new(&name, seed, Faults::Many));
        let again = format!("TINA_SIMULATION_SEED={seed} replays it; what happened:\n{trace}");
        assert!(bench.final_adapter(&name) == adapter, "{again}");
        assert_eq!(bench.consumed(&name), consumed, "{again}");
    });
}

/// In asynchronous (off-policy) training, faults must not change how often each prompt is trained
/// on, and no completion may exceed the staleness limit.
#[test]
fn ahead_of_the_learner_each_prompt_is_trained_on_once_and_nothing_is_too_old() {
    let bench = Bench::new();
    run_scenario(&bench, &Scenario::new("calm", 0, Faults::None).ahead(2));
    let consumed = bench.consumed("calm");
    for_each_seed(|seed| {
        let name = format!("seed-{seed}");
        let trace = run_scenario(&bench, &Scenario::new(&name, seed, Faults::Many).ahead(2));
        let again = format!("TINA_SIMULATION_SEED={seed} replays it; what happened:\n{trace}");
        assert_eq!(bench.consumed(&name), consumed, "{again}");
        assert!(bench.staleness(&name) <= 2, "{again}");
    });
}

/// A coordinator may crash after it has told the workers and the learner that the run is done. They
/// have exited by the time it is restarted.
#[test]
fn a_complete_run_resumes_and_ends_without_workers_or_a_learner() {
    let bench = Bench::new();
    let scenario = Scenario::new("run", 0, Faults::None);
    run_scenario(&bench, &scenario);
    let (adapter, steps) = (bench.final_adapter("run"), bench.steps("run"));
    run_scenario(&bench, &scenario.coordinator_alone());
    assert!(bench.final_adapter("run") == adapter);
    assert_eq!(bench.steps("run"), steps);
}

/// The same seed must produce the same events and network writes in the same order.
#[test]
#[ignore = "slow; .ci/nightly runs it"]
fn slow_a_seed_replays_exactly() {
    for seed in number("TINA_SIMULATION_SEED").map_or(0..3, |seed| seed..seed + 1) {
        let [first, second] = [0, 1].map(|_| {
            let bench = Bench::new();
            run_scenario(&bench, &Scenario::new("run", seed, Faults::Many).ahead(1))
        });
        let sent = (first.sent(), second.sent());
        let differs = sent.0.iter().zip(&sent.1).find(|(a, b)| a != b);
        assert_eq!(differs, None, "seed {seed}");
        assert!(first.lines() == second.lines(), "{first}\n{second}");
        assert!(sent.0.len() > 100 && sent.0.len() == sent.1.len());
    }
}
