//! What a person sees of a run while it goes on: a progress bar on a terminal, and a line per step
//! and evaluation.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _, Write as _},
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use tina_proto::v1;
use tina_run_state::notes::has_completions;

use crate::words;

/// Characters that the bar is wide.
const WIDTH: u64 = 24;

/// A log file without a line for so long gets one that says what goes on.
const SILENCE: Duration = Duration::from_secs(60);
/// Where it takes longer than so many seconds to sample a step, this is told before the first.
const LONG_STEP: f64 = 60.0;

/// Turns reports of a run's status into lines and, on a terminal, a bar below them. The bar goes when
/// this is dropped.
pub(crate) struct Progress {
    quiet: bool,
    /// The bar with what goes on now; none without a terminal.
    bar: Option<String>,
    last_step: u64,
    evals: BTreeSet<u64>,
    message: String,
    /// The notes of the last report, without their numbers.
    notes: BTreeSet<String>,
    /// Whether it was told how long a step takes.
    step_time_told: bool,
    last_line: Instant,
    /// Of an evaluation by itself: what its adapters are called, once that is known.
    names: Option<Arc<OnceLock<Vec<String>>>>,
}

impl Progress {
    /// `quiet`: shows nothing.
    pub(crate) fn new(quiet: bool) -> Self {
        Self {
            quiet,
            bar: (!quiet && io::stderr().is_terminal()).then(String::new),
            last_step: 0,
            evals: BTreeSet::new(),
            message: String::new(),
            notes: BTreeSet::new(),
            step_time_told: false,
            last_line: Instant::now(),
            names: None,
        }
    }

    /// Of an evaluation by itself, whose adapters have these names.
    pub(crate) fn of_evaluation(quiet: bool, names: Arc<OnceLock<Vec<String>>>) -> Self {
        let mut progress = Self::new(quiet);
        progress.names = Some(names);
        progress
    }

    fn evaluation(&self, eval: &v1::EvalRecord) -> String {
        let name = || self.names.as_ref()?.get()?.get(eval.step as usize);
        match name() {
            Some(name) => words::evaluation_of(name, "problems", eval),
            None => words::evaluation(eval),
        }
    }

    /// Steps, evaluations and notes that `status` has stand there already (of a run that is resumed or
    /// watched): they are not told again.
    pub(crate) fn skip(&mut self, status: &v1::RunStatus) {
        self.new_notes(status);
        self.last_step = status.step;
        self.evals.extend(status.evals.iter().map(|eval| eval.step));
    }

    pub(crate) fn update(&mut self, status: &v1::RunStatus) {
        let lines = self.new_lines(status, Instant::now());
        if self.bar.is_some() {
            let (position, length) = match &self.names {
                None => (status.step, status.steps),
                Some(_) => (status.phase_done.into(), status.phase_total.into()),
            };
            let done = WIDTH * position.min(length) / length.max(1);
            let (done, left) = (done as usize, (WIDTH - done) as usize);
            let (done, left) = ("█".repeat(done), "░".repeat(left));
            let now = now(status).replace('\n', " ");
            self.bar = Some(format!("{done}{left} {position}/{length} {now}"));
        }
        self.print(lines.iter().map(|line| &**line));
    }

