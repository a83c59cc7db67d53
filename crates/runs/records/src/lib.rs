//! Computes the records of steps and evaluations from their completions. The coordinator's metrics are
//! measured here, apart from the times that the scheduler knows.
//!
//! - [`step`] computes a step's record, and `sources` its reward on each dataset. `distillation` adapts
//!   it to a run that learns from its teacher alone.
//! - [`evaluation`] computes an evaluation's figures, and [`suites`] divides one into its suites.

mod distillation;
pub mod evaluation;
#[cfg(test)]
mod properties;
mod sources;
pub mod step;
pub mod suites;

use std::sync::Arc;

use tina_config::RunConfig;
use tina_data::Prompt;
use tina_metrics::StepRecord;
use tina_proto::v1;
use tina_reply::ReplyFormat;
use tina_results::{measure::restate, outcome::Outcome, summary::since_last_change};
use tina_scheduler::EvalDone;

use self::evaluation::{EvaluatedCompletion, EvaluatedRow, Evaluation};

/// Computes the record of an evaluation during training. `prompts` has the prompt of each group.
fn eval_record(
    done: &EvalDone,
    prompts: &[Arc<Prompt>],
    config: &RunConfig,
    format: &ReplyFormat,
) -> v1::EvalRecord {
    let mut rows = Vec::new();
    for (index, group) in done.groups.iter().enumerate() {
        let completions = group.iter().map(|one| EvaluatedCompletion {
            text: &one.text,
            tokens: one.tokens().len() as u32,
            is_truncated: one.is_truncated(),
            outcome: Outcome::from_completion(one, Some(config)),
        });
        rows.push(EvaluatedRow {
            prompt: prompts.get(index).map(Arc::as_ref),
            completions: completions.collect(),
        });
    }

    v1::EvalRecord {
        step: done.version.step,
        seconds: done.seconds.as_secs_f64(),
        ..Evaluation::new(rows, config).record(config.data.task, format)
    }
}

/// Adds an evaluation to those of a run, in place of any earlier one of its step, and returns it as the
/// run reads it. `steps` are the recent training steps.
pub fn add_evaluation(
    evals: &mut Vec<v1::EvalRecord>,
    mut record: v1::EvalRecord,
    steps: &[StepRecord],
    config: &RunConfig,
) -> v1::EvalRecord {
    // A few greedy completions may all get 0 or 1 from a reward that training has shown to be graded.
    let mut trained = since_last_change(steps)
        .iter()
        .flat_map(|step| &step.rewards);
    if trained.any(|reward| reward.graded && Some(&reward.name) == config.eval.reward.as_ref()) {
        record.reward_range.get_or_insert_default().graded = true;
    }

    // A caller may have the same step evaluated twice.
    evals.retain(|earlier| earlier.step != record.step);
    let index = evals.len();
    evals.push(record);
    restate(evals);
    evals[index].clone()
}
