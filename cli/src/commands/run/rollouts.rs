//! `tina run rollouts`: prints a run's training completions as JSON Lines.

use std::{io::ErrorKind, path::PathBuf};

use tina_run::{
    open::{describe_step, find_step},
    rollouts::RolloutReader,
};

use crate::{
    Failure,
    arguments::{self, UsageError},
};

/// Print a run's training completions as JSON Lines, with rewards, advantages and log-probs
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of the run, e.g. runs/quickstart, or its name under runs/. RUN@15 or RUN@best prints only that step
    run: PathBuf,
    /// First step to print [default: 1]
    #[arg(long, value_name = "STEP")]
    first_step: Option<u64>,
    /// Last step to print [default: the last completed one]
    #[arg(long, value_name = "STEP")]
    last_step: Option<u64>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let reference = arguments::reference(&args.run, None)?;
    let reader = RolloutReader::open(&reference.path)?;
    let done = reader.steps_done();
    if done == 0 {
        return Err("the run hasn't completed a step yet".into());
    }

    let mut steps = args.first_step.unwrap_or(1).max(1)..=args.last_step.unwrap_or(done);
    if let Some(name) = reference.adapter {
        if args.first_step.is_some() || args.last_step.is_some() {
            let message = format!("@{name} selects one step; omit --first-step and --last-step");
            return Err(UsageError(message).into());
        }
        let step = find_step(&reference.path, name, done)?;
        if step == 0 {
            return Err("step 0 has no completions; the first step is 1".into());
        }
        eprintln!("{}", describe_step(&reference.path, name, step, Some(done)));
        steps = step..=step;
    }
    if steps.is_empty() || *steps.end() > done {
        return Err(format!(
            "--first-step and --last-step must be in order, and within the run's steps 1 to {done}"
        )
        .into());
    }

    let mut is_empty = true;
    for step in steps {
        for rollout in reader.step(step)?.iter() {
            is_empty = false;
            let line = serde_json::to_string(&rollout)? + "\n";
            match crate::output::write(&line) {
                Ok(()) => {}
                // A reader such as `head` has seen enough.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                Err(error) => return Err(format!("the rollouts can't be written: {error}").into()),
            }
        }
    }
    if is_empty {
        eprintln!("note: these steps sampled nothing, as is usual for SFT on a dataset's answers");
    }
    Ok(())
}
