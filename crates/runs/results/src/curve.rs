//! Condenses the steps of a run, however many, into a bounded number of points.

use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::CurvePoint;

const MAX_POINTS: usize = 256;

/// Every point but the last covers the same number of steps, which doubles when the points run out.
#[derive(Clone, Debug, Default)]
pub struct Curve {
    buckets: Vec<Bucket>,
    doublings: u32,
}

impl Curve {
    pub fn from_steps(steps: &[StepRecord]) -> Self {
        let mut curve = Self::default();
        steps.iter().for_each(|record| curve.add(record));
        curve
    }

    /// Steps must be added in order.
    pub fn add(&mut self, record: &StepRecord) {
        self.add_bucket(Bucket::from_step(record));
        if self.buckets.len() > MAX_POINTS {
            self.doublings += 1;
            for bucket in std::mem::take(&mut self.buckets) {
                self.add_bucket(bucket);
            }
        }
    }

    fn add_bucket(&mut self, bucket: Bucket) {
        let index = |bucket: &Bucket| bucket.step.saturating_sub(1) >> self.doublings;
        match self.buckets.last_mut() {
            Some(last) if index(last) == index(&bucket) => last.merge(&bucket),
            _ => self.buckets.push(bucket),
        }
    }

    /// Forgets the steps after `step`, and those that share a point with them.
    pub fn roll_back(&mut self, step: u64) {
        self.buckets.retain(|bucket| bucket.step <= step);
    }

    /// Returns the points of this curve, continued by `later_steps`.
    pub fn points_with(&self, later_steps: &[StepRecord]) -> Vec<CurvePoint> {
        let mut whole = self.clone();
        later_steps.iter().for_each(|record| whole.add(record));
        whole.buckets.iter().map(Bucket::to_point).collect()
    }
}

#[derive(Clone, Debug)]
struct Bucket {
    /// The last of its steps.
    step: u64,
    reward_mean: Mean,
    accuracy: Mean,
    sft_loss: Mean,
    held_out_loss: Mean,
    teacher_kl: Mean,
    precedes_change: bool,
}

impl Bucket {
    fn from_step(record: &StepRecord) -> Self {
        let measured = |metric| Mean::new(record.get(metric));
        // The loss of RL is near 0 by construction, and says nothing about progress.
        let sft_loss = if record.has_completions() {
            Mean::new(None)
        } else {
            measured(Metric::Loss)
        };
        Self {
            step: record.step,
            reward_mean: measured(Metric::RewardMean),
            accuracy: measured(Metric::Accuracy),
            sft_loss,
            held_out_loss: measured(Metric::HeldOutLoss),
            teacher_kl: measured(Metric::TeacherKl),
            precedes_change: record.precedes_change,
        }
    }

    fn merge(&mut self, later: &Self) {
        self.step = later.step;
        self.reward_mean.merge(later.reward_mean);
        self.accuracy.merge(later.accuracy);
        self.sft_loss.merge(later.sft_loss);
        self.held_out_loss.merge(later.held_out_loss);
        self.teacher_kl.merge(later.teacher_kl);
        self.precedes_change |= later.precedes_change;
    }

    fn to_point(&self) -> CurvePoint {
        CurvePoint {
            step: self.step,
            reward_mean: self.reward_mean.get(),
            accuracy: self.accuracy.get(),
            sft_loss: self.sft_loss.get(),
            held_out_loss: self.held_out_loss.get(),
            teacher_kl: self.teacher_kl.get(),
            precedes_change: self.precedes_change,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Mean {
    sum: f64,
    count: u64,
}

impl Mean {
    fn new(value: Option<f64>) -> Self {
        Self {
            sum: value.unwrap_or(0.0),
            count: value.is_some().into(),
        }
    }

    fn merge(&mut self, other: Self) {
        self.sum += other.sum;
        self.count += other.count;
    }

    fn get(self) -> Option<f64> {
        (self.count > 0).then(|| self.sum / self.count as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reward is the step's number, and only odd steps have an accuracy.
    fn steps(count: u64) -> Vec<StepRecord> {
        let record = |step: u64| {
            let mut record = StepRecord {
                step,
                precedes_change: step == 5,
                ..StepRecord::default()
            };
            record.metrics.set(Metric::RewardMean, step as f64);
            if step % 2 == 1 {
                record.metrics.set(Metric::Accuracy, 0.5);
            }
            record
        };
        (1..=count).map(record).collect()
    }

    #[test]
    fn a_long_run_is_averaged_wherever_it_was_resumed() {
        let steps = steps(1001);
        let points = Curve::default().points_with(&steps);
        assert_eq!(points.len(), 251);
        let second = CurvePoint {
            step: 8,
            reward_mean: Some(6.5),
            accuracy: Some(0.5),
            precedes_change: true,
            ..CurvePoint::default()
        };
        assert_eq!(points[1], second);
        assert_eq!(points[250].reward_mean, Some(1001.0));

        for resumed_at in [1, 256, 257, 703] {
            let (earlier, later) = steps.split_at(resumed_at);
            assert_eq!(Curve::from_steps(earlier).points_with(later), points);
        }
    }

    #[test]
    fn a_step_that_is_trained_again_counts_once() {
        let steps = steps(6);
        let mut curve = Curve::from_steps(&steps);
        curve.roll_back(3);
        let points = curve.points_with(&steps[3..5]);
        assert!(points.iter().map(|point| point.step).eq(1..=5));
        assert_eq!(points[3].accuracy, None);
    }
}
