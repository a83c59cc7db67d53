//! Detects shutdown requests: a signal, or the exit of the parent process.

use std::{fs::File, io, os::fd::AsFd, panic, pin::Pin, time::Duration};

use rustix::fs::{FileType, fstat};
use tina_learner::LearnerError;
use tina_rollout_worker::WorkerError;
use tina_run::{StopCause, StopRequests};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{oneshot, watch},
};

use crate::Failure;

/// The interval at which a child process checks whether its parent is still alive.
const PARENT_INTERVAL: Duration = Duration::from_millis(500);

/// The exit status that shells report for a process killed by SIGPIPE.
const SIGPIPE_STATUS: i32 = 128 + 13;

/// The process was stopped before its work was done. The reason has already been printed.
#[derive(Debug, thiserror::Error)]
#[error("stopped before it was done")]
pub(crate) struct Stopped;

impl Stopped {
    /// The exit status that tells the parent process that this process stopped before finishing its
    /// work.
    pub(crate) const EXIT_STATUS: u8 = 3;
}

/// The device of a process that the coordinator has started computes wrong results.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct WrongResults(Failure);

fn has_wrong_results(error: &Failure) -> bool {
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(WorkerError::Model(error)), _) | (_, Some(LearnerError::Model(error))) => {
            error.is_wrong_results()
        }
        _ => false,
    }
}

/// Exits silently when standard output is a closed pipe, as in `tina ... | head`.
pub(crate) fn exit_on_broken_pipe() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // `println!` panics with this message on a broken pipe.
        let text = panic.payload().downcast_ref::<String>();
        if text
            .is_some_and(|text| text.starts_with("failed printing") && text.contains("Broken pipe"))
        {
            std::process::exit(SIGPIPE_STATUS);
        }
        report(panic);
    }));
}

/// Runs a learner or rollout worker until the training run is over. The learner or worker is given
/// a future that resolves when shutdown is requested; see [`requested`].
pub(crate) async fn watched<R, E>(
    parent: Option<u32>,
    role: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>) -> R,
) -> Result<(), Failure>
where
    R: Future<Output = Result<(), E>>,
    Failure: From<E>,
{
    let (notify, mut notified) = oneshot::channel();
    let shutdown = async move {
        requested(parent).await;
        let _ = notify.send(());
    };
    if let Err(error) = role(Box::pin(shutdown)).await {
        let error = Failure::from(error);
        if parent.is_some() && has_wrong_results(&error) {
            return Err(WrongResults(error).into());
        }
        return Err(error);
    }
    match notified.try_recv() {
        Ok(()) => Err(Stopped.into()),
        Err(_) => Ok(()),
    }
}

/// Resolves when shutdown is requested by Ctrl-C, SIGTERM or a closed terminal. If `parent` is set,
/// this process ignores Ctrl-C, which the parent also receives and handles, and shuts down when the
/// parent exits.
pub(crate) async fn requested(parent: Option<u32>) {
    next_request(parent).await;
}

/// Like [`requested`], and returns the cause.
pub(crate) async fn next_request(parent: Option<u32>) -> StopCause {
    let terminated = terminated();
    let cause = match parent {
        None => tokio::select! {
            cause = terminated => cause,
            () = next(SignalKind::interrupt()) => StopCause::Sigint,
        },
        Some(parent) => {
            // Installing a handler keeps SIGINT from killing the process.
            let _interrupts = signal(SignalKind::interrupt());
            tokio::select! {
                cause = terminated => cause,
                () = parent_gone(parent) => {
                    tracing::warn!("the parent process has exited");
                    return StopCause::ParentExit;
                }
            }
        }
    };
    tracing::info!("received {cause}");
    cause
}

/// Adds the shutdown requests to `requests`, for ever. A parent that has exited is a new request at
/// each interval, so the run doesn't wait for the end of a long step.
pub(crate) async fn count_requests(parent: Option<u32>, requests: watch::Sender<StopRequests>) {
    loop {
        let cause = next_request(parent).await;
        requests.send_modify(|requests| requests.add(cause));
        if cause == StopCause::ParentExit {
            tokio::time::sleep(PARENT_INTERVAL).await;
        }
    }
}

/// Resolves on SIGTERM or SIGHUP.
async fn terminated() -> StopCause {
    tokio::select! {
        () = next(SignalKind::terminate()) => StopCause::Sigterm,
        () = next(SignalKind::hangup()), if !ignores_hangups() => {
            discard_output_unless_to_file();
            StopCause::Sighup
        }
    }
}

/// Printing to a closed terminal fails, and so does printing to a pipe whose reader, such as `tee`,
/// got the same SIGHUP. That would end the process before it has saved its work.
fn discard_output_unless_to_file() {
    let Ok(nowhere) = File::options().write(true).open("/dev/null") else {
        return;
    };
    if !is_regular_file(io::stdout()) {
        let _ = rustix::stdio::dup2_stdout(&nowhere);
    }
    if !is_regular_file(io::stderr()) {
        let _ = rustix::stdio::dup2_stderr(&nowhere);
    }
}

fn is_regular_file(stream: impl AsFd) -> bool {
    fstat(stream).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile)
}

/// Whether the process was started with SIGHUP ignored, as `nohup` does.
#[allow(unsafe_code, reason = "sigaction is a C function")]
pub(crate) fn ignores_hangups() -> bool {
    // SAFETY: the structure has only integers and optional pointers, for which zero is valid.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: without a new action, the call only writes the current one to `action`.
    let status = unsafe { libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut action) };
    status == 0 && action.sa_sigaction == libc::SIG_IGN
}

async fn next(kind: SignalKind) {
    let received = match signal(kind) {
        Ok(mut stream) => stream.recv().await.is_some(),
        Err(error) => {
            tracing::warn!("can't install a signal handler: {error}");
            false
        }
    };
    if !received {
        std::future::pending::<()>().await;
    }
}

async fn parent_gone(parent: u32) {
    // An orphaned process is reparented, so its parent id changes.
    while std::os::unix::process::parent_id() == parent {
        tokio::time::sleep(PARENT_INTERVAL).await;
    }
}
