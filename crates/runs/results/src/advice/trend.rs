//! Tells a change of a reward from the noise of changing prompts. The completions of a prompt are
//! correlated, so a group counts as one observation. No rule has a constant in the reward's unit.

use std::ops::Range;

use tina_config::RunConfig;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::RewardSpread;

use crate::measure::RELATIVE_ROUNDING_ERROR;

/// The numbers of steps that are averaged. The short windows find a collapse, and the long ones a slow decline.
const WINDOWS: [usize; 5] = [3, 6, 15, 40, 100];
/// A reward has fallen if it has lost this much of its distance to its lowest value.
const MIN_LOSS: f64 = 1.0 / 3.0;
/// A reward has stopped paying only after this many groups.
const MIN_UNPAID_GROUPS: f64 = 40.0;
/// This is enough for a single comparison whose steps weren't selected.
const USUAL_STANDARD_ERRORS: f64 = 2.0;
/// A rise is tested after every step, and with several windows, so it must be clearer.
const RISE_STANDARD_ERRORS: f64 = 3.0;

#[derive(Clone, Copy)]
struct Point {
    step: u64,
    /// The step whose adapter sampled the oldest tokens.
    policy: u64,
    mean: f64,
    spread: RewardSpread,
}

impl Point {
    fn new(step: &StepRecord, mean: f64, spread: RewardSpread) -> Self {
        let staleness = step.get(Metric::StalenessMax).unwrap_or(0.0) as u64;
        let policy = step.step.saturating_sub(1).saturating_sub(staleness);
        Self {
            step: step.step,
            policy,
            mean,
            spread,
        }
    }
}

/// Sums over groups. The values are distances to the curve's lowest reward.
#[derive(Clone, Copy, Default)]
struct Moments {
    groups: f64,
    sum: f64,
    squares: f64,
}

impl Moments {
    fn mean(self) -> f64 {
        self.sum / self.groups
    }

    fn variance(self) -> f64 {
        self.squares / self.groups - self.mean().powi(2)
    }
}

pub(super) struct Fall {
    /// The last step at the earlier level, and the step whose adapter sampled it.
    pub(super) step: u64,
    pub(super) policy: u64,
    pub(super) before: f64,
    pub(super) now: f64,
}

pub(super) struct Rise {
    /// `before` is the mean up to this step, and `now` is the mean from `first_late_step` on.
    pub(super) last_early_step: u64,
    pub(super) first_late_step: u64,
    pub(super) before: f64,
    pub(super) now: f64,
    /// The gain as a fraction of the distance from the lowest to the highest reward.
    pub(super) share_of_range: f64,
    /// The standard error of the difference of any fraction between the two parts is at most this.
    pub(super) max_standard_error: f64,
}

/// A reward over the steps in which it scored something.
pub(super) struct Curve {
    points: Vec<Point>,
    lowest: f64,
    /// The moments of each prefix of `points`.
    prefixes: Vec<Moments>,
}

impl Curve {
    pub(super) fn from_reward(steps: &[StepRecord], name: &str) -> Self {
        Self::new(steps.iter().filter_map(|step| {
            let reward = step.rewards.iter().find(|reward| reward.name == name)?;
            Some(Point::new(step, reward.mean, reward.spread?))
        }))
    }

    /// Returns the curve of the weighted sum, whose variance over completions bounds that over groups.
    pub(super) fn from_total(steps: &[StepRecord], config: &RunConfig) -> Self {
        Self::new(steps.iter().filter_map(|step| {
            let mean = step.get(Metric::RewardMean)?;
            let spread = RewardSpread {
                lowest: step.get(Metric::RewardMin)?.min(mean),
                highest: step.get(Metric::RewardMax).unwrap_or(mean),
                groups: config.algorithm.prompts_per_step,
                group_variance: step.get(Metric::RewardStd)?.powi(2),
            };
            Some(Point::new(step, mean, spread))
        }))
    }

    fn new(points: impl Iterator<Item = Point>) -> Self {
        let points: Vec<Point> = points.collect();
        let lowest = points
            .iter()
            .map(|point| point.spread.lowest)
            .fold(f64::INFINITY, f64::min);

        let mut total = Moments::default();
        let mut prefixes = vec![total];
        for point in &points {
            let groups = f64::from(point.spread.groups);
            let height = point.mean - lowest;
            total.groups += groups;
            total.sum += groups * height;
            total.squares += groups * (height.powi(2) + point.spread.group_variance);
            prefixes.push(total);
        }
        Self {
            points,
            lowest,
            prefixes,
        }
    }

    fn moments(&self, range: Range<usize>) -> Moments {
        let [start, end] = [range.start, range.end].map(|index| self.prefixes[index]);
        Moments {
            groups: end.groups - start.groups,
            sum: end.sum - start.sum,
            squares: end.squares - start.squares,
        }
    }

    pub(super) fn groups(&self) -> f64 {
        self.moments(0..self.points.len()).groups
    }

    pub(super) fn is_always_zero(&self) -> bool {
        self.lowest == 0.0 && self.points.iter().all(|point| point.spread.highest == 0.0)
    }

