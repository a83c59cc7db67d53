//! Summarises the lengths of a step's completions, from an assumed distribution or from records.

use tina_metrics::{Metric, StepRecord};

/// A distribution is evaluated at this many points on each side of its median.
const POINTS_PER_SIDE: i32 = 200;
/// The outermost points are this many standard deviations from the median.
const MAX_DEVIATIONS: f64 = 5.0;
/// Records don't have the standard deviation of lengths. The longest completion of a step is
/// taken to be this many deviations above the mean.
const DEVIATIONS_TO_LONGEST: f64 = 1.5;
/// See [`Lengths::longest_in_pipeline`]. This factor is fitted to the simulation.
const PIPELINE_DEVIATIONS: f64 = 0.45;

/// Completion lengths whose logarithm is normally distributed, truncated at the token limit.
#[derive(Clone, Copy, Debug)]
pub struct LogNormal {
    pub median: f64,
    /// The standard deviation of the logarithm.
    pub sigma: f64,
    pub limit: f64,
}

struct Point {
    length: f64,
    probability: f64,
}

impl LogNormal {
    /// Returns the fraction of completions that reach the limit.
    pub fn truncated_share(&self) -> f64 {
        let points = self.longest_of(1.0).into_iter();
        let truncated = points.filter(|point| point.length >= self.limit);
        truncated.fold(0.0, |share, point| share + point.probability)
    }

    /// Returns the distribution of the longest of `count` completions.
    fn longest_of(&self, count: f64) -> Vec<Point> {
        let mut points = Vec::new();
        for at in -POINTS_PER_SIDE..=POINTS_PER_SIDE {
            let z = MAX_DEVIATIONS * f64::from(at) / f64::from(POINTS_PER_SIDE);
            let length = self.median * (self.sigma * z).exp();
            points.push(Point {
                length: length.min(self.limit).max(1.0),
                probability: (-z * z / 2.0).exp(),
            });
        }

        // The longest is at most x if all completions are.
        let total: f64 = points.iter().map(|point| point.probability).sum();
        let mut cumulative: f64 = 0.0;
        for point in &mut points {
            let before = cumulative.powf(count);
            cumulative += point.probability / total;
            point.probability = cumulative.powf(count) - before;
        }
        points
    }
}

fn mean(points: &[Point]) -> f64 {
    let parts = points.iter().map(|point| point.probability * point.length);
    parts.sum()
}

fn deviation(points: &[Point]) -> f64 {
    let mean = mean(points);
    let square = |point: &Point| point.probability * (point.length - mean).powi(2);
    points.iter().map(square).sum::<f64>().sqrt()
}

/// All lengths are in tokens.
#[derive(Clone, Copy, Debug)]
pub struct Lengths {
    pub prompt: f64,
    /// The mean and the standard deviation over completions.
    pub mean: f64,
    pub deviation: f64,
    /// The mean and the standard deviation, over steps, of a step's longest completion.
    pub longest: f64,
    pub longest_deviation: f64,
}

impl Lengths {
    /// Describes steps with this many independent `completions`.
    pub fn from_distribution(distribution: LogNormal, prompt: f64, completions: f64) -> Self {
        let one = distribution.longest_of(1.0);
        let longest = distribution.longest_of(completions);
        Self {
            prompt,
            mean: mean(&one),
            deviation: deviation(&one),
            longest: mean(&longest),
            longest_deviation: deviation(&longest),
        }
    }

    pub(super) fn from_records(steps: &[&StepRecord], prompt: f64) -> Self {
        let mut means = Vec::new();
        let mut longest = Vec::new();
        let probability = 1.0 / steps.len() as f64;
        for step in steps {
            let length = step.amount(Metric::CompletionTokensMean).max(1.0);
            means.push(Point {
                length,
                probability,
            });
            longest.push(Point {
                length: length.max(step.get(Metric::CompletionTokensMax).unwrap_or(length)),
                probability,
            });
        }
        Self {
            prompt,
            mean: mean(&means),
            deviation: (mean(&longest) - mean(&means)) / DEVIATIONS_TO_LONGEST,
            longest: mean(&longest),
            longest_deviation: deviation(&longest),
        }
    }

    /// Returns how many tokens of its own completion precede a sampled token, on average. Long
    /// completions weigh more, because they have more tokens.
    pub fn mean_position(&self) -> f64 {
        (self.mean + self.deviation.powi(2) / self.mean) / 2.0
    }

    /// Returns the length that sets the pace of a pipeline. Steps are trained in order, so one with
    /// an unusually long completion also holds up the finished steps behind it.
    pub(super) fn longest_in_pipeline(&self, staleness: u64) -> f64 {
        // The effect grows like the maximum over the steps in flight.
        let steps = staleness as f64 + 1.0;
        self.longest + self.longest_deviation * PIPELINE_DEVIATIONS * steps.ln()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_moments_match_their_closed_forms() {
        let unlimited = LogNormal {
            median: 1000.0,
            sigma: 0.5,
            limit: f64::INFINITY,
        };
        let lengths = Lengths::from_distribution(unlimited, 0.0, 2.0);
        let is_close = |value: f64, expected: f64| (value / expected - 1.0).abs() < 1e-3;
        // The k-th moment is median^k exp(k² sigma² / 2).
        let mean = 1000.0 * 0.125_f64.exp();
        assert!(is_close(lengths.mean, mean));
        let mean_square = 1e6 * 0.5_f64.exp();
        assert!(is_close(lengths.mean_position(), mean_square / mean / 2.0));
        // The longer of two has the mean 2 mean Phi(sigma / sqrt(2)).
        assert!(is_close(lengths.longest, 2.0 * mean * 0.638_16));

        let limited = LogNormal {
            limit: 1000.0,
            ..unlimited
        };
        assert!((limited.truncated_share() - 0.5).abs() < 0.01);
        let lengths = Lengths::from_distribution(limited, 0.0, 32.0);
        assert!(is_close(lengths.longest, 1000.0) && lengths.longest_deviation < 1.0);
    }
}
