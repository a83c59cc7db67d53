//! Tracks the policy version that workers sample with, and verifies weight sync. The learner and
//! every worker compute the log-probs of one fixed token sequence, called the probe, and the
//! results must agree.
//!
//! Rounding can hide a wrong adapter, so a worker whose probe never changes is refused too. A worker in
//! the learner's process shares its adapter, and computes the probe only now and then, to time it.

use std::time::Duration;

use tina_base::Version;

use super::workers::Worker;
use crate::{numerics::Numerics, workers::probe_history::ProbeResult};

/// The adapter that workers have to sample with, and the log-probs that they must compute with it.
#[derive(Clone, Debug)]
pub(super) struct Policy {
    pub(super) version: Version,
    /// The log-probs of a fixed test sequence, which every worker must reproduce after loading the
    /// adapter. If `None`, the first worker to report sets the expected values.
    pub(super) probe: Option<Probe>,
    /// Whether the step that produced this version must have changed every worker's probe.
    pub(super) follows_clear_update: bool,
    /// Whether the coordinator has the adapter, so that any worker can fetch it.
    pub(super) is_published: bool,
    /// When workers were first told to load this version.
    pub(super) since: Duration,
    /// When the first worker finished loading this version.
    pub(super) synced_at: Option<Duration>,
}

#[derive(Clone, Debug)]
pub(super) struct Probe {
    /// The name of the worker or learner that computed the log-probs, for use in messages.
    pub(super) whose: String,
    pub(super) logprobs: Vec<f32>,
    pub(super) numerics: Numerics,
}

/// Why a worker's probe shows that it doesn't sample from the current policy.
#[derive(Debug, thiserror::Error)]
pub(super) enum WeightSyncError {
    #[error(
        "weight sync check failed: with adapter {version}, the worker's log-probs of the probe sequence are \
         not finite"
    )]
    NotFinite { version: Version },
    #[error(
        "weight sync check failed: with adapter {version}, the worker's log-probs of the probe sequence {} \
         those of {} (arithmetic {numerics} and {}); check that both use the same model files",
        describe_difference(*difference), expected.whose, expected.numerics
    )]
    Mismatch {
        version: Version,
        /// The largest difference, or `None` if the log-probs can't be compared.
        difference: Option<f32>,
        numerics: Numerics,
        expected: Box<Probe>,
    },
    #[error(
        "weight sync check failed: the worker's log-probs of the probe sequence haven't changed in {updates} \
         updates, while the learner's moved by {change:.3} on average, so it uses a stale adapter or none"
    )]
    Stale { updates: u32, change: f32 },
}

fn describe_difference(difference: Option<f32>) -> String {
    match difference {
        Some(difference) => format!("differ by up to {difference:e} from"),
        None => "can't be compared with".to_owned(),
    }
}

impl Policy {
    /// Verifies a weight sync by comparing a worker's log-probs of the test sequence with the
    /// expected values, and returns the largest difference. If there are no expected values yet,
    /// this worker's log-probs are stored as the expected values.
    ///
    /// # Errors
    /// The worker can't be used, because the log-probs differ by more than `tolerance`. On CPUs
    /// with the same arithmetic they must not differ at all. They must also follow the learner's
    /// updates.
    pub(super) fn compare(
        &mut self,
        worker: &mut Worker,
        logprobs: &[f32],
        tolerance: f32,
    ) -> Result<f32, WeightSyncError> {
        let difference = self.difference(worker, logprobs, tolerance)?;
        if let Some(probe) = &self.probe {
            worker.probe_history.record(&ProbeResult {
                step: self.version.step,
                own: logprobs,
                expected: &probe.logprobs,
                follows_clear_update: self.follows_clear_update,
            })?;
        }
        Ok(difference)
    }

    fn difference(
        &mut self,
        worker: &Worker,
        logprobs: &[f32],
        tolerance: f32,
    ) -> Result<f32, WeightSyncError> {
        let numerics = worker.numerics();
        let version = self.version;
        let Some(probe) = &self.probe else {
            if logprobs.iter().any(|x| !x.is_finite()) {
                return Err(WeightSyncError::NotFinite { version });
            }
            self.probe = Some(Probe {
                whose: format!("worker {}", worker.id),
                logprobs: logprobs.to_vec(),
                numerics,
            });
            return Ok(0.0);
        };

        let exact = numerics.is_bit_identical_to(&probe.numerics);
        let allowed = if exact { 0.0 } else { tolerance };
        let largest = differences(&probe.logprobs, logprobs).map(|all| all.fold(0.0, f32::max));
        match largest {
            Some(difference) if difference <= allowed => Ok(difference),
            difference => Err(WeightSyncError::Mismatch {
                version,
                difference,
                numerics,
                expected: Box::new(probe.clone()),
            }),
        }
    }

    /// Measures how far a step moved the policy, as the mean absolute change in the log-probs of a
    /// fixed test sequence. `next` has the log-probs after the step. Returns `None` if the
    /// log-probs before the step are unknown.
    pub(super) fn change(&self, next: &[f32]) -> Option<f64> {
        let changes = differences(&self.probe.as_ref()?.logprobs, next)?;
        let sum: f64 = changes.map(f64::from).sum();
        Some(sum / next.len().max(1) as f64)
    }

    /// Returns a warning if this worker and the process that computed the expected log-probs both
    /// run on CPUs but use different floating-point arithmetic.
    pub(super) fn numerics_warning(&self, worker: &Worker) -> Option<String> {
        let (numerics, probe) = (worker.numerics(), self.probe.as_ref()?);
        let cpus = numerics.is_cpu() && probe.numerics.is_cpu();
        (cpus && numerics != probe.numerics).then(|| {
            format!(
                "worker {} computes in {numerics}, but {} computes in {}: their samples differ by rounding, so the \
                 run isn't bit-reproducible with other workers (model.dtype = \"f32\" gives the \
                 same bits on every x86-64 with AVX2)",
                worker.id, probe.whose, probe.numerics
            )
        })
    }
}

/// The differences between two lists of log-probs, or `None` if they can't be compared.
fn differences<'a>(one: &'a [f32], other: &'a [f32]) -> Option<impl Iterator<Item = f32> + 'a> {
    if one.len() != other.len() || one.iter().chain(other).any(|x| !x.is_finite()) {
        return None;
    }
    Some(one.iter().zip(other).map(|(a, b)| (a - b).abs()))
}
