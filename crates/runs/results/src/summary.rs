//! Summarises the records of steps and evaluations: the accuracy, the best step, and early stopping.

use tina_config::RunConfig;
use tina_metrics::StepRecord;
use tina_proto::v1;

use crate::{measure::Measure, statistics::Estimate};

/// The number of recent steps included in a status report.
pub const TAIL: usize = 32;

/// The message for a run that ended by early stopping. See [`has_stopped_improving`].
pub const EARLY_STOPPING_MESSAGE: &str =
    "early stopping: the held-out results are perfect, or stopped improving (eval.patience)";

/// The accuracy of an evaluation, with its interval.
pub fn accuracy_of(record: &v1::EvalRecord) -> Estimate {
    Estimate {
        mean: record.accuracy,
        low: record.accuracy_low,
        high: record.accuracy_high,
    }
}

/// Returns an evaluation's mean reward with its interval, or `None` if the run's reward is binary.
pub fn reward_of(record: &v1::EvalRecord) -> Option<Estimate> {
    let v1::MeanReward { mean, low, high } = record.reward?;
    Some(Estimate { mean, low, high })
}

/// Returns the steps since a fork or an edited reward program last changed the settings.
pub fn since_last_change(steps: &[StepRecord]) -> &[StepRecord] {
    let mut stretches = steps.rsplit(|record| record.precedes_change);
    stretches.next().unwrap_or_default()
}

/// Returns the evaluations since their examples, sampling settings or reward last changed.
pub fn comparable(evals: &[v1::EvalRecord]) -> &[v1::EvalRecord] {
    &evals[evals.partition_point(|record| record.superseded)..]
}

/// Returns the trained step with the best evaluation. Ties go to the later step.
pub fn best_step(evals: &[v1::EvalRecord]) -> Option<u64> {
    let evals = comparable(evals);
    best_by(Measure::from_evals(evals), evals.iter())
}

/// Returns the trained step that leads by `measure`. Ties go to the later step.
pub fn best_by<'a>(
    measure: Measure,
    evals: impl Iterator<Item = &'a v1::EvalRecord>,
) -> Option<u64> {
    let leaders = measure.leaders(evals.filter(|record| record.step > 0));
    leaders.iter().map(|record| record.step).max()
}

/// Decides on early stopping: the held-out result is perfect, or the last `eval.patience` evaluations
/// were no better than an earlier one. A patience of 0 disables early stopping.
pub fn has_stopped_improving(evals: &[v1::EvalRecord], config: &RunConfig) -> bool {
    let patience = config.eval.patience as usize;
    let evals = comparable(evals);
    // If RL follows SFT, it gets its turn however SFT went, and is compared with its own start.
    let start = config.end_of_sft().unwrap_or(0);
    let counted = &evals[evals.partition_point(|record| record.step < start)..];
    let leaders = Measure::from_evals(evals).leaders(counted);
    let Some(first_best) = leaders.first() else {
        return false;
    };

    let later = counted.iter().filter(|one| one.step > first_best.step);
    patience > 0 && (later.count() >= patience || is_perfect(evals, config))
}

/// Whether the latest evaluation is known to have the highest possible result.
fn is_perfect(evals: &[v1::EvalRecord], config: &RunConfig) -> bool {
    // A perfect score on one of several rewards, such as a format, doesn't mean that the task is solved.
    let is_whole_task = config.reward.len() <= 1 || config.doubtful_eval_reward().is_none();
    if !is_whole_task
        || config.has_rival_rewards()
        || evals.last().is_none_or(|last| last.accuracy < 1.0)
    {
        return false;
    }
    let reward = config.eval_reward();
    let rule = reward.map(|reward| reward.kind.rule());
    if rule.is_some_and(|rule| rule.measures_accuracy()) {
        return true;
    }

    // A program's scale is unknown. As long as it has only returned 1, that may be its lowest value.
    let is_program = rule.is_none_or(|rule| rule.may_measure_accuracy());
    let measure = Measure::from_evals(evals);
    !measure.is_graded() && (!is_program || measure.floor() < 1.0)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_best_step_goes_by_the_reward_where_that_is_graded() {
        let record = |step, accuracy, mean| v1::EvalRecord {
            step,
            accuracy,
            own_reward: Some(v1::MeanReward {
                mean,
                ..Default::default()
            }),
            reward_range: Some(Measure::default().into_graded().range()),
            ..Default::default()
        };
        let graded = vec![
            record(1, 0.0, 0.2),
            record(2, 0.0, 0.6),
            record(3, 0.1, 0.4),
        ];
        assert_eq!(best_step(&graded), Some(2));
        let binary_outcomes = |record| v1::EvalRecord {
            reward_range: Some(Measure::default().range()),
            ..record
        };
        let evals: Vec<_> = graded.into_iter().map(binary_outcomes).collect();
        assert_eq!(best_step(&evals), Some(3));
    }

    /// Decides on early stopping after steps 0, 1, … with these accuracies.
    fn has_stopped_with(accuracies: &[f64], sets: &[&str]) -> bool {
        let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    reward = [{kind = 'numeric'}]";
        let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
        let config = RunConfig::parse(text, "t", Path::new("/"), &sets, |_, _| ()).unwrap();
        let record = |(step, &accuracy)| v1::EvalRecord {
            step: step as u64,
            accuracy,
            accuracy_low: accuracy - 0.1,
            reward_range: Some(v1::RewardRange {
                lowest: Some(accuracy.floor()),
                ..Default::default()
            }),
            ..Default::default()
        };
        let evals: Vec<_> = accuracies.iter().enumerate().map(record).collect();
        has_stopped_improving(&evals, &config)
    }

    #[test]
    fn a_plateau_in_sft_doesnt_end_a_run_before_rl() {
        let sets = ["eval.patience=2", "sft.steps=3"];
        assert!(!has_stopped_with(&[0.5, 0.1, 0.1], &sets));
        assert!(!has_stopped_with(&[0.5, 0.1, 0.1, 0.1, 0.2, 0.3], &sets));
        assert!(has_stopped_with(&[0.5, 0.1, 0.1, 0.1, 0.1, 0.1], &sets));
    }

    #[test]
    fn a_perfect_score_on_one_of_several_programs_doesnt_end_a_run() {
        let rewards = "reward=[{kind='caller', name='format'}, {kind='caller', name='correct'}]";
        assert!(!has_stopped_with(&[1.0], &["eval.patience=2", rewards]));
    }

    #[test]
    fn a_program_that_has_only_returned_1_isnt_known_to_be_perfect() {
        let sets = ["eval.patience=3", "reward=[{kind='python', path='r.py'}]"];
        assert!(!has_stopped_with(&[1.0], &sets));
        assert!(has_stopped_with(&[0.5, 1.0], &sets));
        assert!(has_stopped_with(&[1.0], &sets[..1]));
    }

    #[test]
    fn early_stopping_triggers_on_a_plateau_or_perfect_accuracy() {
        let has_stopped = |accuracies: &[f64], patience: u32| {
            has_stopped_with(accuracies, &[&format!("eval.patience={patience}")])
        };
        assert!(!has_stopped(&[], 1));
        assert!(!has_stopped(&[0.2, 0.5, 0.5, 0.6, 0.4], 2));
        assert!(has_stopped(&[0.2, 0.5, 0.5, 0.4], 2));
        assert!(!has_stopped(&[0.2, 0.5, 0.5, 0.4], 0));
        assert!(has_stopped(&[0.2, 1.0], 3));
        assert!(!has_stopped(&[0.2, 1.0], 0));
    }
}
