//! Chooses the source of each prompt in a weighted dataset mixture.

use std::cmp::Ordering;

/// Length of the repeating pattern of sources. Proportions are accurate to `1 / PERIOD`.
const PERIOD: usize = 10_000;

/// A repeating sequence that assigns a dataset source to each training prompt. Sources are
/// interleaved evenly, so that any run of consecutive prompts closely matches the mixture weights.
/// A prompt's source depends only on the prompt's position in the run.
#[derive(Clone, Debug)]
pub(crate) struct Mixture {
    /// For each position, the source index and the number of earlier occurrences of that source.
    pattern: Vec<(u32, u32)>,
    /// Number of occurrences of each source in the pattern.
    counts: Vec<u64>,
}

impl Mixture {
    /// Builds a pattern from positive weights. Every source occurs at least once.
    pub(crate) fn new(weights: &[f64]) -> Self {
        let counts = apportion(weights);
        let mut places: Vec<(u64, u32, u32)> = Vec::with_capacity(PERIOD);
        for (source, &count) in counts.iter().enumerate() {
            places.extend((0..count).map(|nth| (2 * nth + 1, source as u32, nth as u32)));
        }
        // Spread each source evenly over the pattern: occurrence `nth` of `count` goes to the
        // relative position `(2*nth+1)/(2*count)`. For example, two occurrences go to 1/4 and 3/4.
        places.sort_by(|a, b| {
            let at = |place: &(u64, u32, u32), other: u32| place.0 * counts[other as usize];
            at(a, b.1).cmp(&at(b, a.1)).then(a.1.cmp(&b.1))
        });
        Self {
            pattern: places
                .into_iter()
                .map(|(_, source, nth)| (source, nth))
                .collect(),
            counts,
        }
    }

    /// Returns the index of the source that supplies the run's prompt number `position`, and how
    /// many prompts that source has supplied before.
    pub(crate) fn draw(&self, position: u64) -> (usize, u64) {
        let period = self.pattern.len().max(1) as u64;
        let (source, nth) = self.pattern[(position % period) as usize];
        let source = source as usize;
        let before = (position / period).saturating_mul(self.counts[source]);
        (source, before.saturating_add(u64::from(nth)))
    }

    /// Returns how many of the prompts before `position` come from `source`.
    fn supplied(&self, source: usize, position: u64) -> i64 {
        let period = self.pattern.len() as u64;
        let whole_periods = position / period * self.counts.get(source).unwrap_or(&0);
        let rest = self.pattern[..(position % period) as usize].iter();
        let rest = rest.filter(|(own, _)| *own as usize == source).count();
        whole_periods as i64 + rest as i64
    }
}

/// The mixtures of a run whose forks have changed the weights. Each source continues with the example
/// that it had reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct MixtureHistory {
    stretches: Vec<Stretch>,
}

#[derive(Clone, Debug)]
struct Stretch {
    first_position: u64,
    mixture: Mixture,
    /// How many more prompts each source had supplied than it would have with this mixture alone.
    leads: Vec<i64>,
}

impl MixtureHistory {
    /// Makes `mixture` apply from `first_position` on. Positions must not decrease.
    pub(crate) fn push(&mut self, first_position: u64, mixture: Mixture) {
        let supplied_before = |source: usize| match self.stretches.last() {
            Some(last) => {
                last.mixture.supplied(source, first_position) + last.leads.get(source).unwrap_or(&0)
            }
            None => 0,
        };
        let leads = (0..mixture.counts.len())
            .map(|source| supplied_before(source) - mixture.supplied(source, first_position))
            .collect();
        self.stretches.push(Stretch {
            first_position,
            mixture,
            leads,
        });
    }

    /// Works like [`Mixture::draw`]. Returns `None` if the history is empty.
    pub(crate) fn draw(&self, position: u64) -> Option<(usize, u64)> {
        let mut stretches = self.stretches.iter();
        let stretch = stretches.rfind(|stretch| stretch.first_position <= position)?;
        let (source, nth) = stretch.mixture.draw(position);
        Some((source, nth.saturating_add_signed(stretch.leads[source])))
    }
}

/// Divides the [`PERIOD`] positions of the mixture pattern among the sources in proportion to their
/// weights, by the largest remainder method. Each source gets at least one position.
fn apportion(weights: &[f64]) -> Vec<u64> {
    let sum: f64 = weights.iter().sum();
    let share = |weight: &f64| weight / sum * PERIOD as f64;
    let exact: Vec<f64> = weights.iter().map(share).collect();
    let whole = |share: &f64| (share.floor() as u64).max(1);
    let mut counts: Vec<u64> = exact.iter().map(whole).collect();
    let mut by_remainder: Vec<usize> = (0..weights.len()).collect();
    by_remainder.sort_by(|&a, &b| {
        let order = exact[b].fract().partial_cmp(&exact[a].fract());
        order.unwrap_or(Ordering::Equal).then(a.cmp(&b))
    });
    let assigned: u64 = counts.iter().sum();
    let left = (PERIOD as u64).saturating_sub(assigned) as usize;
    for &source in by_remainder.iter().cycle().take(left) {
        counts[source] += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_kept_in_every_stretch() {
        let weights = [0.7, 0.2, 0.1];
        let mixture = Mixture::new(&weights);
        let mut drawn = [0u64; 3];
        for position in 0..25_000u64 {
            let (source, nth) = mixture.draw(position);
            assert_eq!(nth, drawn[source], "position {position}");
            drawn[source] += 1;
            for (count, weight) in drawn.iter().zip(weights) {
                let expected = weight * (position + 1) as f64;
                assert!(
                    (*count as f64 - expected).abs() <= 2.0,
                    "{position}: {drawn:?}"
                );
            }
        }
        assert_eq!(drawn, [17_500, 5_000, 2_500]);
    }

    #[test]
    fn other_weights_or_a_new_source_neither_skip_nor_repeat_an_example() {
        let mut history = MixtureHistory::default();
        history.push(0, Mixture::new(&[1.0]));
        history.push(17, Mixture::new(&[3.0, 1.0]));
        history.push(10_050, Mixture::new(&[1.0, 4.0]));
        let mut drawn = [0; 2];
        for position in 0..11_050 {
            let (source, nth) = history.draw(position).unwrap();
            assert_eq!(nth, drawn[source], "position {position}");
            drawn[source] += 1;
        }
        assert!(drawn[1].abs_diff(10_033 / 4 + 800) <= 2, "{drawn:?}");
    }

    #[test]
    fn odd_weights_are_kept_to_one_in_ten_thousand() {
        let counts = |weights: &[f64]| Mixture::new(weights).counts;
        assert_eq!(counts(&[1.0]), [10_000]);
        assert_eq!(counts(&[1.0, 1.0, 1.0]), [3_334, 3_333, 3_333]);
        assert_eq!(counts(&[5.0, 3.0]), [6_250, 3_750]);
        assert_eq!(counts(&[1e9, 1e-9]), [10_000, 1], "never none at all");
        let many = vec![1.0; 20_000];
        assert!(counts(&many).iter().all(|&count| count == 1));
    }
}
