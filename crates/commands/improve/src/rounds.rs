//! Alternates training and evaluation, and chooses the best adapter that passes.

use std::sync::Arc;

use tina_run::improvement::ImproveProgress;

use crate::{
    ImproveError,
    held_out::HeldOut,
    improver::Improver,
    satisfaction::{CheckedResponse, count_forgotten, count_satisfied},
};

#[derive(Clone, Copy)]
pub struct ImproveOptions<'a> {
    pub max_rounds: u32,
    /// The number of held-out examples that the new adapter may lose.
    pub tolerance: usize,
    /// Receives a line with the results before training, and after each round.
    pub on_evaluation: &'a dyn Fn(&str),
}

/// The evaluation results after one round of `tina improve`. A round is a few optimizer steps
/// followed by an evaluation.
pub(crate) struct RoundResult {
    pub(crate) answers: Vec<CheckedResponse>,
    pub(crate) held_out: HeldOut,
    /// The serialized adapter, or `None` if its held-out accuracy dropped too much, or it has
    /// forgotten a correct answer.
    pub(crate) weights: Option<Arc<Vec<u8>>>,
}

/// How far the training has come at the start of a round.
struct RoundPosition {
    round: u32,
    rounds: u32,
    satisfied: usize,
    corrections: usize,
}

impl RoundPosition {
    fn describe(&self, activity: &str) -> String {
        format!(
            "round {} of at most {}: {activity}; {} of {} corrections satisfied so far",
            self.round, self.rounds, self.satisfied, self.corrections
        )
    }
}

/// Alternates training and evaluation for up to `max_rounds` rounds. Among the rounds that keep the
/// held-out accuracy, returns the one that satisfies the most corrections. If no round keeps it,
/// returns the last round. `first` holds the model's responses from before training.
pub(crate) async fn train(
    options: ImproveOptions<'_>,
    improver: &mut Improver<'_>,
    first: &[CheckedResponse],
    progress: &ImproveProgress,
) -> Result<RoundResult, ImproveError> {
    let before = improver.evaluate_held_out().await?;
    let unchanged = HeldOut::new(&before, &before);
    let mut best_satisfied = count_satisfied(first);
    (options.on_evaluation)(&format!(
        "before: {best_satisfied} of {} corrections satisfied, {}",
        first.len(),
        unchanged.result()
    ));
    let mut chosen = RoundResult {
        answers: first.to_vec(),
        held_out: unchanged,
        weights: None,
    };

    for round in 1..=options.max_rounds {
        if best_satisfied == first.len() {
            break;
        }
        let position = RoundPosition {
            round,
            rounds: options.max_rounds,
            satisfied: best_satisfied,
            corrections: first.len(),
        };
        let show = |activity: &str| progress.set(&position.describe(activity));
        improver.train_round(show).await?;
        show("evaluating");
        let answers = improver.answer_corrections()?;
        let held_out = HeldOut::new(&before, &improver.evaluate_held_out().await?);
        (options.on_evaluation)(&format!(
            "round {round}: {} corrections satisfied, {}",
            count_satisfied(&answers),
            held_out.result()
        ));

        let has_passed = count_satisfied(&answers) > best_satisfied
            && count_forgotten(first, &answers) == 0
            && held_out.lost <= options.tolerance;
        if has_passed {
            best_satisfied = count_satisfied(&answers);
        }
        if has_passed || chosen.weights.is_none() {
            let weights = has_passed.then(|| improver.adapter_file()).transpose()?;
            chosen = RoundResult {
                answers,
                held_out,
                weights,
            };
        }
    }
    Ok(chosen)
}
