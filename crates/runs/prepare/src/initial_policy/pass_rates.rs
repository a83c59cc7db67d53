//! Says which measurements give the pass rates of a run's examples, and reads their results.

use std::{collections::HashMap, net::SocketAddr, sync::Arc};

use tina_data::{Dataset, Prompt, SftExample};
use tina_results::statistics::Tally;
use tina_run::journal::JournalReader;

use super::{InitialPolicy, Measurement, ROUND, ResultsCopy};
use crate::{EarlierStart, Inputs, PrepareError};

/// The number of examples that `tina try` samples, each `TRIAL_SAMPLES` times. A sample of this size
/// is quick, and estimates fractions such as accuracy to within 15 percentage points.
pub const TRIAL_EXAMPLES: usize = 50;
/// The number of completions that `tina try` samples for each example.
pub const TRIAL_SAMPLES: u32 = 8;

/// The number of completions per example. With fewer, intermediate pass rates would too often look
/// like 0 or 1.
pub const PASS_RATE_SAMPLES: u32 = 4;

/// The initial policy's results on the training set.
#[derive(Default)]
pub struct PassRates {
    /// The fraction of correct completions for each prompt of [`Dataset::train`].
    pub rates: Vec<f64>,
    pub copies: Vec<ResultsCopy>,
    /// Whether they replace the rates by which a resumed run has chosen its examples so far.
    pub replace_earlier: bool,
    /// One completion per example, keyed by prompt tokens, if SFT uses the model's own completions
    /// (`sft.from`).
    pub answers: HashMap<Vec<u32>, SftExample>,
    /// Where workers that the user has started for the measurement wait for the training run. The run
    /// must listen there, although `cluster.listen` may leave the port open.
    pub workers_address: Option<SocketAddr>,
}

