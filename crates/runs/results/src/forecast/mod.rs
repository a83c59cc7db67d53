//! Forecasts the time of a training step on a given cluster. `tina check --gpu` feeds it with a
//! GPU's datasheet, and `tina status` with what the run has measured.
//!
//! Every forward pass reads all weights, however few sequences it decodes, so the forecast counts
//! passes. A step needs a pass for each token of its longest completion. With staleness `n`, it
//! shares these passes with `n` other steps, as far as the slots and the KV cache hold them all.
//!
//! `lengths` describes the completions, and `layouts` compares clusters. `measured` derives the
//! inputs from a run's records. `crates/core/scheduler/src/layout_simulation/` checks the forecast against
//! the real scheduler.

mod efficiency;
mod layouts;
mod lengths;
mod measured;

use tina_config::RunConfig;

pub(crate) use self::measured::MeasuredRun;
pub use self::{
    efficiency::{DECODING_BANDWIDTH_SHARE, DECODING_OVERHEAD_SECONDS, EFFICIENCY},
    layouts::{
        Candidate, Layout, OFF_POLICY_CAVEAT, Placement, RECOMMENDED_STALENESS, TOLERANCE,
        cheapest, fastest, may_be_stale,
    },
    lengths::{Lengths, LogNormal},
};

/// The mean fraction of a scarce KV cache that is in use. A worker removes slots above 90 %, and
/// adds them only below 60 %.
const KV_UTILIZATION: f64 = 0.8;
/// The typical number of prompt tokens that a worker prefills in one pass.
const PREFILL_CHUNK: f64 = 256.0;
/// See [`queue_passes`]. Both are fitted to the simulation.
const FIRST_WAIT_SHARE: f64 = 0.7;
const FIRST_WAIT_BATCHES: f64 = 0.2;
const BISECTIONS: u32 = 40;

/// The work of one step, and what it costs on one device.
#[derive(Clone, Copy, Debug)]
pub struct StepWork {
    pub completions: f64,
    /// The completions of a prompt share its prefill and its KV cache.
    pub completions_per_prompt: f64,
    pub lengths: Lengths,
    pub sampling: SamplingCost,
    pub training: TrainingCost,
    /// The time for scoring and for loading an adapter, in which the devices may do other work.
    pub handover_seconds: f64,
}

/// A forward pass over n rows takes
/// `overhead_seconds + max(pass_seconds, n * row_seconds) + n * token_seconds`.
#[derive(Clone, Copy, Debug)]
pub struct SamplingCost {
    /// The time that nothing hides, such as for launches.
    pub overhead_seconds: f64,
    /// The time to read the weights.
    pub pass_seconds: f64,
    /// The arithmetic of the matmuls, which bounds a pass only if the batch is large.
    pub row_seconds: f64,
    /// The mean time of a sampled token that no batching saves, such as for reading its KV cache.
    pub token_seconds: f64,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct TrainingCost {
    /// The time of all micro-batches on one rank.
    pub compute_seconds: f64,
    pub micro_batches: f64,
    /// The time in which one further rank gets the adapter and returns its gradient.
    pub exchange_seconds: f64,
    /// The time that ranks don't divide, and in which workers on their devices still pause.
    pub serial_seconds: f64,
    /// The time that the learner then works on the host, while those workers may sample again.
    pub host_seconds: f64,
}

impl TrainingCost {
    /// Returns the fraction of the micro-batches that the busiest of `ranks` computes.
    pub fn share(&self, ranks: u32) -> f64 {
        let micro_batches = self.micro_batches.ceil().max(1.0);
        (micro_batches / f64::from(ranks.max(1))).ceil() / micro_batches
    }

    fn seconds(&self, ranks: u32) -> f64 {
        let exchanges = f64::from(ranks.saturating_sub(1));
        self.compute_seconds * self.share(ranks)
            + exchanges * self.exchange_seconds
            + self.serial_seconds
    }
}

/// Equal workers, and a learner.
#[derive(Clone, Copy, Debug)]
pub struct Cluster {
    pub workers: u32,
    pub ranks: u32,
    /// The number of workers that pause for each update, because their device trains.
    pub pausing_workers: u32,
    pub staleness: u64,
    /// The most sequences that a worker decodes at a time.
    pub slots: u32,
    /// The tokens that fit in a worker's KV cache. This is infinite if there is no limit.
    pub kv_tokens: f64,
}

impl Cluster {
    /// Describes the processes that a config starts, with no limit on the KV cache.
    pub fn from_config(config: &RunConfig) -> Self {
        let workers = &config.rollout.workers;
        let initial_slots = workers.iter().map(|worker| config.worker_slots(worker));
        let initial_slots = initial_slots.min().unwrap_or_else(|| config.slots());
        let max_slots = config.max_slots(initial_slots);
        let pausing = workers.iter().filter(|one| config.trains_on(one.device));
        Self {
            workers: workers.len() as u32,
            ranks: config.learner.ranks,
            pausing_workers: pausing.count() as u32,
            staleness: config.algorithm.max_staleness,
            slots: max_slots,
            kv_tokens: f64::INFINITY,
        }
    }
}

/// The mean of a step in a long run, without evaluations. Times are in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Forecast {
    /// The time that each worker needs for its share of a step.
    pub sampling: f64,
    pub training: f64,
    /// The time from the end of one step to the end of the next.
    pub step: f64,
    /// The forward passes that each worker needs for its share of a step.
    pub passes: f64,
    /// Whether samples have to wait because the KV cache is full.
    pub is_limited_by_kv_cache: bool,
}

