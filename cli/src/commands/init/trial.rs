//! Measures how long a training step takes on this machine, and fits a run to `tina init --minutes`.

use std::{path::Path, process::Stdio};

use tina_config::RunConfig;
use tina_detect::Draft;
use tina_metrics::Metric;
use tina_run::{folder::JOURNAL_FILE, journal::JournalReader};

use super::write;
use crate::Failure;

/// The first step also fills caches and allocates buffers, so only the others are timed.
const STEPS: u64 = 3;
/// The largest share of the time that SFT gets if RL follows it.
const MAX_SFT_SHARE: f64 = 0.5;
/// The share of the time for which SFT may run before RL steps are timed. An untrained model's
/// completions have other lengths, and often no gradient to compute.
const TRIAL_SFT_SHARE: f64 = 0.1;

/// The steps of a trial run. Those of its last stage are timed.
#[derive(Clone, Copy)]
struct Trial {
    sft_steps: u64,
    rl_steps: u64,
}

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

/// Times the config in `file`, and rewrites it with as many steps as fit into `minutes`.
pub(super) fn fit_to_minutes(
    draft: &mut Draft,
    minutes: f64,
    file: &Path,
    config: &RunConfig,
) -> Result<(), Failure> {
    let budget = 60.0 * minutes;
    let mut stages = Vec::new();
    let mut sft_seconds = 0.0;
    if draft.sft_steps() > 0 {
        sft_seconds = fit_sft(draft, budget, file, config)?;
        let name = if draft.rl_steps() > 0 {
            "SFT steps"
        } else {
            "steps"
        };
        stages.push(format!(
            "{} {name} of {sft_seconds:.1} s",
            draft.sft_steps()
        ));
    }

    if draft.rl_steps() > 0 {
        let affordable = (TRIAL_SFT_SHARE * budget / sft_seconds) as u64;
        let trial = Trial {
            sft_steps: draft.sft_steps().min(affordable.max(1)),
            rl_steps: STEPS,
        };
        let seconds = seconds_per_step(file, config, trial)?;
        draft.fit_rl_to((budget - draft.sft_steps() as f64 * sft_seconds) / seconds);
        let name = if draft.sft_steps() > 0 {
            "GRPO steps"
        } else {
            "steps"
        };
        stages.push(format!("{} {name} of {seconds:.1} s", draft.rl_steps()));
    }

    write(file, &draft.to_toml(), true)?;
    println!(
        "{} fit into {minutes} minutes, with the evaluations",
        stages.join(" and ")
    );
    Ok(())
}

/// Fits SFT to a run of `budget` seconds, and returns the seconds per step. Before RL, it is only shortened.
fn fit_sft(
    draft: &mut Draft,
    budget: f64,
    file: &Path,
    config: &RunConfig,
) -> Result<f64, Failure> {
    let trial = Trial {
        sft_steps: STEPS,
        rl_steps: 0,
    };
    let mut seconds = seconds_per_step(file, config, trial)?;
    let mut budget = budget;
    if draft.rl_steps() > 0 {
        budget *= MAX_SFT_SHARE;
        if draft.sft_steps() as f64 * seconds <= budget {
            return Ok(seconds);
        }
    }

    draft.fit_sft_to(budget / seconds);
    if draft.update_recipe() {
        // Another rank or batch size changes the time of a step.
        write(file, &draft.to_toml(), true)?;
        seconds = seconds_per_step(file, config, trial)?;
        draft.fit_sft_to(budget / seconds);
    }
    Ok(seconds)
}

/// Runs the config in `file` in a temporary folder, and returns the seconds per step.
fn seconds_per_step(file: &Path, config: &RunConfig, trial: Trial) -> Result<f64, Failure> {
    let Trial {
        sft_steps,
        rl_steps,
    } = trial;
    let steps = sft_steps + rl_steps;
    eprintln!("timing {steps} steps for --minutes");
    let folder = tempfile::tempdir()?;
    let settings = [
        format!(
            "run.dir={}",
            toml::Value::from(folder.path().display().to_string())
        ),
        format!("run.steps={steps}"),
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
        .map(|journal| journal.steps(steps - STEPS + 1))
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
