//! Prints a run's progress: one line per step and evaluation, and a progress bar on a terminal.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IsTerminal as _, Write as _},
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use tina_eval::EvaluationPlan;
use tina_metrics::wire;
use tina_proto::v1;
use tina_results::{measure::Measure, words};

use crate::terminal::{bar, records, step_line};

/// If the output isn't a terminal, a status line is printed whenever nothing has been printed for
/// `SILENCE`.
const SILENCE: Duration = Duration::from_secs(60);
/// The expected sampling time per step, in seconds, from which the user is warned about slow steps
/// before the first one.
const LONG_STEP: f64 = 60.0;
/// With fewer seconds left, it is too late to speed a run up.
const LONG_RUN: f64 = 600.0;
/// A cause that returns after this many steps is a new incident.
const NOTE_MEMORY_STEPS: u64 = 100;

/// Turns status updates into lines of output, with a progress bar below them on a terminal. The bar
/// is cleared on drop.
pub(crate) struct Progress {
    quiet: bool,
    /// The current text of the progress bar, or `None` without a terminal.
    bar: Option<String>,
    last_step: u64,
    evals: BTreeSet<u64>,
    message: String,
    /// The causes of all notes so far, each with the last step at which it held.
    notes: BTreeMap<String, u64>,
    /// Whether the time per training step has already been estimated, which is done only once.
    step_time_printed: bool,
    /// Whether the bottleneck has been named, which is done only once. `tina status` has the
    /// current one.
    bottleneck_printed: bool,
    last_line: Instant,
    /// What `tina eval` evaluates, set once that is known.
    plan: Option<Arc<OnceLock<EvaluationPlan>>>,
}

impl Progress {
    /// Creates the progress display. If `quiet` is true, it prints nothing.
    pub(crate) fn new(quiet: bool) -> Self {
        Self {
            quiet,
            bar: (!quiet && io::stderr().is_terminal()).then(String::new),
            last_step: 0,
            evals: BTreeSet::new(),
            message: String::new(),
            notes: BTreeMap::new(),
            step_time_printed: false,
            bottleneck_printed: false,
            last_line: Instant::now(),
            plan: None,
        }
    }

    /// Creates the display for a standalone evaluation of the adapters in `plan`.
    pub(crate) fn for_evaluation(quiet: bool, plan: Arc<OnceLock<EvaluationPlan>>) -> Self {
        let mut progress = Self::new(quiet);
        progress.plan = Some(plan);
        progress
    }

    fn evaluation(&self, eval: &v1::EvalRecord, measure: Measure) -> String {
        if let Some(plan) = self.plan.as_ref().and_then(|plan| plan.get())
            && let Some(name) = plan.names.get(eval.step as usize)
        {
            if !plan.is_scored {
                return format!("{name}: sampled {}", words::count(eval.tokens, "token"));
            }
            let measure = measure.merge(plan.run_measure);
            return records::labeled_evaluation(name, "examples", eval, measure);
        }
        records::evaluation(eval, measure)
    }

    /// Marks the steps, evaluations and notes in `status` as printed, so that a resumed or watched
    /// run doesn't repeat them.
    pub(crate) fn skip(&mut self, status: &v1::RunStatus) {
        self.new_notes(status);
        self.bottleneck_printed = !status.bottleneck.is_empty();
        self.last_step = status.step;
        let evals = status.evals.iter().filter(|eval| !eval.superseded);
        self.evals.extend(evals.map(|eval| eval.step));
    }

    pub(crate) fn update(&mut self, status: &v1::RunStatus) {
        let lines = self.new_lines(status, Instant::now());
        if self.bar.is_some() {
            let (position, length) = match &self.plan {
                None => (status.step, status.steps),
                Some(_) => (status.phase_done.into(), status.phase_total.into()),
            };
            let now = now(status).replace('\n', " ");
            self.bar = Some(format!("{} {now}", bar::draw(position, length)));
        }
        self.print(lines.iter().map(|line| &**line));
    }

