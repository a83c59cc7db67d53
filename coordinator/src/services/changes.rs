//! Passes the calls that change a running job to the event loop, and waits for its answer.

use std::path::PathBuf;

use tina_config::{RunLimit, UpdateError};
use tina_proto::v1::ControlReply;
use tina_run::StopCause;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status};

use super::{Inbound, Service};

#[derive(Debug)]
pub enum Change {
    /// Each text has the form `KEY=VALUE`.
    Update(Vec<String>),
    Reload,
}

#[derive(Debug)]
pub struct ChangeOrder {
    pub change: Change,
    pub operator: StopCause,
    pub reply: ChangeReply,
}

/// This takes a message for the operator.
pub type ChangeReply = oneshot::Sender<Result<String, ChangeRefusal>>;

/// Why the run goes on as it was.
#[derive(Debug, thiserror::Error)]
pub enum ChangeRefusal {
    #[error(transparent)]
    Settings(#[from] UpdateError),
    #[error("this is an evaluation, and only a training run can be changed")]
    Evaluation,
    #[error("the run is still starting; repeat the command once its learner is ready")]
    Starting,
    #[error("the run is ending; continue it with `tina up CONFIG --resume`, and change it then")]
    Ending,
    #[error("a Python script decides this run's steps and evaluations; change them in the script")]
    StepsOfScript,
    #[error(
        "this run's rewards are functions of its Python script; stop the script, and resume it"
    )]
    RewardsOfScript,
    #[error(
        "{key}: the run has already reached this limit, after {hours:.2} hours in all its starts. Set it \
         higher, or end the run with `tina control stop`"
    )]
    LimitReached { key: RunLimit, hours: f64 },
    #[error(
        "this run has no reward program, environment or advantage function. To change a built-in reward, \
         fork the run with `tina up CONFIG --from RUN`"
    )]
    NoPrograms,
    #[error(
        "another reload is under way; repeat the command when `tina status` reports its result"
    )]
    Reloading,
    #[error(
        "this run belongs to a sweep, whose table wouldn't show the change, so only its limits can be \
         updated. For an edited reward, stop the sweep and repeat it. For other settings, start a sweep \
         with another --name, or fork the run"
    )]
    SweepMember,
    #[error(
        "{} has been edited, and the update would overwrite that: {}. Undo the edit, or stop the run and \
         resume it with that file",
        path.display(),
        edits.join("; ")
    )]
    EditedConfig { path: PathBuf, edits: Vec<String> },
    #[error("nothing was reloaded, and the run keeps its code: {0}")]
    NotLoaded(Box<dyn std::error::Error + Send + Sync>),
}

impl From<ChangeRefusal> for Status {
    fn from(refusal: ChangeRefusal) -> Self {
        match refusal {
            ChangeRefusal::Settings(_) => Self::invalid_argument(refusal.to_string()),
            _ => Self::failed_precondition(refusal.to_string()),
        }
    }
}

impl Service {
    pub(super) async fn change<T>(
        &self,
        change: Change,
        request: Request<T>,
    ) -> Result<Response<ControlReply>, Status> {
        if self.0.status.borrow().end.is_some() {
            return Err(ChangeRefusal::Ending.into());
        }

        let address = request.remote_addr().map(|peer| peer.ip().to_canonical());
        let (reply, answer) = oneshot::channel();
        let order = ChangeOrder {
            change,
            operator: StopCause::Operator(address),
            reply,
        };
        self.0.send(Inbound::Change(order)).await?;

        // An event loop that ends drops the order.
        let message = answer.await.unwrap_or(Err(ChangeRefusal::Ending))?;
        Ok(Response::new(ControlReply { message }))
    }
}
