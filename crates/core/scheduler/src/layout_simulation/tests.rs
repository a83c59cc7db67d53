use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;
use tina_metrics::Metric;
use tina_results::{
    advice::bottleneck::bottleneck,
    forecast::{
        LogNormal, Placement,
        Placement::{OneGpu, SeparateLearner, Workers, WorkersAndRanks},
        RECOMMENDED_STALENESS,
    },
};

use super::{
    Case, PAPER, cluster,
    gpu::{H100, L4, L40S, RTX_3090},
};

const PLACEMENTS: [Placement; 4] = [OneGpu, Workers, WorkersAndRanks, SeparateLearner];
const STALENESSES: [u64; 5] = [0, 1, 2, 4, 8];
const MAX_ERROR: f64 = 0.15;

struct Workload {
    name: &'static str,
    case: Case,
}

fn workloads() -> Vec<Workload> {
    let mut all = Vec::new();
    let mut add = |name, change: fn(&mut Case)| {
        let mut case = PAPER;
        change(&mut case);
        all.push(Workload { name, case });
    };
    add("paper", |_| {});
    add("H100", |case| case.gpu = H100);
    add("L4", |case| case.gpu = L4);
    add("four GPUs", |case| case.gpus = 4);
    add("equal lengths", |case| case.lengths.sigma = 0.0);
    add("long tail", |case| case.lengths.median = 400.0);
    add("small batch", |case| case.prompts = 2);
    add("large batch", |case| {
        case.gpu = RTX_3090;
        case.prompts = 32;
        case.group = 8;
        case.lengths = LogNormal {
            median: 200.0,
            sigma: 0.5,
            limit: 512.0,
        };
    });
    add("long prompts", |case| {
        case.prompt_tokens = 3000;
        case.lengths.median = 150.0;
        case.lengths.limit = 256.0;
    });
    add("few slots", |case| case.fixed_slots = Some(24));
    add("tight KV cache", |case| case.kv_tokens = 80_000);
    add("tiny KV cache", |case| case.kv_tokens = 25_000);
    all
}

/// Returns the forecast's error as a fraction of the simulated time.
fn forecast_error(case: &Case, steps: usize) -> f64 {
    case.forecast_seconds() / case.simulated_seconds(steps) - 1.0
}

#[test]
fn pipelining_doubles_the_steps_per_hour_and_a_second_gpu_nearly_triples_them() {
    let synchronous = PAPER.simulated_seconds(20);
    let speedup = |placement| {
        let pipelined = PAPER.with_layout(placement, RECOMMENDED_STALENESS);
        synchronous / pipelined.simulated_seconds(40)
    };
    let one = speedup(OneGpu);
    assert!(one >= 1.9, "{one}");
    let two = speedup(WorkersAndRanks);
    assert!(two >= 2.8, "{two}");
}

/// Every workload runs in two layouts, chosen so that all layouts occur. `print_the_errors` runs all.
#[test]
fn the_forecast_is_close_to_the_simulation() {
    let mut layouts = PLACEMENTS.iter().cycle().zip(STALENESSES.iter().cycle());
    for Workload { name, case } in workloads() {
        for (&placement, &staleness) in layouts.by_ref().take(2) {
            let error = forecast_error(&case.with_layout(placement, staleness), 18);
            assert!(
                error.abs() <= MAX_ERROR,
                "{name}, {placement:?}, staleness {staleness}: {error}"
            );
        }
    }
}

#[test]
fn the_throughput_of_pipelined_steps_is_that_of_the_whole_run() {
    let steps = cluster::run(&PAPER.with_layout(OneGpu, RECOMMENDED_STALENESS), 20);
    let tokens: f64 = steps
        .iter()
        .map(|step| step.record.amount(Metric::TokensSampled))
        .sum();
    let whole_run = tokens / steps[19].seconds_since_start;
    let rates = steps
        .iter()
        .map(|step| step.record.amount(Metric::TokensPerSecond));
    let ratio = rates.sum::<f64>() / 20.0 / whole_run;
    assert!((1.0..1.4).contains(&ratio), "{ratio}");
}

/// Returns what `tina status` says after the first steps of a case.
fn status_advice(case: &Case) -> String {
    let steps = cluster::run(case, 15).into_iter();
    let records: Vec<_> = steps.map(|step| step.record).collect();
    bottleneck(&records, &case.config()).unwrap()
}

