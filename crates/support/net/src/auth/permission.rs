//! What a caller needs to use a gRPC method or an HTTP route.

use tina_base::Role;

use super::Roles;

/// Each method and route is declared with one of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Anyone who can connect. The response must have nothing of a run, unless its URL is signed.
    Public,
    /// Like [`Permission::Read`], but a port without credentials also serves other local users,
    /// because Prometheus runs as a user of its own. The response must have no prompt or completion.
    Metrics,
    AnyRole,
    Read,
    Operate,
    Sample,
    Train,
    FetchAdapters,
}

impl Permission {
    pub(super) fn roles(self) -> Roles {
        match self {
            Self::Public | Self::AnyRole => Roles::ALL,
            Self::Metrics | Self::Read => Roles::new(&[Role::Reader, Role::Operator]),
            Self::Operate => Roles::new(&[Role::Operator]),
            Self::Sample => Roles::new(&[Role::Worker]),
            Self::Train => Roles::new(&[Role::Learner]),
            Self::FetchAdapters => Roles::new(&[Role::Worker, Role::Learner]),
        }
    }
}
