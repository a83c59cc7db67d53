//! `tina-bench cpu`: compares inference and training speed with other frameworks. The frameworks
//! take turns, and each measurement runs in a fresh process.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread::{self, available_parallelism},
    time::Duration,
};

use serde_json::Value;
use tina_model::kernels;

use crate::{
    Result,
    peak::{self, Peaks},
    peak_mib,
    side::ModelArgs,
};

/// The length of a completion in the paper.
const PAPER_TOKENS: usize = 3584;
/// The tokens of a prompt in the training workloads.
const PROMPT: usize = 64;
/// The allocator with which PyTorch is fastest on a CPU. The dynamic loader skips it if it is not
/// installed.
const ALLOCATOR: &str = "libtcmalloc_minimal.so.4";

/// Compare inference and training speed on this CPU with other frameworks
///
/// Prints one line per framework: the median over the repetitions, Tina's speedup (above 1 means
/// Tina is faster), peak memory, and the share of the processor's peak in Tina's arithmetic. Each measurement runs in a fresh process, and model loading is
/// not timed. A framework is included only if its options are given.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of times that each framework is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Measure only this workload (default: both)
    #[arg(long, value_enum)]
    only: Option<Workload>,
    /// The lengths of the sequences
    #[arg(long, value_enum, default_value_t = Lengths::Short)]
    lengths: Lengths,
    /// The model that transformers and PEFT load, which should match Tina's: a Hub name or a folder
    #[arg(long, value_name = "MODEL")]
    peer_model: Option<PathBuf>,
    /// Python interpreter with bench/peers/requirements.txt installed
    #[arg(long, value_name = "PYTHON", default_value = "python3")]
    python: PathBuf,
    /// Path of llama-batched-bench (built by bench/peers/build_llama.sh)
    #[arg(long, value_name = "PROGRAM", requires = "gguf")]
    llama: Option<PathBuf>,
    /// GGUF files of the benchmarked model for llama.cpp; each file is measured separately
    #[arg(long, value_name = "FILE", value_delimiter = ',')]
    gguf: Vec<PathBuf>,
    #[command(flatten)]
    model: ModelArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Workload {
    /// Prefill and decoding
    Decode,
    /// A training step
    Train,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Lengths {
    /// Batches with completions of 64 tokens, and one long prompt
    Short,
    /// One sequence of the paper's 3,584 tokens, and one batch of short ones
    Paper,
}

impl Lengths {
    /// The inference workloads: batch size, prompt tokens and generated tokens.
    fn sampling(self) -> &'static [[usize; 3]] {
        match self {
            Self::Short => &[[64, 64, 64], [16, 64, 64], [1, 64, 64], [1, 4032, 64]],
            Self::Paper => &[[32, 64, 16], [1, PAPER_TOKENS, 16]],
        }
    }

    /// The training workloads: sequences, how many of them share a prompt, and completion tokens.
    fn training(self) -> &'static [[usize; 3]] {
        match self {
            Self::Short => &[[64, 1, 64], [64, 8, 64]],
            Self::Paper => &[[1, 1, PAPER_TOKENS]],
        }
    }
}

type Contender = (String, Command);

fn print_peaks(peaks: &Peaks) {
    println!("the processor's peak, billion multiply-adds per second");
    for (name, rate) in peaks {
        println!("  {name:<32} {:>8.0}", rate / 1e9);
    }
}

/// Returns the share of the peak that Tina reached for a figure, if the peak is known.
fn share_of_peak(peaks: &Peaks, measurements: &[Value], figure: &str) -> Option<f64> {
    let numerics = measurements.first()?["numerics"].as_str()?;
    let (_, peak) = peaks.iter().find(|(name, _)| numerics.contains(name))?;
    Some(median(measurements, &format!("{figure}_multiply_adds")) / peak)
}

