//! `tina try`: samples the initial policy on a config's first examples, to predict whether training
//! will work.

mod teacher;

use std::{collections::BTreeMap, path::PathBuf};

use serde::Serialize;
use tina_base::{device::DeviceName, shell};
use tina_config::overrides_with_devices;
use tina_detect::instruction::capitalized;
use tina_eval::{Advice, Trial, TrialCompletion, TrialOptions, try_out};
use tina_prepare::load_config;
use tina_results::{Completion, RewardValue, questions, statistics::Estimate, words};
use tina_reward::calls::display_reference;
use tina_scoring::TestCheck;

use crate::{
    Failure, arguments, cpu_threads, invocation, shutdown::Stopped,
    terminal::run_display::RunDisplay,
};

/// The number of example completions that `tina try` prints.
const SHOWN: usize = 5;
const SHOWN_BROKEN_TESTS: usize = 20;
/// The numbers of characters that are printed from the end of each question (`QUESTION`) and from
/// the start of each completion (`ANSWER`).
const QUESTION: usize = 160;
const ANSWER: usize = 300;

/// Check before training whether a config gives a learning signal: samples 8 completions for each
/// of 50 examples, and suggests changes
///
/// The base model, with the adapter of lora.init_from if there is one, is prompted with the first
/// training examples, using the sampling settings of training. Nothing is trained. The completions are cached: running the command again is instant,
/// and a run with data.pass_rate reuses them.
///
/// A [teacher] is sampled on the same examples and compared with the student, unless it is a server.
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Config file of the run, or `quickstart` for the built-in example
    config: PathBuf,
    /// Override a config key: section.key=value, e.g. sampling.max_tokens=64
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Sample on these devices: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps, or several, such as cuda:0,cuda:1.
    /// Sets learner.device and rollout.workers, and for several GPUs learner.ranks
    #[arg(long = "device", value_name = "DEVICE", value_delimiter = ',')]
    devices: Vec<DeviceName>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// The command's output, in the shape that `--json` prints.
#[derive(Serialize)]
struct TrialReport {
    problems: usize,
    #[serde(flatten)]
    trial: Trial,
    /// Each reward's mean over the completions that it scored, before weighting.
    mean_rewards: BTreeMap<String, f64>,
    /// The means of the further numbers that rewards returned, as `reward/metric`.
    mean_metrics: BTreeMap<String, f64>,
    /// The completions that each reward couldn't score, if there are any.
    unscored: BTreeMap<String, Unscored>,
    answers: Vec<ShownCompletion>,
    #[serde(skip)]
    is_pure_distillation: bool,
}

#[derive(Debug, Serialize)]
struct Unscored {
    completions: usize,
    first_reason: String,
}

/// A completion that is shown to the user as a sample.
#[derive(Debug, Serialize)]
struct ShownCompletion {
    question: String,
    right_answer: String,
    answer: String,
    correct: bool,
    truncated: bool,
    readable: bool,
    /// The value of each reward that applies, before weighting, or `None` if it gave no score.
    rewards: BTreeMap<String, Option<f64>>,
    /// Each reward's explanation of its value, or of why it has none.
    reasons: BTreeMap<String, String>,
    metrics: BTreeMap<String, f64>,
    #[serde(rename = "judged")]
    is_scored: bool,
    /// The teacher's first completion for the same example.
    #[serde(skip_serializing_if = "Option::is_none")]
    teacher_answer: Option<String>,
    #[serde(skip)]
    is_measured: bool,
    #[serde(skip)]
    has_accuracy: bool,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let sets = overrides_with_devices(&args.devices, &args.sets);
    let config = load_config(&args.config, &sets)?;
    if config.has_environment() {
        let name = args.config.display();
        return Err(format!(
            "{name} has an [environment], which creates the prompts itself; use `tina play {name}` to see \
             sample episodes"
        )
        .into());
    }
    arguments::check_rewards(&config, &args.config).await?;
    let launch = config.cluster.launch;
    let is_pure_distillation = config.is_pure_distillation();
    let view = RunDisplay::for_evaluation(args.json, Default::default(), launch);
    cpu_threads::follow(&config);
    let options = TrialOptions { config, launch };
    let tried = view.during(|events, stops| try_out(options, events, stops));
    let trial = match tried.await {
        Err(error) if error.is_stop() => {
            eprintln!(
                "Stopped early. Continue with: {}",
                invocation::same_command()
            );
            return Err(Stopped.into());
        }
        outcome => outcome?,
    };
    let report = TrialReport {
        problems: trial.examples.len(),
        mean_rewards: means(values(&trial).filter_map(named_value)),
        mean_metrics: means(values(&trial).flat_map(RewardValue::named_metrics)),
        unscored: unscored(&trial),
        answers: answers(&trial),
        is_pure_distillation,
        trial,
    };
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!("\n{}", text(&report, args));
    }
    Ok(())
}

