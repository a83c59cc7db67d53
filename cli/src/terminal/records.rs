//! Formats the records of steps and evaluations, and a run's phase, for the terminal.

use tina_metrics::{Metric, StepRecord};
use tina_proto::v1;
use tina_results::{
    measure::Measure,
    suites, task_metrics,
    unscored::is_unscored_eval,
    words::{clock, count, result},
};

/// The maximum width, in characters, of the lines printed for evaluations.
const MAX_COLUMNS: usize = 100;
/// The spaces that separate the fields of a line, and that indent a continuation line.
pub(crate) const GAP: &str = "  ";

/// Returns `separator` followed by the remaining time, such as `2:10 left`, or an empty string if
/// the time is unknown.
pub(crate) fn time_left(separator: &str, seconds: f64) -> String {
    if seconds > 0.0 {
        format!("{separator}{} left", clock(seconds))
    } else {
        String::new()
    }
}

/// Formats a policy version as its training step and the start of its hash, such as `12·9f3a1c2b`.
pub(crate) fn version(version: Option<&v1::PolicyVersion>) -> String {
    let Some(version) = version else {
        return "not loaded yet".to_owned();
    };
    format!("{}·{:.8}", version.step, version.digest_hex())
}

pub(crate) fn phase(status: &v1::RunStatus) -> String {
    status.phase().name()
}

/// Formats the run's current phase with its progress, such as `learning 5/64` or
/// `sampling 0/2 (900 tokens, about 12:30 left)`.
pub(crate) fn phase_progress(status: &v1::RunStatus) -> String {
    let mut text = phase(status);
    if status.phase_total > 0 {
        text += &format!(" {}/{}", status.phase_done, status.phase_total);
    }
    if status.phase_tokens > 0 {
        let tokens = count(status.phase_tokens, "token");
        let left = time_left(", about ", status.phase_remaining_seconds.ceil());
        text += &format!(" ({tokens}{left})");
    }
    text
}

/// Joins the non-empty fields into a line. A field that would extend beyond [`MAX_COLUMNS`] moves
/// to a new, indented line, so that the terminal never wraps in the middle of a number.
fn wrap(fields: &[String]) -> String {
    let mut lines = Vec::new();
    let mut line = String::new();
    for field in fields {
        let characters: Vec<char> = field.chars().collect();
        // Split a field that is longer than a whole line, which happens only if it contains a long
        // user-chosen name.
        for piece in characters.chunks(MAX_COLUMNS - GAP.len()) {
            if !line.is_empty() {
                if line.chars().count() + GAP.len() + piece.len() > MAX_COLUMNS {
                    lines.push(std::mem::take(&mut line));
                }
                line.push_str(GAP);
            }
            line.extend(piece);
        }
    }
    lines.push(line);
    lines.join("\n")
}

/// Formats the bottleneck, with each of its remedies on a line of its own.
pub(crate) fn bottleneck(status: &v1::RunStatus) -> String {
    format!("bottleneck: {}", status.bottleneck.replace('\n', "\n  "))
}

/// Formats the duration of each phase of a step, which doesn't fit on the step's own line.
pub(crate) fn step_timing(record: &StepRecord) -> String {
    format!(
        "{GAP}sample {:.1} s, score {:.2} s, train {:.1} s, sync {:.2} s",
        record.amount(Metric::SecondsSample),
        record.amount(Metric::SecondsScore),
        record.amount(Metric::SecondsLearn),
        record.amount(Metric::SecondsSync),
    )
}

/// Formats the log-prob mismatch between the learner and the rollout workers, with the number of
/// tokens compared.
pub(crate) fn log_prob_difference(record: &StepRecord) -> String {
    let tokens = record.amount(Metric::TokensTrained);
    let result = match record.get(Metric::LogprobDiffMax) {
        None if tokens == 0.0 => "- (no group had a learning signal)".to_owned(),
        None => "- (SFT doesn't compare them)".to_owned(),
        Some(0.0) => format!("none, over {tokens} tokens"),
        Some(largest) => format!("at most {largest:.2e}, over {tokens} tokens"),
    };
    format!("log-prob mismatch between learner and workers: {result}")
}

/// Formats the line for an evaluation during training, and one for each of its suites.
pub(crate) fn evaluation(record: &v1::EvalRecord, measure: Measure) -> String {
    let name = if measure.is_graded() {
        "reward"
    } else {
        "accuracy"
    };
    let what = format!("{name} after step {}", record.step);
    let mut lines = vec![labeled_evaluation(
        &what,
        "held-out examples",
        record,
        measure,
    )];
    for suite in &record.suites {
        let mut fields = vec![format!("{GAP}{}:", suite.name)];
        fields.extend(suites::fields(suite));
        lines.push(wrap(&fields));
    }
    lines.join("\n")
}

