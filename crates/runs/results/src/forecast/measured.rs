//! Derives the forecast's inputs from a run's step records, so that other layouts can be compared
//! with the one that is running.

use tina_base::device::DeviceName;
use tina_config::RunConfig;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::WorkerActivity;

use super::{Candidate, Cluster, Forecast, Layout, Lengths, SamplingCost, StepWork, TrainingCost};

/// Passes are counted at heartbeats, so the count is used only if it spans this many.
const MIN_HEARTBEATS: f64 = 5.0;
/// In pipelined training on a shared GPU, about this fraction of the free memory is left for the KV
/// cache. In synchronous training it gets all.
const PIPELINED_KV_SHARE: f64 = 0.5;

pub(crate) struct MeasuredRun<'a> {
    config: &'a RunConfig,
    cluster: Cluster,
    work: StepWork,
    /// The learner's time for the forward passes that it now takes from a colocated worker.
    reused_forward_seconds: f64,
    /// The run's GPUs, the learner's first. This is empty unless roles can be moved between them.
    gpus: Vec<DeviceName>,
}

impl<'a> MeasuredRun<'a> {
    /// Returns `None` if the records don't say what the workers did. The newest step comes first.
    pub(crate) fn new(steps: &[&StepRecord], config: &'a RunConfig) -> Option<Self> {
        let mut steps = steps.to_vec();
        if config.algorithm.max_staleness == 0 {
            // An evaluation's passes would count as those of the step.
            steps.retain(|step| step.phases.is_some_and(|phases| phases.evaluate == 0.0));
        }
        // Pipelined steps end in bursts, so a worker may have been idle during the newest.
        let by_step = steps.iter().map(|step| Vec::from_iter(busy_workers(step)));
        let workers = by_step.max_by_key(Vec::len)?;
        if workers.is_empty() {
            return None;
        }

        let limits = steps.iter().flat_map(|step| busy_workers(step));
        let kv_tokens = limits
            .map(|one| one.kv_limit_tokens)
            .find(|&limit| limit > 0);
        let mut cluster = Cluster::from_config(config);
        let are_all_launched = cluster.workers as usize == workers.len();
        let gpus = if are_all_launched {
            equal_gpus(config)
        } else {
            Vec::new()
        };
        if gpus.is_empty() {
            let pausing = workers.iter().filter(|one| one.shares_learner_device);
            cluster.pausing_workers = pausing.count() as u32;
            cluster.workers = workers.len() as u32;
        }
        cluster.kv_tokens = kv_tokens.map_or(f64::INFINITY, |limit| limit as f64);

        let reuses_activations = cluster.staleness == 0
            && cluster.pausing_workers > 0
            && config.learner.device == DeviceName::Cpu;
        // A forward pass takes about as long as a backward pass for frozen weights.
        let reused = mean_amount(&steps, Metric::SecondsBackward)
            - mean_amount(&steps, Metric::SecondsForward);
        Some(Self {
            config,
            cluster,
            work: step_work(&steps, config, &cluster),
            reused_forward_seconds: f64::from(reuses_activations) * reused.max(0.0),
            gpus,
        })
    }

    /// Returns the forecast for the layout that is running.
    pub(crate) fn forecast(&self) -> Forecast {
        Forecast::new(&self.work, &self.cluster)
    }

    /// Returns the number of devices in the unit of [`Candidate::devices`].
    pub(crate) fn devices(&self) -> usize {
        self.gpus.len().max(1)
    }

    pub(crate) fn candidates(&self) -> Vec<Candidate> {
        let layouts = Layout::all(self.config, self.gpus.len()).into_iter();
        layouts.map(|layout| self.candidate(layout)).collect()
    }

    fn candidate(&self, layout: Layout) -> Candidate {
        let config = layout.apply(self.config, &self.gpus);
        let mut cluster = Cluster::from_config(&config);
        if self.gpus.is_empty() {
            cluster.workers = self.cluster.workers;
            cluster.pausing_workers = self.cluster.pausing_workers;
        }
        cluster.kv_tokens = self.cluster.kv_tokens;
        if config.learner.device.is_gpu() && config.rollout.kv_memory_mb.is_none() {
            cluster.kv_tokens *= kv_share(&cluster) / kv_share(&self.cluster);
        }

        let mut work = self.work;
        if layout.staleness > 0 {
            work.training.compute_seconds += self.reused_forward_seconds;
        }
        Candidate {
            layout,
            devices: if self.gpus.is_empty() {
                1
            } else {
                equal_gpus(&config).len()
            },
            forecast: Forecast::new(&work, &cluster),
            config,
        }
    }
}

fn kv_share(cluster: &Cluster) -> f64 {
    if cluster.pausing_workers > 0 && cluster.staleness > 0 {
        PIPELINED_KV_SHARE
    } else {
        1.0
    }
}

/// Returns the devices of all roles, the learner's first, or none unless they are all GPUs. A role's
/// speed on a CPU says nothing about its speed on a GPU.
fn equal_gpus(config: &RunConfig) -> Vec<DeviceName> {
    let workers = config.rollout.workers.iter().map(|worker| worker.device);
    let mut gpus: Vec<DeviceName> = Vec::new();
    for device in config.learner_devices().into_iter().chain(workers) {
        if !device.is_gpu() {
            return Vec::new();
        }
        if !gpus.iter().any(|gpu| gpu.hardware() == device.hardware()) {
            gpus.push(device);
        }
    }
    gpus
}

fn busy_workers(step: &StepRecord) -> impl Iterator<Item = &WorkerActivity> {
    step.activity.iter().filter(|one| one.busy_seconds > 0.0)
}

