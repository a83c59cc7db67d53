//! Executes the Tinker API's training calls. Each model has a task that runs its calls in order,
//! and only one forward or backward pass runs at a time across all models.

use std::{sync::Arc, time::Duration};

use prost::Message as _;
use serde_json::{Value, json};
use tina_base::{
    digest::{hex, sha256},
    threads,
};
use tina_metrics::Metric;
use tina_net::http::HttpError;
use tina_trainer::{ForwardOutput, TrainingSequence};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    calls::{CallQueue, Promise, Reply},
    loss::NamedLoss,
    record::StepJournal,
    sequences,
    service::Service,
    store::{CheckpointInfo, SaveKind, TinkerPath},
    training::{AdamParams, TrainingRun},
    wire,
};

/// How long queued calls wait for a missing earlier call. Clients send a model's calls in sequence,
/// and the SDK skips no number, so a gap means that a call was lost.
const MISSING_CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) enum Operation {
    Pass {
        data: Vec<wire::Datum>,
        loss: NamedLoss,
        forward_only: bool,
    },
    Step(AdamParams),
    /// Loads weights from a checkpoint. With `optimizer` it also loads Adam's moments.
    Load {
        place: TinkerPath,
        optimizer: bool,
    },
    Save {
        place: TinkerPath,
        about: CheckpointInfo,
        overwrite: bool,
    },
    Snapshot {
        sampler: String,
        about: CheckpointInfo,
    },
    /// A call that failed validation, and whose error was already sent to the client. It is queued
    /// only so that later calls don't wait for its sequence number.
    Refused(HttpError),
}

/// A call's sequence number, its operation, and the promise for its result.
pub(crate) type QueuedCall = (u64, Operation, Promise);

/// Creates a model and executes its calls until the channel closes.
pub(crate) async fn train(
    service: Arc<Service>,
    id: String,
    make: impl FnOnce() -> Result<TrainingRun, HttpError> + Send + 'static,
    (created, reply): (Promise, Value),
    mut inbox: mpsc::UnboundedReceiver<QueuedCall>,
) {
    let (host, name) = (Arc::clone(&service), id.clone());
    let make = move || {
        let training = make()?;
        let config = host.store.config(&name, training.lora())?;
        Ok((training, StepJournal::new(host.store.run(&name), config)))
    };
    let mut model = match compute(&service, make).await.flatten() {
        Ok(made) => made,
        Err(error) => {
            service.forget_model(&id);
            while let Ok((_, _, promise)) = inbox.try_recv() {
                promise.fulfil(Err(error.clone()));
            }
            return created.fulfil(Err(error));
        }
    };
    created.fulfil(Ok(Reply::Json(reply)));
    let mut order = CallQueue::<(Operation, Promise)>::new();
    let mut lost_call = None;
    loop {
        while let Some((work, promise)) = order.pop() {
            if let Some(number) = lost_call
                && work.trains()
            {
                promise.fulfil(Err(lost_call_error(number)));
                continue;
            }
            let host = Arc::clone(&service);
            let made = compute(&service, move || {
                let result = work.execute(&mut model, &host);
                (model, result)
            });
            match made.await {
                Ok((back, result)) => {
                    model = back;
                    promise.fulfil(result);
                }
                Err(error) => {
                    service.forget_model(&id);
                    return promise.fulfil(Err(error));
                }
            }
        }
        let call = match order.missing() {
            None => inbox.recv().await,
            Some(number) => match timeout(MISSING_CALL_TIMEOUT, inbox.recv()).await {
                Ok(call) => call,
                Err(_) => {
                    tracing::warn!(model = %id, number, "a call never arrived");
                    lost_call = Some(number);
                    for (_, promise) in order.take_waiting() {
                        promise.fulfil(Err(lost_call_error(number)));
                    }
                    continue;
                }
            },
        };
        let Some((number, work, promise)) = call else {
            return;
        };
        if let Some((_, promise)) = order.push(number, (work, promise)) {
            promise.fulfil(Err(HttpError::bad_request(format!(
                "call {number} was already processed, and its result has been evicted"
            ))));
        }
    }
}