fn rewards(completion: &Completion) -> BTreeMap<String, Option<f64>> {
    let rewards = completion.rewards.iter();
    rewards
        .filter(|reward| !reward.is_inapplicable)
        .map(|reward| (reward.name.to_string(), reward.value))
        .collect()
}

fn reasons(completion: &Completion) -> BTreeMap<String, String> {
    let rewards = completion.rewards.iter();
    rewards
        .filter_map(|reward| Some((reward.name.to_string(), reward.reason.clone()?)))
        .collect()
}

fn metrics(completion: &Completion) -> BTreeMap<String, f64> {
    let rewards = completion.rewards.iter();
    rewards.flat_map(RewardValue::named_metrics).collect()
}

/// Iterates over the rewards of all completions, except those for other examples or for bare prompts.
fn values(trial: &Trial) -> impl Iterator<Item = &RewardValue> {
    let examples = if trial.is_measured {
        &trial.examples[..]
    } else {
        &[]
    };
    let answers = examples.iter().flat_map(|example| &example.answers);
    let rewards = answers.flat_map(|answer| &answer.completion.rewards);
    rewards.filter(|reward| !reward.is_inapplicable)
}

fn named_value(reward: &RewardValue) -> Option<(String, f64)> {
    Some((reward.name.to_string(), reward.value?))
}

fn means(numbers: impl Iterator<Item = (String, f64)>) -> BTreeMap<String, f64> {
    let mut by_name: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for (name, number) in numbers {
        by_name.entry(name).or_default().push(number);
    }
    let mean = |own: &[f64]| own.iter().sum::<f64>() / own.len() as f64;
    let by_name = by_name.into_iter();
    by_name.map(|(name, own)| (name, mean(&own))).collect()
}

fn unscored(trial: &Trial) -> BTreeMap<String, Unscored> {
    let mut by_name = BTreeMap::new();
    for reward in values(trial) {
        if let (None, Some(reason)) = (reward.value, &reward.reason) {
            let entry = by_name.entry(reward.name.to_string());
            let unscored = entry.or_insert_with(|| Unscored {
                completions: 0,
                first_reason: reason.clone(),
            });
            unscored.completions += 1;
        }
    }
    by_name
}

