//! `tina data`: prints statistics of a config's dataset, and three rendered prompts. `references` shows
//! what the user's rewards make of the dataset's own answers.

mod references;

use std::{fmt, path::PathBuf};

use serde::Serialize;
use tina_base::device::DeviceName;
use tina_chat::ReplyCheck;
use tina_config::{RunConfig, overrides_with_devices};
use tina_data::{
    DataReport, Dataset, PromptRenderer, ReaderOptions, ReferenceReport, SourceReport,
    worked_solution,
};
use tina_model::{ModelSource, TextModel, Tokenizer};
use tina_prepare::load_config;
use tina_reward::calls::display_reference;
use tina_run::examples;
use tina_scoring::ReferenceCheck;

use crate::{Failure, cpu_threads};

/// The number of rendered prompts that `tina data` shows.
const SHOWN: usize = 3;

/// Show the size and prompt lengths of a config's dataset, and three prompts as the model sees them
///
/// This loads the model's tokenizer, but not its weights. Python rewards and reward programs are run on the
/// dataset's own answers, which they should accept.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Config file of the run
    config: PathBuf,
    /// Override a config key: section.key=value, e.g. data.max_prompt_tokens=256
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Devices of the run: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps, or several, such as cuda:0,cuda:1.
    /// Sets learner.device and rollout.workers, and for several GPUs learner.ranks
    #[arg(long = "device", value_name = "DEVICE", value_delimiter = ',')]
    devices: Vec<DeviceName>,
    /// Number of the dataset's answers to score with Python rewards and reward programs. 0 runs none of them
    #[arg(long, value_name = "N", default_value_t = 200)]
    references: usize,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// The command's output, in the shape that `--json` prints.
#[derive(Serialize)]
struct DataSummary {
    train: usize,
    held_out: usize,
    steps_per_epoch: f64,
    steps: u64,
    digest: String,
    #[serde(flatten)]
    report: DataReport,
    /// The lengths of all prompts from the training sources, including those dropped for their
    /// length.
    prompt_tokens: LengthStats,
    /// Counts of the training and held-out examples by the kind of their reference answer.
    answers: ReferenceReport,
    reference_scores: Option<ReferenceCheck>,
    prompts: Vec<RenderedPrompt>,
    /// What Tina reads of the model's replies, in words.
    replies: String,
}

/// Statistics of token counts. Percentiles use the nearest-rank method.
#[derive(Default, Serialize)]
struct LengthStats {
    min: u32,
    p50: u32,
    p90: u32,
    p95: u32,
    p99: u32,
    max: u32,
    mean: f64,
}

/// When printing a prompt, a prefix that it shares with the first prompt is omitted if the prefix
/// has at least `LONG` bytes.
const LONG: usize = 500;

/// A prompt as the model sees it.
#[derive(Serialize)]
pub(super) struct RenderedPrompt {
    id: String,
    /// The prompt decoded from its tokens, including special tokens.
    prompt: String,
    tokens: usize,
    reference: String,
    /// The row's text in `sft.solution_field`.
    solution: Option<String>,
    /// The length in bytes of the leading lines (such as a tool list) that this prompt has in
    /// common with the first prompt.
    #[serde(skip)]
    known: usize,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let mut config = load_config(
        &args.config,
        &overrides_with_devices(&args.devices, &args.sets),
    )?;
    cpu_threads::follow(&config);
    let source: ModelSource = config.model.source.parse()?;
    let mut text = tina_model::open_text(&source)?;
    text.config.extend_context(config.model.longer_context())?;
    let mut separation = examples::initial_separation(&config)?;
    // The dataset can be inspected on a machine that lacks the suites.
    if let Err(error) = separation.add_suites(&config, &text) {
        eprintln!("note: the prompts of eval.suites are not left out here: {error}");
    }
    let renderer = PromptRenderer::new(&config, &mut text)?;
    let options = &ReaderOptions::DEFAULT;
    let data = Dataset::read(&config, &renderer, options, &separation, &print_note)?;
    config.settle_steps(data.train_len());
    let derived = tina_prepare::fill_unset(&mut config, &text, &data);
    let mut summary = summarize(&config, &data, &text)?;
    let score = || references::score(&config, &text, &data, args.references);
    if args.json {
        summary.reference_scores = score();
        println!("{}", serde_json::to_string(&summary)?);
        return Ok(());
    }

    print!("{}", words(&summary));
    if !derived.is_empty() {
        println!("\nderived from the model: {}", derived.join(", "));
    }
    // A reward may be slow, so this comes last.
    if let Some(check) = score() {
        println!("\n{}", references::lines(&check).join("\n"));
    }
    Ok(())
}

