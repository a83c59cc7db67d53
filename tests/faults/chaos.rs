//! Chaos tests that kill real processes at many different moments. A kill is triggered either by
//! the start of a checkpoint write, or by a byte offset in the process's network traffic (inside a
//! completion, batch, adapter or heartbeat, or before an acknowledgement).

use std::{
    fs,
    path::{Path, PathBuf},
    sync::mpsc::RecvTimeoutError,
    time::{Duration, Instant},
};

use crate::fixtures::{
    Bench, PATIENCE, Role, STEPS, Up,
    wire::{Direction, Wire},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The process to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Worker,
    Learner,
    Coordinator,
}

/// The point at which the process is killed.
#[derive(Clone, Copy, Debug)]
enum Point {
    /// Kill the process once the given number of additional bytes has passed through its proxy.
    Byte(Victim, Direction, u64),
    /// Kill the process when the learner starts writing a checkpoint.
    Checkpoint,
}

/// The number of times that each kind of process is killed. The nightly run raises it with `TINA_KILLS`.
fn kill_count() -> usize {
    std::env::var("TINA_KILLS").map_or(16, |count| count.parse().unwrap())
}

/// A run whose worker and learner connect to the coordinator through fault-injecting proxies.
struct Cluster<'a> {
    bench: &'a Bench,
    name: String,
    more: Vec<String>,
    up: Option<Up>,
    worker: Option<Role>,
    learner: Option<Role>,
    worker_wire: Wire,
    learner_wire: Wire,
}

impl<'a> Cluster<'a> {
    fn start(bench: &'a Bench, name: &str, more: &[&str]) -> Self {
        let address = address_file(bench, name);
        let mut cluster = Self {
            bench,
            name: name.to_owned(),
            more: more.iter().map(ToString::to_string).collect(),
            up: None,
            worker: None,
            learner: None,
            worker_wire: Wire::new(address.clone()),
            learner_wire: Wire::new(address),
        };
        cluster.start_coordinator(false);
        cluster.start_role(Victim::Worker);
        cluster.start_role(Victim::Learner);
        cluster
    }

    fn start_coordinator(&mut self, resume: bool) {
        let mut more: Vec<&str> = self.more.iter().map(String::as_str).collect();
        more.extend(resume.then_some("--resume"));
        self.up = Some(self.bench.coordinator_with(&self.name, &more));
    }

    fn start_role(&mut self, role: Victim) {
        let (slot, name, wire) = match role {
            Victim::Worker => (&mut self.worker, "rollout-worker", &self.worker_wire),
            Victim::Learner => (&mut self.learner, "learner", &self.learner_wire),
            Victim::Coordinator => return,
        };
        *slot = Some(self.bench.join_at(&wire.url(), name, 1));
    }

    fn wire(&self, of: Victim) -> &Wire {
        match of {
            Victim::Worker => &self.worker_wire,
            _ => &self.learner_wire,
        }
    }

    /// Waits until the moment for the kill, `point`, is reached. Returns false if the run ends
    /// first.
    fn reach(&mut self, point: Point) -> bool {
        let start = Instant::now();
        let told = match point {
            Point::Byte(of, direction, bytes) => Some(self.wire(of).stop_after(direction, bytes)),
            Point::Checkpoint => None,
        };
        let checkpoints = self.bench.path(&format!("runs/{}/checkpoints", self.name));
        loop {
            let reached = match &told {
                Some(told) => match told.recv_timeout(Duration::from_millis(20)) {
                    Ok(()) => true,
                    Err(RecvTimeoutError::Timeout) => false,
                    Err(RecvTimeoutError::Disconnected) => panic!("the wire is gone"),
                },
                None => is_writing(&checkpoints),
            };
            if reached {
                return true;
            }
            if self.up.as_mut().unwrap().has_ended() {
                return false;
            }
            assert!(
                start.elapsed() < PATIENCE,
                "{point:?} was not reached. The worker and the learner last logged:\n{}",
                last_lines(&self.bench.joined_log())
            );
        }
    }

