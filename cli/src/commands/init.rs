//! `tina init`: generates a starter config for a dataset.
//!
//! `locate` finds the training examples in a folder or a file, and `columns` their question and
//! answer. `layouts` recognizes the usual formats. For any other, `profile` describes the columns,
//! `names` and `languages` read their names, `targets` scores them, `roles` chooses among them, and
//! `companions` adds those that go with the chosen ones. `features` handles tables without a text.
//! `task` recognizes the kind of target, `examples` reads the rows, and `survey` summarizes them.
//! `schedule` chooses the length of supervised fine-tuning (SFT), and `draft` writes the config.
//! `trial` times a few steps for `--minutes`. `synthetic` first generates the dataset with a larger
//! model.

mod columns;
mod companions;
mod draft;
mod examples;
mod features;
mod languages;
mod layouts;
mod locate;
mod names;
mod profile;
mod recipe;
mod roles;
mod schedule;
mod survey;
mod synthetic;
mod targets;
mod task;
mod trial;

use std::{
    fs::File,
    io::Write as _,
    path::{Path, PathBuf},
};

use tina_config::RunConfig;
use tina_coordinator::{fill_unset, parse_config};
use tina_data::{Dataset, PromptRenderer, ReferenceReport, Source, SourceReport};
use tina_model::ModelSource;
use tina_task::TaskName;

pub(super) use self::task::task_name;
use self::{draft::Draft, locate::Located};
use super::data;
use crate::Failure;

/// The default model is small enough to train on any CPU in minutes.
const MODEL: &str = "hf:HuggingFaceTB/SmolLM2-135M-Instruct";

/// A reward program that scores generated code with the unit tests in its row.
const UNIT_TESTS: &str = include_str!("../../../examples/rewards/unit_tests.py");

/// Create a commented config for a dataset, and show three prompts as the model will see them
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// The dataset, in any format that data.source accepts, with a question and an answer in each
    /// row
    problems: String,
    /// Model to train: hf:ORG/NAME[@REV], wheel:PACKAGE==VERSION, a folder or a .gguf file
    #[arg(long, value_name = "SOURCE", default_value = MODEL)]
    model: String,
    /// Instruction to add to each question, e.g. "What is the total?" [default: derived from the
    /// answers]
    #[arg(long, value_name = "TEXT")]
    instruction: Option<String>,
    /// JSON file with tool definitions for function calling, if the rows have none: an OpenAI or
    /// MCP tool list
    #[arg(long, value_name = "FILE")]
    tools: Option<String>,
    /// Column with the question, if it isn't detected; or several, as in age,city, for the features
    /// of a table
    #[arg(long, value_name = "FIELD")]
    question: Option<String>,
    /// Column with the reference answer, if it isn't detected; or several, as in name,city, for the
    /// fields of a record or a flag for each label
    #[arg(long, value_name = "FIELD")]
    answer: Option<String>,
    /// Kind of target: answer, reasoning, label, labels, record, entities, rewrite, text, score or
    /// document [default: derived from the answers]
    #[arg(long, value_name = "TASK", value_parser = task_name)]
    task: Option<TaskName>,
    /// Time to train for. A few steps are timed on this machine, and the config gets as many as fit
    /// [default: a length that suits the task]
    #[arg(long, value_name = "MINUTES", value_parser = trial::minutes)]
    minutes: Option<f64>,
    /// Config file to write [default: named after the dataset, in the current folder]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Overwrite an existing config
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    writer: synthetic::WriterArgs,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let source: Source = match &args.writer.writer {
        Some(_) => args.writer.writer_out.display().to_string().parse()?,
        None => args.problems.parse()?,
    };
    let out = match &args.out {
        Some(out) => out.clone(),
        None => PathBuf::from(format!("{}.toml", draft::plain(source.name()))),
    };
    if out.exists() && !args.overwrite {
        let out = out.display();
        let message =
            format!("{out} already exists; --overwrite replaces it, --out writes to another file");
        return Err(message.into());
    }
    match &args.writer.writer {
        Some(url) => write_config(&synthetic::write(args, url)?, source.name(), &out),
        None if synthetic::tools_in(&args.problems).is_some() => Err(format!(
            "{0} is a tool list without example requests. To generate some with a larger model: tina init {0} --writer URL \
             --writer-model NAME. If you have requests: tina init REQUESTS --tools {0}",
            args.problems
        )
        .into()),
        None => write_config(args, source.name(), &out),
    }
}

