//! Tests runs like the quickstart on a fast machine, whose steps take less than a second. A worker
//! then runs few passes in a step, and a suspension or a late adapter load is a large part of it.

use std::time::Duration;

use tina_metrics::Metric;
use tina_proto::v1::PassCost;

use super::{
    CPU, Device, RunShape,
    cluster::{self, Measurement, Scenario},
    lengths,
    suspension::Suspension,
};

/// A slow worker may make the time outside training this many times as long.
const BOUND: f64 = 1.05;
const SEEDS: u64 = 4;

const QUICKSTART: RunShape = RunShape {
    steps: 6,
    completions: 64,
    median_tokens: 11.0,
    max_tokens: 24,
};

/// The fixed time of a pass equals that of 50 rows, as on a CPU with matrix instructions.
const MATRIX_CPU: Device = cpu(0.015, 0.000_3);
const VECTOR_CPU: Device = cpu(0.01, 0.000_8);
const MANY_CORES: Device = cpu(0.003, 0.000_2);
const DEVICES: [Device; 3] = [MATRIX_CPU, VECTOR_CPU, MANY_CORES];

const fn cpu(fixed_seconds: f64, row_seconds: f64) -> Device {
    let cost = PassCost {
        fixed_seconds,
        row_seconds,
    };
    Device { cost, ..CPU }
}

fn suspended(device: Device, suspension: Suspension) -> Device {
    Device {
        suspension: Some(suspension),
        ..device
    }
}

/// Returns the time outside training of each step, summed over the seeds.
fn seconds_by_step(devices: &[Device]) -> [f64; QUICKSTART.steps] {
    let mut seconds = [0.0; QUICKSTART.steps];
    for seed in 0..SEEDS {
        let records = cluster::run(Scenario {
            devices,
            lengths: &lengths(QUICKSTART, seed),
            max_tokens: QUICKSTART.max_tokens,
            prompt_tokens: 16,
            common_tokens: 9,
            training: Duration::from_secs_f64(devices[0].pass_seconds(2000)),
            fetch_probes: 0.3,
            measurement: Measurement::Metered { jitter: 0.15 },
            seed,
        });
        for (total, step) in seconds.iter_mut().zip(records) {
            *total += step.amount(Metric::SecondsSync) + step.amount(Metric::SecondsSample);
        }
    }
    seconds
}

fn seconds_outside_training(devices: &[Device]) -> f64 {
    seconds_by_step(devices).iter().sum()
}

/// Asserts for each device that a second one, suspended in each of these ways, stays in the bound.
fn assert_costs_little(suspensions: &[Suspension]) {
    let mut failures = Vec::new();
    for device in DEVICES {
        let alone = seconds_outside_training(&[device]);
        for &suspension in suspensions {
            let second = suspended(device, suspension);
            let ratio = seconds_outside_training(&[device, second]) / alone;
            println!("{ratio:.3} for {:?} and {suspension:?}", device.cost);
            if ratio > BOUND {
                failures.push(format!("{ratio:.3} with {second:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_worker_that_runs_a_tenth_of_the_time_costs_little() {
    assert_costs_little(&[20, 100, 300, 1000].map(|period_ms| Suspension::new(period_ms, 0.1)));
}

#[test]
fn a_worker_that_shares_its_core_costs_little() {
    // One process or three compete with the worker, in time slices of 4 ms.
    assert_costs_little(&[Suspension::new(8, 0.5), Suspension::new(16, 0.25)]);
}

#[test]
fn a_worker_that_becomes_slow_costs_little() {
    assert_costs_little(&[20, 100, 1000].map(|period_ms| Suspension {
        first_step: 3,
        ..Suspension::new(period_ms, 0.1)
    }));
}

#[test]
fn an_equal_worker_shortens_the_steps() {
    let alone = seconds_outside_training(&[VECTOR_CPU]);
    let ratio = seconds_outside_training(&[VECTOR_CPU; 2]) / alone;
    assert!(ratio < 0.82, "{ratio}");
}

#[test]
fn a_worker_that_is_no_longer_slow_helps_again_after_three_steps() {
    let at_first = Suspension {
        last_step: 2,
        ..Suspension::new(100, 0.1)
    };
    let [.., alone] = seconds_by_step(&[VECTOR_CPU]);
    let [.., recovered] = seconds_by_step(&[VECTOR_CPU, suspended(VECTOR_CPU, at_first)]);
    assert!(recovered / alone < 0.9, "{}", recovered / alone);
}
