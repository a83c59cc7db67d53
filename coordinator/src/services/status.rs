//! The `Status` and `Control` gRPC services, which report progress and pause, resume or stop a run.

use std::time::Duration;

use tina_proto::v1::{
    self, ControlReply, ControlRequest, RunStatus, StatusRequest, WatchStatusRequest,
    control_server, status_server,
};
use tina_scheduler::Event;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{Inbound, Service};

impl Service {
    async fn order(&self, event: Event, message: &str) -> Result<Response<ControlReply>, Status> {
        self.0.send(Inbound::Event(event)).await?;
        Ok(Response::new(ControlReply {
            message: message.into(),
        }))
    }
}

#[tonic::async_trait]
impl status_server::Status for Service {
    type WatchStatusStream = ReceiverStream<Result<RunStatus, Status>>;

    async fn get_status(&self, _: Request<StatusRequest>) -> Result<Response<RunStatus>, Status> {
        let status = RunStatus::clone(&self.0.status.borrow());
        Ok(Response::new(status))
    }

    async fn watch_status(
        &self,
        request: Request<WatchStatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        let interval = match request.into_inner().interval_ms {
            0 => Duration::from_secs(1),
            ms => Duration::from_millis(u64::from(ms.clamp(50, 60_000))),
        };
        let mut status = self.0.status.clone();
        let (reports, stream) = mpsc::channel(4);
        tokio::spawn(async move {
            loop {
                let report = RunStatus::clone(&status.borrow_and_update());
                let at = (report.phase, report.step);
                if reports.send(Ok(report)).await.is_err() {
                    return;
                }
                let changed = status.wait_for(|now| (now.phase, now.step) != at);
                tokio::select! {
                    outcome = tokio::time::timeout(interval, changed) => {
                        if matches!(outcome, Ok(Err(_))) {
                            return; // The run is over and its final status has been sent.
                        }
                    }
                    () = reports.closed() => return,
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[tonic::async_trait]
impl control_server::Control for Service {
    async fn pause(&self, _: Request<ControlRequest>) -> Result<Response<ControlReply>, Status> {
        let message = "the run pauses after this step, until it is resumed";
        self.order(Event::Pause, message).await
    }

    async fn resume(&self, _: Request<ControlRequest>) -> Result<Response<ControlReply>, Status> {
        self.order(Event::Resume, "the run continues").await
    }

    async fn stop(&self, _: Request<ControlRequest>) -> Result<Response<ControlReply>, Status> {
        let phase = v1::Phase::try_from(self.0.status.borrow().phase);
        let message = match phase {
            Ok(v1::Phase::Sampling | v1::Phase::Learning) => {
                "the run stops after this step; --resume continues from there"
            }
            _ => "the run stops; --resume continues from here",
        };
        self.order(Event::Stop, message).await
    }
}
