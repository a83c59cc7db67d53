//! `tina init --generator`: generates a synthetic dataset with a larger model before the config is
//! created.

use std::{
    fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use tina_data::{
    ToolList,
    synthetic::{GenerationTask, Price, SyntheticDataGenerator},
};
use tina_detect::DetectError;
use tina_http_client::openai::OpenAiServer;
use tina_results::words;

use super::{Args, readings};
use crate::{Failure, invocation::same_command};

/// The options of the synthetic data generator.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Synthetic data generation")]
pub(super) struct GeneratorArgs {
    /// URL of an OpenAI-compatible API whose model generates the examples, e.g.
    /// http://127.0.0.1:11434/v1. DATASET is then a tool list, or a few seed examples
    #[arg(long, value_name = "URL")]
    pub(super) generator: Option<String>,
    /// Model name, if the API serves several
    #[arg(long, value_name = "NAME", requires = "generator")]
    generator_model: Option<String>,
    /// Environment variable that holds the API key
    #[arg(long, value_name = "VARIABLE", requires = "generator")]
    generator_key_env: Option<String>,
    /// Price in dollars per million input and output tokens, e.g. 0.15,0.6
    #[arg(long, value_name = "INPUT,OUTPUT", requires = "generator")]
    generator_price: Option<Price>,
    /// Number of examples to generate
    #[arg(long, value_name = "N", default_value = "1000", requires = "generator")]
    generator_rows: NonZeroUsize,
    /// Output file for the examples. Running the same command again resumes it
    #[arg(
        long,
        value_name = "FILE",
        default_value = "problems.jsonl",
        requires = "generator"
    )]
    pub(super) generator_out: PathBuf,
    /// Number of concurrent requests
    #[arg(long, value_name = "N", default_value = "8", requires = "generator")]
    generator_slots: NonZeroUsize,
    /// Maximum length of a response, including reasoning tokens
    #[arg(
        long,
        value_name = "TOKENS",
        default_value_t = 2048,
        requires = "generator"
    )]
    generator_max_tokens: u32,
    /// Timeout of a request, including retries
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 300,
        requires = "generator"
    )]
    generator_timeout: u32,
}

/// Parses a file as a list of tool definitions, or returns `None` if it isn't one. At least one
/// tool must have a parameter schema, because a `name` field doesn't distinguish a tool from a
/// dataset row.
pub(super) fn tools_in(file: &str) -> Option<ToolList> {
    // A device or a pipe reports a length of 0, however much it holds.
    let about = fs::metadata(file).ok()?;
    let is_small = about.is_file() && about.len() < 16 << 20;
    let text = is_small.then(|| fs::read_to_string(file).ok())??;
    let tools = ToolList::parse(&text).ok()?;
    let has_schema =
        |tool: &serde_json::Value| tool["function"]["parameters"]["properties"].is_object();
    tools.functions().iter().any(has_schema).then_some(tools)
}

/// Generates the dataset, and returns the arguments for creating its config.
pub(super) fn write(args: &Args, url: &str) -> Result<Args, Failure> {
    let own = &args.generator;
    let (task, tools) = match tools_in(&args.dataset) {
        Some(tools) => (
            GenerationTask::from_tools(tools),
            Some(args.dataset.clone()),
        ),
        None => (task_from_rows(args)?, args.tools.clone()),
    };
    let [question, answer] = task.fields().map(|field| Some(field.to_owned()));
    let (model, key_env) = (
        own.generator_model.as_deref(),
        own.generator_key_env.as_deref(),
    );
    let server = OpenAiServer::new(url, model, key_env)
        .map_err(|error| format!("--generator-key-env: {error}"))?
        .with_timeout(Duration::from_secs(own.generator_timeout.into()));
    let file = &own.generator_out;
    let (rows, slots) = (own.generator_rows.get(), own.generator_slots.get());
    let generator =
        SyntheticDataGenerator::open(task, server, file, rows, slots, own.generator_max_tokens)?;
    let cost = |input: u64, output: u64| {
        let usd = own.generator_price.map(|price| price.usd(input, output));
        let usd = words::cost(", ", usd.unwrap_or(0.0));
        format!("{input} input tokens and {output} output tokens{usd}")
    };
    let (input, output) = generator.estimate();
    println!(
        "Generating {rows} examples in {}: about {}",
        file.display(),
        cost(input, output)
    );
    let report = generator.run(|kept| println!("{kept} of {rows}"));
    println!(
        "{} has {} generated examples. Usage: {}",
        file.display(),
        report.kept,
        cost(report.input_tokens, report.output_tokens)
    );
    for (what, items) in [
        ("Dropped", report.left_out()),
        ("Underrepresented", report.short),
    ] {
        if !items.is_empty() {
            println!("{what}: {}", items.join("; "));
        }
    }
    if let Some(failure) = report.failure {
        return Err(stopped(&failure.to_string(), file).into());
    }
    Ok(Args {
        dataset: file.display().to_string(),
        tools,
        question,
        answer,
        // The generated file is undamaged UTF-8.
        repair: Vec::new(),
        encoding: None,
        ..args.clone()
    })
}

fn task_from_rows(args: &Args) -> Result<GenerationTask, Failure> {
    // Generating examples costs money, so a doubt must be settled first.
    let found = readings::decide(args, args.request(None), |request| {
        let found = tina_detect::locate(request)?;
        match found.doubt() {
            Some(doubt) => Err(DetectError::Unsure(doubt.clone())),
            None => Ok(found),
        }
    })?;
    let problems = found.examples()?;
    if problems.is_empty() {
        let file = &args.dataset;
        return Err(format!("{file}: the file contains neither tools nor examples").into());
    }
    Ok(GenerationTask::from_examples(
        &problems,
        found.fields(),
        args.tools.is_some(),
    ))
}

fn stopped(failure: &str, file: &Path) -> String {
    format!(
        "data generation stopped: {failure}. The examples so far are kept, and the responses are cached in {}. \
             To resume, run the same command (the --generator options may change):\n  {}",
        SyntheticDataGenerator::state_dir(file).display(),
        same_command()
    )
}
