//! Statistics of a policy's completions: pass@1, pass@k, and confidence intervals.
//!
//! All functions are pure and deterministic. The sampling unit is the example, because several
//! completions of one example are not independent evidence of performance on other examples.
//! Unscored completions count as incorrect here, and reports also list them separately.

use serde::Serialize;
use tina_kernels::random::bootstrap_means;
use tina_proto::v1;

const RESAMPLES: usize = 10_000;
/// The seed of every bootstrap, so that the same results always give the same report.
const SEED: u64 = 0x7469_6e61;
/// The 0.975 quantile of the standard normal distribution, for a 95 % confidence interval.
pub const Z: f64 = 1.959_963_984_540_054;

/// The completion counts of one example.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub samples: u32,
    /// The number of correct completions.
    pub correct: u32,
}

impl Tally {
    /// Counts completions from their correctness flags.
    pub fn from_outcomes(are_correct: impl Iterator<Item = bool>) -> Self {
        are_correct.fold(Self::default(), |tally, is_correct| Self {
            samples: tally.samples + 1,
            correct: tally.correct + u32::from(is_correct),
        })
    }

    /// Returns the fraction of correct completions, or 0 if there are no completions.
    pub fn accuracy(self) -> f64 {
        f64::from(self.correct) / f64::from(self.samples.max(1))
    }
}

/// A mean over examples with its 95 % confidence interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Estimate {
    #[serde(rename = "value")]
    pub mean: f64,
    pub low: f64,
    pub high: f64,
}

/// Computes pass@1, the fraction of correct completions averaged over examples.
///
/// The confidence interval covers both the percentile bootstrap interval over examples and the
/// Wilson interval with an effective sample size. The bootstrap alone has zero width if all
/// examples have the same result (a single example, all correct or all incorrect), and is too
/// narrow near that case. The Wilson interval doesn't degenerate, and keeps the lower bound from
/// falling as accuracy rises. With many varied examples, the two nearly agree.
///
/// Without examples, the mean is 0 and the interval is 0 to 1.
pub fn pass_at_1(examples: &[Tally]) -> Estimate {
    let shares: Vec<f64> = examples.iter().map(|tally| tally.accuracy()).collect();
    estimate(&shares, min_samples(examples))
}

/// Computes pass@k, the probability that at least one of k completions is correct, averaged over
/// examples. The interval is computed as in [`pass_at_1`]. Returns `None` if k is 0 or an example
/// has fewer than k completions.
pub fn pass_at_k(examples: &[Tally], k: u32) -> Option<Estimate> {
    let fewest = min_samples(examples);
    if k == 0 || k > fewest {
        return None;
    }
    let chances: Vec<f64> = examples
        .iter()
        .map(|tally| unbiased_pass_at_k(*tally, k))
        .collect();
    Some(estimate(&chances, fewest / k))
}

/// Computes [`pass_at_k`] for k = 1, 2, 4, … up to the smallest number of completions of any
/// example.
pub fn pass_at_powers(examples: &[Tally]) -> Vec<v1::PassAtK> {
    let pass = |k| {
        let Estimate { mean, low, high } = pass_at_k(examples, k)?;
        let value = mean;
        Some(v1::PassAtK {
            k,
            value,
            low,
            high,
        })
    };
    powers(min_samples(examples)).filter_map(pass).collect()
}

/// Returns the mean, or 0 if there are no values.
pub fn mean(values: impl Iterator<Item = f64>) -> f64 {
    mean_if_any(values).unwrap_or(0.0)
}

pub fn mean_if_any(values: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = values.fold((0.0, 0u64), |(sum, count), value| (sum + value, count + 1));
    (count > 0).then(|| sum / count as f64)
}

/// Averages per-example rewards, with a percentile bootstrap interval over examples.
pub fn mean_reward(rewards: &[f64]) -> Estimate {
    let (low, high) = bootstrap(rewards);
    let mean = rewards.iter().sum::<f64>() / rewards.len().max(1) as f64;
    Estimate { mean, low, high }
}

/// Averages per-example probabilities, with an interval as in [`pass_at_1`].
pub fn mean_share(shares: &[f64]) -> Estimate {
    estimate(shares, 1)
}

/// Returns the values of k for which pass@k is reported: 1, 2, 4, … up to `samples`.
pub fn powers(samples: u32) -> impl Iterator<Item = u32> {
    std::iter::successors(Some(1u32), |k| k.checked_mul(2)).take_while(move |k| *k <= samples)
}

