//! When a process is to end: a signal, or a parent that is gone.

use std::{fs::File, panic, pin::Pin, time::Duration};

use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
};

use crate::Failure;

/// How often a child looks whether its parent is still there.
const PARENT_INTERVAL: Duration = Duration::from_millis(500);

/// The exit status of a program that SIGPIPE ends, as shells tell it.
const UNREAD: i32 = 128 + 13;

/// The process was asked to end, and did so before its work was done. The reason is printed already.
#[derive(Debug, thiserror::Error)]
#[error("stopped before it was done")]
pub(crate) struct Stopped;

impl Stopped {
    /// Tells the parent process that work is left.
    pub(crate) const EXIT_STATUS: u8 = 3;
}

/// Ends the process without a word when whoever reads its output has seen enough, as `tina ... | head` does.
pub(crate) fn when_nobody_reads() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // What `println!` panics with.
        let text = panic.payload().downcast_ref::<String>();
        if text
            .is_some_and(|text| text.starts_with("failed printing") && text.contains("Broken pipe"))
        {
            std::process::exit(UNREAD);
        }
        report(panic);
    }));
}

/// Runs a role until its run is over. The role is given what resolves when the process is asked to end
/// before; see [`requested`].
pub(crate) async fn watched<R, E>(
    parent: Option<u32>,
    role: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>) -> R,
) -> Result<(), Failure>
where
    R: Future<Output = Result<(), E>>,
    Failure: From<E>,
{
    let (asked, mut was_asked) = oneshot::channel();
    let shutdown = async move {
        requested(parent).await;
        let _ = asked.send(());
    };
    role(Box::pin(shutdown)).await?;
    match was_asked.try_recv() {
        Ok(()) => Err(Stopped.into()),
        Err(_) => Ok(()),
    }
}

/// Resolves when the process is asked to end (Ctrl-C, SIGTERM, or its terminal is closed). A child of a run
/// (`parent` is the process that started it) leaves Ctrl-C to its parent, which gets it too, and
/// ends when the parent is gone.
pub(crate) async fn requested(parent: Option<u32>) {
    let terminated = terminated();
    match parent {
        None => tokio::select! {
            () = terminated => {}
            () = next(SignalKind::interrupt()) => {}
        },
        Some(parent) => {
            // Taken, so that it does not end the process.
            let _interrupts = signal(SignalKind::interrupt());
            tokio::select! {
                () = terminated => {}
                () = parent_gone(parent) => tracing::warn!("the process that started this one has exited"),
            }
        }
    }
}

/// Resolves at SIGTERM, or when the terminal is closed. What is printed from then on goes nowhere, instead of failing.
async fn terminated() {
    tokio::select! {
        () = next(SignalKind::terminate()) => {}
        () = next(SignalKind::hangup()), if !ignores_hangups() => {
            if let Ok(nowhere) = File::options().write(true).open("/dev/null") {
                let _ = rustix::stdio::dup2_stdout(&nowhere);
                let _ = rustix::stdio::dup2_stderr(&nowhere);
            }
        }
    }
}

/// Whether the process was started by `nohup` or the like, which has it go on when the terminal is closed.
fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 == 1)
}

async fn next(kind: SignalKind) {
    let is_heard = match signal(kind) {
        Ok(mut stream) => stream.recv().await.is_some(),
        Err(error) => {
            tracing::warn!("signals can't be watched: {error}");
            false
        }
    };
    if !is_heard {
        std::future::pending::<()>().await;
    }
}

async fn parent_gone(parent: u32) {
    // A process whose parent has died is given to another one.
    while std::os::unix::process::parent_id() == parent {
        tokio::time::sleep(PARENT_INTERVAL).await;
    }
}
