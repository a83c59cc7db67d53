//! Tracks the policy version that workers sample with, and verifies weight sync. The learner and
//! every worker compute the log-probs of one fixed token sequence, called the probe, and the
//! results must agree.

use std::time::Duration;

use tina_base::Version;

use super::{probe_history::ProbeResult, workers::Worker};

/// The adapter that workers have to sample with, and the log-probs that they must compute with it.
#[derive(Clone, Debug)]
pub(super) struct Policy {
    pub(super) version: Version,
    /// The log-probs of a fixed test sequence, which every worker must reproduce after loading the
    /// adapter. If `None`, the first worker to report sets the expected values.
    pub(super) probe: Option<Probe>,
    /// Whether the step that produced this version must have changed every worker's probe.
    pub(super) follows_clear_update: bool,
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
    pub(super) numerics: String,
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
    ) -> Result<f32, String> {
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
    ) -> Result<f32, String> {
        let numerics = worker.numerics();
        let subject = format!(
            "weight sync check failed: with adapter {}, the worker's log-probs of the probe sequence",
            self.version
        );
        let Some(probe) = &self.probe else {
            if logprobs.iter().any(|x| !x.is_finite()) {
                return Err(format!("{subject} are not finite"));
            }
            self.probe = Some(Probe {
                whose: format!("worker {}", worker.id),
                logprobs: logprobs.to_vec(),
                numerics: numerics.to_owned(),
            });
            return Ok(0.0);
        };
        let exact = numerics == probe.numerics && numerics.starts_with("cpu");
        let allowed = if exact { 0.0 } else { tolerance };
        let largest = differences(&probe.logprobs, logprobs).map(|all| all.fold(0.0, f32::max));
        let mismatch = match largest {
            Some(difference) if difference <= allowed => return Ok(difference),
            Some(difference) => format!("differ by up to {difference:e} from"),
            None => "can't be compared with".to_owned(),
        };
        Err(format!(
            "{subject} {mismatch} those of {} (arithmetic {numerics} and {}); check that both use the same model files",
            probe.whose, probe.numerics
        ))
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
        let cpus = numerics.starts_with("cpu") && probe.numerics.starts_with("cpu");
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