/// Estimates the paired difference in pass@1 between `new` and `old` on the same examples, with a
/// percentile bootstrap interval over examples.
///
/// That interval has zero width if no example differs, so it is widened to cover the interval of
/// Agresti and Min ("Simple improved confidence intervals for comparing matched proportions",
/// Statistics in Medicine 24, 2005). Their method adds half an observation to each of the four
/// outcomes of a pair, which here is the weight of half a completion.
///
/// Returns `None` if there are no examples or the two sides have different lengths.
pub fn difference(new: &[Tally], old: &[Tally]) -> Option<Estimate> {
    if new.len() != old.len() || new.is_empty() {
        return None;
    }
    let pairs = new.iter().zip(old);
    let values: Vec<f64> = pairs.map(|(a, b)| a.accuracy() - b.accuracy()).collect();
    let half = 0.5 / f64::from(min_samples(new).min(min_samples(old)).max(1));
    let Estimate { mean, low, high } = mean_difference(&values, half);
    Some(Estimate {
        mean,
        low: low.max(-1.0),
        high: high.min(1.0),
    })
}

/// Works like [`difference`], for per-example rewards of any scale. The largest difference of an example
/// takes the place of that between a correct and an incorrect answer. Differences up to
/// `rounding_error` count as none.
pub fn reward_difference(new: &[f64], old: &[f64], rounding_error: f64) -> Option<Estimate> {
    if new.len() != old.len() || new.is_empty() {
        return None;
    }
    let rounded = |value: f64| {
        if value.abs() <= rounding_error {
            0.0
        } else {
            value
        }
    };
    let values: Vec<f64> = new.iter().zip(old).map(|(a, b)| rounded(a - b)).collect();
    let unit = values.iter().map(|value| value.abs()).fold(0.0, f64::max);

    let relative = |value: &f64| if unit > 0.0 { value / unit } else { 0.0 };
    let estimate = mean_difference(&values.iter().map(relative).collect::<Vec<_>>(), 0.5);
    Some(Estimate {
        mean: rounded(unit * estimate.mean),
        low: rounded(unit * estimate.low),
        high: rounded(unit * estimate.high),
    })
}

/// Averages differences between -1 and 1. `half` is the weight of each added observation.
fn mean_difference(values: &[f64], half: f64) -> Estimate {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let (low, high) = bootstrap(values);

    let padded = count + 4.0 * half;
    let center = mean * count / padded;
    let squares = values.iter().map(|x| x * x).sum::<f64>() + 2.0 * half;
    let reach = Z * ((squares / padded - center * center).max(0.0) / padded).sqrt();
    Estimate {
        mean,
        low: low.min(center - reach),
        high: high.max(center + reach),
    }
}

/// Returns the smallest number of completions of any example.
fn min_samples(examples: &[Tally]) -> u32 {
    let samples = examples.iter().map(|tally| tally.samples);
    samples.min().unwrap_or(0)
}

/// Computes the unbiased pass@k estimator `1 - C(n - c, k) / C(n, k)` for an example with c correct
/// completions out of n (Chen et al., "Evaluating Large Language Models Trained on Code", arXiv
/// 2107.03374, equation 1). It uses their product over i of `1 - k / i`, in log space to keep small
/// probabilities precise.
fn unbiased_pass_at_k(Tally { samples, correct }: Tally, k: u32) -> f64 {
    let wrong = samples.saturating_sub(correct);
    if wrong < k {
        return 1.0;
    }
    let none: f64 = (wrong + 1..=samples)
        .map(|i| (-f64::from(k) / f64::from(i)).ln_1p())
        .sum();
    -none.exp_m1()
}

/// Averages per-example values between 0 and 1. `draws` is the number of independent completions
/// (or sets of k completions) that each value is based on.
fn estimate(values: &[f64], draws: u32) -> Estimate {
    if values.is_empty() {
        return Estimate {
            mean: 0.0,
            low: 0.0,
            high: 1.0,
        };
    }
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    let (low, high) = bootstrap(values);
    let (floor, ceiling) = wilson(mean, effective_sample_size(values, mean, draws));
    Estimate {
        mean,
        low: low.min(floor),
        high: high.max(ceiling),
    }
}

/// Returns the effective sample size: the n for which `p (1 - p) / n` equals the variance of the
/// mean (Korn and Graubard, "Confidence intervals for proportions with small expected number of
/// positive counts estimated from survey data", Survey Methodology 24, 1998). It is clamped between
/// the number of examples and the number of completions.
fn effective_sample_size(values: &[f64], mean: f64, draws: u32) -> f64 {
    let count = values.len() as f64;
    let spread = values.iter().map(|x| (x - mean).powi(2)).sum::<f64>() / (count - 1.0);
    let verdict = mean * (1.0 - mean);
    // The variance between examples can't be estimated from one example, or if all completions are
    // correct or all are incorrect.
    if values.len() < 2 || verdict <= 0.0 {
        return count;
    }
    let most = count * f64::from(draws.max(1));
    (count * verdict / spread).clamp(count, most)
}

