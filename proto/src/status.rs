//! Values derived from a status report, which `tina status` and `/metrics` share.

use crate::v1::{Phase, RunStatus, WorkerStatus};

impl Phase {
    /// The phase in lower case, such as `sampling`.
    pub fn name(self) -> String {
        match self {
            Self::Unspecified => "unknown".to_owned(),
            phase => phase.as_str_name().replace("PHASE_", "").to_lowercase(),
        }
    }
}

impl RunStatus {
    /// Returns a worker's throughput in tokens/s during the last training step. Until the worker
    /// has contributed to a step, the rate from its latest heartbeat is used instead. That rate is
    /// less useful, because it covers a short interval and is 0 while the learner trains.
    pub fn sampling_throughput(&self, worker: &WorkerStatus) -> f64 {
        if matches!(worker.state_name(), "left" | "lost") {
            return 0.0;
        }
        if let Some(step) = self.tail.last()
            && step.seconds_sample > 0.0
            && let Some(share) = step
                .workers
                .iter()
                .find(|share| share.worker_id == worker.worker_id)
        {
            return share.tokens as f64 / step.seconds_sample;
        }
        worker.tokens_per_second
    }
}

impl WorkerStatus {
    /// Returns the name of the worker's state, such as `lost`, without the explanation that may
    /// follow the name.
    pub fn state_name(&self) -> &str {
        self.state.split(':').next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{StepRecord, WorkerShare};

    #[test]
    fn throughput_is_that_of_the_last_step_unless_the_worker_is_new_or_gone() {
        let status = RunStatus {
            tail: vec![StepRecord {
                seconds_sample: 2.0,
                workers: vec![WorkerShare {
                    worker_id: "old".into(),
                    tokens: 500,
                    ..Default::default()
                }],
                ..Default::default()
            }],
            ..Default::default()
        };
        for (id, state, expected) in [
            ("old", "ready", 250.0),
            ("new", "ready", 7.0),
            ("old", "left", 0.0),
            ("old", "lost: why", 0.0),
        ] {
            let worker = WorkerStatus {
                worker_id: id.into(),
                state: state.into(),
                tokens_per_second: 7.0,
                ..Default::default()
            };
            assert_eq!(status.sampling_throughput(&worker), expected);
        }
    }
}