/// Whether the run that is forked has measured these examples, with this code of the reward.
pub fn are_inherited(policy: InitialPolicy<'_>, data: &Dataset) -> Result<bool, PrepareError> {
    for part in parts(policy, data)? {
        if !part.is_inherited() || part.has_edited_reward()? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a resumed run has to measure its pass rates again, because their reward or the fields that it
/// reads have changed. `policy` must have the run's own results. A run whose dataset has changed in another
/// way is refused instead.
pub fn are_outdated(
    policy: InitialPolicy<'_>,
    inputs: &Inputs,
    earlier: &EarlierStart,
) -> Result<bool, PrepareError> {
    let mut has_changed = inputs.record.changed_rows_warning().is_some();
    for part in parts(policy, &inputs.data)? {
        has_changed |= part.is_inherited() && part.has_edited_reward()?;
    }
    if !has_changed {
        return Ok(false);
    }

    if gives_recorded_examples(policy, inputs, earlier)? {
        return Ok(true);
    }
    // A start may have failed after it had recorded the new examples, but before it had copied their rates.
    let cached = InitialPolicy {
        earlier_run: None,
        ..policy
    };
    gives_recorded_examples(cached, inputs, earlier)
}

/// Whether the stored rates of `policy` select the examples that the run's journal has recorded.
fn gives_recorded_examples(
    policy: InitialPolicy<'_>,
    inputs: &Inputs,
    earlier: &EarlierStart,
) -> Result<bool, PrepareError> {
    let range = policy.run.data.pass_rate;
    let (Some(range), Some(rates)) = (range, stored_rates(policy, &inputs.data)?) else {
        return Ok(false);
    };
    let mut chosen = inputs.data.clone();
    Ok(chosen.keep_pass_rates(&rates, range).is_ok()
        && earlier.dataset_digest == Some(chosen.digest()))
}

/// Returns the pass rates, if that needs no sampling.
pub(crate) fn stored_rates(
    policy: InitialPolicy<'_>,
    data: &Dataset,
) -> Result<Option<Vec<f64>>, PrepareError> {
    let mut tallies = vec![Tally::default(); data.train_len()];
    for part in parts(policy, data)? {
        let Some(journal) = part.done()? else {
            return Ok(None);
        };
        add_results(&part, &journal, &mut tallies)?;
    }
    Ok(Some(tallies.into_iter().map(Tally::accuracy).collect()))
}

/// Counts the completions of a finished measurement. `tallies` has one entry for each training example.
pub fn add_results(
    part: &Measurement,
    journal: &JournalReader,
    tallies: &mut [Tally],
) -> Result<(), PrepareError> {
    for answer in journal.eval_completions(ROUND)? {
        let place = part.data.place(answer.sample.group.number());
        // Cached results from `tina try` have more than `PASS_RATE_SAMPLES` completions per example. Use
        // only the first `PASS_RATE_SAMPLES`, which are identical to what this measurement would sample.
        if answer.sample.index < PASS_RATE_SAMPLES
            && let Some(tally) = tallies.get_mut(place as usize)
        {
            tally.samples += 1;
            tally.correct += u32::from(answer.correct);
        }
    }
    Ok(())
}

/// Returns the best completion of each prompt as an SFT target, keyed by the prompt's tokens.
pub fn best_completions(
    journal: &JournalReader,
) -> Result<HashMap<Vec<u32>, SftExample>, PrepareError> {
    let mut examples = HashMap::new();
    for best in journal.best_completions(ROUND, PASS_RATE_SAMPLES)? {
        let example = SftExample {
            is_correct: best.correct,
            ..SftExample::new(best.tokens)
        };
        examples.insert(best.prompt, example);
    }
    Ok(examples)
}

/// Splits the work of measuring pass rates so that cached results are reused. If `tina try` has
/// already measured some examples, returns one measurement for those and one for the rest.
/// Otherwise returns a single measurement of all examples.
pub fn parts(policy: InitialPolicy<'_>, data: &Dataset) -> Result<Vec<Measurement>, PrepareError> {
    let mut rewards = Vec::new();
    for (index, reward) in policy.run.reward.iter().enumerate() {
        if policy
            .run
            .scores_evaluations(&format!("reward.{index}.kind"))
        {
            rewards.push(reward.clone());
        }
    }
    let measure = |data| Measurement::new(policy, data, PASS_RATE_SAMPLES, rewards.clone());
    let whole = measure(data.train_to_evaluate());
    let (trial, others) = trial_measurement(policy, data);
    if !trial.has_own_copy() && (whole.is_begun() || trial.done()?.is_none()) {
        return Ok(vec![whole]);
    }
    let rest = (others.held_out_len() > 0).then(|| measure(others));
    Ok([trial].into_iter().chain(rest).collect())
}

/// Splits the training set for `tina try`. Returns an evaluation of the first few
/// examples, and a dataset of the remaining examples.
pub fn trial_measurement(policy: InitialPolicy<'_>, data: &Dataset) -> (Measurement, Dataset) {
    let (mut first, others) = data.split_to_evaluate(TRIAL_EXAMPLES);
    let mut samples = TRIAL_SAMPLES;

    // Only pure distillation has bare prompts, and then no pass rates that would need `others`.
    let is_measurable = |prompt: &Arc<Prompt>| policy.run.can_measure(prompt.reference.text());
    if !first.held_out(TRIAL_EXAMPLES).iter().all(is_measurable) {
        let all = data.train().chain(data.held_out(usize::MAX));
        let measurable = all.filter(is_measurable).take(TRIAL_EXAMPLES);
        let measurable: Vec<Prompt> = measurable.map(Arc::unwrap_or_clone).collect();
        if measurable.is_empty() {
            // The completions can only be read, for which one per example is enough.
            samples = 1;
        } else {
            first = Dataset::to_evaluate(&measurable);
        }
    }

    let rewards = policy.run.reward.clone();
    (Measurement::new(policy, first, samples, rewards), others)
}
