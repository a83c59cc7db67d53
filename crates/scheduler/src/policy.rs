//! The policy version that workers sample with, and the check that weight sync worked: every role
//! computes the log-probs of one fixed sequence, the probe, and they must agree.

use std::time::Duration;

use tina_run_state::Version;

use super::workers::Worker;

/// The adapter that workers have to sample with, and the log-probs that they must compute with it.
#[derive(Clone, Debug)]
pub(super) struct Policy {
    pub(super) version: Version,
    /// The log-probs that every worker must match. If `None`, the first worker's become the
    /// reference.
    pub(super) probe: Option<Probe>,
    /// When workers were first told to load this version.
    pub(super) since: Duration,
    /// When the workers finished loading this version.
    pub(super) synced_at: Option<Duration>,
}

#[derive(Clone, Debug)]
pub(super) struct Probe {
    /// The role that computed the log-probs, for messages.
    pub(super) whose: String,
    pub(super) logprobs: Vec<f32>,
    pub(super) numerics: String,
}

impl Policy {
    /// Returns the largest difference between a worker's log-probs of the probe and the expected
    /// ones. If none are expected yet, this worker's become the reference.
    ///
    /// # Errors
    /// The worker can't be used, because the log-probs differ by more than `tolerance`. On CPUs
    /// with the same arithmetic they must not differ at all.
    pub(super) fn compare(
        &mut self,
        worker: &Worker,
        logprobs: &[f32],
        tolerance: f32,
    ) -> Result<f32, String> {
        let numerics = worker.numerics();
        let subject = format!(
            "with adapter {}, its log-probs of the probe sequence",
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
        let by = match largest {
            Some(difference) if difference <= allowed => return Ok(difference),
            Some(difference) => format!("off by {difference:e}"),
            None => "not comparable".to_owned(),
        };
        Err(format!(
            "{subject} are {by} compared with those of {} (arithmetic {numerics} and {}); check that both use the same model files",
            probe.whose, probe.numerics
        ))
    }

    /// Measures how far a step moved the policy, as the mean absolute change of the probe's
    /// log-probs. `next` holds them under the next version. Returns `None` if they are unknown for
    /// this version.
    pub(super) fn change(&self, next: &[f32]) -> Option<f64> {
        let changes = differences(&self.probe.as_ref()?.logprobs, next)?;
        let sum: f64 = changes.map(f64::from).sum();
        Some(sum / next.len().max(1) as f64)
    }

    /// Returns a warning if this worker's CPU uses different arithmetic than the one that computed
    /// the probe.
    pub(super) fn numerics_warning(&self, worker: &Worker) -> Option<String> {
        let (numerics, probe) = (worker.numerics(), self.probe.as_ref()?);
        let cpus = numerics.starts_with("cpu") && probe.numerics.starts_with("cpu");
        (cpus && numerics != probe.numerics).then(|| {
            format!(
                "worker {} computes in {numerics}, {} in {}: their samples differ by rounding, so the \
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
