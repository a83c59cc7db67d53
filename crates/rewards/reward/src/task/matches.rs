//! F1 scores over predicted and expected items, such as labels, fields or entities.

use std::collections::BTreeMap;

use crate::task::Metric;

/// An item's class, such as a field's name or an entity's type, and its value.
pub(crate) type Item = (String, String);

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    matched: usize,
    predicted: usize,
    expected: usize,
}

impl Counts {
    /// Predicting nothing is perfect if nothing is expected.
    fn f1(self) -> f64 {
        match self.predicted + self.expected {
            0 => 1.0,
            total => 2.0 * self.matched as f64 / total as f64,
        }
    }
}

/// The counts of each class, summed over outputs.
#[derive(Debug, Default)]
pub(crate) struct Matches(BTreeMap<String, Counts>);

impl Matches {
    /// Compares pairs of predicted and expected items. Order doesn't count, but repetition does.
    pub(crate) fn new(outputs: impl IntoIterator<Item = (Vec<Item>, Vec<Item>)>) -> Self {
        let mut classes = BTreeMap::<String, Counts>::new();
        for (predicted, mut expected) in outputs {
            for (class, _) in &expected {
                classes.entry(class.clone()).or_default().expected += 1;
            }
            for item in predicted {
                let found = expected.iter().position(|other| *other == item);
                let counts = classes.entry(item.0).or_default();
                counts.predicted += 1;
                if let Some(at) = found {
                    expected.swap_remove(at);
                    counts.matched += 1;
                }
            }
        }
        Self(classes)
    }

    pub(crate) fn micro_f1(&self) -> f64 {
        let mut total = Counts::default();
        for counts in self.0.values() {
            total.matched += counts.matched;
            total.predicted += counts.predicted;
            total.expected += counts.expected;
        }
        total.f1()
    }

    /// Averages over the classes that occur in the references. A class that the model made up
    /// lowers only the micro average.
    pub(crate) fn macro_f1(&self) -> f64 {
        let scores: Vec<f64> = self.per_class().map(|metric| metric.value).collect();
        match scores.len() {
            0 => self.micro_f1(),
            count => scores.iter().sum::<f64>() / count as f64,
        }
    }

    pub(crate) fn per_class(&self) -> impl Iterator<Item = Metric> {
        let classes = self.0.iter().filter(|(_, counts)| counts.expected > 0);
        classes.map(|(class, counts)| Metric::new(format!("f1/{class}"), counts.f1()))
    }
}
