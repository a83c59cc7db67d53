//! The few examples that `tina try` samples. A later measurement of all examples reuses their results.

use std::sync::Arc;

use tina_base::RoundId;
use tina_config::RunConfig;
use tina_data::{Dataset, Prompt};
use tina_model::TextModel;
use tina_prepare::{
    DownloadScope, EarlierStart, Inputs, LocalDevices, fill_unset,
    initial_policy::{
        InitialAdapter, InitialPolicy, Measurement, ROUND, TRIAL_EXAMPLES, TeacherPolicy,
        trial_measurement,
    },
    run_unless_stopped,
};
use tina_results::{Completion, words};
use tokio::sync::{mpsc, watch};

use super::sampling;
use crate::{
    CoordinatorError, RunEvent, StopRequests, driver::notes_to, evaluation::WorkerSettings,
};

/// The config and the inputs that a new training run would start with.
pub struct TrialInputs {
    /// The config, with the defaults that are derived from the model.
    pub config: RunConfig,
    pub text: TextModel,
    pub data: Dataset,
    teacher: Option<TeacherPolicy>,
    workers: WorkerSettings,
}

/// The sampled examples and their scored completions. A group's number is the index of its prompt.
pub struct TrialSamples {
    pub prompts: Vec<Arc<Prompt>>,
    pub completions_per_example: u32,
    pub completions: Vec<Arc<Completion>>,
    /// The teacher's completions for the same prompts, unless it is a server or the run has none.
    pub teacher_completions: Option<Vec<Arc<Completion>>>,
}

impl TrialInputs {
    pub async fn load(
        config: RunConfig,
        workers: WorkerSettings,
        events: &mpsc::UnboundedSender<RunEvent>,
        shutdown: &mut watch::Receiver<StopRequests>,
    ) -> Result<Self, CoordinatorError> {
        // Cached results need no workers. If cached results may exist, postpone the GPU check until
        // sampling turns out to be necessary.
        if workers.launch && !Measurement::may_be_stored(&config) {
            LocalDevices::for_evaluation(&config).check()?;
        }

        let note = notes_to(events);
        let load = move || Inputs::load(config, EarlierStart::default(), DownloadScope::Text, note);
        let Inputs {
            mut config,
            text,
            data,
            record,
        } = run_unless_stopped(shutdown, load).await?;
        for warning in record.template_warnings(&config) {
            let _ = events.send(RunEvent::Note(warning));
        }
        fill_unset(&mut config, &text, &data);

        let (run, student) = (config.clone(), text.clone());
        let open_teacher = move || TeacherPolicy::open(&run, &student);
        Ok(Self {
            teacher: run_unless_stopped(shutdown, open_teacher).await?,
            config,
            text,
            data,
            workers,
        })
    }

    /// Samples the initial policy, unless the results are cached. `notify` receives progress events.
    pub async fn sample(
        &self,
        notify: impl Fn(RunEvent),
        shutdown: &mut watch::Receiver<StopRequests>,
    ) -> Result<TrialSamples, CoordinatorError> {
        let adapter = InitialAdapter::find(&self.config, &self.text.config, None)?;
        let policy = InitialPolicy {
            run: &self.config,
            text: &self.text,
            adapter: adapter.as_ref(),
            earlier_run: None,
        };
        let (measurement, _) = trial_measurement(policy, &self.data);
        let mut name = self.config.model.source.clone();
        if adapter.is_some() {
            name += " with the adapter of lora.init_from";
        }
        let completions = self
            .complete(&name, &measurement, &self.text, &notify, shutdown)
            .await?;

        let mut teacher_completions = None;
        if let Some(teacher) = &self.teacher {
            let own = teacher.measurement(&measurement);
            let sampling = self.complete("the teacher", &own, &teacher.text, &notify, shutdown);
            teacher_completions = Some(sampling.await?);
        }
        Ok(TrialSamples {
            prompts: measurement.data.held_out(TRIAL_EXAMPLES),
            completions_per_example: measurement.config.eval.samples,
            completions,
            teacher_completions,
        })
    }

    /// Returns the completions of a measurement. `name` tells the user which model is sampled.
    async fn complete(
        &self,
        name: &str,
        measurement: &Measurement,
        text: &TextModel,
        notify: &impl Fn(RunEvent),
        shutdown: &mut watch::Receiver<StopRequests>,
    ) -> Result<Vec<Arc<Completion>>, CoordinatorError> {
        if measurement.done()?.is_none() {
            let examples = measurement.data.held_out_len();
            let samples = words::count(measurement.config.eval.samples.into(), "completion");
            notify(RunEvent::Note(format!(
                "sampling {name} on {examples} examples, {samples} each"
            )));
        }
        let journal =
            sampling::complete(measurement, text, &self.workers, notify, shutdown).await?;
        Ok(journal.batch(RoundId::eval(ROUND))?)
    }
}
