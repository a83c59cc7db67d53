//! A fault-injecting TCP proxy between the coordinator and its workers or learner. It counts bytes,
//! and can stall all traffic at a chosen byte and notify the test.

use std::{
    fs,
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

/// The direction of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// Traffic from the worker or learner to the coordinator.
    Up,
    /// Traffic from the coordinator to the worker or learner.
    Down,
}

/// A byte offset at which the proxy stalls.
struct Trap {
    direction: Direction,
    left: u64,
    sprung: mpsc::Sender<()>,
}

#[derive(Default)]
struct State {
    trap: Mutex<Option<Trap>>,
    /// The bytes forwarded so far, upstream and downstream.
    bytes: [AtomicU64; 2],
    connections: Mutex<Vec<TcpStream>>,
    closed: AtomicBool,
}

/// A fault-injecting TCP proxy. Workers and learners connect to [`Wire::url`].
pub(crate) struct Wire {
    port: u16,
    state: Arc<State>,
}

impl Wire {
    /// Starts a proxy to the coordinator whose address is in this file. The file is read for each
    /// new connection.
    pub(crate) fn new(address_file: PathBuf) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::new(State::default());
        let shared = state.clone();
        thread::spawn(move || {
            for role in listener.incoming().flatten() {
                if shared.closed.load(Ordering::Relaxed) {
                    return;
                }
                let address = fs::read_to_string(&address_file).unwrap_or_default();
                let address = address.trim().trim_start_matches("http://");
                // If no coordinator is running, the client's connection is closed, and the client
                // will reconnect.
                if let Ok(coordinator) = TcpStream::connect(address) {
                    join(&shared, &role, &coordinator);
                }
            }
        });
        Self { port, state }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the bytes forwarded so far, upstream and downstream.
    pub(crate) fn bytes(&self) -> [u64; 2] {
        [0, 1].map(|way: usize| self.state.bytes[way].load(Ordering::Relaxed))
    }

    /// Forwards `bytes` more bytes in this direction, then stalls both directions and notifies the
    /// returned receiver.
    pub(crate) fn stop_after(&self, direction: Direction, bytes: u64) -> mpsc::Receiver<()> {
        let (sprung, told) = mpsc::channel();
        *self.state.trap.lock().unwrap() = Some(Trap {
            direction,
            left: bytes,
            sprung,
        });
        told
    }

    /// Calls [`Wire::cut`] if the proxy is stalled.
    pub(crate) fn cut_where_held(&self) {
        let trap = self.state.trap.lock().unwrap();
        let held = trap.as_ref().is_some_and(|trap| trap.left == 0);
        drop(trap);
        if held {
            self.cut();
        }
    }

    /// Closes all connections and accepts new ones.
    pub(crate) fn cut(&self) {
        let mut trap = self.state.trap.lock().unwrap();
        *trap = None;
        for connection in self.state.connections.lock().unwrap().drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.state.closed.store(true, Ordering::Relaxed);
        self.cut();
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn join(state: &Arc<State>, role: &TcpStream, coordinator: &TcpStream) {
    let clone = |stream: &TcpStream| stream.try_clone().unwrap();
    state
        .connections
        .lock()
        .unwrap()
        .extend([clone(role), clone(coordinator)]);
    for (direction, from, to) in [
        (Direction::Up, role, coordinator),
        (Direction::Down, coordinator, role),
    ] {
        let (state, mut from, mut to) = (state.clone(), clone(from), clone(to));
        let _ = from.set_nodelay(true);
        thread::spawn(move || {
            let mut buffer = vec![0; 64 * 1024];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                if !pass(&state, direction, &buffer[..count], &mut to) {
                    break;
                }
            }
            let _ = from.shutdown(Shutdown::Both);
            let _ = to.shutdown(Shutdown::Both);
        });
    }
}

/// Forwards bytes up to the stall point. Returns false if the connection has closed.
fn pass(state: &State, direction: Direction, bytes: &[u8], to: &mut TcpStream) -> bool {
    let mut trap = state.trap.lock().unwrap();
    let allowed = match &mut *trap {
        Some(trap) if trap.direction == direction => {
            let allowed = trap.left.min(bytes.len() as u64);
            trap.left -= allowed;
            allowed as usize
        }
        // The stall point was reached in the other direction, so nothing is forwarded.
        Some(trap) if trap.left == 0 => 0,
        _ => bytes.len(),
    };
    state.bytes[usize::from(direction == Direction::Down)]
        .fetch_add(allowed as u64, Ordering::Relaxed);
    if to.write_all(&bytes[..allowed]).is_err() {
        return false;
    }
    if let Some(trap) = trap.as_ref().filter(|trap| trap.left == 0) {
        let _ = trap.sprung.send(());
    }
    drop(trap);
    if allowed == bytes.len() {
        return true;
    }
    // The remaining bytes are never delivered. Wait until the test closes the connection.
    while state
        .trap
        .lock()
        .unwrap()
        .as_ref()
        .is_some_and(|trap| trap.left == 0)
    {
        thread::sleep(Duration::from_millis(1));
    }
    false
}