    /// Returns by how many standard errors the mean of `high` exceeds that of `low`.
    fn standard_errors(&self, high: Moments, low: Moments) -> f64 {
        let difference = high.mean() - low.mean();
        // The means of a constant reward differ by rounding, which is all of its variance too.
        if difference <= RELATIVE_ROUNDING_ERROR * self.lowest.abs() {
            return 0.0;
        }
        // A few groups may agree by chance, so the variance of the whole curve is the minimum.
        let all = self.moments(0..self.points.len());
        let variance = all.variance().max(high.variance()).max(low.variance());
        difference / (variance * (1.0 / high.groups + 1.0 / low.groups)).sqrt()
    }

    /// Returns the means up to `step` and after it, if they clearly differ.
    pub(super) fn shift_after(&self, step: u64) -> Option<[f64; 2]> {
        let split = self.points.partition_point(|point| point.step <= step);
        if split == 0 || split == self.points.len() {
            return None;
        }
        let before = self.moments(0..split);
        let after = self.moments(split..self.points.len());
        let distance = self
            .standard_errors(after, before)
            .max(self.standard_errors(before, after));
        (distance > USUAL_STANDARD_ERRORS)
            .then(|| [before, after].map(|part| self.lowest + part.mean()))
    }

    pub(super) fn has_risen_after(&self, step: u64) -> bool {
        self.shift_after(step)
            .is_some_and(|[before, after]| after > before)
    }

    /// Finds a rise from the first steps to the later half that noise can't explain.
    pub(super) fn rise(&self) -> Option<Rise> {
        let count = self.points.len();
        let half = count / 2;
        let now = self.moments(half..count);
        let is_clear = |window: &usize| {
            self.standard_errors(now, self.moments(0..*window)) > RISE_STANDARD_ERRORS
        };
        let mut windows = WINDOWS.into_iter().filter(|window| *window <= half);
        let window = windows.find(is_clear)?;

        let before = self.moments(0..window);
        let highest = self.points.iter().map(|point| point.spread.highest);
        let range = highest.fold(self.lowest, f64::max) - self.lowest;
        Some(Rise {
            last_early_step: self.points[window - 1].step,
            first_late_step: self.points[half].step,
            before: self.lowest + before.mean(),
            now: self.lowest + now.mean(),
            share_of_range: (now.mean() - before.mean()) / range,
            max_standard_error: 0.5 * (1.0 / before.groups + 1.0 / now.groups).sqrt(),
        })
    }

    /// Finds a fall that noise can't explain. The latest steps are compared with the best earlier
    /// ones, and again after every step, so the threshold grows with the number of steps.
    pub(super) fn fall(&self) -> Option<Fall> {
        self.fall_by(2.5 + 0.5 * (self.points.len() as f64).ln())
            .or_else(|| self.end_of_payments())
    }

    /// Finds that a reward has stopped paying. If it was rare before, its mean is too noisy to show that.
    fn end_of_payments(&self) -> Option<Fall> {
        let count = self.points.len();
        let has_paid = |point: &Point| point.spread.highest > self.lowest;
        let end = self.points.iter().rposition(has_paid)? + 1;
        let now = self.moments(end..count);
        if now.groups < MIN_UNPAID_GROUPS {
            return None;
        }

        // This is the probability that all paying steps come so early in a random order.
        let paying = self.points.iter().filter(|point| has_paid(point)).count();
        let chance: f64 = (0..paying)
            .map(|drawn| (end - drawn) as f64 / (count - drawn) as f64)
            .product();
        if chance >= (count as f64).powi(-2) {
            return None;
        }
        self.locate(0, now)
    }

    /// Finds where the reward probably fell, for a run that is known to have gone wrong.
    pub(super) fn likely_fall(&self) -> Option<Fall> {
        self.fall_by(USUAL_STANDARD_ERRORS)
    }

    fn fall_by(&self, standard_errors: f64) -> Option<Fall> {
        let count = self.points.len();
        let newest = self.moments(count.checked_sub(WINDOWS[0])?..count);
        for window in WINDOWS {
            let latest = count.checked_sub(window)?;
            let now = self.moments(latest..count);

            let mut clearest = None;
            let mut to_beat = standard_errors;
            for end in 1..=latest {
                let start = end.saturating_sub(window);
                let before = self.moments(start..end);
                // A long window still has a dip from which the newest steps have recovered.
                let is_large = now.mean().max(newest.mean()) < (1.0 - MIN_LOSS) * before.mean();
                if is_large && self.standard_errors(before, now) > to_beat {
                    to_beat = self.standard_errors(before, now);
                    clearest = Some(start);
                }
            }
            if let Some(start) = clearest {
                return self.locate(start, now);
            }
        }
        None
    }

    /// Splits the points from `start` on where their cumulative deviation from their mean peaks (CUSUM).
    fn locate(&self, start: usize, now: Moments) -> Option<Fall> {
        let count = self.points.len();
        let overall = self.moments(start..count).mean();
        let excess = |part: Moments| part.sum - overall * part.groups;
        let parts = (start + 1..count).map(|end| (end, self.moments(start..end)));
        let (end, level) =
            parts.max_by(|(_, one), (_, other)| excess(*one).total_cmp(&excess(*other)))?;

        // The split is in the middle of a gradual fall, so this goes back to where that began.
        let before = self.lowest + level.mean();
        let tolerance = 0.01 * level.mean();
        let last = self.points[start..end]
            .iter()
            .rfind(|point| point.mean >= before - tolerance)?;
        Some(Fall {
            step: last.step,
            policy: last.policy,
            before,
            now: self.lowest + now.mean(),
        })
    }
}