/// Computes the 95 % Wilson score interval for a proportion `p` of `n` trials ("Probable inference,
/// the law of succession, and statistical inference", JASA 22, 1927).
fn wilson(p: f64, n: f64) -> (f64, f64) {
    let z2 = Z * Z / n;
    let center = (p + z2 / 2.0) / (1.0 + z2);
    let reach = Z * (p * (1.0 - p) / n + z2 / (4.0 * n)).sqrt() / (1.0 + z2);
    let low = if p <= 0.0 { 0.0 } else { center - reach };
    let high = if p >= 1.0 { 1.0 } else { center + reach };
    (low.max(0.0), high.min(1.0))
}

/// Returns the 2.5th and 97.5th percentiles of the mean over [`RESAMPLES`] resamples with
/// replacement (Efron's percentile bootstrap).
fn bootstrap(values: &[f64]) -> (f64, f64) {
    let flat = values
        .array_windows()
        .all(|[before, after]| before == after);
    if flat && let Some(&value) = values.first() {
        return (value, value);
    }
    let means = bootstrap_means(values, RESAMPLES, SEED);
    let tail = RESAMPLES / 40;
    (means[tail], means[RESAMPLES - 1 - tail])
}

/// What a paired comparison of two policies shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Better,
    Worse,
    NotSignificant,
    /// One of the two adapters has no scored completion.
    Unscored,
}

