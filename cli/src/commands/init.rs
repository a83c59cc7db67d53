//! `tina init`: writes a starter config for a dataset, as `tina-detect` drafts it.
//!
//! `readings` lets the user decide if the dataset can be read in several ways. `trial` fits the
//! run to `--minutes`. `synthetic` first generates the dataset with a larger model, and
//! `reward_file` imports the file of `--reward`. `teacher` opens what `--teacher` names.

mod readings;
mod reward_file;
mod synthetic;
mod teacher;
mod trial;

use std::{
    fs::File,
    io::Write as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use tina_config::{Repair, RunConfig};
use tina_data::{Dataset, PromptRenderer, ReferenceReport, Source, SourceReport};
use tina_detect::{
    Destination, Draft, Request, TargetKind, Teacher, TrainingMethod, locate, run_name,
};
use tina_model::ModelSource;
use tina_prepare::fill_unset;
use tina_reward::task::TaskName;
use tina_run::open::parse_config;

use super::data;
use crate::Failure;

/// The default model is small enough to train on any CPU in minutes.
const MODEL: &str = "hf:HuggingFaceTB/SmolLM2-135M-Instruct";

/// Create a commented config for a dataset, and show three prompts as the model will see them
#[derive(Clone, Debug, clap::Args)]
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
pub(crate) struct Args {
    /// The dataset, in any format that data.source accepts
    #[arg(value_name = "DATASET")]
    dataset: String,
    /// Model to train: hf:ORG/NAME[@REV], wheel:PACKAGE==VERSION, a folder or a .gguf file
    #[arg(long, value_name = "SOURCE", default_value = MODEL)]
    model: String,
    /// How to train: sft, grpo, or sft+grpo for SFT on the rows that have a worked answer, and then GRPO on
    /// all rows [default: what suits the answers, or grpo with --reward]
    #[arg(long, value_name = "METHOD", value_parser = method_name, conflicts_with = "teacher")]
    method: Option<TrainingMethod>,
    /// Distil from this teacher, which needs no reference answers: a model as for --model, a run such as
    /// runs/NAME or runs/NAME@15, or the folder of an adapter. A run also gives its prompt format and reward
    #[arg(long, value_name = "SOURCE")]
    teacher: Option<String>,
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
    /// Column with worked answers for SFT, such as queries beside their results, if it isn't detected. Rows
    /// may lack one. Without --method, this selects sft+grpo
    #[arg(long, value_name = "FIELD", conflicts_with = "teacher")]
    solution: Option<String>,
    /// Kind of target: answer, reasoning, label, labels, record, entities, rewrite, text, score or
    /// document [default: derived from the answers]
    #[arg(long, value_name = "TASK", value_parser = task_name)]
    task: Option<TaskName>,
    /// Python file with the reward, which GRPO trains on and which selects the best adapter: compute_score as
    /// in verl, or functions as in TRL. It is imported with python3. If the file doesn't exist, a placeholder
    /// is written
    #[arg(long, value_name = "FILE", conflicts_with = "tools")]
    reward: Option<String>,
    /// Use only the rows that meet this condition, e.g. 'level <= 3'. May be repeated [default: the
    /// training split, if a column names the splits]
    #[arg(long, value_name = "CONDITION")]
    filter: Vec<String>,
    /// Use the rows of all splits
    #[arg(long, conflicts_with = "filter")]
    all_rows: bool,
    /// Hold out whole groups of rows with the same value in this column, such as a template [default: the
    /// dataset's validation split, or else random rows]
    #[arg(long, value_name = "FIELD")]
    held_out_by: Option<String>,
    /// Repair for a file that is valid but damaged, as a warning names it, e.g. backslashes. May be repeated
    #[arg(long, value_name = "NAME", value_parser = repair_name)]
    repair: Vec<Repair>,
    /// Encoding of a file that is neither UTF-8 nor UTF-16, e.g. windows-1250 [default: detected]
    #[arg(long, value_name = "NAME")]
    encoding: Option<String>,
    /// Time to train for. A few steps are timed on this machine, and the config gets as many as fit
    /// [default: a length that suits the task]
    #[arg(long, value_name = "MINUTES", value_parser = trial::minutes)]
    minutes: Option<f64>,
    /// Config file to write, after which the run is named [default: named after the dataset, in the current folder]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Overwrite an existing config
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    generator: synthetic::GeneratorArgs,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum UnknownName {
    #[error("the tasks are {}", TaskName::ALL.map(TaskName::as_str).join(", "))]
    Task,
    #[error("the repairs are {}", Repair::ALL.map(Repair::as_str).join(", "))]
    Repair,
    #[error("the methods are {}", TrainingMethod::ALL.map(TrainingMethod::as_str).join(", "))]
    Method,
}

/// Parses the value of `--task`.
pub(super) fn task_name(text: &str) -> Result<TaskName, UnknownName> {
    let found = TaskName::ALL.into_iter().find(|task| task.as_str() == text);
    found.ok_or(UnknownName::Task)
}

fn method_name(text: &str) -> Result<TrainingMethod, UnknownName> {
    let found = TrainingMethod::ALL
        .into_iter()
        .find(|method| method.as_str() == text);
    found.ok_or(UnknownName::Method)
}

fn repair_name(text: &str) -> Result<Repair, UnknownName> {
    let found = Repair::ALL
        .into_iter()
        .find(|repair| repair.as_str() == text);
    found.ok_or(UnknownName::Repair)
}

impl Args {
    fn request(&self, teacher: Option<Arc<Teacher>>) -> Request {
        Request {
            source: self.dataset.clone(),
            question: self.question.clone(),
            answer: self.answer.clone(),
            solution: self.solution.clone(),
            task: self.task,
            method: self.method,
            held_out_by: self.held_out_by.clone(),
            instruction: self.instruction.clone(),
            tools: self.tools.clone(),
            reward: self.reward.clone(),
            filter: (self.all_rows || !self.filter.is_empty()).then(|| self.filter.clone()),
            repairs: self.repair.clone(),
            encoding: self.encoding.clone(),
            teacher,
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let source: Source = match &args.generator.generator {
        Some(_) => args.generator.generator_out.display().to_string().parse()?,
        None => args.dataset.parse()?,
    };
    let out = match &args.out {
        Some(out) => out.clone(),
        None => PathBuf::from(format!("{}.toml", run_name(source.name()))),
    };
    if out.exists() && !args.overwrite {
        let out = out.display();
        let message =
            format!("{out} already exists; --overwrite replaces it, --out writes to another file");
        return Err(message.into());
    }

    // An unusable teacher is refused before a large dataset is read, or a generator is paid.
    let teacher = teacher::open(args)?.map(Arc::new);
    match &args.generator.generator {
        Some(url) => write_config(&synthetic::write(args, url)?, teacher, &out),
        None if synthetic::tools_in(&args.dataset).is_some() => Err(format!(
            "{0} is a tool list without example requests. To generate some with a larger model: tina init {0} --generator URL \
             --generator-model NAME. If you have requests: tina init REQUESTS --tools {0}",
            args.dataset
        )
        .into()),
        None => write_config(args, teacher, &out),
    }
}

fn write_config(args: &Args, teacher: Option<Arc<Teacher>>, out: &Path) -> Result<(), Failure> {
    let model_source: ModelSource = args.model.parse()?;
    // The columns are chosen first, so that a mistake in them doesn't wait for a download.
    let (found, doubt) = readings::choose_columns(args, args.request(teacher.clone()))?;
    let mut model = tina_model::open_text(&model_source)?;
    let reward_file = reward_file::GivenRewardFile::default();
    let destination = Destination {
        config: out,
        // Several configs for one dataset must not share a run's folder.
        run_name: run_name(&out.file_stem().unwrap_or_default().to_string_lossy()),
        model_source: &args.model,
        model: &model,
        reward_functions: &|path| reward_file.functions(path),
    };
    let request = found.request().clone();
    let mut found = Some(found);
    let mut draft = readings::decide(args, request, |request| {
        let found = found.take().map_or_else(|| locate(request), Ok)?;
        Draft::new(found, &destination, &data::print_note)
    })?;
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
    let to_do = write_reward_file(&draft)?.or_else(|| reward_file.to_do());
    match (args.minutes, &to_do) {
        (Some(minutes), None) => trial::fit_to_minutes(&mut draft, minutes, out, &config)?,
        (Some(_), Some(_)) => println!(
            "--minutes needs the reward: repeat the command with --overwrite once it is written"
        ),
        (None, _) => {}
    }
    describe(&draft, &dataset);
    reward_file.describe();
    for prompt in data::first_prompts(&config, &dataset, &model.tokenizer)? {
        println!("{prompt}");
    }
    if let Some(teacher) = &teacher {
        teacher::check_held_out(teacher, &config, &dataset);
    }
    if let Some(doubt) = doubt {
        eprintln!("\n{}", readings::warning(args, &doubt));
    }

    println!(
        "\nWrote {}. Derived from the model: {}",
        out.display(),
        derived.join(", ")
    );
    let complaint =
        to_do.or_else(|| ReferenceReport::new(&config, &dataset, false).error_message());
    print_next_step(&config, out, complaint);
    Ok(())
}

/// Says how to start the run. `complaint` is what the user must still correct.
fn print_next_step(config: &RunConfig, file: &Path, complaint: Option<String>) {
    let name = file.display();
    match complaint {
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
        None if config.has_teacher() => println!(
            "Compare the teacher with the student: tina try {name}\nStart it with: tina up {name}"
        ),
        None => println!("Start it with: tina up {name}"),
    }
}

/// Writes the file that the reward needs, unless the user has their own. Returns what the user still
/// has to do with it.
fn write_reward_file(draft: &Draft) -> Result<Option<String>, Failure> {
    let Some(file) = draft.reward_file() else {
        return Ok(None);
    };
    if !file.path.exists() {
        write(&file.path, &file.text, false)?;
    }
    let is_unchanged = std::fs::read(&file.path).is_ok_and(|text| text == file.text.as_bytes());
    Ok(if is_unchanged {
        file.to_do.clone()
    } else {
        None
    })
}

/// Prints how the dataset was understood.
fn describe(draft: &Draft, dataset: &Dataset) {
    let fields = dataset.report().sources.iter();
    for fields in fields.filter_map(SourceReport::fields) {
        println!("{fields} (--question and --answer select other columns)");
    }
    for line in draft.describe() {
        println!("{line}");
    }
    println!("{}", dataset.summary());
    let sources = dataset.report().sources.iter();
    let conflicting: usize = sources.map(|source| source.conflicting).sum();
    let has_answers = !draft.kind().is_for_checker();
    if has_answers && conflicting > 0 {
        println!(
            "{conflicting} rows repeat a question with another answer, and each is an example of its own; if \
             all their answers apply, use --task labels or --task text"
        );
    }
    let mut first = dataset.train().take(100);
    // A choice is correct both as its letter and as its text.
    if has_answers
        && *draft.kind() != TargetKind::Choice
        && first.any(|prompt| prompt.reference.each().len() > 1)
    {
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
