//! The names of phases and worker states, which `tina status` and `/metrics` share.

use crate::v1::{Phase, WorkerStatus};

impl Phase {
    /// The phase in lower case, such as `sampling`.
    pub fn name(self) -> String {
        match self {
            Self::Unspecified => "unknown".to_owned(),
            phase => phase.as_str_name().replace("PHASE_", "").to_lowercase(),
        }
    }
}

impl WorkerStatus {
    /// The worker's state without the reason that may follow it, such as `lost`.
    pub fn state_name(&self) -> &str {
        self.state.split(':').next().unwrap_or_default()
    }
}
