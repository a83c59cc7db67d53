//! Computes metrics from values that are seen in parts: in micro-batches, iterations and ranks.

use serde::{Deserialize, Serialize};

use crate::Metric;

/// Means and maxima in the making. A mean keeps its sum and its count, so that parts of any size can
/// be merged. A metric without any value is absent from the results.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Reductions {
    means: Vec<Mean>,
    maxima: Vec<Maximum>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Mean {
    metric: Metric,
    sum: f64,
    count: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Maximum {
    metric: Metric,
    value: f64,
}

// The trainer calls these for every token, and is optimised in builds in which this crate isn't.
impl Reductions {
    /// Adds a value to a metric that is a mean.
    #[inline]
    pub fn mean(&mut self, metric: Metric, value: f64) {
        self.merge_mean(Mean {
            metric,
            sum: value,
            count: 1.0,
        });
    }

    /// Adds a value to a metric that is a maximum.
    #[inline]
    pub fn max(&mut self, metric: Metric, value: f64) {
        match self.maxima.iter_mut().find(|own| own.metric == metric) {
            Some(own) => own.value = own.value.max(value),
            None => self.maxima.push(Maximum { metric, value }),
        }
    }

    #[inline]
    fn merge_mean(&mut self, part: Mean) {
        match self.means.iter_mut().find(|own| own.metric == part.metric) {
            Some(own) => {
                own.sum += part.sum;
                own.count += part.count;
            }
            None => self.means.push(part),
        }
    }

    pub fn merge(&mut self, other: &Self) {
        for part in &other.means {
            self.merge_mean(*part);
        }
        for part in &other.maxima {
            self.max(part.metric, part.value);
        }
    }

    pub fn results(&self) -> impl Iterator<Item = (Metric, f64)> + '_ {
        let means = self.means.iter();
        let maxima = self.maxima.iter();
        means
            .map(|mean| (mean.metric, mean.sum / mean.count))
            .chain(maxima.map(|maximum| (maximum.metric, maximum.value)))
    }

    pub fn get(&self, metric: Metric) -> Option<f64> {
        let found = self.results().find(|(own, _)| *own == metric);
        found.map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_different_sizes_give_the_mean_and_the_maximum_of_all_values() {
        let mut all = Reductions::default();
        for values in [&[-1.0, -2.0, -3.0][..], &[], &[-10.0]] {
            let mut part = Reductions::default();
            for value in values {
                part.mean(Metric::Kl, *value);
                part.max(Metric::Loss, *value);
            }
            all.merge(&part);
        }
        assert_eq!(all.get(Metric::Kl), Some(-4.0));
        assert_eq!(all.get(Metric::Loss), Some(-1.0));
        assert_eq!(all.get(Metric::Entropy), None);
    }
}
