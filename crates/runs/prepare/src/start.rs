//! The steps of preparing a new, resumed or forked training run, in the order in which they are taken.

use tina_base::private_folder;
use tina_config::{Choices, Importance, RunConfig};
use tina_model::Dtype;
use tina_run::{StopRequests, folder::RunFolder, fork::ForkSource, journal};
use tokio::sync::watch;

use crate::{
    DownloadScope, EarlierStart, Fallbacks, Inputs, LocalDevices, PrepareError,
    changed_model::check_weights,
    derive::derive_defaults,
    describe::opening_note,
    end_token::teaches_ending,
    fork::{Fork, Parent, refuse_unless_forkable},
    given_adapters, longest_training_sequence, overwrite, run_unless_stopped, weight_type,
};

#[derive(Clone, Debug)]
pub struct StartOptions {
    pub config: RunConfig,
    /// The run records these for its later starts and its forks.
    pub choices: Choices,
    pub resume: bool,
    /// The run and the step that a new run starts from, if it is a fork.
    pub fork: Option<ForkSource>,
    /// Whether to delete an existing run of this name.
    pub overwrite: bool,
    /// Whether to start the local processes listed in the config.
    pub launch: bool,
}

impl StartOptions {
    /// Locks the run's folder, and makes the checks that need neither the model nor the dataset.
    pub fn claim_folder(&self) -> Result<RunFolder, PrepareError> {
        if self.launch {
            LocalDevices::for_training(&self.config).check()?;
        }
        let folder = RunFolder::claim(&self.config, self.resume, self.overwrite)?;
        folder.check_links()?;
        // A file system may have no permissions, and only a folder's owner can change them.
        if let Err(error) = private_folder::close_to_others(folder.path()) {
            tracing::warn!("other users can read {}: {error}", folder.path().display());
        }
        if let Some(source) = &self.fork {
            overwrite::check_parent(source, &folder)?;
        }
        if self.overwrite || folder.overwritten_run().is_some() {
            overwrite::check(&self.config, &folder)?;
        }
        Ok(folder)
    }

    pub fn earlier_start(
        &self,
        folder: &RunFolder,
        note: impl Fn(String),
    ) -> Result<EarlierStart, PrepareError> {
        if self.resume {
            return EarlierStart::read(&folder.journal());
        }
        if let Some(source) = &self.fork {
            return EarlierStart::of_parent(source);
        }
        if !self.overwrite && folder.journal().exists() {
            note(
                "an earlier attempt at this run completed no steps, so it starts from scratch"
                    .to_owned(),
            );
        }
        Ok(EarlierStart::default())
    }

    /// Loads the run's inputs, and fills in the config keys that are derived from them.
    pub async fn load_inputs(
        &self,
        earlier: &EarlierStart,
        note: impl Fn(String) + Clone + Send + Sync + 'static,
        shutdown: &mut watch::Receiver<StopRequests>,
    ) -> Result<Inputs, PrepareError> {
        note(opening_note(&self.config.model.source));
        let load = {
            let (options, earlier, note) = (self.clone(), earlier.clone(), note.clone());
            move || options.load_and_check(&earlier, note)
        };
        let mut inputs = run_unless_stopped(shutdown, load).await?;

        derive_defaults(&mut inputs.config, &inputs.text, &inputs.data, &note);
        added_correction(&inputs.config, earlier).map(&note);
        Ok(inputs)
    }

    /// This function blocks.
    fn load_and_check(
        &self,
        earlier: &EarlierStart,
        note: impl Fn(String) + Sync,
    ) -> Result<Inputs, PrepareError> {
        // Without local processes, the weights are only needed to choose an end token.
        let download = if !self.resume && (self.launch || teaches_ending(&self.config)) {
            DownloadScope::All
        } else {
            DownloadScope::Text
        };
        let inputs = Inputs::load(self.config.clone(), earlier.clone(), download, &note)?;
        if !self.launch {
            return Ok(inputs);
        }

        check_weights(&inputs.config, earlier)?;
        given_adapters::check(&inputs.config, &inputs.text.config, earlier)?;
        given_adapters::announce(&inputs.config, earlier, note);
        Ok(inputs)
    }

    /// Chooses the backends and the weight type for this machine's GPUs.
    pub fn fit_to_devices(
        &self,
        earlier: &EarlierStart,
        inputs: &mut Inputs,
        note: impl Fn(String),
    ) -> Result<Fallbacks, PrepareError> {
        let (config, model) = (&mut inputs.config, &inputs.text.config);
        let begun_with = earlier.weight_type;
        let mut fallbacks = Fallbacks::default();
        if self.launch {
            fallbacks = LocalDevices::for_training(config).choose_backends(model, begun_with)?;
            fallbacks.note().map(&note);
        }

        let longest = longest_training_sequence(config, &inputs.data);
        weight_type::select_quantization(config, model, longest, begun_with, &fallbacks).map(&note);
        if self.launch && self.config.model.dtype == Dtype::Auto && begun_with.is_none() {
            weight_type::check_free_memory(config, model, longest, &fallbacks)?;
        }
        Ok(fallbacks)
    }

    /// Refuses the changes of a fork or a resumed run that can be found before its examples are filtered.
    pub fn check_changes(
        &self,
        earlier: &EarlierStart,
        inputs: &Inputs,
    ) -> Result<(), PrepareError> {
        if let Some(source) = &self.fork {
            Parent::open(source, earlier)?.check_settings(inputs)?;
        } else if self.resume {
            refuse_unless_forkable(earlier, inputs, &self.fingerprint(earlier, &inputs.config))?;
        }
        Ok(())
    }

    /// Returns the part of `config` that the run's journal compares with its own.
    pub fn fingerprint(&self, earlier: &EarlierStart, config: &RunConfig) -> String {
        match earlier.settings.latest() {
            Some(previous) if self.resume => {
                journal::resumed_fingerprint(config, &self.choices, previous, &earlier.fingerprint)
            }
            _ => journal::fingerprint(config),
        }
    }

    pub fn plan_fork(
        &self,
        earlier: &EarlierStart,
        inputs: &mut Inputs,
        note: impl Fn(String),
    ) -> Result<Option<Fork>, PrepareError> {
        let Some(source) = &self.fork else {
            return Ok(None);
        };
        let fork = Parent::open(source, earlier)?.plan(inputs)?;
        fork.notes().into_iter().for_each(note);
        inputs.record.accept_changes();
        Ok(Some(fork))
    }
}

/// Tells the user that a run which becomes pipelined also gets another loss.
fn added_correction(config: &RunConfig, earlier: &EarlierStart) -> Option<String> {
    let was = earlier.settings.latest()?.algorithm.importance();
    let is = config.algorithm.importance();
    if was != Importance::None || is == Importance::None {
        return None;
    }
    Some(format!(
        "from now on, importance sampling corrects for stale tokens (algorithm.importance = {})",
        is.as_str()
    ))
}
