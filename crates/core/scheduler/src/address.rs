//! Identifies the process and the gRPC stream of a worker or learner.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

/// Identifies one gRPC stream of a worker or a learner. Each reconnect gets a new id.
pub type StreamId = u64;

/// The machine and process in which a worker or learner runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Address {
    /// `HOST:PID`, as the process itself reports it.
    pub process: String,
    /// The network address from which the worker or learner connects, as the coordinator sees it.
    pub peer: Option<SocketAddr>,
}

impl Address {
    /// The machine's name, and the address from which it connects.
    pub fn machine(&self) -> (&str, Option<IpAddr>) {
        let host = self.process.rsplit_once(':');
        let host = host.map_or(&*self.process, |(host, _)| host);
        (host, self.peer.map(|peer| peer.ip()))
    }

    pub fn is_same_process(&self, other: &Self) -> bool {
        self.process == other.process && self.machine() == other.machine()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.process)?;
        self.peer.map_or(Ok(()), |peer| write!(out, " ({peer})"))
    }
}
