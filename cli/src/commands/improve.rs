//! `tina improve`: fine-tunes a run's best adapter on the user corrections in the run's folder.
//!
//! `rounds` decides how long to train and which adapter to keep. `improver` trains and evaluates,
//! `held_out` compares, and `report` formats the results. The run's folder changes only after an
//! evaluation shows that the new adapter's held-out result hasn't dropped by more than `--tolerance`
//! allows.

mod held_out;
mod improver;
mod report;
mod rounds;

use std::path::PathBuf;

use tina_run::{
    folder::{self, ADAPTERS, LockHolder},
    improvement::undo_improvement,
};

use self::report::ImprovementReport;
use crate::{Failure, arguments, policy};

/// Fine-tune a run's adapter on user corrections, and keep the result unless held-out accuracy
/// drops
///
/// Corrections come from the dashboard or from POST /v1/feedback, and are stored in
/// RUN/corrections.jsonl.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of a run, e.g. runs/NAME
    run: PathBuf,
    /// Restore the adapter from before the last improvement
    #[arg(long)]
    undo: bool,
    /// Maximum number of training rounds; each ends by evaluating the corrections and the held-out
    /// examples
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Accept the new adapter even if up to this many fewer held-out examples are correct. With a graded
    /// reward, a fall from the highest to the lowest reward counts as one example
    #[arg(long, value_name = "PROBLEMS", default_value_t = 0)]
    tolerance: usize,
    /// New location of the run's base model, if it was moved after training
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    #[command(flatten)]
    compute: policy::Compute,
    /// Print only the report, as one JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let open = || arguments::open_run(&args.run, args.model.as_deref());
    let folder = open()?.folder().to_owned();
    let _lock = folder::lock(&folder, LockHolder::Improve)?;
    let report = if args.undo {
        ImprovementReport::for_undo(&undo_improvement(&folder.join(ADAPTERS))?)
    } else {
        // The run is opened again, because it could be replaced until it was locked.
        rounds::improve(args, rounds::load(args, &open()?)?).await?
    };

    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        print!("{}", report.table());
    }
    if !report.changed {
        return Err(report.message.into());
    }
    if !args.json {
        println!("{}", report.message);
    }
    Ok(())
}