    fn kill(&mut self, victim: Victim) {
        match victim {
            // Dropping the handle kills the process and waits for it to exit.
            Victim::Worker => drop(self.worker.take()),
            Victim::Learner => drop(self.learner.take()),
            Victim::Coordinator => {
                self.up.take().unwrap().kill_coordinator();
                // Another test's coordinator may get the free port, so the proxies must not
                // connect to it again.
                fs::remove_file(address_file(self.bench, &self.name)).unwrap();
            }
        }
        // Bytes that a proxy held back are never delivered, and the peer sees the connection close.
        self.worker_wire.cut_where_held();
        self.learner_wire.cut_where_held();
        match victim {
            Victim::Coordinator => {
                self.worker_wire.cut();
                self.learner_wire.cut();
                self.start_coordinator(true);
            }
            role => self.start_role(role),
        }
    }

    fn finish(&mut self) {
        let summary = self.up.take().unwrap().finish().summary();
        assert_eq!(summary["steps"], STEPS);
    }
}

fn address_file(bench: &Bench, name: &str) -> PathBuf {
    bench.path(&format!("runs/{name}/coordinator.addr"))
}

fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(30)..].join("\n")
}

/// Returns whether a checkpoint is only partly written.
fn is_writing(checkpoints: &Path) -> bool {
    let Ok(entries) = fs::read_dir(checkpoints) else {
        return false;
    };
    entries
        .flatten()
        .any(|entry| entry.file_name().to_string_lossy().starts_with(".writing-"))
}

/// The bytes per step that the worker and the learner send and receive, measured on a run without
/// faults.
struct Traffic {
    worker: [u64; 2],
    learner: [u64; 2],
}

fn undisturbed(bench: &Bench, name: &str, more: &[&str]) -> Traffic {
    let mut cluster = Cluster::start(bench, name, more);
    cluster.finish();
    let a_step = |wire: &Wire| wire.bytes().map(|bytes| (bytes / STEPS).max(1));
    Traffic {
        worker: a_step(&cluster.worker_wire),
        learner: a_step(&cluster.learner_wire),
    }
}

/// Kills the `victim` process at seeded random moments, and checks that the run still finishes.
fn chaos(bench: &Bench, name: &str, more: &[&str], victim: Victim, traffic: &Traffic) {
    let mut rng = ChaCha8Rng::seed_from_u64(victim as u64 + 100 * name.len() as u64);
    let mut cluster = Cluster::start(bench, name, more);
    for kill in 0..kill_count() {
        let (of, bytes) = match (victim, rng.random_bool(0.5)) {
            (Victim::Worker, _) | (Victim::Coordinator, true) => (Victim::Worker, traffic.worker),
            _ => (Victim::Learner, traffic.learner),
        };
        let way = rng.random_range(0..2);
        let direction = [Direction::Up, Direction::Down][way];
        let point = match victim {
            // Every fourth kill happens while a checkpoint is being written.
            Victim::Learner if kill % 4 == 3 => Point::Checkpoint,
            _ => Point::Byte(of, direction, rng.random_range(0..bytes[way] * 3 / 2) + 1),
        };
        println!("{name}: kill {kill} at {point:?}");
        if !cluster.reach(point) {
            let ended = cluster.up.take().unwrap().finish();
            panic!(
                "the run ended before the kill, with exit code {:?}:\n{}\n{}",
                ended.status,
                last_lines(&ended.stdout),
                last_lines(&ended.stderr)
            );
        }
        cluster.kill(victim);
    }
    cluster.finish();
    // A restarted worker gets a new name.
    let samplers = bench.samplers(name) as usize;
    assert!(
        victim != Victim::Worker || samplers > kill_count() / 4,
        "{samplers} workers"
    );
}

