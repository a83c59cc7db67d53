//! Notices when training has made the held-out results worse.

use tina_config::RunConfig;
use tina_proto::v1::EvalRecord;

use crate::{
    advice::{decline, notes::percent, rescue::Rescue},
    measure::Measure,
    statistics::Estimate,
    summary::best_step,
    unscored::is_unscored_eval,
};

/// Truncation is worth naming if it has risen by this fraction of the completions.
const MIN_TRUNCATION_RISE: f64 = 0.3;

/// Compares the latest evaluation with the one before training, the one before RL, and the best.
pub(crate) fn note(evals: &[EvalRecord], rescue: Option<Rescue<'_>>) -> Option<String> {
    let config = rescue.map(|rescue| rescue.config);
    let last = evals.last().filter(|eval| !is_unscored_eval(eval))?;
    let at = |step: u64| evals.iter().find(|eval| eval.step == step);
    let measure = Measure::from_evals(evals);
    let what = if measure.is_graded() {
        "The held-out reward"
    } else {
        "Accuracy"
    };
    let score = |eval: &EvalRecord| measure.estimate(eval);
    let now = score(last);
    let fell = |from: &EvalRecord, when: &str| {
        let [before, after] = measure.format([score(from).mean, now.mean]);
        format!(
            "{what} fell from {before} {when} to {after} after step {}{}.",
            last.step,
            truncation_rise(from, last).unwrap_or_default()
        )
    };
    let best = best_step(evals).and_then(at)?;
    let end_of_sft = config.and_then(RunConfig::end_of_sft);
    let remedy = rescue.map_or_else(String::new, |rescue| {
        format!(" {}", decline::explain(rescue, rescue.before_collapse()))
    });
    if let Some(first) = at(0)
        && is_clearly_below(measure, now, score(first))
    {
        let verdict = if measure.is_below(score(first).mean, score(best).mean) {
            "adapters/best is the better adapter"
        } else {
            "No evaluated adapter beats the policy that the run started from"
        };
        return Some(format!(
            "{} {verdict}.{remedy}",
            fell(first, "before training")
        ));
    }
    let after_sft = end_of_sft.and_then(at);
    let fall = match after_sft {
        Some(start) if is_clearly_below(measure, now, score(start)) => fell(start, "after SFT"),
        // The best of many evaluations is partly luck, so the intervals must not even overlap.
        _ if measure.is_below(now.high, score(best).low) => {
            fell(best, &format!("after step {}", best.step))
        }
        _ => return None,
    };
    Some(format!(
        "{fall} adapters/best is the better adapter.{remedy}"
    ))
}

fn truncation_rise(before: &EvalRecord, now: &EvalRecord) -> Option<String> {
    (now.truncated_share - before.truncated_share >= MIN_TRUNCATION_RISE).then(|| {
        format!(
            ", while truncation rose from {} to {}",
            percent(before.truncated_share),
            percent(now.truncated_share)
        )
    })
}

/// Both estimates are of the same examples, so each mean only has to be outside the other's interval.
fn is_clearly_below(measure: Measure, now: Estimate, before: Estimate) -> bool {
    measure.is_below(now.mean, before.low) && measure.is_below(now.high, before.mean)
}

#[cfg(test)]
mod tests {
    use tina_proto::v1::MeanReward;

    use super::*;

    /// Evaluations of steps 0, 1, …, whose intervals reach 0.1 to either side.
    fn evals(accuracies: &[f64]) -> Vec<EvalRecord> {
        let record = |(step, &accuracy)| EvalRecord {
            step,
            accuracy,
            accuracy_low: accuracy - 0.1,
            accuracy_high: accuracy + 0.1,
            ..Default::default()
        };
        (0..).zip(accuracies).map(record).collect()
    }

    #[test]
    fn a_fall_below_the_initial_policy_is_reported() {
        let text = note(&evals(&[0.25, 0.1]), None).unwrap();
        assert!(
            text.starts_with(
                "Accuracy fell from 25 % before training to 10 % after step 1. No evaluated adapter"
            ),
            "{text}"
        );
        let text = note(&evals(&[0.25, 0.5, 0.1]), None).unwrap();
        assert!(text.contains("adapters/best is the better"), "{text}");
    }

    #[test]
    fn noise_and_a_dip_that_is_over_are_not_reported() {
        assert_eq!(note(&evals(&[0.25, 0.2]), None), None);
        assert_eq!(note(&evals(&[0.25, 0.1, 0.5]), None), None);
        assert_eq!(note(&evals(&[0.25, 0.6, 0.45]), None), None);
        assert!(note(&evals(&[0.25, 0.6, 0.35]), None).is_some());
    }

    #[test]
    fn a_graded_reward_is_compared_instead_of_the_accuracy() {
        let mut graded = evals(&[0.0, 0.0]);
        for (eval, mean) in graded.iter_mut().zip([0.6, 0.3]) {
            let (low, high) = (mean - 0.1, mean + 0.1);
            eval.own_reward = Some(MeanReward { mean, low, high });
            eval.reward_range = Some(Measure::default().into_graded().range());
        }
        let text = note(&graded, None).unwrap();
        assert!(
            text.starts_with("The held-out reward fell from 0.600"),
            "{text}"
        );
    }
}
