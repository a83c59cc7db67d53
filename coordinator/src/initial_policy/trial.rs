//! The few examples that `tina try` samples. A later measurement of all examples reuses their results.

use std::sync::Arc;

use tina_base::RoundId;
use tina_config::RunConfig;
use tina_data::{Dataset, Prompt};
use tina_model::TextModel;
use tina_prepare::{
    EarlierStart, Inputs, LocalDevices, fill_unset,
    initial_policy::{
        InitialAdapter, InitialPolicy, Measurement, ROUND, TRIAL_EXAMPLES, TRIAL_SAMPLES,
        trial_measurement,
    },
    run_unless_stopped,
};
use tina_results::Completion;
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
    workers: WorkerSettings,
}

/// The sampled examples and their scored completions. A group's number is the index of its prompt.
pub struct TrialSamples {
    pub prompts: Vec<Arc<Prompt>>,
    pub completions: Vec<Arc<Completion>>,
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
        let load = move || Inputs::load(config, EarlierStart::default(), note);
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
        Ok(Self {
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
        if measurement.done()?.is_none() {
            let examples = measurement.data.held_out_len();
            let with = if adapter.is_some() {
                " with the adapter of lora.init_from"
            } else {
                ""
            };
            notify(RunEvent::Note(format!(
                "sampling {}{with} on {examples} examples, {TRIAL_SAMPLES} completions each",
                self.config.model.source
            )));
        }

        let journal =
            sampling::complete(&measurement, &self.text, &self.workers, notify, shutdown).await?;
        Ok(TrialSamples {
            prompts: measurement.data.held_out(TRIAL_EXAMPLES),
            completions: journal.batch(RoundId::eval(ROUND))?,
        })
    }
}
