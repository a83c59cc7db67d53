//! Samples the completions that a [`Measurement`] lacks. Processes that need the same results at once
//! take turns, so only the first one samples.

use std::{
    fs::{File, TryLockError},
    future::pending,
    sync::Arc,
    time::Duration,
};

use tina_base::{Version, digest::sha256};
use tina_model::{LoraConfig, TextModel};
use tina_prepare::{
    PrepareError,
    initial_policy::{Measurement, ROUND, base_adapter},
    model_error,
};
use tina_run::{folder::FolderError, journal::JournalReader};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};

use crate::{
    CoordinatorError, RunEvent, StopRequests,
    evaluation::{
        EvaluationFolder, EvaluationRun, FixedPolicies, FixedPolicy, Weights, WorkerSettings,
    },
};

/// The file in a measurement's folder that is locked by the process whose turn it is to sample.
const TURN_LOCK: &str = "turn.lock";
const TURN_INTERVAL: Duration = Duration::from_millis(100);

/// Samples the missing completions and returns the results database. Partial results are kept
/// if the user interrupts sampling. `notify` receives progress events.
pub(super) async fn complete(
    measurement: &Measurement,
    text: &TextModel,
    workers: &WorkerSettings,
    notify: impl Fn(RunEvent),
    shutdown: &mut watch::Receiver<StopRequests>,
) -> Result<JournalReader, CoordinatorError> {
    if let Some(cached) = measurement.cached()? {
        return Ok(cached);
    }
    let _turn = wait_for_turn(measurement, &notify, shutdown).await?;
    if let Some(cached) = measurement.cached()? {
        return Ok(cached);
    }

    let evaluation = EvaluationRun {
        policies: FixedPolicies::single(policy(measurement, text)?),
        config: Arc::new(measurement.config.clone()),
        fingerprint: measurement.fingerprint.clone(),
        text: text.clone(),
        data: measurement.data.clone(),
        workers: *workers,
        required_model_digest: None,
    };
    let folder = EvaluationFolder::claim(&measurement.config)?;
    sample_until_stopped(evaluation, folder, &notify, shutdown).await?;

    measurement
        .done()?
        .ok_or_else(|| CoordinatorError::NoPassRates {
            journal: measurement.journal(),
        })
}

/// Waits until no other process samples this measurement, and keeps others waiting until the returned
/// file is closed. There is no deadline, because the other process may take hours. Its lock ends with it.
async fn wait_for_turn(
    measurement: &Measurement,
    notify: &impl Fn(RunEvent),
    shutdown: &mut watch::Receiver<StopRequests>,
) -> Result<File, CoordinatorError> {
    let folder = measurement.config.run_dir();
    let path = folder.join(TURN_LOCK);
    let failed = |source| FolderError::file(&path, &source);
    tina_base::private_folder::create(&folder).map_err(failed)?;
    let file = File::options().create(true).append(true).open(&path);
    let file = file.map_err(failed)?;

    let mut note = Some(format!(
        "waiting for another process, which is sampling the same completions in {}",
        folder.display()
    ));
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(source)) => return Err(failed(source).into()),
            Err(TryLockError::WouldBlock) => {}
        }
        if let Some(note) = note.take() {
            notify(RunEvent::Note(note));
        }
        if shutdown.borrow().any() {
            return Err(PrepareError::NotStarted.into());
        }
        sleep(TURN_INTERVAL).await;
    }
}

/// Returns the policy to sample from. The base model is represented by a no-op adapter.
fn policy(measurement: &Measurement, text: &TextModel) -> Result<FixedPolicy, PrepareError> {
    let (bytes, digest) = if let Some(adapter) = &measurement.adapter {
        (adapter.read(&text.config)?, adapter.digest)
    } else {
        let bytes = base_adapter(&LoraConfig::from(&measurement.config.lora), &text.config);
        let bytes = bytes.map_err(model_error(&measurement.config))?;
        let digest = sha256(&bytes);
        (bytes, digest)
    };
    Ok(FixedPolicy {
        version: Version {
            step: ROUND,
            digest,
        },
        weights: Weights::Bytes(bytes),
    })
}

/// Runs `evaluation` and passes its events to `notify`. The first request to stop ends it at once,
/// because the completions so far are kept.
async fn sample_until_stopped(
    evaluation: EvaluationRun,
    folder: EvaluationFolder,
    notify: &impl Fn(RunEvent),
    shutdown: &mut watch::Receiver<StopRequests>,
) -> Result<(), CoordinatorError> {
    let (events, mut heard) = mpsc::unbounded_channel();
    let (stop, stops) = watch::channel(StopRequests::default());
    let meanwhile = async {
        let stopping = async {
            if let Ok(requests) = shutdown.wait_for(StopRequests::any).await {
                stop.send_replace(requests.immediate());
            }
            pending::<()>().await;
        };
        let telling = async {
            while let Some(event) = heard.recv().await {
                notify(event);
            }
        };
        tokio::join!(stopping, telling);
    };

    let outcome = tokio::select! {
        biased;
        outcome = evaluation.run(folder, Instant::now(), events, stops) => outcome,
        () = meanwhile => Err(PrepareError::NotStarted.into()),
    };
    match outcome {
        Ok(_) => Ok(()),
        Err(CoordinatorError::Interrupted(_)) => Err(PrepareError::NotStarted.into()),
        Err(error) => Err(error),
    }
}
