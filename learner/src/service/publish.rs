//! Serializes a new adapter and uploads it to the coordinator, in the background. After a replay, an adapter
//! may also come the other way.

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use tina_base::threads::run_blocking;
use tina_metrics::{Metric, wire};
use tina_net::adapters::{GrpcTransport, TransportError};
use tina_proto::v1::{PolicyVersion, learner_message::Message};
use tokio::time::Instant;
use tracing::info;

use crate::{
    error::{End, LearnerError},
    run::LearnerRun,
};

#[derive(Default)]
pub(super) struct Publisher {
    /// How long the last upload took.
    seconds: Option<f64>,
    /// The last file is kept until the next upload. Freeing it takes milliseconds, for which the step
    /// that replaces its adapter would otherwise hold up sampling.
    file: Option<Arc<Vec<u8>>>,
}

/// A finished upload, with the message that announces its adapter.
pub(super) struct Published {
    message: Message,
    seconds: f64,
    file: Arc<Vec<u8>>,
}

impl Publisher {
    /// Returns the message that precedes the upload, if `message` is the result of a step.
    pub(super) fn early_result(&self, message: &Message) -> Option<Message> {
        let Message::StepResult(result) = message else {
            return None;
        };
        let mut early = result.clone();
        // Forecasts for more GPUs need the time of an upload, even if this step doesn't wait for one.
        wire::edit_learner_metrics(&mut early, |metrics| {
            metrics.set(Metric::SecondsPublish, self.seconds);
        });
        Some(Message::EarlyResult(early))
    }

    /// Returns the upload of the run's current adapter. It doesn't borrow the run, which can train meanwhile.
    pub(super) fn start(
        &mut self,
        adapters: GrpcTransport,
        run: &LearnerRun,
        message: Message,
    ) -> BoxFuture<'static, Result<Published, End>> {
        let started = Instant::now();
        let version = run.version.clone();
        let lazy_file = run.trainer.lazy_adapter_file();
        let previous = self.file.take();
        let serializing = run_blocking(move || {
            drop(previous);
            lazy_file.into_bytes()
        });

        let upload = async move {
            let serialized = serializing.await.map_err(LearnerError::from)?;
            let file = serialized.map_err(LearnerError::from)?;
            let published = adapters.publish(&version, &file).await;
            published.map_err(end_of_session)?;

            if let Message::Ready(_) = message {
                info!(version = %version.short(), "ready");
            }
            Ok(Published {
                message,
                seconds: started.elapsed().as_secs_f64(),
                file,
            })
        };
        upload.boxed()
    }

    /// Returns the message that announces the published adapter.
    pub(super) fn finish(&mut self, mut published: Published) -> Message {
        self.seconds = Some(published.seconds);
        self.file = Some(published.file);
        if let Message::StepResult(result) = &mut published.message {
            wire::edit_learner_metrics(result, |metrics| {
                metrics.set(Metric::SecondsPublish, published.seconds);
                metrics.add(Metric::LearnerSeconds, published.seconds);
            });
        }
        published.message
    }
}

pub(super) struct FetchedAdapter {
    pub(super) version: PolicyVersion,
    pub(super) weights: Vec<u8>,
}

pub(super) async fn fetch_adapter(
    adapters: GrpcTransport,
    version: PolicyVersion,
) -> Result<FetchedAdapter, End> {
    let weights = adapters.fetch(&version).await.map_err(end_of_session)?;
    Ok(FetchedAdapter { version, weights })
}

/// A transfer that has broken off is worth another connection.
fn end_of_session(error: TransportError) -> End {
    match error {
        TransportError::GaveUp { .. } | TransportError::BadChunk { .. } => {
            End::Lost(error.to_string())
        }
        _ => LearnerError::from(error).into(),
    }
}
