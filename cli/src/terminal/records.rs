//! Formats the records of steps and evaluations, and a run's phase, for the terminal.

use tina_proto::v1;
use tina_results::{
    advice::notes::has_completions,
    measure::{Measure, format_rewards, reward_decimals},
    suites, task_metrics,
    unscored::{is_unscored_eval, is_unscored_step, scored_mean},
    words::{clock, cost, count, result},
};

/// The maximum width, in characters, of the lines printed for steps and evaluations.
const MAX_COLUMNS: usize = 100;
/// The spaces that separate the fields of a line, and that indent a continuation line.
const GAP: &str = "  ";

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

/// Formats the output line for a finished training step. If the run has several rewards, they are
/// listed on an indented line below it.
pub(crate) fn step(record: &v1::StepRecord, steps: u64, remaining_seconds: f64) -> String {
    let width = steps.to_string().len();
    let metrics = record.learner.unwrap_or_default();
    let mut fields = vec![format!("step {:>width$}/{steps}", record.step)];
    if has_completions(record) {
        let [mean, deviation] = format_rewards([record.reward_mean, record.reward_std]);
        fields.push(if is_unscored_step(record) {
            "unscored".to_owned()
        } else {
            format!("reward {mean} ± {deviation}")
        });
        if metrics.teacher_kl == 0.0 {
            fields.push(format!(
                "no signal {:.0} %",
                100.0 * record.groups_without_signal
            ));
        } else {
            fields.push(format!("teacher KL {:.3}", metrics.teacher_kl));
        }
        fields.push(format!("length {:.1}", record.completion_tokens_mean));
        fields.push(format!("{:.0} tok/s", record.tokens_per_second));
    } else {
        fields.push("SFT".to_owned());
        fields.push(format!("loss {:.3}", metrics.loss));
        fields.extend(
            metrics
                .held_out_loss
                .map(|loss| format!("held-out loss {loss:.3}")),
        );
    }
    fields.push(format!("{:.1} s", record.seconds_total));
    fields.push(cost("", record.cost_usd));
    fields.push(time_left("", remaining_seconds));
    let line = wrap(&fields);
    let mut rewards = reward_fields(record);
    if rewards.is_empty() {
        return line;
    }
    rewards.insert(0, format!("{GAP}rewards:"));
    format!("{line}\n{}", wrap(&rewards))
}

/// Returns one text field for each reward function, or an empty list if the fields would only
/// repeat the step's mean reward.
fn reward_fields(record: &v1::StepRecord) -> Vec<String> {
    if let [only] = record.rewards.as_slice()
        && (only.mean - record.reward_mean).abs() < 1e-6
        && only.not_judged == 0
    {
        return Vec::new();
    }
    let mut fields = Vec::new();
    for reward in &record.rewards {
        let mut field = reward.name.clone();
        if let Some(mean) = scored_mean(reward) {
            let decimals = reward_decimals([mean]) - 1;
            field += &format!(" {mean:.decimals$}");
        }
        if reward.not_judged > 0 {
            field += &format!(" [{} unscored]", reward.not_judged);
        }
        fields.push(field);
    }
    fields
}

/// Formats the duration of each phase of a step, which doesn't fit on the step's own line.
pub(crate) fn step_timing(record: &v1::StepRecord) -> String {
    format!(
        "{GAP}sample {:.1} s, score {:.2} s, train {:.1} s, sync {:.2} s",
        record.seconds_sample, record.seconds_score, record.seconds_learn, record.seconds_sync,
    )
}

