//! Measures the initial policy's pass rate on each training example for difficulty filtering
//! (`data.pass_rate`), and keeps its completions for SFT.

use std::{collections::HashMap, net::SocketAddr, sync::OnceLock};

use tina_base::host::is_loopback_ip;
use tina_config::ExampleSource;
use tina_data::{Dataset, SftExample};
use tina_results::statistics::Tally;
use tina_run::journal::JournalReader;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use super::{
    initial_adapter::InitialAdapter,
    measurement::{InitialPolicy, Measurement, ROUND, ResultsCopy},
    trial,
};
use crate::{CoordinatorError, RunEvent, StopRequests, evaluation::WorkerSettings};

/// The number of completions per example. With fewer, intermediate pass rates would too often look
/// like 0 or 1.
pub const SAMPLES: u32 = 4;

/// The initial policy's results on the training set.
#[derive(Default)]
pub(crate) struct PassRates {
    /// The fraction of correct completions for each prompt of [`Dataset::train`].
    pub(crate) rates: Vec<f64>,
    pub(crate) copies: Vec<ResultsCopy>,
    /// One completion per example, keyed by prompt tokens, if SFT uses the model's own completions
    /// (`sft.from`).
    pub(crate) answers: HashMap<Vec<u32>, SftExample>,
    /// Where workers that the user has started for the measurement wait for the training run. The run
    /// must listen there, although `cluster.listen` may leave the port open.
    pub(crate) workers_address: Option<SocketAddr>,
}

/// Loads cached pass rates and measures the missing ones. Partial results are kept if the user
/// interrupts the measurement. `launch` selects whether to start local workers.
pub(crate) async fn measure(
    policy: InitialPolicy<'_>,
    data: &Dataset,
    launch: bool,
    events: &mpsc::UnboundedSender<RunEvent>,
    shutdown: &mut watch::Receiver<StopRequests>,
) -> Result<PassRates, CoordinatorError> {
    let run = policy.run;
    let note = |text: String| drop(events.send(RunEvent::Note(text)));
    let bound = OnceLock::new();
    // Other events are dropped, because the training run reports them itself when it starts.
    let notify = |event| match event {
        RunEvent::Bound { address, .. } => {
            let _ = bound.set(address);
            let _ = events.send(RunEvent::PassRateBound(address));
        }
        RunEvent::Note(text) => note(text),
        RunEvent::Status(status) => drop(events.send(RunEvent::PassRateStatus(status))),
        _ => {}
    };
    let workers = WorkerSettings {
        launch,
        run_follows: true,
    };
    let mut tallies = vec![Tally::default(); data.train_len()];
    let mut answers = HashMap::new();
    let mut copies = Vec::new();
    for part in parts(policy, data)? {
        let started = Instant::now();
        let is_new = part.done()?.is_none();
        if is_new {
            note(format!(
                "data.pass_rate: sampling {} on {} examples, {SAMPLES} completions each",
                policy
                    .adapter
                    .map_or("the base model", InitialAdapter::description),
                part.data.held_out_len()
            ));
        }
        let journal = part
            .complete(policy.text, &workers, notify, shutdown)
            .await?;
        copies.push(part.copy_for_run());
        if is_new {
            let seconds = started.elapsed().as_secs_f64();
            note(format!("measured in {seconds:.0} s"));
        }
        add_results(&part, &journal, &mut tallies)?;
        if run.sft.steps > 0 && run.sft.from == ExampleSource::Own {
            answers.extend(best_completions(&journal)?);
        }
    }

    let has_own_workers = launch && !run.rollout.workers.is_empty();
    let is_joinable = |address: &SocketAddr| !has_own_workers || !is_loopback_ip(address.ip());
    Ok(PassRates {
        rates: tallies.into_iter().map(Tally::accuracy).collect(),
        copies,
        answers,
        workers_address: bound.get().copied().filter(is_joinable),
    })
}

/// Whether the run that is resumed or forked has measured these examples.
pub(crate) fn are_inherited(
    policy: InitialPolicy<'_>,
    data: &Dataset,
) -> Result<bool, CoordinatorError> {
    Ok(parts(policy, data)?.iter().all(Measurement::is_inherited))
}

/// Returns what [`measure`] would return as `rates`, if that needs no sampling.
pub(crate) fn stored_rates(
    policy: InitialPolicy<'_>,
    data: &Dataset,
) -> Result<Option<Vec<f64>>, CoordinatorError> {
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
fn add_results(
    part: &Measurement,
    journal: &JournalReader,
    tallies: &mut [Tally],
) -> Result<(), CoordinatorError> {
    for answer in journal.eval_completions(ROUND)? {
        let place = part.data.place(answer.sample.group.number());
        // Cached results from `tina try` have more than `SAMPLES` completions per example. Use
        // only the first `SAMPLES`, which are identical to what this measurement would sample.
        if answer.sample.index < SAMPLES
            && let Some(tally) = tallies.get_mut(place as usize)
        {
            tally.samples += 1;
            tally.correct += u32::from(answer.correct);
        }
    }
    Ok(())
}

/// Returns the best completion of each prompt as an SFT target, keyed by the prompt's tokens.
fn best_completions(
    journal: &JournalReader,
) -> Result<HashMap<Vec<u32>, SftExample>, CoordinatorError> {
    let mut examples = HashMap::new();
    for best in journal.best_completions(ROUND, SAMPLES)? {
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
fn parts(policy: InitialPolicy<'_>, data: &Dataset) -> Result<Vec<Measurement>, CoordinatorError> {
    let judge = || policy.run.reward.get(policy.run.eval_reward()).cloned();
    let measure = |data| Measurement::new(policy, data, SAMPLES, judge().into_iter().collect());
    let whole = measure(data.train_to_evaluate());
    let (trial, others) = trial::measurement(policy, data);
    if !trial.has_own_copy() && (whole.is_begun() || trial.done()?.is_none()) {
        return Ok(vec![whole]);
    }
    let rest = (others.held_out_len() > 0).then(|| measure(others));
    Ok([trial].into_iter().chain(rest).collect())
}