impl Forecast {
    pub fn new(work: &StepWork, cluster: &Cluster) -> Self {
        // Without any overlap, a step takes the sum of its parts.
        let even = Pipeline::new(work, cluster, f64::INFINITY);
        let alone = even.sampling_seconds(even.latency_passes.max(even.min_passes));
        let mut enough = alone + even.training + even.handover;
        let mut too_short = (even.training + work.training.host_seconds).max(work.handover_seconds);
        for _ in 0..BISECTIONS {
            let middle = f64::midpoint(too_short, enough);
            if Pipeline::new(work, cluster, middle).sustains(middle) {
                enough = middle;
            } else {
                too_short = middle;
            }
        }

        let pipeline = Pipeline::new(work, cluster, enough);
        let passes = pipeline.passes(enough);
        Self {
            sampling: pipeline.sampling_seconds(passes),
            training: pipeline.training,
            step: enough,
            passes,
            is_limited_by_kv_cache: pipeline.is_limited_by_kv_cache,
        }
    }
}

/// What a worker has to do for each step, and what it has to wait for. If only some workers pause,
/// it is one of those, because they set the pace.
struct Pipeline {
    cost: SamplingCost,
    tokens: f64,
    prefill_rows: f64,
    /// The passes that a step's tokens would need if every batch were full.
    min_passes: f64,
    /// The passes from the start of a step's sampling to its end.
    latency_passes: f64,
    is_limited_by_kv_cache: bool,
    staleness: f64,
    training: f64,
    /// The time in each step in which the worker's device trains.
    pause: f64,
    handover: f64,
}

impl Pipeline {
    fn new(work: &StepWork, cluster: &Cluster, step: f64) -> Self {
        let training = work.training.seconds(cluster.ranks);
        let lengths = work.lengths;
        let samples = work.completions * share_of_samples(cluster, training / step);
        let staleness = cluster.staleness as f64;
        let prompt_share = lengths.prompt / work.completions_per_prompt.max(1.0);

        let cached_tokens = prompt_share + lengths.mean_position();
        let fitting = KV_UTILIZATION * cluster.kv_tokens / cached_tokens.max(1.0);
        let slots = f64::from(cluster.slots);
        let batch = slots.min(fitting).max(1.0);

        let prefill_rows = samples * prompt_share;
        let queue_passes = queue_passes(&lengths, samples / batch);
        let latency_passes = prefill_rows / PREFILL_CHUNK
            + queue_passes
            + lengths.longest_in_pipeline(cluster.staleness);
        let min_passes = samples * lengths.mean / batch;

        let is_batch_full = queue_passes > 0.0 || min_passes * (staleness + 1.0) > latency_passes;
        Self {
            cost: work.sampling,
            tokens: samples * lengths.mean,
            prefill_rows,
            min_passes,
            latency_passes,
            is_limited_by_kv_cache: is_batch_full && fitting < slots,
            staleness,
            training,
            pause: if cluster.pausing_workers > 0 {
                training
            } else {
                0.0
            },
            handover: work.training.host_seconds + work.handover_seconds,
        }
    }

    fn sampling_seconds(&self, passes: f64) -> f64 {
        let reading = passes * self.cost.pass_seconds;
        let computing = self.tokens * self.cost.row_seconds;
        passes * self.cost.overhead_seconds
            + reading.max(computing)
            + self.prefill_rows * self.cost.row_seconds
            + self.tokens * self.cost.token_seconds
    }

    /// Returns the time in which a step's samples can be decoded, if steps take `step` seconds. They
    /// start when an earlier adapter is loaded, and must be trained on `staleness + 1` steps later.
    fn window(&self, step: f64) -> f64 {
        (self.staleness + 1.0) * step - self.handover - self.training - self.staleness * self.pause
    }

    /// Returns the time that the worker can spend on each step.
    fn budget(&self, step: f64) -> f64 {
        self.window(step).min(step - self.pause)
    }

    /// Returns the passes per step at which every completion ends within its window.
    fn passes(&self, step: f64) -> f64 {
        let window = self.window(step);
        let steps_in_window = if window > 0.0 {
            window / self.budget(step)
        } else {
            1.0
        };
        self.min_passes.max(self.latency_passes / steps_in_window)
    }

    fn sustains(&self, step: f64) -> bool {
        self.sampling_seconds(self.passes(step)) <= self.budget(step)
    }
}

