//! The measured values of a step or an evaluation.

use std::fmt;

use crate::{Metric, Range};

/// A metric that was never set is absent.
#[derive(Clone, PartialEq)]
pub struct Metrics([Option<f64>; Metric::ALL.len()]);

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum InvalidMetric {
    #[error("the metric {name} is {value}, but must be {range}")]
    OutOfRange {
        name: &'static str,
        value: f64,
        range: Range,
    },
    #[error("{0:.60} is not a metric of the learner")]
    NotOfLearner(String),
}

impl Metrics {
    pub fn get(&self, metric: Metric) -> Option<f64> {
        self.0[metric as usize]
    }

    /// Sets a metric. `None` makes it absent.
    pub fn set(&mut self, metric: Metric, value: impl Into<Option<f64>>) {
        self.0[metric as usize] = value.into();
    }

    /// Adds to a total, which starts at 0.
    pub fn add(&mut self, metric: Metric, amount: f64) {
        *self.0[metric as usize].get_or_insert(0.0) += amount;
    }

    /// Makes a metric absent, and returns the value that it had.
    pub fn remove(&mut self, metric: Metric) -> Option<f64> {
        self.0[metric as usize].take()
    }

    /// Returns the measured metrics in the order of their declarations.
    pub fn iter(&self) -> impl Iterator<Item = (Metric, f64)> + '_ {
        let all = Metric::ALL.into_iter();
        all.filter_map(|metric| Some((metric, self.get(metric)?)))
    }

    /// Fails if a value is outside its metric's range.
    pub fn check(&self) -> Result<(), InvalidMetric> {
        for (metric, value) in self.iter() {
            let range = metric.declaration().range;
            if !range.contains(value) {
                let name = metric.name();
                return Err(InvalidMetric::OutOfRange { name, value, range });
            }
        }
        Ok(())
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self([None; Metric::ALL.len()])
    }
}

impl Extend<(Metric, f64)> for Metrics {
    fn extend<I: IntoIterator<Item = (Metric, f64)>>(&mut self, values: I) {
        for (metric, value) in values {
            self.set(metric, value);
        }
    }
}

impl<const N: usize> From<[(Metric, f64); N]> for Metrics {
    fn from(values: [(Metric, f64); N]) -> Self {
        let mut metrics = Self::default();
        metrics.extend(values);
        metrics
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_map().entries(self.iter()).finish()
    }
}