impl Verdict {
    pub fn from_difference(difference: Estimate) -> Self {
        if difference.low > 0.0 {
            Self::Better
        } else if difference.high < 0.0 {
            Self::Worse
        } else {
            Self::NotSignificant
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tallies(correct: &[u32], samples: u32) -> Vec<Tally> {
        let tally = |&correct: &u32| Tally { samples, correct };
        correct.iter().map(tally).collect()
    }

    fn close(a: f64, b: f64) {
        assert!((a - b).abs() < 1e-12, "{a} is not {b}");
    }

    #[test]
    fn pass_at_1_is_the_mean_of_the_problems_shares() {
        let examples =
            [(4, 4), (4, 1), (2, 0)].map(|(samples, correct)| Tally { samples, correct });
        let estimate = pass_at_1(&examples);
        close(estimate.mean, 1.25 / 3.0);
        assert!(0.0 <= estimate.low && estimate.low < estimate.mean);
        assert!(estimate.mean < estimate.high && estimate.high <= 1.0);
        assert_eq!(estimate, pass_at_1(&examples));
        assert_eq!(
            pass_at_k(&examples, 2).unwrap().mean,
            (1.0 + 0.5 + 0.0) / 3.0
        );
        assert_eq!(pass_at_k(&examples, 3), None);
    }

    /// Computes the binomial coefficient C(n, k) exactly.
    fn binomial(n: u128, k: u128) -> u128 {
        (0..k).fold(1, |product, i| product * (n - i) / (i + 1))
    }

    #[test]
    fn pass_at_k_is_the_ratio_of_binomials_and_keeps_the_digits_of_small_chances() {
        for samples in 1..=24u32 {
            for correct in 0..=samples {
                for k in 1..=samples {
                    let all = binomial(samples.into(), k.into());
                    let none = match samples - correct {
                        wrong if wrong < k => 0,
                        wrong => binomial(wrong.into(), k.into()),
                    };
                    let exact = (all - none) as f64 / all as f64;
                    let found = unbiased_pass_at_k(Tally { samples, correct }, k);
                    assert!(
                        (found - exact).abs() <= 1e-13 * exact,
                        "{samples} {correct} {k}"
                    );
                }
            }
        }
        // With one correct completion in a million, pass@k must be k in a million to full
        // precision.
        let rare = Tally {
            samples: 1_000_000,
            correct: 1,
        };
        assert!((unbiased_pass_at_k(rare, 1) / 1e-6 - 1.0).abs() < 1e-15);
        let one = Tally {
            samples: 7,
            correct: 3,
        };
        close(unbiased_pass_at_k(one, 1), one.accuracy());
    }

    #[test]
    fn identical_pass_rates_give_the_wilson_interval() {
        // If all n are correct, the interval has the closed form n / (n + z²) to 1.
        let z2 = Z * Z;
        for n in [1usize, 30, 500] {
            let right = pass_at_1(&tallies(&vec![1; n], 1));
            close(right.low, n as f64 / (n as f64 + z2));
            assert_eq!((right.mean, right.high), (1.0, 1.0));
            // Sampling more completions of the same examples must not narrow the interval, because
            // they say nothing about other examples.
            let wrong = pass_at_1(&tallies(&vec![0; n], 64));
            close(wrong.high, z2 / (n as f64 + z2));
            assert_eq!((wrong.mean, wrong.low), (0.0, 0.0));
        }
        // If every example has a pass rate of one half, each completion counts as independent
        // evidence.
        let half = pass_at_1(&tallies(&[8; 25], 16));
        close(half.high - half.low, 2.0 * Z * (0.25 / (400.0 + z2)).sqrt());
        let nothing = pass_at_1(&[]);
        assert_eq!((nothing.mean, nothing.low, nothing.high), (0.0, 0.0, 1.0));
        let one = pass_at_1(&tallies(&[1], 2));
        close(one.high - one.low, 2.0 * Z * (0.25 / (1.0 + z2)).sqrt());
    }

    #[test]
    fn many_problems_have_the_normal_interval() {
        // With 300 of 1,000 examples correct, the interval is about p ± z sqrt(p (1 - p) / n).
        let correct: Vec<u32> = (0..1000).map(|i| u32::from(i % 10 < 3)).collect();
        let estimate = pass_at_1(&tallies(&correct, 1));
        let reach = Z * (0.21f64 / 1000.0).sqrt();
        assert!((estimate.low - (0.3 - reach)).abs() < 2e-3, "{estimate:?}");
        assert!((estimate.high - (0.3 + reach)).abs() < 2e-3, "{estimate:?}");
        // If examples are always or never solved, sampling each ten times adds no evidence.
        let ten = tallies(&correct.iter().map(|c| 10 * c).collect::<Vec<_>>(), 10);
        assert_eq!(pass_at_1(&ten), estimate);
    }

    #[test]
    fn the_lower_bound_rises_with_accuracy() {
        let lows: Vec<f64> = (0..=30)
            .map(|right| {
                let correct: Vec<u32> = (0..30).map(|i| u32::from(i < right)).collect();
                pass_at_1(&tallies(&correct, 1)).low
            })
            .collect();
        assert!(lows.is_sorted(), "{lows:?}");
        assert!(lows[28] < lows[29] && lows[29] < lows[30]);
    }

    #[test]
    fn a_difference_is_paired() {
        // Both policies solve the same examples, except for 10 of 200 that only the new one solves.
        let old: Vec<u32> = (0..200).map(|i| i % 2).collect();
        let new: Vec<u32> = (0..200)
            .map(|i| u32::from(i % 2 == 1 || i % 20 < 2))
            .collect();
        let (new, old) = (tallies(&new, 1), tallies(&old, 1));
        let gain = difference(&new, &old).unwrap();
        close(gain.mean, 0.05);
        assert!(gain.low > 0.01 && gain.high < 0.1, "{gain:?}");
        let loss = difference(&old, &new).unwrap();
        close(loss.mean, -0.05);
        // Without pairing, each interval would contain the other policy's mean.
        assert!(pass_at_1(&new).low < pass_at_1(&old).mean);

        let same = difference(&old, &old).unwrap();
        assert_eq!(same.mean, 0.0);
        close(same.high, Z * (1.0f64 / 202.0).sqrt() / 202f64.sqrt());
        close(same.low, -same.high);
        assert_eq!(difference(&old[..1], &old), None);
        assert_eq!(difference(&[], &[]), None);
    }

    #[test]
    fn a_difference_of_rewards_has_their_unit() {
        let (new, old) = ([1, 1, 1, 0, 1, 1, 0, 1], [0, 0, 1, 0, 0, 1, 0, 0]);
        let shares = difference(&tallies(&new, 1), &tallies(&old, 1)).unwrap();
        let [new, old] = [new, old].map(|all| all.map(|one| 20.0 * f64::from(one) - 50.0));
        let rewards = reward_difference(&new, &old, 0.0).unwrap();
        close(rewards.mean, 20.0 * shares.mean);
        close(rewards.low, 20.0 * shares.low);

        let rounding = reward_difference(&[0.1 + 0.2; 50], &[0.3; 50], 1e-12).unwrap();
        assert_eq!((rounding.low, rounding.high), (0.0, 0.0));
    }

    #[test]
    fn reported_k_are_powers_of_two() {
        assert_eq!(powers(1).collect::<Vec<_>>(), [1]);
        assert_eq!(powers(20).collect::<Vec<_>>(), [1, 2, 4, 8, 16]);
        assert_eq!(powers(0).count(), 0);
    }
}
