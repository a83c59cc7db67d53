//! Measures how long a training step takes on this machine, for `tina init --minutes`.

use std::{path::Path, process::Stdio};

use tina_config::RunConfig;
use tina_metrics::Metric;
use tina_run::{folder::JOURNAL_FILE, journal::JournalReader};

use crate::Failure;

/// The first step also fills caches and allocates buffers, so only the others are timed.
const STEPS: u64 = 3;

#[derive(Debug, thiserror::Error)]
#[error("expected a number of minutes above 0, such as 10")]
pub(crate) struct InvalidMinutes;

/// Parses the value of `--minutes`.
pub(crate) fn minutes(text: &str) -> Result<f64, InvalidMinutes> {
    const YEAR: f64 = 365.0 * 24.0 * 60.0;
    match text.parse() {
        Ok(minutes) if minutes > 0.0 && minutes <= YEAR => Ok(minutes),
        _ => Err(InvalidMinutes),
    }
}

/// Runs a few steps of the config in `file` in a temporary folder, and returns the seconds per step.
pub(super) fn seconds_per_step(file: &Path, config: &RunConfig) -> Result<f64, Failure> {
    eprintln!("timing {STEPS} steps for --minutes");
    let folder = tempfile::tempdir()?;
    let sft_steps = if config.is_sft_only() { STEPS } else { 0 };
    let settings = [
        format!(
            "run.dir={}",
            toml::Value::from(folder.path().display().to_string())
        ),
        format!("run.steps={STEPS}"),
        format!("sft.steps={sft_steps}"),
        "sft.warmup_steps=0".to_owned(),
        format!("eval.examples={}", config.data.held_out.min(1)),
        "eval.patience=0".to_owned(),
    ];
    let mut command = tina_base::executable::own_command()?;
    command
        .arg("up")
        .arg(file)
        .arg("--json")
        .stdin(Stdio::null());
    for setting in settings {
        command.arg("--set").arg(setting);
    }
    let output = command.output()?;
    let journal = JournalReader::open(&folder.path().join(&config.run.name).join(JOURNAL_FILE))?;
    let timed = journal
        .map(|journal| journal.steps(1))
        .transpose()?
        .unwrap_or_default();
    if timed.is_empty() {
        return Err(format!(
            "--minutes: the trial run failed, so the length in {} isn't fitted to the budget. {}",
            file.display(),
            String::from_utf8_lossy(&output.stderr).trim()
        )
        .into());
    }
    // The last step also computes the held-out loss, so the quicker one is the typical one.
    Ok(timed
        .iter()
        .map(|step| step.amount(Metric::SecondsTotal))
        .fold(f64::INFINITY, f64::min))
}
