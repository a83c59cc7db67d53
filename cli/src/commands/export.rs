//! `tina export`: exports a run's model for other inference engines, with [`tina_export`].

use std::path::PathBuf;

use clap::ValueEnum;
use serde_json::{Value, json};
use tina_base::shell;
use tina_config::AdapterName;
use tina_export::{
    ExportInput, ExportOptions, ExportReport, HubRepository, MergedWeights, Visibility,
};
use tina_model::{ADAPTER_CONFIG, ExportDtype};

use super::data::print_note;
use crate::{
    Failure,
    arguments::{self, UsageError},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ExportFormat {
    /// The whole model, with the adapter merged into its weights
    Merged,
    /// Only the adapter, in PEFT's format, with the tokenizer
    Peft,
}

/// Export a trained model for transformers, llama.cpp, Ollama or the Hugging Face hub
///
/// Writes the model with the adapter merged into its weights: a folder that transformers loads, or a GGUF file
/// for llama.cpp, with a Modelfile for Ollama. Both come with a model card that has the run's results. Reports how
/// much of the adapter's update survives rounding, and refuses a data type that is too coarse for it, unless --dtype names it.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run, e.g. runs/NAME for its best adapter, NAME@latest, NAME@15 or NAME@base; or the folder of an adapter
    /// in PEFT's format, e.g. a checkpoint of `tina tinker`
    run: PathBuf,
    /// Folder to write, or a file that ends in .gguf
    #[arg(long, value_name = "DIR|FILE.gguf")]
    out: PathBuf,
    /// New location of the run's base model, if it was moved after training
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Adapter of the run, as in RUN@NAME [default: best]
    #[arg(long, value_name = "best|latest|base|STEP")]
    adapter: Option<String>,
    /// Export the whole model or only the adapter
    #[arg(long, value_enum, default_value = "merged")]
    format: ExportFormat,
    /// Data type of the weight matrices; the quantized types only for GGUF [default: that of the base
    /// model, or f16 if it is quantized]
    #[arg(long, value_name = "f32|f16|bf16|q8_0|q6_k|q4_k_m")]
    dtype: Option<ExportDtype>,
    /// Pass a chat's earlier turns to a model that was trained on single questions with an instruction
    #[arg(long)]
    keep_history: bool,
    /// Export even if the exported chat template doesn't reproduce the prompts of training
    #[arg(long)]
    no_prompt_check: bool,
    /// Quote a held-out example in the model card, instead of a placeholder
    #[arg(long)]
    quote_example: bool,
    /// Overwrite existing files
    #[arg(long)]
    overwrite: bool,
    /// Also upload to this repository on the Hugging Face hub, which is created as private if it doesn't exist. Uses the
    /// token of Hugging Face's own tools (HF_TOKEN, or `hf auth login`)
    #[arg(long, value_name = "ORG/NAME")]
    push: Option<String>,
    /// Create the repository as public, or upload to one that is
    #[arg(long, requires = "push", conflicts_with = "private")]
    public: bool,
    /// Create the repository as private, and refuse to upload to a public one. This is the default
    #[arg(long, requires = "push")]
    private: bool,
    /// Print one JSON object instead of the list of files
    #[arg(long)]
    json: bool,
}

impl Args {
    fn input(&self) -> Result<ExportInput, Failure> {
        if self.run.join(ADAPTER_CONFIG).is_file() {
            if self.adapter.is_some() {
                let run = self.run.display();
                return Err(format!(
                    "{run} is itself an adapter; remove --adapter, or name its run"
                )
                .into());
            }
            return Ok(ExportInput::Adapter(self.run.clone()));
        }

        // Here `--adapter` may also be the path of one of the run's adapters.
        let reference = arguments::reference(&self.run, None)?;
        let adapter = match (reference.adapter, &self.adapter) {
            (Some(_), Some(_)) => return Err(UsageError::two_adapters(&self.run).into()),
            (Some(name), None) => name.to_string(),
            (None, Some(name)) => name.clone(),
            (None, None) => AdapterName::DEFAULT.to_string(),
        };
        Ok(ExportInput::Run {
            folder: reference.path,
            adapter,
        })
    }

