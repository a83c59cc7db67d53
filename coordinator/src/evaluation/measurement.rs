//! Evaluates the initial policy on a run's training examples, with the run's sampling parameters and
//! workers. That policy is the base model, with the adapter of `lora.init_from` if there is one.
//!
//! The results are cached in a directory named by a hash of everything that affects them. Later
//! runs and `tina try` with the same settings reuse the journal, and an interrupted measurement
//! resumes.

use std::{
    fs,
    future::pending,
    path::{Path, PathBuf},
    sync::Arc,
};

use tina_config::RunConfig;
use tina_data::{Dataset, SftSchedule};
use tina_model::{LoraConfig, LoraModule, TextModel};
use tina_proto::version::{hex, sha256};
use tina_reward::Reward;
use tina_run_state::{
    Version,
    folder::{FolderError, JOURNAL_FILE, PASS_RATES, RunFolder},
    journal::{self, JournalReader},
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use toml::Table;

use super::{adapters, initial_adapter::InitialAdapter, recorded_model_digest};
use crate::driver::{
    CoordinatorError, FixedPolicy, PreparedRun, RunEvent, Weights, check_backends,
    check_evaluation_gpus, drive,
};
use crate::program_files::ProgramDigests;

/// The step under which the results are stored. Only the initial policy is evaluated, which
/// is that of step 0.
pub(super) const ROUND: u64 = 0;

/// Settings for the rollout workers that sample before training.
#[derive(Clone, Debug)]
pub(super) struct WorkerSettings {
    /// Whether to start the local workers listed in the config.
    pub(super) launch: bool,
    /// Whether a training run follows on the same address. If so, manually started workers wait for
    /// that run instead of exiting.
    pub(super) run_follows: bool,
}

/// Samples several completions per example from the initial policy and stores them.
pub(super) struct Measurement {
    config: RunConfig,
    fingerprint: String,
    adapter: Option<InitialAdapter>,
    pub(super) data: Dataset,
    /// The path in the run directory to which the results database is copied. The copy is uploaded
    /// to `run.store` and restored with the run.
    copy: PathBuf,
}

impl Measurement {
    /// Whether cached results may exist for `run`. A definite answer would require loading the
    /// model and the dataset.
    pub(super) fn may_be_stored(run: &RunConfig) -> bool {
        let shared = PathBuf::from(&run.run.dir).join(PASS_RATES);
        shared.exists() || run.run_dir().join(PASS_RATES).exists()
    }

    /// Prepares to sample `samples` completions per example of `data`, with the training sampling
    /// parameters of `run`, and to score them with `rewards`.
    pub(super) fn new(
        run: &RunConfig,
        adapter: Option<&InitialAdapter>,
        data: Dataset,
        samples: u32,
        rewards: Vec<Reward>,
    ) -> Self {
        let (mut config, fingerprint) = config(run, adapter, &data, samples, rewards);
        let name = |model_digest: &str| {
            let all = format!("{fingerprint}{}{model_digest}", data.digest());
            hex(&sha256(all.as_bytes())[..8])
        };
        config.run.dir = format!("{}/{PASS_RATES}", run.run.dir);
        config.run.name = name("");
        let copies = run.run_dir().join(PASS_RATES);
        let copy = copies.join(format!("{}.db", config.run.name));
        // The fingerprint has the model's location, where other weights may have been put since.
        let stored = [config.run_dir().join(JOURNAL_FILE), copy];
        let stored = stored
            .iter()
            .find_map(|journal| recorded_model_digest(journal));
        if let Some(stored) = stored
            && let Some(digest) =
                tina_run::local_model_digest(&run.model.source).filter(|digest| *digest != stored)
        {
            config.run.name = name(&digest);
        }
        Self {
            copy: copies.join(format!("{}.db", config.run.name)),
            config,
            fingerprint,
            adapter: adapter.cloned(),
            data,
        }
    }

    fn journal(&self) -> PathBuf {
        self.config.run_dir().join(JOURNAL_FILE)
    }

    /// Whether any results exist, in the shared cache or in the run directory.
    pub(super) fn is_begun(&self) -> bool {
        self.journal().exists() || self.copy.exists()
    }

    /// Returns the results database if all completions have been sampled.
    pub(super) fn done(&self) -> Result<Option<JournalReader>, CoordinatorError> {
        copy_if_missing(&self.copy, &self.journal())?;
        let Some(reader) = JournalReader::open(&self.journal())? else {
            return Ok(None);
        };
        Ok((!reader.evals()?.is_empty()).then_some(reader))
    }

    /// Samples the missing completions and returns the results database. Partial results are kept
    /// if the user interrupts sampling. `notify` receives progress events.
    pub(super) async fn complete(
        &self,
        text: &TextModel,
        workers: &WorkerSettings,
        notify: impl Fn(RunEvent),
        shutdown: &mut watch::Receiver<u32>,
    ) -> Result<JournalReader, CoordinatorError> {
        if let Some(done) = self.done()? {
            if let Some(warning) = self.unscored_warning(&done)? {
                tracing::warn!("{warning}");
            }
            return Ok(done);
        }
        if workers.launch {
            check_evaluation_gpus(&self.config)?;
            check_backends(&self.config, &text.config, &[])?;
        }
        let policy = self.policy(text)?;
        let begun = self.journal().exists();
        let folder = RunFolder::claim(&self.config, begun, false)?;
        let prepared = PreparedRun {
            fixed_policies: vec![policy],
            config: Arc::new(self.config.clone()),
            fingerprint: self.fingerprint.clone(),
            text: text.clone(),
            data: self.data.clone(),
            sft_schedule: SftSchedule::default(),
            discard_previous: !begun,
            keep_workers: workers.run_follows,
            saver: None,
            caller: None,
            earlier_programs: ProgramDigests::default(),
            record: None,
            stop_after: None,
            required_model_digest: None,
            launch: workers.launch,
        };
        let (events, mut heard) = mpsc::unbounded_channel();
        let (stop, stops) = watch::channel(0);
        let meanwhile = async {
            let stopping = async {
                if shutdown.wait_for(|count| *count > 0).await.is_ok() {
                    stop.send_replace(2); // Stop immediately. Partial results are kept.
                }
                pending::<()>().await;
            };
            let telling = async {
                while let Some(event) = heard.recv().await {
                    notify(event);
                }
            };
            tokio::join!(stopping, telling);
        };
        let outcome = tokio::select! {
            biased;
            outcome = drive(prepared, folder, Instant::now(), events, stops) => outcome,
            () = meanwhile => Err(CoordinatorError::NotStarted),
        };
        outcome.map_err(|error| match error {
            CoordinatorError::Interrupted(_) => CoordinatorError::NotStarted,
            error => error,
        })?;
        self.done()?.ok_or_else(|| {
            let journal = self.journal();
            CoordinatorError::Other(format!(
                "{}: the journal contains no pass rates",
                journal.display()
            ))
        })
    }

    /// Returns the policy to sample from. The base model is represented by a no-op adapter.
    fn policy(&self, text: &TextModel) -> Result<FixedPolicy, CoordinatorError> {
        let (bytes, digest) = if let Some(adapter) = &self.adapter {
            (adapter.read(&text.config)?, adapter.digest)
        } else {
            let bytes = adapters::base(&LoraConfig::from(&self.config.lora), &text.config);
            let bytes = bytes.map_err(crate::driver::model_error(&self.config))?;
            let digest = sha256(&bytes);
            (bytes, digest)
        };
        Ok(FixedPolicy {
            version: Version {
                step: ROUND,
                digest,
            },
            weights: Weights::Bytes(bytes),
        })
    }

    /// Warns if cached results have unscored completions, as they do after a judge's outage. They
    /// aren't discarded, because a resumed run must keep the examples that they have selected.
    fn unscored_warning(&self, done: &JournalReader) -> Result<Option<String>, CoordinatorError> {
        let completions = done.eval_completions(ROUND)?;
        let unscored = completions.iter().filter(|one| !one.judged).count();
        let mut places = self.config.run_dir().display().to_string();
        if self.copy.exists() {
            places += &format!(" and {}", self.copy.display());
        }
        Ok((unscored > 0).then(|| {
            format!(
                "{unscored} of {} cached completions of the initial policy couldn't be scored, and count \
                 as incorrect; to sample them again, delete {places}",
                completions.len()
            )
        }))
    }

    /// Copies the journal to the run directory, so that it is uploaded to `run.store`.
    pub(super) fn keep_with_run(&self) -> Result<(), CoordinatorError> {
        if self.config.run.store.is_some() {
            copy_if_missing(&self.journal(), &self.copy)?;
        }
        Ok(())
    }
}

/// Copies a journal, unless the target exists.
fn copy_if_missing(from: &Path, to: &Path) -> Result<(), CoordinatorError> {
    if !from.exists() || to.exists() {
        return Ok(());
    }
    let failed = |source| FolderError::file(to, &source);
    let fresh = to.with_extension("new");
    fs::create_dir_all(to.parent().unwrap_or(to)).map_err(failed)?;
    journal::copy(from, &fresh)?;
    fs::rename(&fresh, to).map_err(failed)?;
    Ok(())
}

/// Returns the config of the evaluation, and the fingerprint under which the results are cached. The
/// seed, and for the base model the LoRA shape, are set to constants, so that runs which differ in
/// them can share the results.
fn config(
    run: &RunConfig,
    adapter: Option<&InitialAdapter>,
    data: &Dataset,
    samples: u32,
    rewards: Vec<Reward>,
) -> (RunConfig, String) {
    let mut config = run.clone();
    (config.run.seed, config.run.steps) = (0, ROUND);
    (config.run.max_hours, config.cost.budget_usd) = (None, None);
    if adapter.is_none() {
        (config.lora.rank, config.lora.target_modules) = (1, LoraModule::ALL.to_vec());
    }
    let max_tokens = config.max_tokens();
    let eval = &mut config.eval;
    eval.problems = Some(data.held_out_len());
    eval.samples = samples;
    eval.temperature = config.sampling.temperature;
    eval.top_p = Some(config.sampling.top_p);
    eval.max_tokens = Some(max_tokens);
    (eval.before, eval.after, eval.every) = (true, true, 0);
    config.reward = rewards;

    let mut table: Table = config.to_toml().parse().unwrap_or_default();
    table.retain(|section, _| ["model", "sampling", "reward", "eval"].contains(&section));
    if let Some(adapter) = adapter {
        table.insert("adapter".to_owned(), adapter.fingerprint().into());
    }
    (config, table.to_string())
}
