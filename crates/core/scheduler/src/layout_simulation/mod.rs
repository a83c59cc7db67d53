//! Measures the steps per hour of each layout of GPUs in virtual time, and checks the forecast of
//! `tina check --gpu` and `tina status` against them.
//!
//! `cluster` runs the real scheduler against a simulated `worker` and learner, whose times come from
//! `gpu`. bench/results/gpus.md explains the method, and has the table that `tests` prints.

mod cluster;
mod gpu;
mod tests;
mod worker;

use std::ops::Range;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tina_base::{SampleId, device::DeviceName};
use tina_config::RunConfig;
use tina_results::forecast::{Cluster, Forecast, Layout, Lengths, LogNormal, Placement, StepWork};

use self::gpu::{Gpu, KV_BYTES_PER_TOKEN, L40S, TRANSFER_SECONDS};

const CONFIG: &str = "
    run = { name = 'simulated', steps = 100000 }
    model.source = 'model'
    data = { source = 'arithmetic:add3', held_out = 100 }
    reward = [{ kind = 'numeric' }]
    learner.micro_batch_tokens = 8192
    eval.before = false
";

#[derive(Clone, Copy, Debug)]
struct Case {
    gpu: Gpu,
    gpus: usize,
    placement: Placement,
    staleness: u64,
    prompts: u32,
    group: u32,
    prompt_tokens: usize,
    lengths: LogNormal,
    /// The limit of each worker's KV cache.
    kv_tokens: usize,
    /// A fixed number of slots for each worker, in place of the default.
    fixed_slots: Option<u32>,
    eval_every: u64,
    eval_examples: u32,
}

/// The paper's recipe on one L40S. The lengths are those that `tina check --gpu` assumes.
const PAPER: Case = Case {
    gpu: L40S,
    gpus: 2,
    placement: Placement::OneGpu,
    staleness: 0,
    prompts: 8,
    group: 4,
    prompt_tokens: 200,
    lengths: LogNormal {
        median: 2509.0,
        sigma: 0.7,
        limit: 3584.0,
    },
    kv_tokens: 600_000,
    fixed_slots: None,
    eval_every: 0,
    eval_examples: 0,
};

impl Case {
    fn with_layout(self, placement: Placement, staleness: u64) -> Self {
        Self {
            placement,
            staleness,
            ..self
        }
    }

    fn sampling_gpus(&self) -> Range<usize> {
        match self.placement {
            Placement::OneGpu | Placement::Unchanged => 0..1,
            Placement::Workers | Placement::WorkersAndRanks => 0..self.gpus,
            Placement::SeparateLearner => 1..self.gpus,
        }
    }

    /// The ranks are on the first GPUs.
    fn ranks(&self) -> usize {
        match self.placement {
            Placement::WorkersAndRanks => self.gpus,
            _ => 1,
        }
    }

    fn slots(&self) -> u32 {
        self.config().slots()
    }

    fn max_slots(&self) -> u32 {
        Cluster::from_config(&self.config()).slots
    }

    fn config(&self) -> RunConfig {
        let mut config = RunConfig::from_toml(CONFIG).unwrap();
        config.algorithm.prompts_per_step = self.prompts;
        config.algorithm.completions_per_prompt = self.group;
        config.rollout.slots = self.fixed_slots;
        config.rollout.max_slots = self.fixed_slots;
        config.rollout.kv_memory_mb = Some((self.kv_tokens * KV_BYTES_PER_TOKEN) as u64 >> 20);
        config.eval.every = self.eval_every;

        let gpus: Vec<DeviceName> = (0..self.gpus as u16).map(DeviceName::Cuda).collect();
        let layout = Layout {
            placement: self.placement,
            staleness: self.staleness,
        };
        layout.apply(&config, &gpus)
    }

    /// A sample has the same length on every worker and in every layout.
    fn length_of(&self, id: SampleId) -> usize {
        let mut rng = ChaCha8Rng::seed_from_u64(id.group.to_wire());
        rng.set_stream(id.index.into());
        let radius = (-2.0 * (1.0 - rng.random::<f64>()).ln()).sqrt();
        let normal = radius * (std::f64::consts::TAU * rng.random::<f64>()).cos();
        let length = self.lengths.median * (self.lengths.sigma * normal).exp();
        length.round().clamp(1.0, self.lengths.limit) as usize
    }

    /// Returns the mean seconds of at least `steps` steps, once the pipeline has filled.
    fn simulated_seconds(&self, steps: usize) -> f64 {
        // Steps may end in bursts of this many, so only whole bursts are timed.
        let depth = self.staleness as usize + 1;
        let timed = steps.next_multiple_of(depth);
        let finished = cluster::run(self, 2 * depth + timed);
        let start = finished[2 * depth - 1].seconds_since_start;
        (finished.last().unwrap().seconds_since_start - start) / timed as f64
    }

    fn forecast_seconds(&self) -> f64 {
        let completions = f64::from(self.prompts * self.group);
        let prompt = self.prompt_tokens as f64;
        let lengths = Lengths::from_distribution(self.lengths, prompt, completions);
        let needs_transfer = self.sampling_gpus() != (0..1);
        let work = StepWork {
            completions,
            completions_per_prompt: self.group.into(),
            lengths,
            sampling: self.gpu.sampling_cost(&lengths),
            training: self
                .gpu
                .training_cost(&lengths, self.prompts.into(), self.group.into()),
            handover_seconds: f64::from(needs_transfer) * TRANSFER_SECONDS,
        };
        let cluster = Cluster {
            kv_tokens: self.kv_tokens as f64,
            ..Cluster::from_config(&self.config())
        };
        Forecast::new(&work, &cluster).step
    }
}