    /// The lines for what is new in a report that came at this moment.
    fn new_lines(&mut self, status: &v1::RunStatus, moment: Instant) -> Vec<String> {
        let mut lines: Vec<(u64, String)> = Vec::new();
        for record in &status.tail {
            if record.step > self.last_step {
                self.last_step = record.step;
                let left = match record.step == status.step {
                    true => status.remaining_seconds,
                    false => 0.0,
                };
                lines.push((2 * record.step, words::step(record, status.steps, left)));
            }
        }
        for eval in &status.evals {
            if self.evals.insert(eval.step) {
                lines.push((2 * eval.step + 1, self.evaluation(eval)));
            }
        }
        lines.sort_by_key(|(place, _)| *place);
        let mut lines: Vec<String> = lines.into_iter().map(|(_, line)| line).collect();
        lines.extend(self.new_notes(status));
        lines.extend(self.step_time(status));
        // Without a bar, what is waited for is told where nothing else is for long.
        let waits = matches!(status.phase(), v1::Phase::Starting | v1::Phase::Paused);
        let new_message = status.message != self.message && !status.message.is_empty();
        if self.bar.is_none() && waits && new_message {
            lines.push(status.message.clone());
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

    /// The notes that the report before didn't have. One whose numbers alone have changed isn't told again.
    fn new_notes(&mut self, status: &v1::RunStatus) -> Vec<String> {
        let words = |note: &String| note.replace(|c: char| c.is_ascii_digit(), "");
        let known = std::mem::replace(&mut self.notes, status.notes.iter().map(words).collect());
        let is_new = |note: &&String| !known.contains(&words(note));
        let new = status.notes.iter().filter(is_new);
        new.map(|note| format!("note: {note}")).collect()
    }

    /// How long it will take to sample a step, going by the evaluation before, where that is long.
    fn step_time(&mut self, status: &v1::RunStatus) -> Option<String> {
        let is_first = !status.tail.iter().any(has_completions);
        if self.step_time_told || !is_first || status.phase() != v1::Phase::Sampling {
            return None;
        }
        let eval = status.evals.last()?;
        self.step_time_told = true;
        let evaluated = f64::from(eval.problems * eval.samples.max(1));
        let seconds = eval.seconds / evaluated * f64::from(status.phase_total);
        (seconds >= LONG_STEP).then(|| {
            format!(
                "it will take about {} to sample the {} completions of a step, and then some time to learn from them; \
                 for shorter steps, lower sampling.max_tokens or algorithm.prompts_per_step",
                words::clock(seconds),
                status.phase_total
            )
        })
    }

    /// A line of its own, above the bar.
    pub(crate) fn say(&self, line: &str) {
        self.print([line]);
    }

    fn print<'a>(&self, lines: impl IntoIterator<Item = &'a str>) {
        if self.quiet {
            return;
        }
        self.draw("");
        lines.into_iter().for_each(|line| println!("{line}"));
        self.draw(self.bar.as_deref().unwrap_or_default());
    }

    /// Puts this in place of the terminal's last line, cut to its width: it doesn't wrap meanwhile.
    fn draw(&self, bar: &str) {
        if self.bar.is_some() {
            // A run doesn't depend on its terminal.
            let _ = write!(io::stderr(), "\r\x1b[K\x1b[?7l{bar}\x1b[?7h");
        }
    }
}

/// What goes on now, in one line.
fn now(status: &v1::RunStatus) -> String {
    let mut text = words::phase_progress(status);
    let rates = status.workers.iter().map(|worker| worker.tokens_per_second);
    let rate: f64 = rates.sum();
    if rate > 0.0 {
        text += &format!("  {rate:.0} tok/s");
    }
    text += &words::time_left("  ", status.remaining_seconds);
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
    fn a_note_is_told_once_until_it_changes() {
        let mut progress = Progress::new(true);
        let mut told = |notes: &[&str]| {
            let notes = notes.iter().map(ToString::to_string).collect();
            progress.new_notes(&v1::RunStatus {
                notes,
                ..Default::default()
            })
        };
        assert_eq!(told(&["90 % say \"A\""]), ["note: 90 % say \"A\""]);
        assert_eq!(told(&["5 wait", "99 % say \"A\""]), ["note: 5 wait"]);
        assert_eq!(told(&["99 % say \"B\""]).len(), 1);
        assert_eq!(told(&[]).len(), 0);
        assert_eq!(told(&["99 % say \"B\""]).len(), 1);
    }

    #[test]
    fn a_log_file_hears_of_a_long_step() {
        let mut progress = Progress::new(true);
        let begin = progress.last_line;
        let mut told = |done, seconds| {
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
        let first = told(0, 1).join("\n");
        assert!(
            first.contains("about 5:20 to sample the 256 completions"),
            "{first}"
        );
        assert_eq!(told(20, 50), [""; 0]);
        assert_eq!(told(30, 61), ["sampling 30/256"]);
        assert_eq!(told(40, 90), [""; 0]);
    }
}