fn number_list(numbers: &BTreeMap<String, f64>) -> String {
    let numbers = numbers.iter();
    let texts: Vec<String> = numbers
        .map(|(name, number)| reward_text(name, Some(*number)))
        .collect();
    texts.join(", ")
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn shortened(answer: &str) -> String {
    let answer = one_line(answer);
    match answer.char_indices().nth(ANSWER) {
        Some((end, _)) => format!("{}…", &answer[..end]),
        None => answer,
    }
}

fn reward_text(name: &str, value: Option<f64>) -> String {
    match value {
        Some(value) => format!("{name} {value:.3}"),
        None => format!("{name} unscored"),
    }
}

/// Picks completions of different examples to show: up to two correct ones, one truncated one, and
/// then incorrect ones.
fn answers(trial: &Trial) -> Vec<ShownCompletion> {
    let prompts = trial.examples.iter().map(|one| &*one.prompt.text);
    let questions = questions(&prompts.collect::<Vec<_>>());
    let mut left: Vec<_> = trial.examples.iter().zip(questions).collect();
    let mut shown = Vec::new();
    let mut take = |count: usize, fits: &dyn Fn(&TrialCompletion) -> bool| {
        for _ in 0..count.min(SHOWN - shown.len()) {
            let found = left.iter().enumerate().find_map(|(at, (example, _))| {
                let answer = example.answers.iter().find(|answer| fits(answer))?;
                Some((at, answer))
            });
            let Some((at, answer)) = found else { break };
            let (example, question) = left.remove(at);
            shown.push(ShownCompletion {
                question,
                right_answer: example.prompt.reference.text().to_owned(),
                answer: answer.completion.text.clone(),
                correct: answer.completion.correct,
                truncated: answer.completion.is_truncated(),
                readable: answer.readable,
                rewards: rewards(&answer.completion),
                reasons: reasons(&answer.completion),
                metrics: metrics(&answer.completion),
                is_scored: answer.completion.is_scored,
                teacher_answer: teacher::first_answer(trial, &example.prompt),
                is_measured: trial.is_measured,
                has_accuracy: trial.has_accuracy,
            });
        }
    };
    take(2, &|one| one.completion.correct);
    take(1, &|one| {
        !one.completion.correct && one.completion.is_truncated()
    });
    take(SHOWN, &|one| {
        !one.completion.correct && !one.completion.is_truncated()
    });
    take(SHOWN, &|_| true);
    shown
}

fn line(share: f64, what: &str) -> String {
    format!("{:>5.0} %  {what}\n", 100.0 * share)
}

fn likely(share: Estimate) -> String {
    let [low, high] = [share.low, share.high].map(|share| 100.0 * share);
    format!("likely {low:.0} to {high:.0} %")
}

fn text(report: &TrialReport, args: &Args) -> String {
    let trial = &report.trial;
    let samples = words::count(trial.samples.into(), "completion");
    let mut text = format!("{} examples, {samples} each:\n", report.problems);
    if trial.teacher.is_some() {
        text += "The student:\n";
    }
    if trial.is_measured && trial.has_accuracy {
        let right = format!("correct ({})", likely(trial.right));
        text += &line(trial.right.mean, &right);
    }
    let limit = format!("truncated by sampling.max_tokens = {}", trial.max_tokens);
    text += &line(trial.truncated_share, &limit);
    // Only a verifier extracts answers. Other rewards can just decline to score.
    let unreadable = if trial.has_verifier {
        "unparsable: no answer could be extracted"
    } else {
        "unscored"
    };
    if trial.is_measured {
        text += &line(trial.unreadable_share, unreadable);
    }
    if let Some(signal) = trial.groups_with_signal {
        let is_warmed_up = trial.warmup_steps > 0;
        let when = if is_warmed_up { " after SFT" } else { "" };
        let (likely, all) = (likely(signal), trial.completions_per_prompt);
        let by = if trial.teacher.is_some() {
            " by their rewards"
        } else {
            ""
        };
        let what = format!(
            "of groups will give a learning signal{by} in the first ten steps{when} ({likely}); in the others, \
             all {all} completions score the same"
        );
        text += &line(signal.mean, &what);
    } else if trial.has_accuracy && !report.is_pure_distillation {
        text += "Training would use none of these examples: data.pass_rate filters them out\n";
    }
    if !report.mean_rewards.is_empty() {
        text += &format!("Mean reward: {}\n", number_list(&report.mean_rewards));
    }
    if !report.mean_metrics.is_empty() {
        text += &format!("Mean metrics: {}\n", number_list(&report.mean_metrics));
    }
    for (name, unscored) in &report.unscored {
        let (count, reason) = (unscored.completions, one_line(&unscored.first_reason));
        text += &format!("Unscored by {name}: {count} completions. The first: {reason}\n");
    }
    if let Some(teacher) = &trial.teacher {
        text += &teacher::text(teacher);
    }
    for shown in &report.answers {
        text += &format!("\n{shown}\n");
    }
    if let Some(tests) = &trial.tests {
        text += &test_check(tests);
    }
    text + "\n" + &advice(&trial.advice, args)
}

fn test_check(check: &TestCheck) -> String {
    let mut text = format!(
        "\nThe tests of {} examples were run on an empty solution, and {} on their reference solution. {} have a problem.\n",
        check.examples,
        check.with_solution,
        check.problems.len()
    );
    for broken in check.problems.iter().take(SHOWN_BROKEN_TESTS) {
        text += &format!("  example {}: {}\n", broken.example, broken.problem);
    }
    if check.problems.len() > SHOWN_BROKEN_TESTS {
        text += "  --json lists the others\n";
    }
    text
}

/// Formats the advice, with a command that applies it.
/// Repeats the config with its overrides, so that a suggested command has the settings that were tried.
fn config_arguments(args: &Args) -> String {
    let mut text = shell::argument(&args.config.to_string_lossy());
    if !args.devices.is_empty() {
        let devices = Vec::from_iter(args.devices.iter().map(DeviceName::to_string));
        text += &format!(" --device {}", devices.join(","));
    }
    for set in &args.sets {
        text += &format!(" --set {}", shell::argument(set));
    }
    text
}

fn advice(advice: &Advice, args: &Args) -> String {
    let Advice { key, value, reason } = advice;
    let reason = capitalized(reason);
    let config = config_arguments(args);
    match (key, value) {
        (Some(key), Some(value)) => {
            // Changing a `data` or `sampling` key changes the initial completions, so `tina
            // try` can show the effect without training.
            let changes_answers = ["data.", "sampling."]
                .iter()
                .any(|part| key.starts_with(part));
            let command = if changes_answers { "try" } else { "up" };
            let quoted = value.replace('\'', "'\\''");
            format!(
                "Advice: {key} = {value}\n{reason}.\nTry it with: tina {command} {config} --set '{key}={quoted}'"
            )
        }
        (Some(key), None) => format!("Advice: change {key}\n{reason}."),
        (None, _) => format!("{reason}.\nTrain with: tina up {config}"),
    }
}

impl std::fmt::Display for ShownCompletion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let verdict = match (self.correct, self.truncated, self.readable) {
            _ if !self.is_measured => "student",
            (true, ..) => "correct",
            _ if !self.is_scored => "unscored",
            (_, true, _) => "truncated",
            (.., false) => "unparsable",
            _ if !self.has_accuracy => "scored",
            _ => "incorrect",
        };
        let question = one_line(&self.question);
        let start = question.char_indices().rev().nth(QUESTION);
        let question = match start {
            Some((at, _)) => format!("…{}", &question[at..]),
            None => question,
        };
        let answer = shortened(&self.answer);
        let right = one_line(&display_reference(&self.right_answer));
        write!(f, "{question}\n  {verdict}: {answer}")?;
        let of_teacher = self.teacher_answer.as_deref().map(shortened);
        let of_teacher = of_teacher.map_or(String::new(), |text| format!("\n  teacher: {text}"));
        if !self.is_measured {
            return f.write_str(&of_teacher);
        }

        if !self.rewards.is_empty() {
            let rewards = self.rewards.iter();
            let rewards: Vec<String> = rewards
                .map(|(name, value)| reward_text(name, *value))
                .collect();
            write!(f, "\n  reward: {}", rewards.join(", "))?;
        }
        for (name, reason) in &self.reasons {
            write!(f, "\n  reason ({name}): {}", one_line(reason))?;
        }
        if !self.metrics.is_empty() {
            write!(f, "\n  metrics: {}", number_list(&self.metrics))?;
        }
        f.write_str(&of_teacher)?;
        if self.correct || right.is_empty() {
            return Ok(());
        }
        write!(f, "\n  reference answer: {right}")
    }
}
