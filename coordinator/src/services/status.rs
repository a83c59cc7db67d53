//! The `Status` and `Control` gRPC services, which report progress and pause, resume or stop a run.

use std::{sync::Arc, time::Duration};

use tina_proto::v1::{
    self, ControlReply, ControlRequest, RunStatus, StatusRequest, WatchStatusRequest,
    control_server, status_server,
};
use tina_run::EndReason;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{Inbound, Service};

#[derive(Clone, Copy, Debug)]
pub enum Order {
    Pause,
    Resume,
    Stop,
}

impl Service {
    async fn order(
        &self,
        order: Order,
        request: Request<ControlRequest>,
        message: &str,
    ) -> Result<Response<ControlReply>, Status> {
        // The event loop is over, and the run is being saved. Nobody would execute the order.
        let end = self.0.status.borrow().end.clone();
        let message = match end {
            Some(end) => format!("the run has already ended: {}", end.message),
            None => {
                let address = request.remote_addr().map(|peer| peer.ip().to_canonical());
                self.0.send(Inbound::Order(order, address)).await?;
                message.to_owned()
            }
        };
        Ok(Response::new(ControlReply { message }))
    }
}

/// Sends a report at every change of phase or step and at every `interval`, until the run is saved
/// or the client has gone.
async fn send_reports(
    mut status: watch::Receiver<Arc<RunStatus>>,
    mut end: watch::Receiver<Option<EndReason>>,
    interval: Duration,
    reports: &mpsc::Sender<Result<RunStatus, Status>>,
) {
    let mut last = loop {
        let report = status.borrow_and_update().clone();
        if reports.send(Ok(RunStatus::clone(&report))).await.is_err() {
            return;
        }
        let at = (report.phase, report.step);
        let changed = status.wait_for(|now| (now.phase, now.step) != at);
        // The channel closes with the event loop.
        if matches!(timeout(interval, changed).await, Ok(Err(_))) {
            break RunStatus::clone(&report);
        }
    };

    let _ = end.wait_for(Option::is_some).await;
    let Some(reason) = end.borrow().clone() else {
        return;
    };
    if last.end != Some(reason.to_wire()) {
        reason.apply_to(&mut last);
        let _ = reports.send(Ok(last)).await;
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
        let (status, end) = (self.0.status.clone(), self.0.end.clone());
        let (reports, stream) = mpsc::channel(4);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = reports.closed() => {}
                () = send_reports(status, end, interval, &reports) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[tonic::async_trait]
impl control_server::Control for Service {
    async fn pause(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlReply>, Status> {
        let message = "the run pauses after this step, until it is resumed";
        self.order(Order::Pause, request, message).await
    }

    async fn resume(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlReply>, Status> {
        self.order(Order::Resume, request, "the run continues")
            .await
    }

    async fn stop(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlReply>, Status> {
        let phase = v1::Phase::try_from(self.0.status.borrow().phase);
        let message = match phase {
            Ok(v1::Phase::Sampling | v1::Phase::Learning) => {
                "the run stops after this step; --resume continues from there"
            }
            _ => "the run stops; --resume continues from here",
        };
        self.order(Order::Stop, request, message).await
    }
}