/// Loads a config's dataset, and prints the progress of a long read.
pub(super) fn load(config: &RunConfig, renderer: &PromptRenderer<'_>) -> Result<Dataset, Failure> {
    Ok(examples::read_for_new_run(config, renderer, &print_note)?)
}

#[allow(clippy::needless_pass_by_value, reason = "the signature of a callback")]
pub(crate) fn print_note(text: String) {
    eprintln!("{text}");
}

fn summarize(
    config: &RunConfig,
    data: &Dataset,
    model: &TextModel,
) -> Result<DataSummary, Failure> {
    let answers = if config.has_environment() {
        ReferenceReport::default()
    } else {
        ReferenceReport::new(config, data, true)
    };
    let per_step = f64::from(config.algorithm.prompts_per_step);
    Ok(DataSummary {
        train: data.train_len(),
        held_out: data.held_out_len(),
        steps_per_epoch: data.train_len() as f64 / per_step,
        steps: config.run.steps,
        digest: data.digest(),
        report: data.report().clone(),
        prompt_tokens: LengthStats::from_sorted(&data.report().prompt_tokens),
        answers,
        reference_scores: None,
        prompts: first_prompts(config, data, &model.tokenizer)?,
        replies: ReplyCheck::new(model)?.describe(model.tokenizer.reply_format()),
    })
}

/// Returns the first distinct prompts that training will use.
pub(super) fn first_prompts(
    config: &RunConfig,
    data: &Dataset,
    tokenizer: &Tokenizer,
) -> Result<Vec<RenderedPrompt>, Failure> {
    let mut shown: Vec<RenderedPrompt> = Vec::new();
    // Look through the prompts of several training steps, because a step can repeat a prompt if the
    // dataset is small.
    for prompt in (1..=SHOWN as u64).flat_map(|step| data.prompts_of_step(step)) {
        if shown.len() < SHOWN && shown.iter().all(|other| other.id != prompt.id) {
            let text = tokenizer.decode(&prompt.tokens, false)?;
            shown.push(RenderedPrompt {
                id: prompt.id.clone(),
                known: shown
                    .first()
                    .map_or(0, |first| same_lines(&first.prompt, &text)),
                prompt: text,
                tokens: prompt.tokens.len(),
                reference: prompt.reference.text().to_owned(),
                solution: config
                    .sft
                    .solution_field
                    .as_ref()
                    .and_then(|field| worked_solution(&prompt, field)),
            });
        }
    }
    Ok(shown)
}

/// Returns the length in bytes of the leading lines that two texts share.
fn same_lines(a: &str, b: &str) -> usize {
    let pairs = a.split_inclusive('\n').zip(b.split_inclusive('\n'));
    let same = pairs.take_while(|(a, b)| a == b);
    same.map(|(line, _)| line.len()).sum()
}

impl fmt::Display for RenderedPrompt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, prompt, .. } = self;
        write!(f, "\n--- example {id} ({} tokens)\n", self.tokens)?;
        match self.known {
            LONG.. => write!(
                f,
                "[same prefix as the first prompt]\n{}",
                &prompt[self.known..]
            )?,
            _ => write!(f, "{prompt}")?,
        }
        if let Some(solution) = &self.solution {
            write!(f, "\n--- worked answer for SFT: {solution}")?;
        }
        // An environment's task has no reference answer.
        if self.reference.is_empty() {
            return Ok(());
        }
        write!(
            f,
            "\n--- reference answer: {}",
            display_reference(&self.reference)
        )
    }
}

impl LengthStats {
    /// Computes the statistics of token counts, which must be sorted in ascending order.
    fn from_sorted(sorted: &[u32]) -> Self {
        let (Some(&min), Some(&max)) = (sorted.first(), sorted.last()) else {
            return Self::default();
        };
        let rank = |share: f64| {
            let at = (share * sorted.len() as f64).ceil() as usize;
            sorted[at.clamp(1, sorted.len()) - 1]
        };
        let sum: f64 = sorted.iter().map(|&length| f64::from(length)).sum();
        Self {
            min,
            p50: rank(0.5),
            p90: rank(0.9),
            p95: rank(0.95),
            p99: rank(0.99),
            max,
            mean: sum / sorted.len() as f64,
        }
    }
}

