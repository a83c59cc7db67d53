//! Tells a server's operator about the clients that it has turned away, since the client's own error
//! message is on another machine.

use std::{
    collections::BTreeSet,
    fmt,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The maximum number of different reports, so that strangers can't fill the server's log.
const MAX_REPORTS: usize = 32;
/// The maximum length of a reason in characters. It may quote the client's request.
const MAX_REASON: usize = 300;

const FAILED_HANDSHAKE: &str = "its connection ended before its first call, which usually means \
    that the TLS handshake failed. It needs this cluster's CA certificate and, with mutual TLS, a \
    client certificate; a join file has both";

/// Reports each reason once for each client address. The default value reports nothing.
#[derive(Clone, Default)]
pub struct RefusalLog {
    report: Option<Arc<dyn Fn(String) + Send + Sync>>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The open TLS connections that haven't made a call yet.
    without_call: BTreeSet<SocketAddr>,
    reported: BTreeSet<String>,
}

impl fmt::Debug for RefusalLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RefusalLog").finish_non_exhaustive()
    }
}

impl RefusalLog {
    pub fn new(report: impl Fn(String) + Send + Sync + 'static) -> Self {
        Self {
            report: Some(Arc::new(report)),
            state: Arc::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn refused(&self, peer: Option<SocketAddr>, reason: &str) {
        let Some(report) = &self.report else { return };
        let client = match peer {
            Some(peer) => format!("a client at {}", peer.ip().to_canonical()),
            None => "a client".to_owned(),
        };
        let printable = reason.chars().filter(|c| !c.is_control());
        let reason: String = printable.take(MAX_REASON).collect();
        let text = format!("{client} was refused: {reason}");
        let mut state = self.state();
        if state.reported.len() < MAX_REPORTS && state.reported.insert(text.clone()) {
            report(text);
        }
    }

    /// Records that a call has arrived from `peer`, so its handshake succeeded.
    pub(crate) fn called(&self, peer: SocketAddr) {
        self.state().without_call.remove(&peer);
    }

    /// Watches a TLS connection that has begun its handshake. The gRPC server hides why a handshake
    /// fails, so a connection that ends without a call is taken for a failure.
    pub(crate) fn watch_handshake(&self, peer: SocketAddr) -> Handshake {
        self.state().without_call.insert(peer);
        Handshake {
            log: self.clone(),
            peer,
        }
    }
}

/// This lives as long as its connection.
pub(crate) struct Handshake {
    log: RefusalLog,
    peer: SocketAddr,
}

impl Drop for Handshake {
    fn drop(&mut self) {
        let has_failed = self.log.state().without_call.remove(&self.peer);
        if has_failed {
            self.log.refused(Some(self.peer), FAILED_HANDSHAKE);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_client_that_keeps_trying_is_reported_once_and_a_successful_one_never() {
        let (sender, reports) = mpsc::channel();
        let log = RefusalLog::new(move |text| sender.send(text).unwrap());
        let peer = |port| SocketAddr::from(([10, 0, 0, 7], port));
        let succeeding = log.watch_handshake(peer(1));
        log.called(peer(1));
        drop(succeeding);
        assert_eq!(reports.try_iter().count(), 0);
        for port in 2..5 {
            drop(log.watch_handshake(peer(port)));
        }
        let texts: Vec<String> = reports.try_iter().collect();
        assert_eq!(texts.len(), 1);
        assert!(texts[0].starts_with("a client at 10.0.0.7 was refused"));
        for number in 0..100 {
            log.refused(None, &number.to_string());
        }
        assert_eq!(reports.try_iter().count(), MAX_REPORTS - 1);
    }
}