    /// Shows how far the measurement of pass rates is. Its result isn't one of the run's evaluations.
    pub(crate) fn update_pass_rates(&mut self, status: &v1::RunStatus) {
        self.update(&v1::RunStatus {
            step: status.phase_done.into(),
            steps: status.phase_total.into(),
            evals: Vec::new(),
            ..status.clone()
        });
    }

    /// Returns the lines to print for a status update that arrived at `moment`.
    fn new_lines(&mut self, status: &v1::RunStatus, moment: Instant) -> Vec<String> {
        let mut lines: Vec<(u64, String)> = Vec::new();
        for record in &status.tail {
            if record.step > self.last_step {
                self.last_step = record.step;
                let left = if record.step == status.step {
                    status.remaining_seconds
                } else {
                    0.0
                };
                lines.push((
                    2 * record.step,
                    step_line::format(&record.clone().into(), status.steps, left),
                ));
            }
        }
        for eval in &status.evals {
            // After a reload, the same step is evaluated again.
            if eval.superseded {
                self.evals.remove(&eval.step);
            } else if self.evals.insert(eval.step) {
                let measure = Measure::for_run(&status.evals);
                lines.push((2 * eval.step + 1, self.evaluation(eval, measure)));
            }
        }
        lines.sort_by_key(|(place, _)| *place);
        let mut lines: Vec<String> = lines.into_iter().map(|(_, line)| line).collect();
        lines.extend(self.new_notes(status));
        lines.extend(self.step_time(status));
        if !self.bottleneck_printed
            && !status.bottleneck.is_empty()
            && status.remaining_seconds >= LONG_RUN
        {
            self.bottleneck_printed = true;
            lines.push(records::bottleneck(status));
        }
        // Without a progress bar, print a line when the run is starting or paused, because nothing
        // else would be printed for a long time.
        let waits = matches!(status.phase(), v1::Phase::Starting | v1::Phase::Paused);
        let new_message = status.message != self.message && !status.message.is_empty();
        if self.bar.is_none() && waits && new_message {
            let is_paused = status.phase() == v1::Phase::Paused;
            let phase = if is_paused { "paused: " } else { "" };
            lines.push(format!("{phase}{}", status.message));
        }
        self.message.clone_from(&status.message);
        if self.bar.is_none() && lines.is_empty() && moment - self.last_line >= SILENCE {
            lines.push(now(status));
        }
        if !lines.is_empty() {
            self.last_line = moment;
        }
        lines
    }

    /// Returns the notes whose cause hasn't been named yet. A noisy figure may cross its threshold
    /// many times, so a cause is remembered long after its note has gone.
    fn new_notes(&mut self, status: &v1::RunStatus) -> Vec<String> {
        let mut lines = Vec::new();
        for (note, cause) in status.notes.iter().zip(&status.note_causes) {
            let last_held = self.notes.insert(cause.clone(), status.step);
            if last_held.is_none_or(|step| status.step > step + NOTE_MEMORY_STEPS) {
                lines.push(format!("note: {note}"));
            }
        }
        lines
    }

    /// Returns a warning if sampling the completions of one training step will be slow, estimated
    /// from the speed of the last evaluation.
    fn step_time(&mut self, status: &v1::RunStatus) -> Option<String> {
        if self.step_time_printed
            || status.phase() != v1::Phase::Sampling
            || wire::recent_steps(status)
                .rev()
                .any(|step| step.has_completions())
        {
            return None;
        }
        let eval = status.evals.last()?;
        self.step_time_printed = true;
        let in_suites: u32 = eval.suites.iter().map(|suite| suite.groups).sum();
        let evaluated = f64::from(eval.problems + in_suites) * f64::from(eval.samples.max(1));
        let seconds = eval.seconds / evaluated * f64::from(status.phase_total);
        (seconds >= LONG_STEP).then(|| {
            format!(
                "it will take about {} to sample the {} completions of a step, plus the time to train on them; \
                 for shorter steps, lower sampling.max_tokens or algorithm.prompts_per_step",
                words::clock(seconds),
                status.phase_total
            )
        })
    }

