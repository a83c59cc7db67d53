//! Formats a training step as one line.

use tina_proto::v1;
use tina_results::{
    advice::notes::{has_completions, percent},
    measure::{format_rewards, reward_decimals},
    unmeasured::MainMetrics,
    unscored::scored_mean,
    words::cost,
};

use crate::terminal::records::{GAP, time_left};

/// A narrow terminal loses the fields of the lowest priority first, and among those the last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// The progress bar shows this too.
    Repeated,
    Detail,
    Main,
}

/// Formats a step for standard output. A file or a pipe gets all fields, and a terminal those that fit.
pub(crate) fn format(record: &v1::StepRecord, steps: u64, remaining_seconds: f64) -> String {
    let columns = terminal_columns().unwrap_or(usize::MAX);
    fit(fields(record, steps, remaining_seconds), columns)
}

#[allow(unsafe_code, reason = "ioctl is a C function")]
fn terminal_columns() -> Option<usize> {
    let mut size = libc::winsize {
        ws_row: 0,
        ws_col: 0,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: TIOCGWINSZ writes at most one `winsize`, and `size` outlives the call.
    let result = unsafe { libc::ioctl(libc::STDOUT_FILENO, libc::TIOCGWINSZ, &raw mut size) };
    (result == 0 && size.ws_col > 0).then_some(size.ws_col.into())
}

fn fit(mut fields: Vec<(Priority, String)>, columns: usize) -> String {
    fields.retain(|(_, text)| !text.is_empty());
    loop {
        let line = Vec::from_iter(fields.iter().map(|(_, text)| &**text)).join(GAP);
        match (1..fields.len()).rev().min_by_key(|index| fields[*index].0) {
            Some(index) if line.chars().count() > columns => fields.remove(index),
            _ => return line,
        };
    }
}

fn fields(record: &v1::StepRecord, steps: u64, remaining_seconds: f64) -> Vec<(Priority, String)> {
    use Priority::{Detail, Main, Repeated};

    let metrics = MainMetrics::new(record);
    let width = steps.to_string().len();
    let mut fields = vec![(Main, format!("step {:>width$}/{steps}", record.step))];
    if !has_completions(record) {
        let held_out_loss = record.learner.and_then(|learner| learner.held_out_loss);
        fields.push((Main, "SFT".to_owned()));
        fields.push((Main, labeled("loss", metrics.loss, 3)));
        fields.push((Main, labeled("held-out loss", held_out_loss, 3)));
    } else if let Some(mean) = metrics.reward_mean {
        let [mean, deviation] = format_rewards([mean, record.reward_std]);
        fields.push((Main, format!("reward {mean} ± {deviation}")));
    } else {
        fields.push((Main, "unscored".to_owned()));
    }

    // A teacher gives a signal even if all rewards are equal.
    if let (Some(share), None) = (metrics.groups_without_signal, metrics.teacher_kl) {
        fields.push((Main, format!("no signal {}", percent(share))));
    }
    fields.push((Main, labeled("teacher KL", metrics.teacher_kl, 3)));
    fields.push((Main, labeled("entropy", metrics.entropy, 2)));
    fields.push((Main, labeled("KL", metrics.kl, 4)));
    fields.push((Detail, labeled("length", metrics.completion_tokens_mean, 1)));
    if record.truncated_share > 0.0 {
        fields.push((
            Main,
            format!("truncated {}", percent(record.truncated_share)),
        ));
    }
    if record.groups_resampled > 0 {
        fields.push((Detail, format!("resampled {}", record.groups_resampled)));
    }

    if let Some(rate) = metrics.tokens_per_second {
        fields.push((Repeated, format!("{rate:.0} tok/s")));
    }
    fields.push((Detail, format!("{:.1} s", record.seconds_total)));
    fields.push((Repeated, cost("", record.cost_usd)));
    fields.push((Repeated, time_left("", remaining_seconds)));

    let mut rewards = reward_fields(record);
    if let Some(first) = rewards.first_mut() {
        first.insert_str(0, "rewards: ");
    }
    fields.extend(rewards.into_iter().map(|text| (Detail, text)));
    fields
}

fn labeled(label: &str, value: Option<f64>, decimals: usize) -> String {
    value.map_or_else(String::new, |value| format!("{label} {value:.decimals$}"))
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
        let mut field = reward.name.replace(char::is_control, " ");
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::records::step_timing;

    fn step(record: &v1::StepRecord, steps: u64, remaining_seconds: f64) -> String {
        fit(fields(record, steps, remaining_seconds), usize::MAX)
    }

    #[test]
    fn a_step_is_one_line() {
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
            "step  3/30  reward 0.125 ± 0.331  no signal 38 %  length 22.9  412 tok/s  7.6 s  $0.0012  2:10 left  \
             rewards: numeric 0.12 [2 unscored]  format 1.00"
        );
        assert_eq!(
            step_timing(&record),
            "  sample 3.6 s, score 0.00 s, train 4.0 s, sync 0.05 s"
        );
        record.rewards = vec![reward("numeric", 0.125, 0)];
        assert!(step(&record, 30, 130.0).ends_with("left"));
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
    }

    #[test]
    fn a_step_with_large_values_fits_the_terminal() {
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
        for columns in 20..600 {
            let line = fit(fields(&record, 1_000_000, 36e6), columns);
            assert!(line.chars().count() <= columns, "{line}");
        }

        record.step = 100;
        (record.reward_mean, record.reward_std) = (0.5, 0.5);
        record.truncated_share = 0.6;
        record.learner = Some(v1::StepMetrics {
            entropy: 0.8,
            kl: 0.002,
            ..Default::default()
        });
        assert_eq!(
            fit(fields(&record, 500, 36e6), 100),
            "step 100/500  reward 0.500 ± 0.500  no signal 100 %  entropy 0.80  KL 0.0020  truncated 60 %"
        );
    }
}