fn write_config(args: &Args, name: &str, out: &Path) -> Result<(), Failure> {
    let Located {
        args,
        source,
        columns,
    } = locate::examples(args)?;
    let model: ModelSource = args.model.parse()?;
    let mut model = tina_model::open_text(&model)?;
    let mut draft = Draft::new(&args, &source, columns, out, &model)?;
    draft.name = draft::plain(name);
    let text = draft.to_toml();
    // Later commands resolve paths against the config's absolute folder. Doing the same here lets
    // them reuse the cached prompts.
    let absolute = std::path::absolute(out)?;
    let folder = absolute.parent().unwrap_or(Path::new("/"));
    let mut config = parse_config(&text, &out.display().to_string(), folder, &[])?;

    let renderer = PromptRenderer::new(&config, &mut model)?;
    let dataset = data::load(&config, &renderer)?;
    let derived = fill_unset(&mut config, &model, &dataset);

    write(out, &text, args.overwrite)?;
    if let Some(judge) = draft.judge().filter(|judge| !judge.exists()) {
        write(judge, UNIT_TESTS, false)?;
    }
    if let Some(minutes) = args.minutes {
        fit_to_minutes(&mut draft, minutes, out, &config)?;
    }
    describe(&draft, &dataset);
    for prompt in data::first_prompts(&dataset, &model.tokenizer)? {
        println!("{prompt}");
    }
    let name = out.display();
    println!(
        "\nWrote {name}. Derived from the model: {}",
        derived.join(", ")
    );
    match ReferenceReport::new(&config, &dataset, false).error_message() {
        Some(complaint) if config.is_sft_only() => {
            println!(
                "Evaluations will say little, because {complaint}\nStart it with: tina up {name}"
            );
        }
        Some(complaint) => {
            println!(
                "The run can't start yet: {complaint}\nAfter that, start it with: tina up {name}"
            );
        }
        None => println!("Start it with: tina up {name}"),
    }
    Ok(())
}

/// Times the config in `out`, and rewrites it with as many steps as fit into `minutes`.
fn fit_to_minutes(
    draft: &mut Draft,
    minutes: f64,
    out: &Path,
    config: &RunConfig,
) -> Result<(), Failure> {
    let mut seconds = trial::seconds_per_step(out, config)?;
    let mut steps = draft.fit_to(60.0 * minutes / seconds);
    if draft.update_recipe() {
        // Another rank or batch size changes the time of a step.
        write(out, &draft.to_toml(), true)?;
        seconds = trial::seconds_per_step(out, config)?;
        steps = draft.fit_to(60.0 * minutes / seconds);
    }
    write(out, &draft.to_toml(), true)?;
    println!("{steps} steps of {seconds:.1} s fit into {minutes} minutes, with the evaluations");
    Ok(())
}

/// Prints how the dataset was understood.
fn describe(draft: &Draft, dataset: &Dataset) {
    let fields = dataset.report().sources.iter();
    for fields in fields.filter_map(SourceReport::fields) {
        println!("{fields} (--question and --answer select other columns)");
    }
    let (task, reason) = (draft.task.name.as_str(), &draft.task.reason);
    println!("task: {task}, because {reason} (--task selects another)");
    for note in &draft.columns.notes {
        println!("{note}");
    }
    println!("{}", dataset.summary());
    let sources = dataset.report().sources.iter();
    let conflicting: usize = sources.map(|source| source.conflicting).sum();
    if conflicting > 0 {
        println!(
            "{conflicting} of the duplicates have another answer than the row that is kept; if all their \
             answers apply, use --task labels or --task text"
        );
    }
    let mut first = dataset.train().take(100);
    if first.any(|prompt| prompt.reference.each().len() > 1) {
        println!(
            "some examples have several reference answers, which count as equally good; to train only on the \
             first item of a list, add .0 to the column's name in --answer"
        );
    }
    let sources = &dataset.report().sources;
    if sources.iter().any(|source| 4 * source.bad > source.rows) {
        println!(
            "warning: many rows are skipped, so these are probably the wrong columns or files"
        );
    }
    for row in dataset.report().first_bad() {
        println!("skipped: {row}");
    }
}

/// Writes a file. Unless `overwrite` is set, writing fails if the file exists, even if another
/// process created it after `tina init` checked for it.
fn write(path: &Path, text: &str, overwrite: bool) -> Result<(), Failure> {
    let mut options = File::options();
    options.write(true).truncate(true);
    options.create(overwrite).create_new(!overwrite);
    let failed = |error| format!("{}: {error}", path.display());
    let mut file = options.open(path).map_err(failed)?;
    Ok(file.write_all(text.as_bytes()).map_err(failed)?)
}
