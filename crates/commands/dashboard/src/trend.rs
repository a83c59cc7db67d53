//! Classifies a training prompt by the results of its groups over a run.

use serde::Serialize;
use tina_results::statistics::{Tally, Z};

/// The smallest change in accuracy that counts as learning or forgetting.
const MIN_CHANGE: f64 = 0.5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Trend {
    NeverSolved,
    AlwaysSolved,
    Learned,
    Forgotten,
    SometimesSolved,
}

impl Trend {
    pub(crate) const ALL: [Self; 5] = [
        Self::NeverSolved,
        Self::AlwaysSolved,
        Self::Learned,
        Self::Forgotten,
        Self::SometimesSolved,
    ];

    /// `groups` are in the order of training. The latest clear change decides, if the last group still
    /// shows it. Comparing only the first and the last group would mostly find sampling noise.
    pub(crate) fn from_groups(groups: &[Tally]) -> Self {
        let mut before = total(groups);
        if before.correct == 0 {
            return Self::NeverSolved;
        }
        if before.correct == before.samples {
            return Self::AlwaysSolved;
        }

        let latest = groups[groups.len() - 1].accuracy();
        let mut after = Tally::default();
        for group in groups[1..].iter().rev() {
            after = total(&[after, *group]);
            before.samples -= group.samples;
            before.correct -= group.correct;
            if latest >= 0.5 && is_clearly_above(after, before) {
                return Self::Learned;
            }
            if latest <= 0.5 && is_clearly_above(before, after) {
                return Self::Forgotten;
            }
        }
        Self::SometimesSolved
    }
}

fn total(groups: &[Tally]) -> Tally {
    Tally {
        samples: groups.iter().map(|group| group.samples).sum(),
        correct: groups.iter().map(|group| group.correct).sum(),
    }
}

/// The difference must be large, and pass a two-proportion z-test.
fn is_clearly_above(high: Tally, low: Tally) -> bool {
    let pooled = total(&[high, low]).accuracy();
    let variance =
        pooled * (1.0 - pooled) * (1.0 / f64::from(high.samples) + 1.0 / f64::from(low.samples));
    high.accuracy() - low.accuracy() >= MIN_CHANGE.max(Z * variance.sqrt())
}
