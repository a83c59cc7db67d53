//! Formats a training step as one line.

use std::io;

use tina_metrics::{Metric, StepRecord, Unit};
use tina_results::{
    measure::{format_rewards, reward_decimals},
    unscored::scored_mean,
    words::cost,
};

use crate::terminal::{
    records::{GAP, time_left},
    tty::window_size,
};

/// A narrow terminal loses the fields of the lowest priority first, and among those the last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// The progress bar shows this too.
    Repeated,
    Detail,
    Main,
}

/// Formats a step for standard output. A file or a pipe gets all fields, and a terminal those that fit.
pub(crate) fn format(record: &StepRecord, steps: u64, remaining_seconds: f64) -> String {
    let columns = window_size(io::stdout()).map_or(usize::MAX, |size| size.width.into());
    fit(fields(record, steps, remaining_seconds), columns)
}

/// Formats the fields of a step that fit in `columns`.
pub(crate) fn format_within(record: &StepRecord, steps: u64, columns: usize) -> String {
    fit(fields(record, steps, 0.0), columns)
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

fn fields(record: &StepRecord, steps: u64, remaining_seconds: f64) -> Vec<(Priority, String)> {
    use Priority::{Detail, Main, Repeated};

    let width = steps.to_string().len();
    let mut fields = vec![(Main, format!("step {:>width$}/{steps}", record.step))];
    let reward = record
        .get(Metric::RewardMean)
        .zip(record.get(Metric::RewardStd));
    if !record.has_completions() {
        fields.push((Main, "SFT".to_owned()));
        fields.push((Main, labeled(record, Metric::Loss, 3)));
        fields.push((Main, labeled(record, Metric::HeldOutLoss, 3)));
    } else if let Some((mean, deviation)) = reward {
        let [mean, deviation] = format_rewards([mean, deviation]);
        fields.push((Main, format!("reward {mean} ± {deviation}")));
    } else if !record.is_pure_distillation() {
        fields.push((Main, "unscored".to_owned()));
    }

    // A teacher gives a signal even if all rewards are equal.
    if record.get(Metric::TeacherKl).is_none() {
        fields.push((Main, labeled(record, Metric::GroupsWithoutSignal, 0)));
    }
    fields.push((Main, labeled(record, Metric::TeacherKl, 3)));
    if record.is_pure_distillation() {
        fields.push((Main, labeled(record, Metric::Accuracy, 0)));
    }
    fields.push((Main, labeled(record, Metric::Entropy, 2)));
    fields.push((Main, labeled(record, Metric::Kl, 4)));
    fields.push((Detail, labeled(record, Metric::CompletionTokensMean, 1)));
    if record.get(Metric::TruncatedShare) > Some(0.0) {
        fields.push((Main, labeled(record, Metric::TruncatedShare, 0)));
    }
    if record.get(Metric::GroupsResampled) > Some(0.0) {
        fields.push((Detail, labeled(record, Metric::GroupsResampled, 0)));
    }

    if let Some(rate) = record.get(Metric::TokensPerSecond) {
        fields.push((Repeated, format!("{rate:.0} tok/s")));
    }
    fields.push((
        Detail,
        format!("{:.1} s", record.amount(Metric::SecondsTotal)),
    ));
    fields.push((Repeated, cost("", record.amount(Metric::CostUsd))));
    fields.push((Repeated, time_left("", remaining_seconds)));

    let mut rewards = reward_fields(record);
    if let Some(first) = rewards.first_mut() {
        first.insert_str(0, "rewards: ");
    }
    fields.extend(rewards.into_iter().map(|text| (Detail, text)));
    fields
}

/// Formats a metric after its label, or returns an empty string if it wasn't measured.
fn labeled(record: &StepRecord, metric: Metric, decimals: usize) -> String {
    let Some(value) = record.get(metric) else {
        return String::new();
    };
    let declaration = metric.declaration();
    let label = declaration.log.unwrap_or(declaration.name);
    match declaration.unit {
        Unit::Fraction => format!("{label} {:.decimals$} %", 100.0 * value),
        _ => format!("{label} {value:.decimals$}"),
    }
}

/// Returns one text field for each reward function, or an empty list if the fields would only
/// repeat the step's mean reward, or the accuracy that pure distillation shows instead.
fn reward_fields(record: &StepRecord) -> Vec<String> {
    if let [only] = record.rewards.as_slice()
        && let Some(mean) = record
            .get(Metric::RewardMean)
            .or(record.get(Metric::Accuracy))
        && (only.mean - mean).abs() < 1e-6
        && only.not_judged == 0
    {
        return Vec::new();
    }
    let mut fields = Vec::new();
    for reward in &record.rewards {
        // A verifier has nothing to report about bare prompts.
        if scored_mean(reward).is_none() && reward.not_judged == 0 {
            continue;
        }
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
    use tina_metrics::Metrics;
    use tina_proto::v1;

    use super::*;
    use crate::terminal::records::step_timing;

    fn step(record: &StepRecord, steps: u64, remaining_seconds: f64) -> String {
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
        let mut record = StepRecord {
            metrics: Metrics::from([
                (Metric::SecondsTotal, 7.62),
                (Metric::RewardMean, 0.125),
                (Metric::RewardStd, 0.331),
                (Metric::GroupsWithoutSignal, 0.375),
                (Metric::CompletionTokensMean, 22.9),
                (Metric::TokensPerSecond, 411.6),
                (Metric::SecondsSample, 3.56),
                (Metric::SecondsScore, 0.004),
                (Metric::SecondsLearn, 4.0),
                (Metric::SecondsSync, 0.051),
                (Metric::CostUsd, 0.0012),
            ]),
            step: 3,
            rewards: vec![reward("numeric", 0.125, 2), reward("format", 1.0, 0)],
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
        let examples = StepRecord {
            metrics: Metrics::from([(Metric::SecondsTotal, 2.5), (Metric::Loss, 0.5123)]),
            step: 1,
            ..Default::default()
        };
        assert_eq!(step(&examples, 9, 0.0), "step 1/9  SFT  loss 0.512  2.5 s");
    }

    #[test]
    fn what_was_not_scored_has_no_figure() {
        let record = StepRecord {
            metrics: Metrics::from([
                (Metric::UnscoredShare, 1.0),
                (Metric::GroupsWithoutSignal, 1.0),
            ]),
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
        let mut record = StepRecord {
            metrics: Metrics::from([
                (Metric::RewardMean, -1000.0),
                (Metric::RewardStd, 1000.0),
                (Metric::GroupsWithoutSignal, 1.0),
                (Metric::CompletionTokensMean, 131_072.0),
                (Metric::TokensPerSecond, 1e6),
                (Metric::SecondsTotal, 86_400.0),
                (Metric::CostUsd, 12_345.0),
            ]),
            step: 1_000_000,
            rewards: [10, 20, 30, 40, 250].map(reward).to_vec(),
            ..Default::default()
        };
        for columns in 20..600 {
            let line = fit(fields(&record, 1_000_000, 36e6), columns);
            assert!(line.chars().count() <= columns, "{line}");
        }

        record.step = 100;
        record.metrics.extend([
            (Metric::RewardMean, 0.5),
            (Metric::RewardStd, 0.5),
            (Metric::TruncatedShare, 0.6),
            (Metric::Entropy, 0.8),
            (Metric::Kl, 0.002),
        ]);
        assert_eq!(
            fit(fields(&record, 500, 36e6), 100),
            "step 100/500  reward 0.500 ± 0.500  no signal 100 %  entropy 0.80  KL 0.0020  truncated 60 %"
        );
    }
}