/// Checks that the advice names a layout, and that its promise is close to the simulation.
#[track_caller]
fn assert_advice_holds(case: Case, words: &str, advised: Case) {
    let advice = status_advice(&case);
    let (_, rest) = advice.split_once(words).expect(&advice);
    let (_, rest) = rest.split_once("about ").unwrap();
    let percent: f64 = rest.split(' ').next().unwrap().parse().unwrap();
    let simulated = 100.0 * advised.simulated_seconds(20) / case.simulated_seconds(10);
    assert!(
        (percent / simulated - 1.0).abs() <= MAX_ERROR,
        "{simulated}: {advice}"
    );
}

#[test]
fn the_advice_of_a_running_cluster_holds_when_it_is_followed() {
    let one = PAPER.with_layout(OneGpu, RECOMMENDED_STALENESS);
    let two = PAPER.with_layout(WorkersAndRanks, RECOMMENDED_STALENESS);
    assert_advice_holds(
        PAPER,
        "fastest and cheapest layout is one GPU, staleness",
        one,
    );
    assert_advice_holds(
        PAPER.with_layout(WorkersAndRanks, 0),
        "fastest layout is the learner on its own GPU, staleness",
        PAPER.with_layout(SeparateLearner, RECOMMENDED_STALENESS),
    );
    assert_advice_holds(two, "cheapest is one GPU, staleness", one);

    let cramped = Case {
        kv_tokens: 15_000,
        ..PAPER
    };
    let advice = status_advice(&cramped);
    assert!(!advice.contains("staleness"), "{advice}");
}

/// Returns the seconds by which an evaluation of the paper's 100 held-out problems delays a run.
fn evaluation_seconds(case: &Case) -> f64 {
    const EVERY: usize = 30;
    const EVALUATIONS: usize = 4;
    let evaluated = Case {
        eval_every: EVERY as u64,
        eval_examples: 100,
        ..*case
    };
    let seconds = |case: &Case| {
        let steps = cluster::run(case, EVALUATIONS * EVERY + EVERY - 1);
        // The mean over the last steps doesn't depend on whether steps end in bursts.
        let last = &steps[steps.len() - 10..];
        last.iter()
            .map(|step| step.seconds_since_start)
            .sum::<f64>()
            / 10.0
    };
    (seconds(&evaluated) - seconds(case)) / EVALUATIONS as f64
}

#[test]
#[ignore = "bench/figures/measure.py layouts runs it"]
fn print_the_layouts() {
    for placement in PLACEMENTS {
        for staleness in STALENESSES {
            let case = PAPER.with_layout(placement, staleness);
            let simulated = case.simulated_seconds(180);
            let forecast = case.forecast_seconds();
            println!("step {placement:?} {staleness} {simulated:.3} {forecast:.3}");
            if [0, RECOMMENDED_STALENESS].contains(&staleness) {
                let seconds = evaluation_seconds(&case);
                println!("evaluation {placement:?} {staleness} {seconds:.3}");
            }
        }
    }
}

#[test]
#[ignore = "takes minutes; bench/figures/measure.py layouts runs it"]
fn print_the_errors() {
    let mut largest: f64 = 0.0;
    for Workload { name, case } in workloads() {
        for placement in PLACEMENTS {
            let mut line = format!("errors {name}, {placement:?}:");
            for staleness in STALENESSES {
                let error = forecast_error(&case.with_layout(placement, staleness), 45);
                line += &format!(" {error:+.3}");
                largest = largest.max(error.abs());
            }
            println!("{line}");
        }
    }
    assert!(largest <= MAX_ERROR, "{largest}");
}

/// The forecast's constants were fitted to `workloads`, and not to these cases.
#[test]
#[ignore = "takes minutes; bench/figures/measure.py layouts runs it"]
fn print_the_errors_of_random_cases() {
    let rng = &mut ChaCha8Rng::seed_from_u64(2);
    for _ in 0..100 {
        let limit: f64 = *[256.0, 1024.0, 4096.0].choose(rng).unwrap();
        let case = Case {
            gpu: *[L40S, H100, L4, RTX_3090].choose(rng).unwrap(),
            gpus: rng.random_range(2..=4),
            placement: *PLACEMENTS.choose(rng).unwrap(),
            staleness: *STALENESSES.choose(rng).unwrap(),
            prompts: rng.random_range(2..=16),
            group: *[2, 4, 8].choose(rng).unwrap(),
            prompt_tokens: rng.random_range(50..=1000),
            lengths: LogNormal {
                median: limit * rng.random_range(0.15..0.9),
                sigma: rng.random_range(0.2..1.0),
                limit,
            },
            kv_tokens: *[30_000, 100_000, 600_000].choose(rng).unwrap(),
            ..PAPER
        };
        println!("random {:+.3} {case:?}", forecast_error(&case, 45));
    }
}