/// Returns the passes until the last sample starts, if a step's samples fill this many `batches`.
fn queue_passes(lengths: &Lengths, batches: f64) -> f64 {
    let queued = (batches - 1.0).max(0.0);
    // The samples of the first batch start together. The more alike their lengths are, the longer it
    // takes until the first slots are free. That matters less if only a few samples wait.
    let first_wait = FIRST_WAIT_SHARE * (lengths.mean - lengths.mean_position()).max(0.0);
    queued * lengths.mean + first_wait * (queued / FIRST_WAIT_BATCHES).min(1.0)
}

/// Returns the fraction of a step's samples that a [`Pipeline`]'s worker gets, if training takes
/// `training_share` of the time. Workers get samples in proportion to the time that they can sample.
fn share_of_samples(cluster: &Cluster, training_share: f64) -> f64 {
    let workers = f64::from(cluster.workers.max(1));
    let pausing = f64::from(cluster.pausing_workers);
    if cluster.staleness == 0 || pausing == 0.0 || pausing >= workers {
        return 1.0 / workers;
    }
    (1.0 - training_share) / (workers - pausing * training_share)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Eight completions of 100 tokens take 100 s for their passes and 8 s for their tokens.
    const WORK: StepWork = StepWork {
        completions: 8.0,
        completions_per_prompt: 1.0,
        lengths: Lengths {
            prompt: 0.0,
            mean: 100.0,
            deviation: 0.0,
            longest: 100.0,
            longest_deviation: 0.0,
        },
        sampling: SamplingCost {
            overhead_seconds: 0.0,
            pass_seconds: 1.0,
            row_seconds: 0.0,
            token_seconds: 0.01,
        },
        training: TrainingCost {
            compute_seconds: 12.0,
            micro_batches: 3.0,
            exchange_seconds: 1.0,
            serial_seconds: 0.0,
            host_seconds: 0.0,
        },
        handover_seconds: 0.0,
    };
    const ONE_GPU: Cluster = Cluster {
        workers: 1,
        ranks: 1,
        pausing_workers: 1,
        staleness: 0,
        slots: 64,
        kv_tokens: f64::INFINITY,
    };
    const PIPELINED: Cluster = Cluster {
        staleness: 4,
        ..ONE_GPU
    };

    #[track_caller]
    fn assert_step(work: StepWork, cluster: Cluster, seconds: f64) {
        let forecast = Forecast::new(&work, &cluster);
        assert!((forecast.step - seconds).abs() < 1e-6, "{forecast:?}");
    }

    #[test]
    fn steps_in_a_pipeline_share_their_passes() {
        assert_step(WORK, ONE_GPU, 100.0 + 8.0 + 12.0);
        assert_step(WORK, PIPELINED, 100.0 / 5.0 + 8.0 + 12.0);
    }

    #[test]
    fn a_pipeline_hides_host_work_until_the_learner_is_the_bottleneck() {
        let mut work = WORK;
        work.training.host_seconds = 10.0;
        assert_step(work, ONE_GPU, 100.0 + 8.0 + 12.0 + 10.0);
        let added = Forecast::new(&work, &PIPELINED).step - Forecast::new(&WORK, &PIPELINED).step;
        assert!(added > 0.0 && added <= 10.0 / 5.0, "{added}");

        work.training.host_seconds = 100.0;
        assert_step(work, PIPELINED, 12.0 + 100.0);
    }

    #[test]
    fn a_second_gpu_divides_tokens_and_micro_batches_but_not_passes() {
        let two = Cluster {
            workers: 2,
            pausing_workers: 2,
            ranks: 2,
            ..ONE_GPU
        };
        assert_step(WORK, two, 100.0 + 4.0 + 8.0 + 1.0);
    }

    #[test]
    fn slots_and_the_kv_cache_limit_the_batch() {
        let few_slots = Cluster {
            slots: 16,
            ..PIPELINED
        };
        // A running sequence has 50 tokens on average.
        let small_cache = Cluster {
            kv_tokens: 16.0 * 50.0 / KV_UTILIZATION,
            ..PIPELINED
        };
        for cluster in [few_slots, small_cache] {
            assert_step(WORK, cluster, 100.0 / 2.0 + 8.0 + 12.0);
        }
        assert!(Forecast::new(&WORK, &small_cache).is_limited_by_kv_cache);
        assert!(!Forecast::new(&WORK, &few_slots).is_limited_by_kv_cache);
    }

    #[test]
    fn a_compute_bound_step_gains_only_from_a_separate_learner() {
        let mut work = WORK;
        work.sampling.row_seconds = 1.0;
        assert_step(work, ONE_GPU, 808.0 + 12.0);
        assert_step(work, PIPELINED, 808.0 + 12.0);
        let separate = Cluster {
            pausing_workers: 0,
            ..PIPELINED
        };
        assert_step(work, separate, 808.0);
        work.training.compute_seconds = 1000.0;
        assert_step(work, separate, 1000.0);
    }
}