const VICTIMS: [Victim; 3] = [Victim::Worker, Victim::Learner, Victim::Coordinator];

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_in_lock_step_the_adapter_is_the_same_to_the_byte_wherever_a_process_is_killed() {
    // Settings for a run that begins with four SFT steps.
    const SFT: &[&str] = &["--set", "sft.steps=4", "--set", "sampling.max_tokens=16"];
    let bench = Bench::new();
    let traffic = undisturbed(&bench, "whole", SFT);
    let whole = bench.final_adapter("whole");
    for victim in VICTIMS {
        let name = format!("killed-{victim:?}");
        chaos(&bench, &name, SFT, victim, &traffic);
        assert!(
            bench.final_adapter(&name) == whole,
            "killing the {victim:?} changed the adapter"
        );
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_ahead_of_the_learner_every_prompt_is_trained_on_as_often_wherever_a_process_is_killed() {
    const AHEAD: &[&str] = &["--set", "algorithm.max_staleness=2"];
    let bench = Bench::new();
    let traffic = undisturbed(&bench, "whole", AHEAD);
    let whole = bench.consumed("whole");
    for victim in VICTIMS {
        let name = format!("killed-{victim:?}");
        chaos(&bench, &name, AHEAD, victim, &traffic);
        assert_eq!(bench.consumed(&name), whole, "killing the {victim:?}");
        let staleness = bench.staleness(&name);
        assert!(staleness <= 2, "trained on tokens {staleness} versions old");
    }
}

/// Breaks a worker's connection during weight sync, in the middle of a three-chunk adapter.
#[test]
fn an_adapter_that_is_cut_off_on_its_way_arrives_all_the_same() {
    // With a large adapter, weight sync is almost all of a worker's downstream traffic.
    const LARGE: &[&str] = &[
        "--set",
        "lora.rank=320",
        "--set",
        "learner.lr=1e-3",
        "--set",
        "run.steps=8",
        "--set",
        "eval.before=false",
        "--set",
        "eval.after=false",
    ];
    let bench = Bench::new();
    bench.up("alone", LARGE).finish().summary();
    let alone = bench.final_adapter("alone");

    let wire = Wire::new(bench.path("runs/cut/coordinator.addr"));
    let mut up = bench.coordinator_with("cut", LARGE);
    let address = up.address();
    let told = wire.stop_after(Direction::Down, 3 << 20);
    let _worker = bench.join_at(&wire.url(), "rollout-worker", 1);
    let _learner = bench.join_at(&address, "learner", 1);
    told.recv_timeout(PATIENCE).expect("an adapter on its way");
    let step = up.status().expect("the run answers").step;
    wire.cut();
    up.finish().summary();
    assert!((1..8).contains(&step), "cut at step {step}");
    assert!(bench.final_adapter("cut") == alone, "other bytes");
}

/// Simulates a network partition that drops a worker's traffic without closing the connection.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_worker_that_is_cut_off_costs_its_slots_only_and_rejoins_by_itself() {
    const TASK: [&str; 3] = [
        "learner.schedule_steps=100",
        "eval.before=false",
        "eval.after=false",
    ];
    const PATIENT: [&str; 3] = [
        "cluster.worker_timeout_s=2",
        "cluster.heartbeat_ms=200",
        "run.steps=1000000",
    ];
    let set = |set| ["--set", set];
    let bench = Bench::new();
    let wire = Wire::new(bench.path("runs/cut/coordinator.addr"));
    let settings: Vec<&str> = TASK.into_iter().chain(PATIENT).flat_map(set).collect();
    let mut up = bench.coordinator_with("cut", &settings);
    let address = up.address();
    let _workers = [&address, &wire.url()].map(|url| bench.join_at(url, "rollout-worker", 1));
    up.wait_for("two workers", |status| status.workers.len() == 2);
    let _learner = bench.join_at(&address, "learner", 1);
    up.wait_for("both at work", |status| {
        status.step > 3 && status.workers.iter().all(|worker| worker.tokens_total > 0)
    });

    let silent = wire.stop_after(Direction::Up, 1);
    silent.recv_timeout(PATIENCE).expect("a byte of the worker");
    let lost = up.wait_for("a worker is lost", |status| {
        let mut workers = status.workers.iter();
        workers.any(|worker| worker.state.starts_with("lost"))
    });
    let then = up.wait_for_step(lost.step + 20);
    assert_eq!(then.workers.len(), 2, "{then:?}");

    wire.cut();
    let back = up.wait_for("it is back", |status| {
        let at_work = |state: &str| ["ready", "syncing"].contains(&state);
        status.workers.len() == 2 && status.workers.iter().all(|worker| at_work(&worker.state))
    });
    up.wait_for_step(back.step + 5);
    up.signal("INT");
    up.finish();
    assert_eq!(bench.samplers("cut"), 2);

    // For comparison, run the same steps with one worker and no faults.
    let steps = format!("run.steps={}", bench.steps("cut").len());
    let settings: Vec<&str> = TASK.into_iter().chain([&*steps]).flat_map(set).collect();
    bench.up("whole", &settings).finish().summary();
    assert!(
        bench.final_adapter("cut") == bench.final_adapter("whole"),
        "being cut off changed the adapter"
    );
}
