//! Passes a program's standard error on to Tina's. Programs print the examples and completions that
//! they get, so control characters are escaped on the way.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    process::Stdio,
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use tina_results::words::printable;

/// Output without a line end is passed on in pieces of this size.
const MAX_LINE_BYTES: u64 = 1 << 16;
/// A process that has left the program's group may keep the pipe open for ever.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Dropping it waits for the program's last lines, so the program must have ended by then.
pub(super) struct StderrRelay {
    ended: Receiver<()>,
}

impl StderrRelay {
    /// Also returns the standard error for the program.
    pub(super) fn start() -> io::Result<(Self, Stdio)> {
        let (reader, writer) = io::pipe()?;
        let (end, ended) = mpsc::channel();
        thread::Builder::new().spawn(move || {
            let mut reader = BufReader::new(reader);
            let mut line = Vec::new();
            while let Ok(1..) = (&mut reader)
                .take(MAX_LINE_BYTES)
                .read_until(b'\n', &mut line)
            {
                let text = printable(&String::from_utf8_lossy(&line));
                let _ = io::stderr().write_all(text.as_bytes());
                line.clear();
            }
            let _ = end.send(());
        })?;
        Ok((Self { ended }, writer.into()))
    }
}

impl Drop for StderrRelay {
    fn drop(&mut self) {
        let _ = self.ended.recv_timeout(DRAIN_TIMEOUT);
    }
}
