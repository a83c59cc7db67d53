//! `tina run rescore`: shows what an edited reward would have changed in a run, and where to fork it.

use std::path::{Path, PathBuf};

use serde::Serialize;
use tina_base::shell;
use tina_config::RunConfig;
use tina_eval::rescore::{ChangedCompletion, RescoreReport, Rescoring, StepChange};
use tina_results::{statistics::mean_if_any, words};
use tina_run::{folder::CONFIG_FILE, open::run_folder};

use crate::{
    Failure, arguments,
    commands::{data::print_note, status::text::shorten},
    invocation,
    terminal::bar::ProgressBar,
};

/// The steps of a longer run share rows.
const MAX_ROWS: usize = 20;
/// A completion is shown by this many characters from its end, where the answer is.
const SHOWN_CHARACTERS: usize = 160;

/// Score a run's stored completions with its edited rewards, and show from which step to fork it
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of the run, e.g. runs/quickstart, or its name under runs/
    #[arg(value_parser = arguments::whole_run())]
    run: PathBuf,
    /// Override a config key: section.key=value, e.g. reward.0.path=fixed.py
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Output<'a> {
    #[serde(flatten)]
    report: &'a RescoreReport,
    fork_command: Option<String>,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let folder = run_folder(&args.run);
    let rescoring = Rescoring::open(&folder, &args.sets, &print_note)?;
    arguments::check_rewards(rescoring.config(), &folder.join(CONFIG_FILE)).await?;

    let bar = ProgressBar::new(rescoring.steps(), "steps scored");
    let report = rescoring.run(|step| bar.show(step)).await?;
    drop(bar);

    for caveat in caveats(&report, rescoring.config()) {
        eprintln!("note: {caveat}");
    }
    let first = report.first_affected_step;
    let output = Output {
        report: &report,
        fork_command: first.map(|step| fork_command(&folder, step - 1, &args.sets)),
    };
    if args.json {
        println!("{}", serde_json::to_string(&output)?);
    } else {
        print_text(&output);
    }
    Ok(())
}

fn fork_command(folder: &Path, step: u64, sets: &[String]) -> String {
    let folder = shell::short_path(folder);
    let config = shell::argument(&folder.join(CONFIG_FILE).to_string_lossy());
    let parent = shell::argument(&format!("{}@{step}", folder.display()));
    let mut command = format!("{} up {config} --from {parent}", invocation::program());
    for set in sets {
        command += &format!(" --set {}", shell::argument(set));
    }
    command
}

fn caveats(report: &RescoreReport, config: &RunConfig) -> Vec<String> {
    let mut caveats = Vec::new();
    if config.data.pass_rate.is_some() {
        caveats.push(
            "data.pass_rate has chosen the examples before step 1, with the reward of that time. If you \
             have changed which completions are correct, a fork chooses again for its own steps; to replace \
             all of them, start a new run"
                .to_owned(),
        );
    }
    for name in &report.kept_rewards {
        caveats.push(format!(
            "reward {name:?} keeps its stored scores wherever its definition and its inputs are unchanged"
        ));
    }
    if let [first, ..] = report.skipped_steps[..] {
        let skipped = words::steps(report.skipped_steps.len() as u64);
        caveats.push(format!(
            "{skipped} from step {first} on may be affected too, but the dataset no longer has their prompts"
        ));
    }
    let errors: u64 = report.steps.iter().map(|step| step.errors).sum();
    if errors > 0 {
        let failed = words::count(errors, "completion");
        caveats.push(format!(
            "a reward has failed on {failed}, which may be what changed"
        ));
    }
    if report.judge_usd > 0.0 {
        caveats.push(format!(
            "the judges have cost {}",
            words::dollars(report.judge_usd)
        ));
    }
    caveats
}

fn print_text(output: &Output<'_>) {
    let report = output.report;
    let completions = report.steps.iter().map(|step| step.completions).sum();
    let completions = words::count(completions, "completion");
    let (Some(first), Some(command)) = (report.first_affected_step, &output.fork_command) else {
        println!("No reward has changed in {completions}.");
        return;
    };

    let titles = [
        "step",
        "mean reward",
        "now",
        "other reward",
        "other sign of advantage",
    ];
    let mut rows = vec![titles.map(str::to_owned)];
    let steps_per_row = report.steps.len().div_ceil(MAX_ROWS);
    rows.extend(report.steps.chunks(steps_per_row).map(row));
    println!("{}", words::columns(&rows).join("\n"));

    for example in &report.examples {
        println!("\n{}", describe(example));
    }
    println!(
        "\nThe first affected step is {first}. To train again from there, with the new rewards:"
    );
    println!("  {command}");
}

fn row(steps: &[StepChange]) -> [String; 5] {
    let name = match steps {
        [first, .., last] => format!("{}-{}", first.step, last.step),
        _ => steps.iter().map(|one| one.step.to_string()).collect(),
    };
    let completions: u64 = steps.iter().map(|one| one.completions).sum();
    let changed_rewards: u64 = steps.iter().map(|one| one.changed_rewards).sum();
    let changed_signs: u64 = steps.iter().map(|one| one.changed_signs).sum();
    [
        name,
        reward(mean_if_any(
            steps.iter().filter_map(|one| one.reward_before),
        )),
        reward(mean_if_any(steps.iter().filter_map(|one| one.reward_after))),
        format!("{changed_rewards} of {completions}"),
        format!("{changed_signs} of {completions}"),
    ]
}

fn reward(value: Option<f64>) -> String {
    value.map_or("unscored".to_owned(), |value| format!("{value:.3}"))
}

fn describe(example: &ChangedCompletion) -> String {
    let hidden = example
        .completion
        .chars()
        .count()
        .saturating_sub(SHOWN_CHARACTERS);
    let end: String = example.completion.chars().skip(hidden).collect();
    format!(
        "step {}, example {}: reward {} -> {}, advantage {:+.3} -> {:+.3}\n  reference:  {}\n  completion: {}{}",
        example.step,
        shorten(&example.example_id, 40),
        reward(example.reward_before),
        reward(example.reward_after),
        example.advantage_before,
        example.advantage_after,
        shorten(&example.reference, SHOWN_CHARACTERS),
        if hidden > 0 { "..." } else { "" },
        shorten(&end, SHOWN_CHARACTERS)
    )
}
