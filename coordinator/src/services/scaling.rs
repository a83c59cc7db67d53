//! The calls `Scale` and `Drain` of the `Control` service. Their requests are checked here, and the
//! event loop streams the replies.

use std::net::IpAddr;

use tina_proto::v1::{ControlReply, DrainRequest, ScaleRequest};
use tina_scheduler::{DeviceList, ScalingError};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status};

use super::{Inbound, Service, limits::is_valid_name};

pub(super) type Replies = UnboundedReceiverStream<Result<ControlReply, Status>>;

#[derive(Debug)]
pub enum WorkerChange {
    Scale(DeviceList),
    /// The string is a worker's id.
    Drain(String),
}

#[derive(Debug)]
pub struct ScalingOrder {
    pub change: WorkerChange,
    pub address: Option<IpAddr>,
    pub replies: ReplySender,
}

/// The way back to the operator, who may have gone. The order is carried out all the same.
///
/// The channel needs no bound, because an order has only a few replies for each local worker.
#[derive(Debug)]
pub struct ReplySender(Option<UnboundedSender<Result<ControlReply, Status>>>);

impl ReplySender {
    pub fn send(&self, message: String) {
        if let Some(sender) = &self.0 {
            let _ = sender.send(Ok(ControlReply { message }));
        }
    }

    /// Ends the stream with success.
    pub fn finish(mut self) {
        self.0 = None;
    }

    pub fn fail(mut self, error: &ScalingError) {
        self.end_with(error_status(error));
    }

    fn end_with(&mut self, status: Status) {
        if let Some(sender) = self.0.take() {
            let _ = sender.send(Err(status));
        }
    }
}

/// A stream that just ended would look like a success.
impl Drop for ReplySender {
    fn drop(&mut self) {
        self.end_with(Status::aborted(
            "the run ended before its workers were changed; `tina status` says why",
        ));
    }
}

fn error_status(error: &ScalingError) -> Status {
    let text = error.to_string();
    match error {
        ScalingError::DeviceCount(_) | ScalingError::UnknownWorker { .. } => {
            Status::invalid_argument(text)
        }
        ScalingError::Stopping
        | ScalingError::Busy
        | ScalingError::NoLocalWorkers
        | ScalingError::LastWorker { .. } => Status::failed_precondition(text),
        ScalingError::Disconnected { .. } | ScalingError::NotReady { .. } => Status::aborted(text),
    }
}

fn parse_devices(request: &ScaleRequest) -> Result<DeviceList, Status> {
    let devices: Result<Vec<_>, _> = request.devices.iter().map(|name| name.parse()).collect();
    let devices = devices.map_err(|error| Status::invalid_argument(format!("devices: {error}")))?;
    DeviceList::new(devices).map_err(|error| error_status(&error))
}

impl Service {
    pub(super) async fn order_scale(
        &self,
        request: Request<ScaleRequest>,
    ) -> Result<Response<Replies>, Status> {
        let devices = parse_devices(request.get_ref())?;
        self.change_workers(WorkerChange::Scale(devices), operator_address(&request))
            .await
    }

    pub(super) async fn order_drain(
        &self,
        request: Request<DrainRequest>,
    ) -> Result<Response<Replies>, Status> {
        let address = operator_address(&request);
        let id = request.into_inner().worker_id;
        if !is_valid_name(&id) {
            let text = "that is not a worker's id; `tina status` lists the workers";
            return Err(Status::invalid_argument(text));
        }
        self.change_workers(WorkerChange::Drain(id), address).await
    }

    async fn change_workers(
        &self,
        change: WorkerChange,
        address: Option<IpAddr>,
    ) -> Result<Response<Replies>, Status> {
        let (sender, receiver) = unbounded_channel();
        let order = ScalingOrder {
            change,
            address,
            replies: ReplySender(Some(sender)),
        };
        self.0.send(Inbound::Scaling(order)).await?;
        Ok(Response::new(UnboundedReceiverStream::new(receiver)))
    }
}

fn operator_address<T>(request: &Request<T>) -> Option<IpAddr> {
    request.remote_addr().map(|peer| peer.ip().to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bounded_list_of_device_names_is_accepted() {
        let parse = |names: &[&str]| {
            let devices = names.iter().map(ToString::to_string).collect();
            parse_devices(&ScaleRequest { devices })
        };
        let devices = parse(&["cuda", "torch:mps"]).unwrap();
        assert_eq!(devices.to_string(), "cuda:0,torch:mps");
        for names in [&[][..], &["cpu"; 33], &["cpu --model x"], &["cuda:-1"]] {
            let code = parse(names).unwrap_err().code();
            assert_eq!(code, tonic::Code::InvalidArgument, "{names:?}");
        }
    }

    #[test]
    fn an_order_that_is_dropped_ends_its_stream_with_an_error() {
        let (sender, mut receiver) = unbounded_channel();
        drop(ReplySender(Some(sender)));
        assert!(receiver.try_recv().unwrap().is_err());
    }
}
