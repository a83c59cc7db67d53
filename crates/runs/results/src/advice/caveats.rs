//! States what undermines the figure of an evaluation. Whatever reports such a figure as a result
//! also prints these sentences.

use tina_proto::v1::EvalRecord;

use crate::{
    advice::notes::percent,
    measure::Measure,
    summary::{best_step, comparable},
};

/// Smaller fractions of the completions move the accuracy by less than its usual interval.
const MIN_UNSCORED_SHARE: f64 = 0.05;
/// This is higher, because a truncated completion may have had its answer already.
const MIN_TRUNCATED_SHARE: f64 = 0.2;

/// Returns the caveats of the evaluations at `steps`, whose figures are shown together.
pub fn of_steps(evals: &[EvalRecord], steps: &[u64]) -> Vec<String> {
    let measure = Measure::for_run(evals);
    let mut caveats = Vec::new();
    for eval in comparable(evals)
        .iter()
        .filter(|eval| steps.contains(&eval.step))
    {
        caveats.extend(unscored(eval));
        caveats.extend(truncated(eval, measure));
    }
    caveats
}

pub(crate) fn unscored(eval: &EvalRecord) -> Option<String> {
    let completions = f64::from(eval.problems) * f64::from(eval.samples.max(1));
    let share = (f64::from(eval.not_judged) / completions.max(1.0)).min(1.0);
    let substitute = match eval.reward {
        None => "incorrect",
        Some(_) if eval.unscored_share > 0.0 => "the run's lowest held-out reward",
        Some(_) => "0",
    };
    (share >= MIN_UNSCORED_SHARE).then(|| {
        format!(
            "{} of the held-out completions {} could not be scored, and count as {substitute}.",
            percent(share),
            when(eval)
        )
    })
}

pub(crate) fn truncated(eval: &EvalRecord, measure: Measure) -> Option<String> {
    let mut at_stake = eval.truncated_share;
    if measure.has_accuracy() {
        at_stake = at_stake.min(1.0 - eval.accuracy);
    }
    (at_stake >= MIN_TRUNCATED_SHARE).then(|| {
        format!(
            "{} of the held-out completions {} were truncated, so a higher eval.max_tokens may \
             give another result.",
            percent(eval.truncated_share),
            when(eval)
        )
    })
}

/// Says that the best adapter's figure is optimistic, if it was the winner among several.
pub fn selection(evals: &[EvalRecord]) -> Option<String> {
    let best = best_step(evals)?;
    let candidates = comparable(evals)
        .iter()
        .filter(|eval| eval.step > 0)
        .count();
    (candidates > 1).then(|| {
        format!(
            "The best adapter (step {best}) was selected among {candidates} by its result on the \
             held-out examples, so that result is optimistic. Confirm it on a test set."
        )
    })
}

fn when(eval: &EvalRecord) -> String {
    match eval.step {
        0 => "before training".to_owned(),
        step => format!("after step {step}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn eval(step: u64, accuracy: f64) -> EvalRecord {
        EvalRecord {
            step,
            accuracy,
            accuracy_low: accuracy - 0.1,
            problems: 10,
            samples: 2,
            ..Default::default()
        }
    }

    #[test]
    fn unscored_completions_are_reported_for_the_evaluations_that_are_shown() {
        let mut evals = [eval(0, 0.5), eval(5, 0.5), eval(10, 1.0)];
        evals[0].not_judged = 10;
        evals[1].not_judged = 2;
        assert_eq!(
            of_steps(&evals, &[0, 10]),
            [
                "50 % of the held-out completions before training could not be scored, and count as \
              incorrect."
            ]
        );
        assert!(
            of_steps(&evals, &[5])[0].starts_with("10 % of the held-out completions after step 5")
        );
    }

    #[test]
    fn truncation_is_reported_only_if_it_can_explain_wrong_answers() {
        let with_truncation = |accuracy, truncated_share| {
            let eval = EvalRecord {
                truncated_share,
                ..eval(3, accuracy)
            };
            truncated(&eval, Measure::default())
        };
        assert!(with_truncation(0.1, 0.9).unwrap().starts_with("90 %"));
        assert_eq!(with_truncation(0.95, 0.9), None);
        assert_eq!(with_truncation(0.1, 0.1), None);
    }

    #[test]
    fn only_a_choice_among_trained_adapters_is_a_selection() {
        assert_eq!(selection(&[eval(0, 0.2), eval(5, 0.8)]), None);
        let text = selection(&[eval(0, 0.2), eval(5, 0.8), eval(10, 0.5)]).unwrap();
        assert!(text.contains("(step 5) was selected among 2"), "{text}");
    }
}