fn step_mean(steps: &[&StepRecord], value: impl Fn(&StepRecord) -> f64) -> f64 {
    steps.iter().map(|step| value(step)).sum::<f64>() / steps.len() as f64
}

fn mean_amount(steps: &[&StepRecord], metric: Metric) -> f64 {
    step_mean(steps, |step| step.amount(metric))
}

/// Returns the mean over steps of the sum over workers.
fn worker_total(steps: &[&StepRecord], value: fn(&WorkerActivity) -> f64) -> f64 {
    step_mean(steps, |step| busy_workers(step).map(value).sum())
}

fn step_work(steps: &[&StepRecord], config: &RunConfig, cluster: &Cluster) -> StepWork {
    let algorithm = &config.algorithm;
    // The learner forwards a prompt's tokens without training on them.
    let untrained = step_mean(steps, |step| {
        (step.amount(Metric::TokensForwarded) - step.amount(Metric::TokensTrained)).max(0.0)
    });
    let prompts = f64::from(algorithm.prompts_per_step) * f64::from(algorithm.iterations.max(1));
    let lengths = Lengths::from_records(steps, untrained / prompts);

    let publish = mean_amount(steps, Metric::SecondsPublish);
    let phases = |step: &StepRecord| step.phases.unwrap_or_default();
    let handover = step_mean(steps, |step| phases(step).sync + phases(step).score);
    let update = step_mean(steps, |step| phases(step).train) + publish;

    let mut work = StepWork {
        completions: (mean_amount(steps, Metric::TokensSampled) / lengths.mean).max(1.0),
        completions_per_prompt: algorithm.completions_per_prompt.into(),
        lengths,
        sampling: SamplingCost {
            overhead_seconds: 0.0,
            pass_seconds: 0.0,
            row_seconds: 0.0,
            token_seconds: 0.0,
        },
        training: training_cost(steps, config, update),
        handover_seconds: (handover - publish).max(0.0),
    };

    let pause = (update - work.training.host_seconds).max(0.0);
    let sampling = SamplingTime::new(steps, config, cluster, pause);
    let tokens_per_worker = work.completions * lengths.mean / f64::from(cluster.workers);
    work.sampling.token_seconds = (sampling.total - sampling.fixed) / tokens_per_worker;

    // The fixed time is spread over the passes that the forecast expects, and not over those that
    // were counted. It then includes what the forecast doesn't know, such as speculative decoding.
    work.sampling.pass_seconds = sampling.per_pass;
    work.sampling.pass_seconds = sampling.fixed / Forecast::new(&work, cluster).passes;
    if cluster.pausing_workers < cluster.workers && cluster.staleness > 0 {
        // A worker that waits for a slow learner runs more passes than it would have to.
        work.sampling.pass_seconds = work.sampling.pass_seconds.min(sampling.per_pass);
    }
    work
}

/// The mean seconds that a worker has sampled for one step.
struct SamplingTime {
    total: f64,
    /// The part of `total` that is the fixed cost of passes.
    fixed: f64,
    /// The fixed cost of one pass.
    per_pass: f64,
}

impl SamplingTime {
    fn new(steps: &[&StepRecord], config: &RunConfig, cluster: &Cluster, pause: f64) -> Self {
        let workers = f64::from(cluster.workers);
        let busy = worker_total(steps, |one| one.busy_seconds) / workers;
        let total = if cluster.staleness == 0 {
            step_mean(steps, |step| step.phases.unwrap_or_default().sample)
        } else {
            // A worker also has samples while it pauses.
            (busy - pause * f64::from(cluster.pausing_workers) / workers).max(0.0)
        };

        let passes = worker_total(steps, |one| one.passes as f64);
        let heartbeat_seconds = f64::from(config.cluster.heartbeat_ms) / 1000.0;
        if passes == 0.0 || busy * (steps.len() as f64) < MIN_HEARTBEATS * heartbeat_seconds {
            return Self {
                total,
                fixed: 0.0,
                per_pass: 0.0,
            };
        }

        // In a pipeline, the workers were also sampling for later steps and for evaluations.
        let mut own_share = 1.0;
        if cluster.staleness > 0 {
            let all_tokens = worker_total(steps, |one| one.tokens as f64).max(1.0);
            own_share = mean_amount(steps, Metric::TokensSampled) / all_tokens;
        }
        let fixed = worker_total(steps, |one| one.passes as f64 * one.fixed_pass_seconds);
        Self {
            total: own_share * total,
            fixed: own_share * total.min(fixed / workers),
            per_pass: fixed / passes,
        }
    }
}

/// Splits the measured time of an update into what ranks divide, and what they don't.
fn training_cost(steps: &[&StepRecord], config: &RunConfig, update: f64) -> TrainingCost {
    let ranks = config.learner.ranks.max(1);
    let iterations = f64::from(config.algorithm.iterations.max(1));
    let rows = mean_amount(steps, Metric::TokensForwarded) / iterations;
    let publish = mean_amount(steps, Metric::SecondsPublish);
    let serial = publish + mean_amount(steps, Metric::SecondsOptimizer);

    // An adapter and a gradient each take about as long to send as the adapter takes to publish.
    let mut cost = TrainingCost {
        compute_seconds: 0.0,
        micro_batches: rows / f64::from(config.micro_batch_tokens()),
        exchange_seconds: 2.0 * iterations * publish,
        serial_seconds: serial,
        host_seconds: 0.0,
    };
    cost.compute_seconds = (update - cost.seconds(ranks)).max(0.0) / cost.share(ranks);

    // A GPU samples while the host steps the optimiser and publishes. A CPU is busy with that itself.
    if config.learner.device.is_gpu() {
        cost.serial_seconds = 0.0;
        cost.host_seconds = serial;
    }
    cost
}
