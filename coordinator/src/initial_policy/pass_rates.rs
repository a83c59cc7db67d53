//! Measures the initial policy's pass rate on each training example for difficulty filtering
//! (`data.pass_rate`), and keeps its completions for SFT.

use std::{collections::HashMap, net::SocketAddr, sync::OnceLock};

use tina_base::host::is_loopback_ip;
use tina_config::TrainingStage;
use tina_data::Dataset;
use tina_prepare::initial_policy::{
    InitialAdapter, InitialPolicy, PASS_RATE_SAMPLES, PassRates, add_results, best_completions,
    parts,
};
use tina_results::statistics::Tally;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use super::sampling;
use crate::{CoordinatorError, RunEvent, StopRequests, evaluation::WorkerSettings};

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
                "data.pass_rate: sampling {} on {} examples, {PASS_RATE_SAMPLES} completions each",
                policy
                    .adapter
                    .map_or("the base model", InitialAdapter::description),
                part.data.held_out_len()
            ));
        }
        let journal = sampling::complete(&part, policy.text, &workers, notify, shutdown).await?;
        copies.push(part.copy_for_run());
        if is_new {
            let seconds = started.elapsed().as_secs_f64();
            note(format!("measured in {seconds:.0} s"));
        }
        add_results(&part, &journal, &mut tallies)?;
        if run.stage(1) == TrainingStage::RejectionSampling {
            answers.extend(best_completions(&journal)?);
        }
    }

    let has_own_workers = launch && !run.rollout.workers.is_empty();
    let is_joinable = |address: &SocketAddr| !has_own_workers || !is_loopback_ip(address.ip());
    Ok(PassRates {
        rates: tallies.into_iter().map(Tally::accuracy).collect(),
        copies,
        replace_earlier: false,
        answers,
        workers_address: bound.get().copied().filter(is_joinable),
    })
}
