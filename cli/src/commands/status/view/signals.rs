//! Catches the signals that end or suspend this process, so that it can restore the terminal first.

use std::{future::poll_fn, io, task::Poll};

use libc::c_int;
use tokio::signal::unix::{self, SignalKind};

use crate::shutdown::ignores_hangups;

#[derive(Clone, Copy)]
pub(super) enum Signal {
    End(c_int),
    Suspend,
    Continue,
}

pub(super) struct Signals(Vec<(unix::Signal, Signal)>);

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        let mut caught = Vec::new();
        for number in [libc::SIGINT, libc::SIGTERM, libc::SIGQUIT] {
            caught.push((number, Signal::End(number)));
        }
        if !ignores_hangups() {
            caught.push((libc::SIGHUP, Signal::End(libc::SIGHUP)));
        }
        caught.push((libc::SIGTSTP, Signal::Suspend));
        caught.push((libc::SIGCONT, Signal::Continue));

        let mut streams = Vec::new();
        for (number, signal) in caught {
            streams.push((unix::signal(SignalKind::from_raw(number))?, signal));
        }
        Ok(Self(streams))
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (stream, signal) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Does what the signal would have done if it hadn't been caught, so that a shell learns why this
/// process has ended or stopped. Returns once a stopped process continues.
#[allow(unsafe_code, reason = "sigaction and raise are C functions")]
pub(super) fn act_by_default(number: c_int) {
    // SAFETY: the structure has only integers and optional pointers, for which zero is valid.
    let mut default: libc::sigaction = unsafe { std::mem::zeroed() };
    default.sa_sigaction = libc::SIG_DFL;
    let mut handler = default;
    // SAFETY: both structures outlive the calls, and the handler is put back as it was installed.
    unsafe {
        libc::sigaction(number, &raw const default, &raw mut handler);
        libc::raise(number);
        libc::sigaction(number, &raw const handler, std::ptr::null_mut());
    }
}
