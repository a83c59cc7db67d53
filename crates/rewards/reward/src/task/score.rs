//! Regression. The target is a number on a scale, and an output is measured by how far off it is.

use crate::task::{Description, Metric, MetricName, Output, RawTarget, TargetError, Task};

pub(crate) struct Score;

/// Reads a finite number with a decimal point or a decimal comma.
pub fn parse_score(text: &str) -> Option<f64> {
    let number: f64 = text.trim().replace(',', ".").parse().ok()?;
    number.is_finite().then_some(number)
}

/// Returns the first number of an output, so that "4.5 out of 5" is 4.5.
fn first_number(text: &str) -> Option<f64> {
    let words = text.split(|c: char| !c.is_ascii_digit() && !"-.,".contains(c));
    words
        .map(|word| word.trim_end_matches(['.', ',']))
        .find_map(parse_score)
}

fn expected(output: &Output<'_>) -> Option<f64> {
    parse_score(output.references.first()?)
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Returns Pearson's correlation, or 0 if either side is constant.
fn correlation(one: &[f64], other: &[f64]) -> f64 {
    let covariance = |a: &[f64], b: &[f64]| {
        let (mean_a, mean_b) = (mean(a), mean(b));
        a.iter()
            .zip(b)
            .map(|(a, b)| (a - mean_a) * (b - mean_b))
            .sum::<f64>()
    };
    let varies = |values: &[f64]| values.iter().any(|value| *value != values[0]);
    if !varies(one) || !varies(other) {
        return 0.0;
    }
    covariance(one, other) / (covariance(one, one) * covariance(other, other)).sqrt()
}

/// Returns each value's rank. Equal values share the mean of their ranks.
fn ranks(values: &[f64]) -> Vec<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = |value: &f64| {
        sorted.partition_point(|other| other < value)
            + sorted.partition_point(|other| other <= value)
    };
    values
        .iter()
        .map(|value| rank(value) as f64 / 2.0)
        .collect()
}

impl Task for Score {
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        let number = raw
            .texts
            .first()
            .and_then(|text| parse_score(text))
            .ok_or(TargetError::NotANumber)?;
        // Datasets store 3.8 in single precision, which would otherwise be written as 3.799999952316284.
        let single = number as f32;
        Ok(vec![if f64::from(single) == number {
            single.to_string()
        } else {
            number.to_string()
        }])
    }

    fn instruction(&self, data: Description<'_>) -> Option<String> {
        let values = || data.targets.iter().filter_map(|text| parse_score(text));
        let (low, high) = (
            values().reduce(f64::min)?.floor(),
            values().reduce(f64::max)?.ceil(),
        );
        let subject = data
            .subject
            .filter(|subject| *subject != "label")
            .unwrap_or("score");
        Some(format!(
            "What is the {subject}? Answer with a number from {low} to {high}."
        ))
    }

    fn reward_metrics(&self) -> &'static [MetricName] {
        &[MetricName::AbsoluteError]
    }

    fn is_exact_match(&self, output: &Output<'_>) -> bool {
        expected(output).is_some_and(|expected| first_number(output.text) == Some(expected))
    }

    fn reward(&self, _: MetricName, output: &Output<'_>) -> f64 {
        let pair = first_number(output.text).zip(expected(output));
        pair.map_or(0.0, |(predicted, expected)| {
            1.0 / (1.0 + (predicted - expected).abs())
        })
    }

    fn metrics(&self, outputs: &[Output<'_>]) -> Vec<Metric> {
        let pairs = outputs
            .iter()
            .filter_map(|output| Some((first_number(output.text), expected(output)?)));
        let (predicted, expected): (Vec<Option<f64>>, Vec<f64>) = pairs.unzip();
        let low = expected.iter().copied().fold(f64::INFINITY, f64::min);
        let high = expected.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        // An output without a number gets the largest error on the scale, and adds no correlation.
        let error = |(predicted, expected): (&Option<f64>, &f64)| {
            predicted.map_or((expected - low).max(high - expected), |predicted| {
                (predicted - expected).abs()
            })
        };
        let errors: Vec<f64> = predicted.iter().zip(&expected).map(error).collect();
        let neutral = mean(&predicted.iter().flatten().copied().collect::<Vec<_>>());
        let predicted: Vec<f64> = predicted
            .iter()
            .map(|value| value.unwrap_or(neutral))
            .collect();
        vec![
            Metric::new("mae", mean(&errors)),
            Metric::new("pearson", correlation(&predicted, &expected)),
            Metric::new(
                "spearman",
                correlation(&ranks(&predicted), &ranks(&expected)),
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::task::testing::{assert_metric, output, raw};

    #[test]
    fn errors_and_correlations_in_closed_form() {
        let metrics = Score.metrics(&[
            output("1", &["1"]),
            output("2 of 5", &["2"]),
            output("It is 6.", &["3"]),
        ]);
        assert_metric(&metrics, "mae", 1.0);
        assert_metric(&metrics, "pearson", 5.0 / 28f64.sqrt());
        assert_metric(&metrics, "spearman", 1.0);

        let metrics = Score.metrics(&[output("good", &["1"]), output("4", &["4"])]);
        assert_metric(&metrics, "mae", 1.5);
        assert_metric(&metrics, "pearson", 0.0);
        assert_eq!(
            Score.reward(MetricName::AbsoluteError, &output("2.5", &["3.5"])),
            0.5
        );
    }

    #[test]
    fn a_single_precision_number_is_written_short() {
        assert_eq!(
            Score
                .write_target(&raw("", json!(f64::from(3.8f32))))
                .unwrap(),
            ["3.8"]
        );
    }
}
