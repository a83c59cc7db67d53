//! What a run tells the program that started it: events while it runs, and a summary at its end.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use serde::Serialize;
use tina_metrics::StepRecord;
use tina_proto::v1;
use tina_results::statistics::Estimate;
use tina_run::EndReason;
use tokio::sync::mpsc::UnboundedSender;

#[derive(Clone, Debug)]
pub enum RunEvent {
    /// The coordinator is listening, so the workers and the learner can connect.
    Bound {
        /// The bound address, including the port that was chosen.
        address: SocketAddr,
        run_dir: PathBuf,
    },
    /// The latest status. It is sent whenever the phase or step changes, and several times per
    /// second.
    Status(Arc<v1::RunStatus>),
    /// The measurement of `data.pass_rate` is listening at this address, so workers can connect. The
    /// learner can connect after [`RunEvent::Bound`].
    PassRateBound(SocketAddr),
    /// The status of the evaluation that measures `data.pass_rate` before the run starts.
    PassRateStatus(Arc<v1::RunStatus>),
    Step(Box<StepRecord>),
    Eval(Box<v1::EvalRecord>),
    Note(String),
}

/// Returns a function that sends a message for the user to `events`.
pub(crate) fn notes_to(events: &UnboundedSender<RunEvent>) -> impl Fn(String) + Clone + use<> {
    let events = events.clone();
    move |text| drop(events.send(RunEvent::Note(text)))
}

#[derive(Clone, Debug, PartialEq)]
pub struct RunSummary {
    /// The number of held-out examples evaluated, or 0 if there was no evaluation.
    pub eval_examples: u32,
    /// pass@1 on the held-out set before the first step.
    pub accuracy_before: Option<Estimate>,
    /// The evaluation between SFT and RL.
    pub after_sft: Option<v1::EvalRecord>,
    /// pass@1 after the latest step.
    pub accuracy_after: Option<Estimate>,
    /// The mean reward on the held-out set before the first step, if the reward is not binary.
    pub reward_before: Option<Estimate>,
    /// The mean reward after the latest step.
    pub reward_after: Option<Estimate>,
    /// Per-label accuracy after the latest step, for classification datasets.
    pub labels: Vec<v1::LabelRecord>,
    /// The accuracy on each dataset of a mixture after the latest step.
    pub sources: Vec<v1::SourceAccuracy>,
    /// The results on each of `eval.suites` after the latest step.
    pub suites: Vec<v1::SuiteRecord>,
    /// The metrics of `data.task` before the first step.
    pub metrics_before: Vec<v1::TaskMetric>,
    /// The metrics of `data.task` after the latest step.
    pub metrics_after: Vec<v1::TaskMetric>,
    /// The loss on held-out examples, if the latest step was an SFT step that measured it.
    pub held_out_loss: Option<f64>,
    pub teacher_kl: Option<TeacherKl>,
    /// Sentences about what undermines these figures, such as unscored completions.
    pub caveats: Vec<String>,
    /// The evaluation of `adapters/best`, if that isn't the latest adapter.
    pub earlier_best: Option<v1::EvalRecord>,
    pub steps: u64,
    pub planned_steps: u64,
    /// Wall-clock time, summed over the first start and all resumes.
    pub seconds: f64,
    pub tokens: u64,
    pub cost_usd: f64,
    /// The directory of the latest adapter, in PEFT format.
    pub adapter: Option<PathBuf>,
    pub end: EndReason,
    /// Whether the run was stopped on request before its last step. `--resume` continues it.
    pub stopped_early: bool,
    /// The error, if the final state could not be uploaded to `run.store`.
    pub unsaved: Option<String>,
    pub run_dir: PathBuf,
}

/// The divergence from the teacher in the first and the last step that measured it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct TeacherKl {
    pub first_step: u64,
    pub first: f64,
    pub last_step: u64,
    pub last: f64,
}
