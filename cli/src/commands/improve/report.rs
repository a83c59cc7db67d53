//! The report of `tina improve`, as text and as JSON.

use std::fmt::Write as _;

use serde::Serialize;
use tina_reward::calls::display_reference;

use super::{held_out::HeldOut, improver::TokenizedCorrection, rounds::count_satisfied};

/// The maximum number of characters of a question or an answer that are shown in the terminal.
const SHOWN: usize = 100;

/// The model's response to the prompt of a correction.
#[derive(Clone, Debug, Serialize)]
pub(super) struct CheckedResponse {
    pub(super) text: String,
    /// Whether the response satisfies the user's correction: the response matches the answer that
    /// the user gave as correct, or differs from the answer that the user rated as bad.
    pub(super) meets: bool,
}

#[derive(Debug, Serialize)]
struct CorrectionResult {
    question: String,
    answer: String,
    reward: f64,
    before: CheckedResponse,
    after: CheckedResponse,
}

#[derive(Debug, Serialize)]
pub(super) struct ImprovementReport {
    /// Whether the run's `best` and `latest` adapter links now point to a different adapter.
    pub(super) changed: bool,
    /// The name of the adapter that the run's `best` link now points to.
    adapter: Option<String>,
    pub(super) message: String,
    held_out: Option<HeldOut>,
    corrections: Vec<CorrectionResult>,
}

impl ImprovementReport {
    /// Builds the report. `adapter` is the name of the newly trained adapter, or `None` if it was
    /// rejected.
    pub(super) fn new(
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
            None => format!(
                "The model is unchanged: after training, {figures}. Look for corrections that contradict the run's \
                 dataset, or accept the regression with `tina improve RUN --tolerance {}`.",
                held_out.lost
            ),
        };
        let compared = corrections
            .iter()
            .zip(first)
            .zip(last)
            .map(|((one, before), after)| CorrectionResult {
                question: one.correction.question.clone(),
                answer: display_reference(&one.correction.answer).into_owned(),
                reward: one.correction.reward,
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

    pub(super) fn for_undo(adapter: &str) -> Self {
        Self {
            changed: true,
            adapter: Some(adapter.to_owned()),
            message: format!("The adapter {adapter} is `best` again. The corrections are kept."),
            held_out: None,
            corrections: Vec::new(),
        }
    }

    /// Lists each correction with the model's responses before and after training.
    pub(super) fn table(&self) -> String {
        let mut text = String::new();
        for one in &self.corrections {
            let label = if one.reward >= 1.0 {
                "target".to_owned()
            } else {
                format!("rated {}", one.reward)
            };
            let _ = writeln!(
                text,
                "{}\n  {label:8}   {}",
                line(&one.question),
                line(&one.answer)
            );
            for (when, answer) in [("before", &one.before), ("after", &one.after)] {
                let mark = if answer.meets { '✓' } else { '✗' };
                let _ = writeln!(text, "  {when:8} {mark} {}", line(&answer.text));
            }
        }
        text
    }
}

/// Truncates a text to one line, and replaces control characters so that they can't affect the
/// terminal.
fn line(text: &str) -> String {
    let plain = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let more = text.chars().nth(SHOWN).map(|_| '…');
    plain.take(SHOWN).chain(more).collect()
}