/// Formats the log-prob mismatch between the learner and the rollout workers, with the number of
/// tokens compared.
pub(crate) fn log_prob_difference(metrics: &v1::StepMetrics) -> String {
    match metrics.tokens_trained {
        0 => "log-prob mismatch between learner and workers: - (no group had a learning signal)"
            .to_owned(),
        tokens if metrics.logprob_diff_max == 0.0 => {
            format!("log-prob mismatch between learner and workers: none, over {tokens} tokens")
        }
        tokens if metrics.logprob_diff_max == 0.0 => {
            format!("log-prob mismatch between learner and workers: none, over {tokens} tokens")
        }
        tokens => format!(
            "log-prob mismatch between learner and workers: at most {:.2e}, over {tokens} tokens",
            metrics.logprob_diff_max
        ),
    }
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
    fn a_step_prints_a_summary_line_and_a_reward_line() {
        let reward = |name: &str, mean, not_judged| v1::RewardRecord {
            name: name.into(),
            mean,
            not_judged,
            ..Default::default()
        };
        let mut record = v1::StepRecord {
            step: 3,
            seconds_total: 7.62,
            reward_mean: 0.125,
            reward_std: 0.331,
            rewards: vec![reward("numeric", 0.125, 2), reward("format", 1.0, 0)],
            groups_without_signal: 0.375,
            completion_tokens_mean: 22.9,
            tokens_per_second: 411.6,
            seconds_sample: 3.56,
            seconds_score: 0.004,
            seconds_learn: 4.0,
            seconds_sync: 0.051,
            cost_usd: 0.0012,
            ..Default::default()
        };
        assert_eq!(
            step(&record, 30, 130.0),
            "step  3/30  reward 0.125 ± 0.331  no signal 38 %  length 22.9  412 tok/s  7.6 s  $0.0012  2:10 left\n  \
             rewards:  numeric 0.12 [2 unscored]  format 1.00"
        );
        assert_eq!(
            step_timing(&record),
            "  sample 3.6 s, score 0.00 s, train 4.0 s, sync 0.05 s"
        );
        record.rewards = vec![reward("numeric", 0.125, 0)];
        assert_eq!(step(&record, 30, 130.0).lines().count(), 1);
        let examples = v1::StepRecord {
            step: 1,
            seconds_total: 2.5,
            learner: Some(v1::StepMetrics {
                loss: 0.5123,
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(step(&examples, 9, 0.0), "step 1/9  SFT  loss 0.512  2.5 s");
    }

    #[test]
    fn what_was_not_scored_has_no_figure() {
        let record = v1::StepRecord {
            unscored_share: 1.0,
            rewards: vec![v1::RewardRecord {
                name: "python".into(),
                not_judged: 8,
                scored: Some(0),
                ..Default::default()
            }],
            ..Default::default()
        };
        let line = step(&record, 9, 0.0);
        assert!(line.starts_with("step 0/9  unscored  no signal"), "{line}");
        assert!(line.ends_with("python [8 unscored]"), "{line}");

        let record = v1::EvalRecord {
            problems: 4,
            not_judged: 4,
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
    fn a_step_with_large_values_fits_100_columns() {
        let reward = |length| v1::RewardRecord {
            name: "r".repeat(length),
            mean: -1000.0,
            not_judged: 65_536,
            ..Default::default()
        };
        let mut record = v1::StepRecord {
            step: 1_000_000,
            reward_mean: -1000.0,
            reward_std: 1000.0,
            rewards: [10, 20, 30, 40, 250].map(reward).to_vec(),
            groups_without_signal: 1.0,
            completion_tokens_mean: 131_072.0,
            tokens_per_second: 1e6,
            seconds_total: 86_400.0,
            cost_usd: 12_345.0,
            ..Default::default()
        };
        let fields = [
            "-1000.000 ± 1000.000",
            "length 131072.0",
            "1000000 tok/s",
            "86400.0 s",
            "$12345.00",
            "10000:00:00 left",
        ];
        assert_fits(&step(&record, 1_000_000, 36e6), &fields);
        record.learner.get_or_insert_default().teacher_kl = 100.0;
        assert_fits(&step(&record, 1_000_000, 36e6), &["teacher KL 100.000"]);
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
        let mut metrics = v1::StepMetrics::default();
        assert!(log_prob_difference(&metrics).contains(": - ("));
        (metrics.tokens_trained, metrics.logprob_diff_max) = (12, 0.0025);
        assert_eq!(
            log_prob_difference(&metrics),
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
