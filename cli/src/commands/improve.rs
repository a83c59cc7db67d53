//! `tina improve`: fine-tunes a run's best adapter on the user corrections in the run's folder.

use std::{fmt::Write as _, path::PathBuf};

use tina_improve::{ImproveOptions, Improvement, ImprovementReport, TrainablePolicy};
use tina_model::{AdapterFolder, OpenedModel};
use tina_run::{
    folder::{self, ADAPTERS, LockHolder},
    improvement::{save_report, undo_improvement},
    open::Run,
};

use crate::{Failure, arguments, commands::data::print_note, policy};

/// The maximum number of characters of a question or an answer that are shown in the terminal.
const SHOWN: usize = 100;

/// Fine-tune a run's adapter on user corrections, and keep the result unless held-out accuracy
/// drops
///
/// Corrections come from the dashboard or from POST /v1/feedback, and are stored in
/// RUN/corrections.jsonl.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of the run, e.g. runs/quickstart, or its name under runs/
    #[arg(value_parser = arguments::whole_run())]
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
    #[arg(long, value_name = "EXAMPLES", default_value_t = 0)]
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
        let mut run = open()?;
        // The improvement itself reports a missing adapter.
        if let Ok(best) = run.adapter("best") {
            run.use_context_of(&best)?;
        }
        improve(args, &run).await?
    };

    let json = serde_json::to_string(&report)?;
    if let Err(error) = save_report(&folder, &json) {
        eprintln!("warning: the report can't be saved for the dashboard: {error}");
    }
    let config = open()?.config().clone();
    if let Err(error) = tina_run_store::save_idle_run(&config, &folder).await {
        eprintln!("warning: the improvement and the corrections are only on this machine: {error}");
    }

    if args.json {
        println!("{json}");
    } else {
        print!("{}", table(&report));
    }
    if !report.changed {
        return Err(report.message.into());
    }
    if !args.json {
        println!("{}", report.message);
    }
    Ok(())
}

async fn improve(args: &Args, run: &Run) -> Result<ImprovementReport, Failure> {
    let improvement = Improvement::start(run, &|line| {
        if !args.json {
            print_note(line);
        }
    })?;

    let lora = AdapterFolder::open(improvement.adapter_folder())?;
    let compute = args.compute.as_in_run(run.config());
    let is_for_training = true;
    let (text, decoder, adapter) =
        compute.load(|| open_own_model(run), Some(&lora), is_for_training)?;
    let adapter =
        adapter.ok_or("the run has no adapter to improve; train one first with `tina up`")?;

    let policy = TrainablePolicy {
        text,
        decoder,
        adapter,
    };
    let options = ImproveOptions {
        max_rounds: args.rounds,
        tolerance: args.tolerance,
        on_evaluation: &|results| {
            if !args.json {
                eprintln!("{results}");
            }
        },
    };
    Ok(improvement.train(policy, options, &print_note).await?)
}

fn open_own_model(run: &Run) -> Result<OpenedModel, Failure> {
    let base = run.open_model(&print_note)?;
    if base.is_different {
        return Err(
            "the improved adapter stays in the run, so --model must be the run's own base model"
                .into(),
        );
    }
    Ok(base.model)
}

/// Lists each correction with the model's responses before and after training.
fn table(report: &ImprovementReport) -> String {
    let mut text = String::new();
    for correction in &report.corrections {
        let label = if correction.reward >= 1.0 {
            "target".to_owned()
        } else {
            format!("rated {}", correction.reward)
        };
        let _ = writeln!(
            text,
            "{}\n  {label:8}   {}",
            line(&correction.question),
            line(&correction.answer)
        );
        for (when, answer) in [("before", &correction.before), ("after", &correction.after)] {
            let mark = if answer.meets { '✓' } else { '✗' };
            let _ = writeln!(text, "  {when:8} {mark} {}", line(&answer.text));
        }
    }
    text
}

/// Truncates a text to one line, and replaces control characters so that they can't affect the
/// terminal.
fn line(text: &str) -> String {
    let plain = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let more = text.chars().nth(SHOWN).map(|_| '…');
    plain.take(SHOWN).chain(more).collect()
}
