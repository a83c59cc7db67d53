//! The roles in which a process or a person takes part in a cluster.

use std::{fmt, str::FromStr};

/// A process that the coordinator has started exits with this status if its device computes wrong
/// results. The coordinator then ends the run, instead of restarting the process.
pub const WRONG_RESULTS_EXIT_STATUS: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// A rollout worker, which generates completions and fetches the adapters that it samples from.
    Worker,
    /// The learner, which trains the model and publishes adapters.
    Learner,
    Reader,
    /// An administrator, who may read the status and pause, resume or stop the run.
    Operator,
}

impl Role {
    pub const ALL: [Self; 4] = [Self::Worker, Self::Learner, Self::Reader, Self::Operator];

    /// Returns the role's name as it is written on the command line and in tokens, certificates and
    /// files.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Learner => "learner",
            Self::Reader => "reader",
            Self::Operator => "operator",
        }
    }

    /// Returns the URI that identifies the role in a certificate's subject alternative names.
    pub fn uri(self) -> String {
        format!("urn:tina:role:{self}")
    }
}

impl fmt::Display for Role {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.as_str())
    }
}

/// The error for a string that is not the name of a role.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a role; use one of worker, learner, reader or operator")]
pub struct UnknownRole(pub String);

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(name: &str) -> Result<Self, UnknownRole> {
        Self::ALL
            .into_iter()
            .find(|role| role.as_str() == name)
            .ok_or_else(|| UnknownRole(name.to_owned()))
    }
}