fn words(summary: &DataSummary) -> String {
    let mut lines: Vec<String> = Vec::new();
    let sources = summary.report.sources.iter();
    lines.extend(sources.flat_map(|source| source_lines(source, "")));
    if let Some(source) = &summary.report.held_out_source {
        lines.extend(source_lines(source, " (held out)"));
    }
    if let Some(source) = &summary.report.sft_source {
        lines.extend(source_lines(source, " (SFT)"));
    }
    lines.push(format!(
        "total: {} to train on, {} held out; steps per epoch: {:.1}, total steps: {}",
        summary.train, summary.held_out, summary.steps_per_epoch, summary.steps
    ));
    let all = &summary.prompt_tokens;
    lines.push(format!(
        "prompt length in tokens: {} to {}, mean {:.1}; p50 {}, p90 {}, p95 {}, p99 {}",
        all.min, all.max, all.mean, all.p50, all.p90, all.p95, all.p99
    ));
    lines.push(format!("replies: {}", summary.replies));
    let kinds = summary.answers.kinds.iter();
    if kinds.len() > 0 {
        lines.push("reference answers by kind, with the first example of each kind:".to_owned());
    }
    lines.extend(kinds.map(|(name, kind)| format!("{:>9}  {name}: {}", kind.count, kind.example)));
    if let Some(first) = &summary.answers.first_unjudged {
        lines.push(format!(
            "reward {:?} can't score against {} of the reference answers; the first is in example {}, {:?}: {}; {}",
            first.reward,
            summary.answers.unjudged,
            first.problem,
            first.reference,
            first.reason,
            first.help
        ));
    }
    lines.extend(summary.prompts.iter().map(ToString::to_string));
    lines.join("\n") + "\n"
}

/// Lists a source's total rows, the rows dropped for each reason, and the rows that remain.
fn source_lines(report: &SourceReport, note: &str) -> Vec<String> {
    let share = report.share.map_or_else(String::new, |share| {
        format!(", {:.1} % of the prompts", 100.0 * share)
    });
    let fields = report.fields();
    let fields = fields.map_or_else(String::new, |fields| format!(" ({fields})"));
    let mut lines = vec![format!("{}{note}{fields}{share}", report.source)];
    let mut count = |count: usize, words: &str| {
        if count > 0 {
            lines.push(format!("{count:>9}  {words}"));
        }
    };
    count(report.rows, "rows");
    count(report.bad, "invalid, skipped");
    count(
        report.filtered,
        &format!("dropped by {}", report.filter_keys()),
    );
    count(
        report.unfit_answer,
        "dropped for their answer (data.answer)",
    );
    count(report.in_held_out, "dropped: also in data.held_out_source");
    count(
        report.in_held_out_group,
        "dropped: in the group of a held-out example",
    );
    count(report.in_suites, "dropped: also in eval.suites");
    count(report.repeated, "dropped: duplicate");
    count(report.merged, "merged with a row that has the same input");
    count(
        report.near_held_out,
        "dropped: near-duplicate of a held-out example",
    );
    count(
        report.target_too_long,
        "with an answer longer than data.max_target_tokens",
    );
    count(report.too_short, "shorter than data.min_prompt_tokens");
    count(report.too_long, "longer than data.max_prompt_tokens");
    count(report.over_limit, "dropped by data.limit");
    count(report.held_out, "held out");
    count(report.train, "to train on");
    lines.extend(
        report
            .first_bad
            .iter()
            .map(|row| format!("    invalid: {row}")),
    );
    lines.extend(report.notes().iter().map(|note| format!("    {note}")));
    let guesses = report.guessed_encodings.iter();
    lines.extend(guesses.map(|guess| format!("    {guess}")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_by_nearest_rank() {
        let lengths: Vec<u32> = (1..=200).collect();
        let of = LengthStats::from_sorted(&lengths);
        assert_eq!(
            (of.min, of.p50, of.p90, of.p95, of.p99, of.max),
            (1, 100, 180, 190, 198, 200)
        );
        assert_eq!(of.mean, 100.5);
        let one = LengthStats::from_sorted(&[7]);
        assert_eq!((one.min, one.p50, one.p99, one.max), (7, 7, 7, 7));
        assert_eq!(LengthStats::from_sorted(&[]).max, 0);
    }

    #[test]
    fn dropped_rows_are_listed_by_reason() {
        let report = SourceReport {
            source: "x.jsonl".to_owned(),
            share: Some(0.25),
            question_field: Some("Question".to_owned()),
            answer_field: Some("Answer".to_owned()),
            asked_with: vec!["Body".to_owned()],
            not_asked: vec!["Equation".to_owned(), "Type".to_owned()],
            rows: 10,
            repeated: 2,
            train: 8,
            ..SourceReport::default()
        };
        assert_eq!(
            source_lines(&report, ""),
            [
                "x.jsonl (question: \"Question\" with Body, answer: \"Answer\"), 25.0 % of the prompts",
                "       10  rows",
                "        2  dropped: duplicate",
                "        8  to train on",
                "    not in the prompt: Equation, Type"
            ]
        );
    }
}
