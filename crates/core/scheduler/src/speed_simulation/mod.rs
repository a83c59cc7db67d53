//! Measures how well the scheduler uses workers of unequal speed, in virtual time.
//!
//! `cluster` runs the scheduler against simulated workers, and `bound` computes the time of an
//! ideal cluster. bench/results/speed.md summarises the table that is printed here.
//! `short_steps` tests workers that are suspended, and whose speed the sampler's meter measures.

mod bound;
mod cluster;
mod short_steps;
mod suspension;
mod worker;

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tina_metrics::Metric;
use tina_proto::v1::PassCost;

use self::{
    cluster::{Measurement, Scenario},
    suspension::Suspension,
};

const GROUP_SIZE: usize = 8;
const PROMPT_TOKENS: usize = 50;
const MEDIAN_TOKENS: f64 = 200.0;
const MAX_TOKENS: usize = 1600;

#[derive(Clone, Copy, Debug)]
struct Device {
    name: &'static str,
    cost: PassCost,
    slots: usize,
    suspension: Option<Suspension>,
}

/// The fixed cost of a pass equals that of 5 rows.
const CPU: Device = Device {
    name: "CPU",
    cost: PassCost {
        fixed_seconds: 0.02,
        row_seconds: 0.004,
    },
    slots: 64,
    suspension: None,
};

/// The fixed cost of a pass equals that of 100 rows.
const GPU: Device = Device {
    name: "GPU",
    cost: PassCost {
        fixed_seconds: 0.005,
        row_seconds: 0.000_05,
    },
    slots: 256,
    suspension: None,
};

impl Device {
    fn with_speed(self, speed: f64) -> Self {
        let cost = PassCost {
            fixed_seconds: self.cost.fixed_seconds / speed,
            row_seconds: self.cost.row_seconds / speed,
        };
        Self { cost, ..self }
    }

    fn pass_seconds(&self, rows: usize) -> f64 {
        self.cost.fixed_seconds + self.cost.row_seconds * rows as f64
    }
}

/// How the speeds of a cluster's workers are distributed between 1 and a tenth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Speeds {
    TwoKinds,
    EvenlySpaced,
}

/// Returns the workers of a cluster. The slowest connect first, so that the order doesn't help.
fn workers(device: Device, count: usize, speeds: Speeds) -> Vec<Device> {
    let speed = |at: usize| match speeds {
        Speeds::TwoKinds if at < count / 2 => 0.1,
        Speeds::TwoKinds => 1.0,
        Speeds::EvenlySpaced => 0.1 + 0.9 * at as f64 / (count - 1) as f64,
    };
    (0..count).map(|at| device.with_speed(speed(at))).collect()
}

fn standard_normal(rng: &mut ChaCha8Rng) -> f64 {
    let radius = (-2.0 * (1.0 - rng.random::<f64>()).ln()).sqrt();
    radius * (std::f64::consts::TAU * rng.random::<f64>()).cos()
}

/// The sizes of a run's steps and completions.
#[derive(Clone, Copy, Debug)]
struct RunShape {
    steps: usize,
    completions: usize,
    median_tokens: f64,
    max_tokens: usize,
}

/// Returns the completion lengths of each step. They are log-normal, and a part of the variance
/// belongs to the prompt, so that the completions of a group are correlated.
fn lengths(shape: RunShape, seed: u64) -> Vec<Vec<usize>> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut all = vec![Vec::new(); shape.steps];
    for step in &mut all {
        for _ in 0..shape.completions / GROUP_SIZE {
            let of_prompt = 0.5 * standard_normal(&mut rng);
            for _ in 0..GROUP_SIZE {
                let factor = (of_prompt + 0.6 * standard_normal(&mut rng)).exp();
                step.push(((shape.median_tokens * factor) as usize).clamp(1, shape.max_tokens));
            }
        }
    }
    all
}

/// The sampling time of one cluster, relative to three references.
struct Ratios {
    to_bound: f64,
    to_known_lengths: f64,
    /// The largest ratio to the same cluster without one of its workers.
    to_one_less: f64,
}

fn measure(workers: &[Device], completions: usize, steps: usize) -> Ratios {
    let shape = RunShape {
        steps: 1 + steps,
        completions,
        median_tokens: MEDIAN_TOKENS,
        max_tokens: MAX_TOKENS,
    };
    let lengths = lengths(shape, 1);
    // The first step only shows the scheduler how long completions are.
    let time = |workers: &[Device]| -> f64 {
        let records = cluster::run(Scenario {
            devices: workers,
            lengths: &lengths,
            max_tokens: MAX_TOKENS,
            prompt_tokens: PROMPT_TOKENS,
            common_tokens: 0,
            training: Duration::from_secs(5),
            fetch_probes: 0.0,
            measurement: Measurement::Given { error: 0.1 },
            seed: 1,
        });
        records[1..]
            .iter()
            .map(|step| step.amount(Metric::SecondsSample))
            .sum()
    };
    let total = |of_step: fn(&[Device], &[usize]) -> f64| -> f64 {
        lengths[1..].iter().map(|step| of_step(workers, step)).sum()
    };
    let seconds = time(workers);
    let without_slowest = time(&workers[1..]);
    let without_fastest = time(&workers[..workers.len() - 1]);
    Ratios {
        to_bound: seconds / total(bound::with_unknown_lengths),
        to_known_lengths: seconds / total(bound::with_known_lengths),
        to_one_less: seconds / without_slowest.min(without_fastest),
    }
}

fn assert_within_targets(workers: &[Device], completions: usize, steps: usize) -> Ratios {
    let ratios = measure(workers, completions, steps);
    let case = format!("{completions} completions on {workers:?}");
    assert!(ratios.to_known_lengths >= 1.0, "{case}");
    assert!(ratios.to_bound <= 1.15, "{}: {case}", ratios.to_bound);
    assert!(ratios.to_one_less <= 1.05, "{}: {case}", ratios.to_one_less);
    ratios
}

#[test]
fn unequal_workers_sample_nearly_as_fast_as_an_ideal_cluster() {
    for device in [CPU, GPU] {
        for count in [2, 8, 64] {
            assert_within_targets(&workers(device, count, Speeds::TwoKinds), 64, 6);
        }
        assert_within_targets(&workers(device, 2, Speeds::TwoKinds), 512, 2);
    }
}

#[test]
#[ignore = "takes minutes; bench/results/speed.md has the command"]
fn print_the_table_of_the_docs() {
    for device in [CPU, GPU] {
        for (count, speeds) in [
            (2, Speeds::TwoKinds),
            (8, Speeds::TwoKinds),
            (64, Speeds::TwoKinds),
            (8, Speeds::EvenlySpaced),
            (64, Speeds::EvenlySpaced),
        ] {
            let workers = workers(device, count, speeds);
            for (completions, steps) in [(64, 20), (512, 8), (4096, 2)] {
                let ratios = measure(&workers, completions, steps);
                assert!(ratios.to_known_lengths >= 1.0);
                println!(
                    "ratios {} {count} {speeds:?} {completions} {:.3} {:.3} {:.3}",
                    device.name, ratios.to_bound, ratios.to_known_lengths, ratios.to_one_less
                );
            }
        }
    }
}