    /// Prints a line above the progress bar.
    pub(crate) fn print_line(&self, line: &str) {
        self.print([line]);
    }

    fn print<'a>(&self, lines: impl IntoIterator<Item = &'a str>) {
        if self.quiet {
            return;
        }
        self.draw("");
        for line in lines {
            println!("{line}");
        }
        self.draw(self.bar.as_deref().unwrap_or_default());
    }

    /// Overwrites the terminal's last line. Line wrapping is turned off, so a long bar is clipped.
    fn draw(&self, bar: &str) {
        if self.bar.is_some() {
            let bar = words::printable(bar);
            // A broken terminal must not fail the run.
            let _ = write!(io::stderr(), "\r\x1b[K\x1b[?7l{bar}\x1b[?7h");
        }
    }
}

/// Summarizes the current phase, throughput, remaining time and cost in one line.
fn now(status: &v1::RunStatus) -> String {
    let mut text = records::phase_progress(status);
    let rates = status.workers.iter().map(|worker| worker.tokens_per_second);
    let rate: f64 = rates.sum();
    if rate > 0.0 {
        text += &format!("  {rate:.0} tok/s");
    }
    text += &records::time_left("  ", status.remaining_seconds);
    text += &words::cost("  ", status.cost_usd);
    if !status.message.is_empty() {
        text += &format!("  {}", status.message);
    }
    text
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.draw("");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_named_once() {
        let mut progress = Progress::new(true);
        let mut printed = |step, cause: &str, note: &str| {
            progress.new_notes(&v1::RunStatus {
                notes: vec![note.to_owned()],
                note_causes: vec![cause.to_owned()],
                step,
                ..Default::default()
            })
        };
        assert_eq!(
            printed(3, "mode_collapse", "90 % say A"),
            ["note: 90 % say A"]
        );
        assert_eq!(printed(4, "too_hard", "all wrong"), ["note: all wrong"]);
        assert_eq!(printed(90, "mode_collapse", "99 % say B"), [""; 0]);
        assert_eq!(printed(600, "too_hard", "again"), ["note: again"]);
    }

    #[test]
    fn the_bottleneck_is_named_once() {
        let mut progress = Progress::new(true);
        let mut printed = |bottleneck: &str| {
            let status = v1::RunStatus {
                bottleneck: bottleneck.to_owned(),
                remaining_seconds: LONG_RUN,
                ..Default::default()
            };
            progress.new_lines(&status, Instant::now())
        };
        assert_eq!(printed(""), [""; 0]);
        assert_eq!(printed("Sampling"), ["bottleneck: Sampling"]);
        assert_eq!(printed("Training"), [""; 0]);
    }

    #[test]
    fn a_long_step_is_reported_without_a_terminal() {
        let mut progress = Progress::new(true);
        let begin = progress.last_line;
        let mut printed = |done, seconds| {
            let status = v1::RunStatus {
                phase: v1::Phase::Sampling.into(),
                phase_done: done,
                phase_total: 256,
                evals: vec![v1::EvalRecord {
                    problems: 80,
                    seconds: 100.0,
                    ..Default::default()
                }],
                ..Default::default()
            };
            progress.new_lines(&status, begin + Duration::from_secs(seconds))
        };
        let first = printed(0, 1).join("\n");
        assert!(
            first.contains("about 5:20 to sample the 256 completions"),
            "{first}"
        );
        assert_eq!(printed(20, 50), [""; 0]);
        assert_eq!(printed(30, 61), ["sampling 30/256"]);
        assert_eq!(printed(40, 90), [""; 0]);
    }
}