/// Later calls were meant for weights or gradients that the model doesn't have.
fn lost_call_error(number: u64) -> HttpError {
    HttpError::bad_request(format!(
        "call {number} of this model never arrived, so this one wasn't executed. Save the weights with \
         save_state, and continue with a new training client from that checkpoint"
    ))
}

/// Acquires the training semaphore, then runs a long computation on a blocking thread.
async fn compute<T: Send + 'static>(
    service: &Service,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, HttpError> {
    let permit = service.training.acquire().await;
    let _permit = permit.map_err(HttpError::internal)?;
    let done = threads::run_blocking(work).await;
    done.map_err(HttpError::internal)
}

impl Operation {
    fn trains(&self) -> bool {
        matches!(self, Self::Pass { .. } | Self::Step(_))
    }

    fn execute(
        self,
        (training, record): &mut (TrainingRun, StepJournal),
        service: &Service,
    ) -> Result<Reply, HttpError> {
        let json = match self {
            Self::Pass {
                data,
                loss,
                forward_only,
            } => {
                let read = |(at, datum)| {
                    sequences::read(datum, &loss)
                        .map_err(|problem| HttpError::bad_request(format!("data[{at}]: {problem}")))
                };
                let sequences = data.iter().enumerate().map(read);
                let data = sequences.collect::<Result<Vec<_>, _>>()?;
                let output = training.forward_backward(&data, &loss.loss, forward_only)?;
                return Ok(Reply::Proto(reply(&data, &output).encode_to_vec()));
            }
            Self::Step(params) => {
                let (update, metrics) = training.step(params)?;
                let norm = metrics.get(Metric::GradNorm);
                let reported = json!({"unclipped_grad_l2:mean": norm.unwrap_or(0.0)});
                if norm.is_some() {
                    record.step(update, metrics);
                }
                json!({"type": "optim_step", "metrics": reported})
            }
            Self::Load { place, optimizer } => {
                let (weights, _) = service.store.read(&place, optimizer)?;
                training.replace(&weights)?;
                json!({"type": "load_weights", "path": place.to_string()})
            }
            Self::Refused(error) => return Err(error),
            Self::Save {
                place,
                about,
                overwrite,
            } => {
                let weights = training.save(place.kind == SaveKind::Training)?;
                let updates = weights.optimizer.as_ref().map_or(0, |of| of.0);
                let about = CheckpointInfo { updates, ..about };
                let folder = service.store.folder(&place);
                service.store.write(&folder, &weights, &about, overwrite)?;
                let (_, call) = place.kind.names();
                json!({"type": call, "path": place.to_string()})
            }
            Self::Snapshot { sampler, about } => {
                let weights = training.save(false)?;
                let folder = service.store.snapshot(&hex(&sha256(&weights.adapter)));
                if !folder.exists() {
                    service.store.write(&folder, &weights, &about, true)?;
                }
                service.add_snapshot(&sampler, folder);
                json!({"type": "save_weights_for_sampler", "sampling_session_id": sampler})
            }
        };
        Ok(Reply::Json(json))
    }
}

/// Encodes the log-probs as the SDK expects them: concatenated over all sequences, with each
/// sequence's byte offset.
fn reply(data: &[TrainingSequence], output: &ForwardOutput) -> wire::ForwardBackwardOutput {
    let (mut bytes, mut offsets) = (Vec::new(), 0i64.to_le_bytes().to_vec());
    for logprobs in &output.logprobs {
        bytes.extend(wire::f32_bytes(logprobs));
        offsets.extend((bytes.len() as i64).to_le_bytes());
    }
    let columns = data.first().map_or(1, |sequence| {
        sequence.target_count() / sequence.tokens.len().max(1)
    });
    let several = (columns > 1).then_some(columns as i64);
    let logprobs = wire::BatchedTensor {
        data: bytes,
        offsets,
        dtype: 1,
        trailing_shape: several.into_iter().collect(),
    };
    wire::ForwardBackwardOutput {
        loss_fn_output_type: "ArrayRecord".to_owned(),
        loss_fn_outputs: vec![wire::ArrayRecord {
            fields: [("logprobs".to_owned(), logprobs)].into(),
            num_datums: data.len() as i64,
        }],
        metrics: [("loss:sum".to_owned(), output.stats.loss)].into(),
    }
}