pub(crate) fn run(args: &Args) -> Result<()> {
    kernels::check_simd_level()?;
    let peaks = peak::measure();
    print_peaks(&peaks);
    if args.only != Some(Workload::Train) {
        for &[sequences, prompt, new] in args.lengths.sampling() {
            let shape = [("sequences", sequences), ("prompt", prompt), ("new", new)];
            let mut sides = args.sides("decode", "generate_transformers.py", &shape)?;
            sides.extend(args.llama(sequences, prompt, new)?);
            let name = format!("{sequences} x {prompt}+{new}, tokens/s");
            args.compare(&name, sides, &["decode", "prefill"], &peaks)?;
        }
    }
    if args.only != Some(Workload::Decode) {
        for &[sequences, group, completion] in args.lengths.training() {
            let shape = [
                ("sequences", sequences),
                ("group", group),
                ("prompt", PROMPT),
                ("completion", completion),
                ("warm-up", 16),
            ];
            let sides = args.sides("train", "train_step_peft.py", &shape)?;
            let name =
                format!("training step, {sequences} x {PROMPT}+{completion}, group size {group}");
            args.compare(&name, sides, &["seconds"], &peaks)?;
        }
        if args.lengths == Lengths::Paper {
            let mut ours = Command::new(std::env::current_exe()?);
            ours.args(["side", "attention", "--tokens", &PAPER_TOKENS.to_string()]);
            let sides = vec![("tina".to_owned(), ours)];
            let name = format!("attention, {PAPER_TOKENS} tokens");
            args.compare(&name, sides, &["milliseconds"], &peaks)?;
        }
    }
    Ok(())
}

impl Args {
    /// Returns the commands to compare: Tina's benchmark and, if `--peer-model` is given, the
    /// PyTorch script.
    fn sides(&self, kind: &str, script: &str, shape: &[(&str, usize)]) -> Result<Vec<Contender>> {
        let shape = shape
            .iter()
            .flat_map(|(name, value)| [format!("--{name}"), value.to_string()]);
        let shape: Vec<String> = shape.collect();
        let mut ours = Command::new(std::env::current_exe()?);
        ours.args(["side", kind]).args(&shape);
        ours.arg("--config").arg(&self.model.config);
        for set in &self.model.sets {
            ours.args(["--set", set]);
        }
        let mut sides = vec![("tina".to_owned(), ours)];
        if let Some(model) = &self.peer_model {
            let mut peer = Command::new(&self.python);
            peer.arg(Path::new("bench/peers").join(script)).args(&shape);
            peer.arg("--model").arg(model).env("LD_PRELOAD", ALLOCATOR);
            sides.push(("torch".to_owned(), peer));
        }
        Ok(sides)
    }

    /// Returns two llama.cpp commands per GGUF file, since flash attention is slower on some workloads.
    fn llama(&self, sequences: usize, prompt: usize, new: usize) -> Result<Vec<Contender>> {
        let Some(program) = &self.llama else {
            return Ok(Vec::new());
        };
        let threads = available_parallelism()?.get();
        let side = |file: &PathBuf, flash_attention: &str| {
            let mut command = Command::new(program);
            command.arg("-m").arg(file);
            for (flag, value) in [
                ("-c", sequences * (prompt + new)),
                ("-npp", prompt),
                ("-ntg", new),
                ("-npl", sequences),
                ("-t", threads),
                ("-tb", threads),
            ] {
                command.args([flag, &value.to_string()]);
            }
            command.args(["-fa", flash_attention, "--output-format", "jsonl"]);
            let name = file.file_stem().unwrap_or(OsStr::new("llama.cpp"));
            (format!("{}/fa-{flash_attention}", name.display()), command)
        };
        let both = |file| [side(file, "on"), side(file, "off")];
        Ok(self.gguf.iter().flat_map(both).collect())
    }