    fn options(&self, input: ExportInput) -> ExportOptions {
        ExportOptions {
            input,
            to: self.out.clone(),
            model: self.model.clone(),
            format: match self.format {
                ExportFormat::Merged => tina_export::ExportFormat::Merged,
                ExportFormat::Peft => tina_export::ExportFormat::Peft,
            },
            dtype: self.dtype,
            keep_history: self.keep_history,
            check_prompts: !self.no_prompt_check,
            quote_example: self.quote_example,
            overwrite: self.overwrite,
        }
    }

    fn repository(&self) -> Result<Option<HubRepository>, Failure> {
        let Some(name) = &self.push else {
            return Ok(None);
        };
        let visibility = if self.public {
            Visibility::Public
        } else {
            Visibility::Private
        };
        Ok(Some(HubRepository::new(name, visibility)?))
    }
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let repository = args.repository()?;
    let options = args.options(args.input()?);
    let report = tina_export::export(&options, &print_note)?;

    let files: Vec<PathBuf> = report
        .files
        .iter()
        .map(|(_, path)| shell::short_path(path))
        .collect();
    if !args.json {
        for file in &files {
            println!("{}", file.display());
        }
    }
    print_summary(&options.input, &report);

    let url = repository
        .map(|repository| repository.upload(&report))
        .transpose()?;
    if args.json {
        println!("{}", to_json(&report, &files, url.as_deref()));
    } else if let Some(url) = url {
        println!("{url}");
    }
    Ok(())
}

/// Prints to stderr, because scripts read the list of files from stdout.
fn print_summary(input: &ExportInput, report: &ExportReport) {
    let mut line = format!("exported {}", subject(input, report));
    if let Some(merged) = report.merged {
        line += &format!(" in {}", merged.dtype);
    }
    if let Some(measurement) = report.merged.and_then(MergedWeights::measurement) {
        line += &format!(": {measurement}");
    }
    eprintln!("{line}");

    if let Some(warning) = report.merged.and_then(MergedWeights::warning) {
        eprintln!("warning: {warning}");
    }
}

fn subject(input: &ExportInput, report: &ExportReport) -> String {
    let adapter = match input {
        ExportInput::Run { adapter, .. } => adapter.clone(),
        ExportInput::Adapter(folder) => folder.display().to_string(),
    };
    match (report.step, report.steps_done) {
        (Some(0), _) => "the base model".to_owned(),
        (Some(step), Some(done)) => format!("step {step} of {done}"),
        (Some(step), None) => format!("step {step} ({adapter})"),
        (None, _) => format!("the adapter {adapter}"),
    }
}

fn to_json(report: &ExportReport, files: &[PathBuf], url: Option<&str>) -> Value {
    let files: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
    let retention = report.merged.and_then(|merged| merged.retention);
    let suggested_dtype = report.merged.and_then(|merged| merged.suggested_dtype);
    json!({
        "files": files,
        "step": report.step,
        "dtype": report.merged.map(|merged| merged.dtype.to_string()),
        "update_kept": retention.map(|retention| retention.kept),
        "rounding_noise": retention.map(|retention| retention.noise),
        "lossy": report.merged.is_some_and(MergedWeights::is_lossy),
        "suggested_dtype": suggested_dtype.map(|dtype| dtype.to_string()),
        "url": url,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::{Cli, Command};

    #[test]
    fn a_repository_is_private_unless_the_user_asks() {
        for (flag, visibility) in [
            ("--json", Visibility::Private),
            ("--private", Visibility::Private),
            ("--public", Visibility::Public),
        ] {
            let line = ["tina", "export", "r", "--out=x", "--push=a/b", flag];
            let Command::Export(args) = Cli::parse_from(line).command else {
                panic!("not an export");
            };
            let expected = HubRepository::new("a/b", visibility).unwrap();
            assert_eq!(args.repository().unwrap(), Some(expected));
        }
    }
}
