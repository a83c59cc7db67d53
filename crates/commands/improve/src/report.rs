//! The result of an improvement. Its fields are those of `tina improve --json`.

use serde::Serialize;
use tina_reward::calls::display_reference;

use crate::{
    held_out::HeldOut,
    improver::TokenizedCorrection,
    satisfaction::{CheckedResponse, count_forgotten, count_satisfied},
};

#[derive(Debug, Serialize)]
pub struct CorrectionResult {
    pub question: String,
    pub answer: String,
    pub reward: f64,
    pub before: CheckedResponse,
    pub after: CheckedResponse,
}

#[derive(Debug, Serialize)]
pub struct ImprovementReport {
    /// Whether the run's `best` and `latest` adapter links now point to a different adapter.
    pub changed: bool,
    /// The name of the adapter that the run's `best` link now points to.
    adapter: Option<String>,
    pub message: String,
    held_out: Option<HeldOut>,
    pub corrections: Vec<CorrectionResult>,
}

impl ImprovementReport {
    /// Builds the report. `adapter` is the name of the newly trained adapter, or `None` if it was
    /// rejected.
    pub(crate) fn new(
        corrections: &[TokenizedCorrection],
        [first, last]: [Vec<CheckedResponse>; 2],
        held_out: HeldOut,
        adapter: Option<String>,
    ) -> Self {
        let (satisfied_before, satisfied_after, all) = (
            count_satisfied(&first),
            count_satisfied(&last),
            corrections.len(),
        );
        let forgotten = count_forgotten(&first, &last);
        let figures = format!(
            "{satisfied_after} of {all} corrections are satisfied ({satisfied_before} before), and {}",
            held_out.comparison()
        );
        let message = match &adapter {
            Some(name) => format!(
                "The adapter {name} is now `best` and `latest`: {figures}. `tina improve RUN --undo` reverts this."
            ),
            None if satisfied_before == all => {
                "The model already satisfies all corrections, so it is unchanged.".to_owned()
            }
            None if satisfied_after <= satisfied_before => format!(
                "The model is unchanged: after training, {figures}. Try more --rounds, or add similar corrections."
            ),
            None if forgotten > 0 => format!(
                "The model is unchanged: after training, {figures}, but the answer to {forgotten} of the \
                 corrections has turned wrong. Try more --rounds, or look for corrections that contradict each other."
            ),
            None => format!(
                "The model is unchanged: after training, {figures}. Look for corrections that contradict the run's \
                 dataset, or accept the regression with `tina improve RUN --tolerance {}`.",
                held_out.lost
            ),
        };
        let compared =
            corrections
                .iter()
                .zip(first)
                .zip(last)
                .map(|((tokenized, before), after)| CorrectionResult {
                    question: tokenized.correction.question.clone(),
                    answer: display_reference(&tokenized.correction.answer).into_owned(),
                    reward: tokenized.correction.reward,
                    before,
                    after,
                });
        Self {
            changed: adapter.is_some(),
            adapter,
            message,
            held_out: Some(held_out),
            corrections: compared.collect(),
        }
    }

    pub fn for_undo(adapter: &str) -> Self {
        Self {
            changed: true,
            adapter: Some(adapter.to_owned()),
            message: format!("The adapter {adapter} is `best` again. The corrections are kept."),
            held_out: None,
            corrections: Vec::new(),
        }
    }
}
