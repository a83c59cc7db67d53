//! Sets up logging with `tracing`. TINA_LOG sets the levels, such as `info` or
//! `tina_learner=debug,warn`. Write errors, such as a full disk, are ignored.

use std::{
    fs::{File, OpenOptions},
    io::{self, IsTerminal as _, Write},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tracing::{Level, Subscriber};
use tracing_subscriber::{
    Layer,
    field::MakeExt as _,
    filter::Targets,
    fmt::format::{self, FormatFields},
    layer::SubscriberExt as _,
    registry::LookupSpan,
    util::SubscriberInitExt as _,
};

use crate::output::for_message;

const VARIABLE: &str = "TINA_LOG";

fn filter(default: Level) -> Targets {
    let set = std::env::var(VARIABLE).ok();
    set.and_then(|text| text.parse().ok())
        .unwrap_or_else(|| Targets::new().with_default(default))
}

/// Fields may quote a model or a reward, and `tracing` escapes only a part of the message.
fn printable_fields() -> impl for<'a> FormatFields<'a> + 'static {
    let fields = format::debug_fn(|out, field, value| {
        let value = for_message(&format!("{value:?}"));
        match field.name() {
            "message" => out.write_str(&value),
            name => write!(out, "{name}={value}"),
        }
    });
    fields.delimited(" ")
}

/// Logs to standard error. `default` is the level if TINA_LOG isn't set.
pub(crate) fn to_stderr(default: Level) {
    let layer = tracing_subscriber::fmt::layer()
        .log_internal_errors(false)
        .fmt_fields(printable_fields())
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        // The names of modules matter only to someone who filters by them.
        .with_target(std::env::var_os(VARIABLE).is_some())
        .with_filter(filter(default));
    tracing_subscriber::registry().with(layer).init();
}

/// Prints warnings and errors to standard error as plain messages, for commands that a person
/// watches. If TINA_LOG is set, this logs in full.
pub(crate) fn warnings_to_stderr() {
    if std::env::var_os(VARIABLE).is_some() {
        return to_stderr(Level::WARN);
    }
    tracing_subscriber::registry().with(plain_warnings()).init();
}

fn plain_warnings<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    tracing_subscriber::fmt::layer()
        .log_internal_errors(false)
        .fmt_fields(printable_fields())
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .without_time()
        .with_target(false)
        .with_filter(Targets::new().with_default(Level::WARN))
}

/// Logs to the run's log file. Warnings and errors also go to standard error.
pub(crate) fn to_run_log() -> RunLog {
    let log = RunLog(Arc::new(Mutex::new(Sink::Waiting(Vec::new()))));
    let writer = log.clone();
    let file_layer = tracing_subscriber::fmt::layer()
        .log_internal_errors(false)
        .fmt_fields(printable_fields())
        .with_writer(move || writer.clone())
        .with_ansi(false)
        .with_filter(filter(Level::INFO));
    tracing_subscriber::registry()
        .with(file_layer)
        .with(plain_warnings())
        .init();
    log
}

/// A log that buffers its lines in memory until the run's folder has been created.
#[derive(Clone)]
pub(crate) struct RunLog(Arc<Mutex<Sink>>);

enum Sink {
    Waiting(Vec<u8>),
    Open(File),
}

impl RunLog {
    /// Flushes the buffered lines to this file, and appends all later lines to it.
    pub(crate) fn open(&self, path: &Path) -> io::Result<()> {
        let mut file = OpenOptions::new().create(true).append(true).open(path)?;
        let mut sink = self.lock();
        if let Sink::Waiting(lines) = &*sink {
            file.write_all(lines)?;
        }
        *sink = Sink::Open(file);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Sink> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for RunLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut *self.lock() {
            Sink::Waiting(lines) => lines.write(bytes),
            Sink::Open(file) => file.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_wait_for_the_file_and_then_go_into_it() {
        let path = std::env::temp_dir().join(format!("tina-log-{}", std::process::id()));
        let mut log = RunLog(Arc::new(Mutex::new(Sink::Waiting(Vec::new()))));
        log.write_all(b"before\n").expect("kept");
        log.open(&path).expect("opened");
        log.clone().write_all(b"after\n").expect("written");
        let text = std::fs::read_to_string(&path).expect("read");
        std::fs::remove_file(&path).expect("removed");
        assert_eq!(text, "before\nafter\n");
    }
}
