//! Values derived from a status report, which `tina status`, `/metrics` and the dashboard share.

use crate::v1::{Phase, PhaseTimes, WorkerState};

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

impl WorkerState {
    /// Every state that a worker can be in.
    pub const ALL: [Self; 10] = [
        Self::Loading,
        Self::Syncing,
        Self::Ready,
        Self::Unresponsive,
        Self::Failing,
        Self::Refused,
        Self::Left,
        Self::Lost,
        Self::Draining,
        Self::Standby,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::Loading => "loading",
            Self::Syncing => "syncing",
            Self::Ready => "ready",
            Self::Unresponsive => "unresponsive",
            Self::Failing => "failing",
            Self::Refused => "refused",
            Self::Left => "left",
            Self::Lost => "lost",
            Self::Draining => "draining",
            Self::Standby => "standby",
        }
    }
}
