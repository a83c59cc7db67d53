//! The `Status` and `Control` gRPC services, which report progress and pause, resume or stop a run.

use std::{sync::Arc, time::Duration};

use tina_base::threads;
use tina_metrics::{Metric, wire};
use tina_proto::v1::{
    self, ControlReply, ControlRequest, RunStatus, StatusRequest, WatchStatusRequest, WorkerState,
    control_server, status_server,
};
use tina_results::{summary::comparable, unscored::is_unscored_eval};
use tina_run::EndReason;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{Change, Inbound, Service, scaling::Replies};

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

/// Returns the status in the form that the client has asked for.
fn reply(status: &RunStatus, request: WatchStatusRequest) -> RunStatus {
    let mut reply = if request.summary {
        summarized(status)
    } else {
        status.clone()
    };
    if request.live_view {
        reply.curve.clone_from(&status.curve);
        reply.completions.clone_from(&status.completions);
    } else {
        reply.curve.clear();
        reply.completions.clear();
    }
    reply
}

fn summarized(status: &RunStatus) -> RunStatus {
    RunStatus {
        phase: status.phase,
        step: status.step,
        steps: status.steps,
        phase_done: status.phase_done,
        phase_total: status.phase_total,
        elapsed_seconds: status.elapsed_seconds,
        remaining_seconds: status.remaining_seconds,
        cost_usd: status.cost_usd,
        run_id: status.run_id.clone(),
        message: status.message.clone(),
        error: status.error.clone(),
        end: status.end.clone(),
        notes: status.notes.clone(),
        warnings: Vec::from_iter(status.warnings.last().cloned()),
        summary: Some(summary(status)),
        ..RunStatus::default()
    }
}

fn summary(status: &RunStatus) -> v1::StatusSummary {
    let step = wire::recent_steps(status).next_back().unwrap_or_default();
    let mut summary = v1::StatusSummary {
        reward_mean: step.get(Metric::RewardMean),
        groups_without_signal: step.get(Metric::GroupsWithoutSignal),
        completion_tokens_mean: step.get(Metric::CompletionTokensMean),
        truncated_share: step.get(Metric::TruncatedShare),
        tokens_per_second: step.get(Metric::TokensPerSecond),
        loss: step.get(Metric::Loss),
        entropy: step.get(Metric::Entropy),
        kl: step.get(Metric::Kl),
        ..Default::default()
    };

    for worker in &status.workers {
        match worker.state_code() {
            WorkerState::Loading | WorkerState::Syncing | WorkerState::Ready => {
                summary.healthy_workers += 1
            }
            WorkerState::Unresponsive | WorkerState::Failing => summary.unhealthy_workers += 1,
            _ => {}
        }
    }

    if let Some(eval) = comparable(&status.evals).last() {
        summary.eval_step = Some(eval.step);
        if !is_unscored_eval(eval) {
            summary.eval_reward = eval.reward.map(|reward| reward.mean);
            summary.eval_accuracy = eval.reward.is_none().then_some(eval.accuracy);
        }
    }
    summary
}

fn newest_event(status: &RunStatus) -> u64 {
    status.events.last().map_or(0, |event| event.number)
}

/// Sends a report at every event, change of phase or step, and `interval`, until the run is saved or
/// the client has gone.
async fn send_reports(
    mut status: watch::Receiver<Arc<RunStatus>>,
    mut end: watch::Receiver<Option<EndReason>>,
    interval: Duration,
    request: WatchStatusRequest,
    reports: &mpsc::Sender<Result<RunStatus, Status>>,
) {
    let mut sent_event = 0;
    let mut last = loop {
        let report = status.borrow_and_update().clone();
        let mut message = reply(&report, request);
        message.events.retain(|event| event.number > sent_event);
        sent_event = newest_event(&report);
        if reports.send(Ok(message)).await.is_err() {
            return;
        }

        let at = (report.phase, report.step, sent_event);
        let changed = status.wait_for(|now| (now.phase, now.step, newest_event(now)) != at);
        // The channel closes with the event loop.
        if matches!(timeout(interval, changed).await, Ok(Err(_))) {
            break reply(&report, request);
        }
    };
    last.events.clear();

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

    async fn get_status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<RunStatus>, Status> {
        let request = WatchStatusRequest {
            summary: request.into_inner().summary,
            ..WatchStatusRequest::default()
        };
        Ok(Response::new(reply(&self.0.status.borrow(), request)))
    }

    async fn watch_status(
        &self,
        request: Request<WatchStatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        let request = request.into_inner();
        let interval = match request.interval_ms {
            0 => Duration::from_secs(1),
            ms => Duration::from_millis(u64::from(ms.clamp(50, 60_000))),
        };
        let (status, end) = (self.0.status.clone(), self.0.end.clone());
        let (reports, stream) = mpsc::channel(4);
        threads::spawn(async move {
            tokio::select! {
                biased;
                () = reports.closed() => {}
                () = send_reports(status, end, interval, request, &reports) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[tonic::async_trait]
impl control_server::Control for Service {
    type ScaleStream = Replies;
    type DrainStream = Replies;

    async fn scale(&self, request: Request<v1::ScaleRequest>) -> Result<Response<Replies>, Status> {
        self.order_scale(request).await
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Response<Replies>, Status> {
        self.order_drain(request).await
    }

    async fn pause(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlReply>, Status> {
        let message = "the run pauses after this step, until it is resumed";
        self.order(Order::Pause, request, message).await
    }

    async fn update(
        &self,
        mut request: Request<v1::UpdateRequest>,
    ) -> Result<Response<ControlReply>, Status> {
        let sets = std::mem::take(&mut request.get_mut().sets);
        self.change(Change::Update(sets), request).await
    }

    async fn reload(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlReply>, Status> {
        self.change(Change::Reload, request).await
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
