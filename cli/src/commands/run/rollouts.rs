//! `tina run rollouts`: prints the completions of a run's steps or evaluations as JSON Lines.

use std::{
    fs::File,
    io::{BufRead as _, BufReader, ErrorKind},
    ops::{ControlFlow, RangeInclusive},
    path::{Path, PathBuf},
};

use serde::Serialize;
use tina_config::{AdapterName, RunReference};
use tina_eval::{COMPLETIONS_FILE, FLIPPED_FILE, is_evaluation_folder};
use tina_results::{flips::Flip, words};
use tina_run::{
    open::{describe_step, find_step},
    rollouts::RolloutReader,
};

use crate::{
    Failure,
    arguments::{self, UsageError},
};

/// Print the completions of a run's training steps or evaluations as JSON Lines, with their rewards
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of the run, e.g. runs/quickstart, or its name under runs/. RUN@15 or RUN@best prints only that step.
    /// The folder of a `tina eval` prints that evaluation
    run: PathBuf,
    /// First step to print [default: 1, or 0 with --eval]
    #[arg(long, value_name = "STEP")]
    first_step: Option<u64>,
    /// Last step to print [default: the last completed one]
    #[arg(long, value_name = "STEP")]
    last_step: Option<u64>,
    /// Print the completions of the run's own evaluations instead, with scores and reasons
    #[arg(long)]
    eval: bool,
    /// Print only the evaluated examples on which RUN@ADAPTER [default: best] is better or worse than this
    /// adapter, with the completions of both
    #[arg(long, value_name = "base|best|latest|STEP", conflicts_with_all = ["first_step", "last_step"])]
    flipped_since: Option<AdapterName>,
}

impl Args {
    fn has_range(&self) -> bool {
        self.first_step.is_some() || self.last_step.is_some()
    }
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let reference = arguments::reference(&args.run, None)?;
    if is_evaluation_folder(&reference.path) {
        return print_evaluation_folder(args, &reference);
    }

    let reader = RolloutReader::open(&reference.path)?;
    if let Some(baseline) = args.flipped_since {
        print_flipped(&reader, &reference, baseline)
    } else if args.eval {
        print_evaluations(args, &reader, &reference)
    } else {
        print_steps(args, &reader, &reference)
    }
}

fn print_steps(
    args: &Args,
    reader: &RolloutReader,
    reference: &RunReference,
) -> Result<(), Failure> {
    if reader.steps_done() == 0 {
        return Err("the run hasn't completed a step yet".into());
    }
    let steps = select_steps(args, reader, reference, 1)?;
    if steps.contains(&0) {
        return Err(
            "step 0 has no training completions; the first step is 1, and --eval prints the evaluation".into(),
        );
    }

    let mut is_empty = true;
    for step in steps {
        let rollouts = reader.step(step)?;
        is_empty &= rollouts.iter().next().is_none();
        if print_lines(rollouts.iter())?.is_break() {
            return Ok(());
        }
    }
    if is_empty {
        eprintln!(
            "note: these steps sampled nothing, as is usual for SFT on a dataset's answers; --eval prints the \
             completions of the evaluations"
        );
    }
    Ok(())
}

fn print_evaluations(
    args: &Args,
    reader: &RolloutReader,
    reference: &RunReference,
) -> Result<(), Failure> {
    let steps = select_steps(args, reader, reference, 0)?;
    for step in reader.evaluated_steps(steps)? {
        if print_lines(reader.evaluation(step)?.iter())?.is_break() {
            break;
        }
    }
    Ok(())
}

fn print_flipped(
    reader: &RolloutReader,
    reference: &RunReference,
    baseline: AdapterName,
) -> Result<(), Failure> {
    let name = reference.adapter.unwrap_or(AdapterName::DEFAULT);
    let old = step_of(reader, &reference.path, baseline)?;
    let new = step_of(reader, &reference.path, name)?;
    reader.check_comparable([old, new])?;

    let (before, after) = (reader.evaluation(old)?, reader.evaluation(new)?);
    let flipped = after.flipped_since(&before);
    let better = flipped.iter().filter(|one| one.change == Flip::Better);
    let better = better.count();
    eprintln!(
        "step {new} is better than step {old} on {}, and worse on {}",
        words::count(better as u64, "example"),
        flipped.len() - better
    );
    print_lines(flipped).map(drop)
}

/// `tina eval` has written the lines already.
fn print_evaluation_folder(args: &Args, reference: &RunReference) -> Result<(), Failure> {
    let folder = reference.path.display();
    if args.has_range() || args.flipped_since.is_some() || reference.adapter.is_some() {
        return Err(UsageError(format!(
            "{folder} is the folder of a `tina eval`, which has no steps. Its {FLIPPED_FILE} has the examples \
             that differ between its adapters"
        ))
        .into());
    }

    let file = File::open(reference.path.join(COMPLETIONS_FILE)).map_err(|error| {
        format!(
            "{folder}/{COMPLETIONS_FILE}: {error}. Repeat the `tina eval` command to write it; stored \
             completions aren't sampled again"
        )
    })?;
    for line in BufReader::new(file).lines() {
        if print_line(line?)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Returns the step of `RUN@ADAPTER`, or else the range of the flags, which starts at `first` by default.
fn select_steps(
    args: &Args,
    reader: &RolloutReader,
    reference: &RunReference,
    first: u64,
) -> Result<RangeInclusive<u64>, Failure> {
    if let Some(name) = reference.adapter {
        if args.has_range() {
            let message = format!("@{name} selects one step; omit --first-step and --last-step");
            return Err(UsageError(message).into());
        }
        let step = step_of(reader, &reference.path, name)?;
        return Ok(step..=step);
    }

    let done = reader.steps_done();
    let steps = args.first_step.unwrap_or(first).max(first)..=args.last_step.unwrap_or(done);
    if steps.is_empty() || *steps.end() > done {
        return Err(format!(
            "--first-step and --last-step must be in order, and within the run's steps {first} to {done}"
        )
        .into());
    }
    Ok(steps)
}

/// Finds the step that `name` stands for, and tells the user.
fn step_of(reader: &RolloutReader, folder: &Path, name: AdapterName) -> Result<u64, Failure> {
    if name == AdapterName::Base {
        let config = reader.config_of(0);
        if config.is_some_and(|config| config.lora.init_from.is_some()) {
            return Err(
                "the run started from lora.init_from, and never sampled the base model; name step 0".into(),
            );
        }
        return Ok(0);
    }

    let done = reader.steps_done();
    let step = find_step(folder, name, done)?;
    eprintln!("{}", describe_step(folder, name, step, Some(done)));
    Ok(step)
}

fn print_lines(
    lines: impl IntoIterator<Item = impl Serialize>,
) -> Result<ControlFlow<()>, Failure> {
    for line in lines {
        if print_line(serde_json::to_string(&line)?)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Breaks once a reader such as `head` has seen enough.
fn print_line(line: String) -> Result<ControlFlow<()>, Failure> {
    match crate::output::write(&(line + "\n")) {
        Ok(()) => Ok(ControlFlow::Continue(())),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(ControlFlow::Break(())),
        Err(error) => Err(format!("the rollouts can't be written: {error}").into()),
    }
}
