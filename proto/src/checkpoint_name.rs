//! The name of a checkpoint's folder, `STEP-RUN`, where RUN is the start of the run id's digest. The
//! learner writes these folders, and the coordinator hands them on to a fork.

use tina_base::digest::{hex, sha256};

/// Names the checkpoints of one run, which may share their folder with those of other runs.
#[derive(Clone, Debug)]
pub struct CheckpointNames {
    suffix: String,
}

impl CheckpointNames {
    pub fn new(run_id: &str) -> Self {
        Self {
            suffix: hex(&sha256(run_id.as_bytes())[..4]),
        }
    }

    pub fn name(&self, step: u64) -> String {
        format!("{step:06}-{}", self.suffix)
    }

    /// Returns `None` if `name` isn't that of one of the run's checkpoints.
    pub fn step(&self, name: &str) -> Option<u64> {
        let (step, suffix) = name.split_once('-')?;
        if suffix != self.suffix {
            return None;
        }
        step.parse().ok()
    }
}