/// Formats the output line for an evaluation. `what` is the label at the start of the line, and
/// `examples` is the noun used for the evaluated items.
pub(crate) fn labeled_evaluation(
    what: &str,
    examples: &str,
    record: &v1::EvalRecord,
    measure: Measure,
) -> String {
    let result = if is_unscored_eval(record) {
        format!("no score for {} {examples}", record.problems)
    } else {
        format!(
            "{} of {} {examples}",
            result(record, measure),
            record.problems
        )
    };
    let heading = format!("{what}: {result}");
    let mut fields = if heading.chars().count() <= MAX_COLUMNS - GAP.len() {
        vec![heading]
    } else {
        vec![format!("{what}:"), result]
    };
    if record.samples > 1 {
        fields.push(format!("{} completions each", record.samples));
    }
    // With a reward that gives partial credit, such as for a half-correct tool call, the mean
    // doesn't show how many answers are fully correct, so print the accuracy too.
    let has_accuracy = measure.has_accuracy() && !is_unscored_eval(record);
    if measure.is_graded() && has_accuracy && record.accuracy > 0.0 {
        fields.push(format!("{:.1} % correct", 100.0 * record.accuracy));
    }
    if record.not_judged > 0 {
        fields.push(format!("{} unscored", record.not_judged));
    }
    if has_accuracy {
        fields.extend(suites::largest_pass_at_k(&record.pass_at_k));
        let sources = record.sources.iter();
        fields.extend(sources.map(tina_results::answers::source_text));
    }
    fields.extend(task_metrics::fields(&record.metrics));
    fields.push(format!("length {:.1}", record.completion_tokens_mean));
    fields.push(format!("{:.1} s", record.seconds));
    wrap(&fields)
}

/// Draws a sparkline, scaled from the minimum to the maximum value.
pub(crate) fn curve(values: &[f64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let low = values.iter().copied().fold(f64::INFINITY, f64::min);
    let high = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let range = (high - low).max(1e-9 * high.abs()).max(f64::MIN_POSITIVE);
    values
        .iter()
        .map(|value| BARS[((value - low) / range * 7.0).round() as usize & 7])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_scored_has_no_figure() {
        let record = v1::EvalRecord {
            problems: 4,
            not_judged: 4,
            unscored_share: 1.0,
            ..Default::default()
        };
        let line = evaluation(&record, Measure::default());
        assert!(
            line.contains(": no score for 4 held-out examples"),
            "{line}"
        );
    }

    fn assert_fits(text: &str, fields: &[&str]) {
        for line in text.lines() {
            assert!(line.chars().count() <= 100, "{text}");
        }
        for field in fields {
            assert!(text.contains(field), "{field} is missing from:\n{text}");
        }
    }

    #[test]
    fn an_evaluation_with_large_values_fits_100_columns() {
        let mut record = v1::EvalRecord {
            step: 1_000_000,
            problems: 1_000_000,
            samples: 1024,
            accuracy: 1.0,
            completion_tokens_mean: 131_072.0,
            seconds: 86_400.0,
            ..Default::default()
        };
        let fields = [
            "of 1000000",
            "1024 completions each",
            "length 131072.0",
            "86400.0 s",
        ];
        assert_fits(&evaluation(&record, Measure::default()), &fields);
        record.reward_range = Some(v1::RewardRange {
            graded: true,
            states_correctness: true,
            ..Default::default()
        });
        record.reward = Some(Default::default());
        let measure = Measure::from_evals([&record]);
        assert_fits(&evaluation(&record, measure), &["100.0 % correct"]);
        for length in 1..250 {
            let adapter = "a".repeat(length);
            assert_fits(
                &labeled_evaluation(&adapter, "examples", &record, measure),
                &fields,
            );
        }
    }

    #[test]
    fn log_prob_mismatch_includes_the_token_count() {
        let mut record = StepRecord::default();
        assert!(log_prob_difference(&record).contains(": - ("));
        record.metrics.set(Metric::TokensTrained, 12.0);
        record.metrics.set(Metric::LogprobDiffMax, 0.0025);
        assert_eq!(
            log_prob_difference(&record),
            "log-prob mismatch between learner and workers: at most 2.50e-3, over 12 tokens"
        );
    }

    #[test]
    fn a_sparkline_has_one_bar_per_value() {
        assert_eq!(curve(&[0.0, 0.5, 1.0]), "▁▅█");
        assert_eq!(curve(&[0.3, 0.3]), "▁▁");
        assert_eq!(curve(&[]), "");
    }
}
