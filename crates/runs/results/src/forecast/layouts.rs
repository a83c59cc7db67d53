//! Lists the ways to run a config on a number of equal GPUs, and picks the fastest and the cheapest.

use std::fmt;

use tina_base::device::DeviceName;
use tina_config::{RunConfig, WorkerSection};

use super::Forecast;

/// The staleness that is suggested for pipelined training.
pub const RECOMMENDED_STALENESS: u64 = 4;

/// This must accompany every suggestion of staleness.
pub const OFF_POLICY_CAVEAT: &str = "With staleness, training is off-policy: it uses samples of \
    older adapters, may learn less per step, and isn't reproducible byte for byte.";

/// More GPUs or more staleness are chosen only if they are better by this factor.
pub const TOLERANCE: f64 = 1.1;

/// Where the roles run. The learner is on the first GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The roles stay where they are.
    Unchanged,
    OneGpu,
    /// Every GPU samples.
    Workers,
    /// Every GPU samples and trains.
    WorkersAndRanks,
    /// The first GPU trains, and the others sample.
    SeparateLearner,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    pub placement: Placement,
    pub staleness: u64,
}

impl fmt::Display for Layout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let placement = match self.placement {
            Placement::Unchanged => "the same devices",
            Placement::OneGpu => "one GPU",
            Placement::Workers => "a worker on each GPU",
            Placement::WorkersAndRanks => "a worker and a learner rank on each GPU",
            Placement::SeparateLearner => "the learner on its own GPU",
        };
        match self.staleness {
            0 => write!(formatter, "{placement}, synchronous"),
            staleness => write!(formatter, "{placement}, staleness {staleness}"),
        }
    }
}

/// Whether staleness may be suggested for a run.
pub fn may_be_stale(config: &RunConfig) -> bool {
    // A script chooses its staleness by its trainer class, and not by a config key.
    let has_script = config.has_caller_rewards();
    let samples_nothing = config.is_offline_sft_step(config.run.steps.max(1));
    config.algorithm.logprob_temperature.is_none() && !has_script && !samples_nothing
}

impl Layout {
    /// Lists the layouts for a number of GPUs, the simplest first. With 0 only the staleness varies.
    pub fn all(config: &RunConfig, gpus: usize) -> Vec<Self> {
        let placements: &[Placement] = match gpus {
            0 => &[Placement::Unchanged],
            1 => &[Placement::OneGpu],
            _ => &[
                Placement::OneGpu,
                Placement::Workers,
                Placement::WorkersAndRanks,
                Placement::SeparateLearner,
            ],
        };
        let mut stalenesses = vec![config.algorithm.max_staleness];
        if may_be_stale(config) {
            stalenesses.extend([0, RECOMMENDED_STALENESS]);
        }
        stalenesses.sort_unstable();
        stalenesses.dedup();

        let mut layouts = Vec::new();
        for staleness in stalenesses {
            for &placement in placements {
                // In synchronous training, a GPU that only trains would be idle during sampling.
                if staleness > 0 || placement != Placement::SeparateLearner {
                    layouts.push(Self {
                        placement,
                        staleness,
                    });
                }
            }
        }
        layouts
    }

    /// Returns `given` with this layout on `gpus`, of which the learner gets the first.
    pub fn apply(self, given: &RunConfig, gpus: &[DeviceName]) -> RunConfig {
        let mut config = given.clone();
        config.algorithm.max_staleness = self.staleness;
        let Some((&first, others)) = gpus.split_first() else {
            return config;
        };
        let sampling = match self.placement {
            Placement::Unchanged => return config,
            Placement::OneGpu => &[first],
            Placement::Workers | Placement::WorkersAndRanks => gpus,
            Placement::SeparateLearner => others,
        };

        // Workers that are already in place keep their own settings.
        let present = given.rollout.workers.iter().map(|worker| &worker.device);
        if !present.eq(sampling) {
            let worker = |&device| WorkerSection {
                device,
                slots: None,
            };
            config.rollout.workers = sampling.iter().map(worker).collect();
        }

        let rank_devices = match self.placement {
            Placement::WorkersAndRanks => others,
            _ => &[],
        };
        config.learner.device = first;
        config.learner.ranks = 1 + rank_devices.len() as u32;
        if config.rank_devices() != rank_devices {
            config.learner.rank_devices = Some(rank_devices.to_vec());
        }
        config
    }
}

/// A layout that fits in memory.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub layout: Layout,
    pub config: RunConfig,
    /// The number of devices that have to be paid for.
    pub devices: usize,
    pub forecast: Forecast,
}

impl Candidate {
    pub fn device_seconds(&self) -> f64 {
        self.devices as f64 * self.forecast.step
    }

    /// Returns the `--set` arguments that lead from `given` to this layout, quoted for a shell.
    pub fn changes_from(&self, given: &RunConfig) -> Vec<String> {
        let mut present = layout_keys(given);
        if self.config.rollout.workers != given.rollout.workers {
            // A config with `learner.ranks = 0` would derive other ranks from the new workers.
            present.retain(|key| !key.starts_with("learner.ranks="));
        }
        let changed = layout_keys(&self.config).into_iter();
        let changed = changed.filter(|key| !present.contains(key));
        changed.map(|key| format!("--set {key}")).collect()
    }
}

fn layout_keys(config: &RunConfig) -> Vec<String> {
    let workers = config.rollout.workers.iter();
    let workers = workers.map(|worker| format!("{{device=\"{}\"}}", worker.device));
    let workers = workers.collect::<Vec<_>>().join(",");
    let mut keys = vec![
        format!("learner.device={}", config.learner.device),
        format!("learner.ranks={}", config.learner.ranks),
        format!("'rollout.workers=[{workers}]'"),
        format!("algorithm.max_staleness={}", config.algorithm.max_staleness),
    ];
    if let Some(devices) = &config.learner.rank_devices {
        let names: Vec<String> = devices.iter().map(DeviceName::to_string).collect();
        keys.push(format!("'learner.rank_devices={names:?}'"));
    }
    keys
}

/// Returns the candidate with the shortest step.
pub fn fastest(candidates: &[Candidate]) -> Option<&Candidate> {
    simplest_near_best(candidates, |one| one.forecast.step)
}

/// Returns the candidate with the fewest device hours, or the fastest if that costs hardly more.
pub fn cheapest(candidates: &[Candidate]) -> Option<&Candidate> {
    let cheapest = simplest_near_best(candidates, Candidate::device_seconds)?;
    let fastest = fastest(candidates)?;
    if fastest.device_seconds() <= TOLERANCE * cheapest.device_seconds() {
        return Some(fastest);
    }
    Some(cheapest)
}

fn simplest_near_best(candidates: &[Candidate], cost: fn(&Candidate) -> f64) -> Option<&Candidate> {
    let best = candidates.iter().map(cost).reduce(f64::min)?;
    let near_best = candidates
        .iter()
        .filter(|one| cost(one) <= TOLERANCE * best);
    near_best.min_by(|a, b| {
        let by_staleness = a.layout.staleness.cmp(&b.layout.staleness);
        let by_devices = a.devices.cmp(&b.devices);
        by_staleness
            .then(by_devices)
            .then(cost(a).total_cmp(&cost(b)))
    })
}