    /// Runs each framework's benchmark `--runs` times, rotating which framework goes first, and
    /// prints one result line per framework.
    fn compare(
        &self,
        name: &str,
        mut sides: Vec<Contender>,
        figures: &[&str],
        peaks: &Peaks,
    ) -> Result<()> {
        let mut measurements = vec![Vec::new(); sides.len()];
        for round in 0..self.runs as usize {
            for place in 0..sides.len() {
                let side = (place + round) % sides.len();
                let (who, command) = &mut sides[side];
                measurements[side]
                    .push(run_once(command).map_err(|error| format!("{who}: {error}"))?);
            }
        }
        for figure in figures {
            println!("{name}: {figure}");
            let ours = median(&measurements[0], figure);
            let our_share = share_of_peak(peaks, &measurements[0], figure);
            for ((who, _), measurements) in sides.iter().zip(&measurements) {
                let value = median(measurements, figure);
                let ratio = match *figure {
                    "seconds" => value / ours,
                    _ => ours / value,
                };
                let who = with_dtypes(who, measurements, figure);
                let memory = median(measurements, "peak_mib");
                let share = our_share.map_or(String::new(), |share| {
                    format!(" {:>4.0} % of peak", 100.0 * share / ratio)
                });
                println!("  {who:<32} {value:>8.1}  x {ratio:<5.2} {memory:>6.0} MiB{share}");
            }
        }
        Ok(())
    }
}

/// Appends the types that a framework chose for a figure to its name, as in `torch/f32`.
fn with_dtypes(name: &str, measurements: &[Value], figure: &str) -> String {
    let key = format!("{figure}_dtype");
    let dtypes: BTreeSet<&str> = measurements
        .iter()
        .filter_map(|one| one[&key].as_str())
        .collect();
    let parts: Vec<&str> = [name].into_iter().chain(dtypes).collect();
    parts.join("/")
}

/// Runs a program to completion and returns the last JSON object that it printed, with its peak
/// memory added.
fn run_once(command: &mut Command) -> Result<Value> {
    let command = command.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let (process, mut peak) = (child.id().to_string(), 0f64);
    while child.try_wait()?.is_none() {
        peak = peak.max(peak_mib(&process));
        thread::sleep(Duration::from_millis(50));
    }
    let output = child.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let last = text.lines().rfind(|line| line.starts_with('{'));
    let last = if output.status.success() { last } else { None };
    let Some(last) = last else {
        return Err(format!(
            "the benchmark failed or printed no results ({})\n{text}",
            output.status
        )
        .into());
    };
    // Translate llama.cpp's field names to ours.
    let last = last.replace("speed_tg", "decode");
    let mut report: Value = serde_json::from_str(&last.replace("speed_pp", "prefill"))?;
    report["peak_mib"] = peak.into();
    Ok(report)
}

fn median(measurements: &[Value], figure: &str) -> f64 {
    let values = measurements
        .iter()
        .filter_map(|run_once| run_once[figure].as_f64());
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => values[middle],
        _ => (values[middle - 1] + values[middle]) / 2.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Result<Value> {
        run_once(Command::new("sh").args(["-c", script]))
    }

    #[test]
    fn the_last_object_that_a_program_prints_is_its_report() {
        let report = shell("echo '{}'; echo '{\"speed_tg\": 2.5}'; echo done; sleep 0.2").unwrap();
        assert_eq!(report["decode"], 2.5);
        assert!(report["peak_mib"].as_f64().unwrap() > 0.0);
        assert!(shell("echo '{}'; exit 1").is_err());
        assert!(shell("echo nothing").is_err());
    }

    #[test]
    fn a_rate_is_compared_with_the_peak_of_its_own_arithmetic() {
        let peaks = vec![("f32", 100.0), ("int16", 200.0)];
        let share = |numerics| {
            let report = serde_json::json!({ "numerics": numerics, "decode_multiply_adds": 50.0 });
            share_of_peak(&peaks, &[report], "decode")
        };
        assert_eq!(share("cpu-int16-kv16"), Some(0.25));
        assert_eq!(share("cpu-int8-kv16"), None);
    }

    #[test]
    fn a_figure_is_the_median_of_its_measurements() {
        let measurements = [3.0, 1.0, 2.0, 10.0].map(|x| serde_json::json!({ "x": x }));
        assert_eq!(median(&measurements[..3], "x"), 2.0);
        assert_eq!(median(&measurements, "x"), 2.5);
    }
}
