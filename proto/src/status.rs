//! Values derived from a status report, which `tina status`, `/metrics` and the dashboard share.

use crate::v1::{Phase, PhaseTimes, WorkerStatus};

impl Phase {
    /// The phase in lower case, such as `sampling`.
    pub fn name(self) -> String {
        match self {
            Self::Unspecified => "unknown".to_owned(),
            phase => phase.as_str_name().replace("PHASE_", "").to_lowercase(),
        }
    }
}

impl PhaseTimes {
    /// Returns each phase's name and seconds, in the order of a step.
    pub fn by_name(&self) -> [(&'static str, f64); 6] {
        [
            ("sync", self.sync),
            ("sample", self.sample),
            ("score", self.score),
            ("train", self.train),
            ("evaluate", self.evaluate),
            ("wait", self.wait),
        ]
    }
}

impl std::ops::Add for PhaseTimes {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            sync: self.sync + other.sync,
            sample: self.sample + other.sample,
            score: self.score + other.score,
            train: self.train + other.train,
            evaluate: self.evaluate + other.evaluate,
            wait: self.wait + other.wait,
        }
    }
}

impl WorkerStatus {
    /// Returns the name of the worker's state, such as `lost`, without the explanation that may
    /// follow the name.
    pub fn state_name(&self) -> &str {
        self.state.split(':').next().unwrap_or_default()
    }
}
