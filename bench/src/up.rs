//! Runs `tina up` for a benchmark, and times its steps.

use std::{
    io::{BufRead as _, BufReader},
    ops::Range,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use serde_json::json;
use tina_model::kernels::loop_trace;

use crate::Result;

/// These keys keep a run on this machine, and keep evaluations out of its steps.
pub(crate) const OVERRIDES: [&str; 6] = [
    "run.trackers=[]",
    "run.store={unset=true}",
    "cluster.listen=127.0.0.1:0",
    "cluster.dashboard_port=0",
    "eval.examples=0",
    "eval.suites=[]",
];

pub(crate) fn set_path(key: &str, path: &Path) -> String {
    format!("{key}={}", json!(path.to_string_lossy()))
}

/// Returns the command for a run that ends with this process.
pub(crate) fn command(tina: &Path, config: &Path, sets: &[String]) -> Command {
    let mut command = Command::new(tina);
    command.arg("up").arg(config).stdout(Stdio::piped());
    command.arg(format!("--exit-with-parent={}", std::process::id()));
    for set in sets {
        command.args(["--set", set]);
    }
    command
}

/// A running `tina up`, which is killed when it is dropped. Its children exit with it.
pub(crate) struct Run(pub(crate) Child);

impl Run {
    /// Returns the times at which the steps `start` and `end` finish. Waiting for their lines of
    /// output takes no CPU time from the run, whereas polling its journal would.
    pub(crate) fn wait_for_steps(&mut self, steps: Range<u64>) -> Result<Range<Duration>> {
        let output = self.0.stdout.as_mut().ok_or("`tina up` has no output")?;
        let mut start = Duration::ZERO;
        for line in BufReader::new(output).lines() {
            let now = loop_trace::monotonic_time().ok_or("this benchmark needs Linux or macOS")?;
            let step = finished_step(&line?);
            if step == Some(steps.start) {
                start = now;
            } else if step == Some(steps.end) && !start.is_zero() {
                return Ok(start..now);
            }
        }
        let status = self.0.wait()?;
        Err(format!("`tina up` ended before step {} ({status})", steps.end).into())
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        // These calls fail only if the process has just exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Reads the number from a line such as `step   3/14 ...`.
fn finished_step(line: &str) -> Option<u64> {
    let (step, _) = line.strip_prefix("step ")?.split_once('/')?;
    step.trim().parse().ok()
}
