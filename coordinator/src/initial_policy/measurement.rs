//! Evaluates the initial policy on a run's training examples, with the run's sampling parameters and
//! workers. That policy is the base model, with the adapter that the run starts from, if any.
//!
//! The results are cached in a directory named by a hash of the settings and of the content of every
//! input. Later runs and `tina try` with the same hash reuse the journal, and an interrupted
//! measurement resumes. A run keeps its own copy, so that it resumes with the same examples even
//! after a reward program was corrected. Processes that need the same results at once take turns, so
//! only the first one samples.

use std::{
    ffi::OsString,
    fs::{self, File, TryLockError},
    future::pending,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tina_base::{
    Version,
    atomic_file::move_into_place,
    digest::{hex, sha256},
};
use tina_config::{RunConfig, retain_keys};
use tina_data::Dataset;
use tina_model::{LoraConfig, LoraModule, TextModel};
use tina_reward::Reward;
use tina_run::{
    folder::{FolderError, JOURNAL_FILE, PASS_RATES},
    journal::JournalReader,
};
use tina_scoring::ProgramDigests;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};
use toml::Table;

use super::initial_adapter::InitialAdapter;
use crate::{
    CoordinatorError, RunEvent, StopRequests,
    error::model_error,
    evaluation::{
        EvaluationFolder, EvaluationRun, FixedPolicies, FixedPolicy, Weights, WorkerSettings,
        base_adapter,
    },
};

/// The step under which the results are stored. Only the initial policy is evaluated, which
/// is that of step 0.
pub(crate) const ROUND: u64 = 0;

/// The file in a measurement's folder that is locked by the process whose turn it is to sample.
const TURN_LOCK: &str = "turn.lock";
const TURN_INTERVAL: Duration = Duration::from_millis(100);

/// The policy that a run starts from.
#[derive(Clone, Copy)]
pub(crate) struct InitialPolicy<'a> {
    pub(crate) run: &'a RunConfig,
    pub(crate) text: &'a TextModel,
    pub(crate) adapter: Option<&'a InitialAdapter>,
    /// The folder of the run that is resumed or forked, whose results must be kept.
    pub(crate) earlier_run: Option<&'a Path>,
}

/// Samples several completions per example from the initial policy and stores them.
pub(crate) struct Measurement {
    config: RunConfig,
    fingerprint: String,
    adapter: Option<InitialAdapter>,
    pub(crate) data: Dataset,
    /// The run's own copy of the results database, which is uploaded to `run.store` with the run.
    copy: PathBuf,
    is_resumed: bool,
    is_of_earlier_release: bool,
}

impl Measurement {
    /// Whether cached results may exist for `run`. A definite answer would require loading the
    /// model and the dataset.
    pub(crate) fn may_be_stored(run: &RunConfig) -> bool {
        Path::new(&run.run.dir).join(PASS_RATES).exists()
    }

    /// Prepares to sample `samples` completions per example of `data`, with the training sampling
    /// parameters of the run, and to score them with `rewards`.
    pub(crate) fn new(
        policy: InitialPolicy<'_>,
        data: Dataset,
        samples: u32,
        rewards: Vec<Reward>,
    ) -> Self {
        let run = policy.run;
        let (mut config, fingerprint) = config(run, policy.adapter, &data, samples, rewards);
        let settings = short_hash(&format!("{fingerprint}{}", data.digest()));
        config.run.dir = format!("{}/{PASS_RATES}", run.run.dir);
        config.run.name.clone_from(&settings);

        // Earlier releases named the results after the settings alone, and their runs have no copy.
        let is_resumed = policy.earlier_run.is_some();
        let is_of_earlier_release = is_resumed && config.run_dir().exists();
        if !is_of_earlier_release {
            let content = content_digests(&config, policy.text, &data);
            config.run.name = short_hash(&format!("{settings}{content}"));
        }

        let run_dir = run.run_dir();
        let copies = policy.earlier_run.unwrap_or(&run_dir).join(PASS_RATES);
        let mut copy = copies.join(format!("{settings}.db"));
        // Keys that a resumed run or a fork may have changed are part of that name.
        if is_resumed
            && !copy.exists()
            && let Some(renamed) = find_copy(&copies, &data)
        {
            copy = renamed;
        }

        Self {
            copy,
            is_resumed,
            is_of_earlier_release,
            config,
            fingerprint,
            adapter: policy.adapter.cloned(),
            data,
        }
    }

    fn journal(&self) -> PathBuf {
        self.config.run_dir().join(JOURNAL_FILE)
    }

    pub(crate) fn has_own_copy(&self) -> bool {
        self.is_resumed && self.copy.exists()
    }

    /// Whether these are the results of the run that is resumed or forked.
    pub(crate) fn is_inherited(&self) -> bool {
        self.has_own_copy() || self.is_of_earlier_release
    }

    /// Whether any results exist, in the shared cache or in the run directory.
    pub(crate) fn is_begun(&self) -> bool {
        self.has_own_copy() || self.journal().exists()
    }

    /// Returns the results database if all completions have been sampled.
    pub(crate) fn done(&self) -> Result<Option<JournalReader>, CoordinatorError> {
        let path = if self.has_own_copy() {
            self.copy.clone()
        } else {
            self.journal()
        };
        let Some(reader) = JournalReader::open(&path)? else {
            return Ok(None);
        };
        Ok((!reader.evals()?.is_empty()).then_some(reader))
    }

    /// Samples the missing completions and returns the results database. Partial results are kept
    /// if the user interrupts sampling. `notify` receives progress events.
    pub(crate) async fn complete(
        &self,
        text: &TextModel,
        workers: &WorkerSettings,
        notify: impl Fn(RunEvent),
        shutdown: &mut watch::Receiver<StopRequests>,
    ) -> Result<JournalReader, CoordinatorError> {
        if let Some(cached) = self.cached()? {
            return Ok(cached);
        }
        let _turn = self.wait_for_turn(&notify, shutdown).await?;
        if let Some(cached) = self.cached()? {
            return Ok(cached);
        }

        let evaluation = EvaluationRun {
            policies: FixedPolicies::single(self.policy(text)?),
            config: Arc::new(self.config.clone()),
            fingerprint: self.fingerprint.clone(),
            text: text.clone(),
            data: self.data.clone(),
            workers: *workers,
            required_model_digest: None,
        };
        let folder = EvaluationFolder::claim(&self.config)?;
        sample_until_stopped(evaluation, folder, &notify, shutdown).await?;

        self.done()?.ok_or_else(|| CoordinatorError::NoPassRates {
            journal: self.journal(),
        })
    }

    /// Works like [`Self::done`], and warns about flaws of the results.
    fn cached(&self) -> Result<Option<JournalReader>, CoordinatorError> {
        let Some(done) = self.done()? else {
            return Ok(None);
        };
        if let Some(warning) = self.unscored_warning(&done)? {
            tracing::warn!("{warning}");
        }
        Ok(Some(done))
    }

    /// Waits until no other process samples this measurement, and keeps others waiting until the returned
    /// file is closed. There is no deadline, because the other process may take hours. Its lock ends with it.
    async fn wait_for_turn(
        &self,
        notify: &impl Fn(RunEvent),
        shutdown: &mut watch::Receiver<StopRequests>,
    ) -> Result<File, CoordinatorError> {
        let folder = self.config.run_dir();
        let path = folder.join(TURN_LOCK);
        let failed = |source| FolderError::file(&path, &source);
        fs::create_dir_all(&folder).map_err(failed)?;
        let file = File::options().create(true).append(true).open(&path);
        let file = file.map_err(failed)?;

        let mut note = Some(format!(
            "waiting for another process, which is sampling the same completions in {}",
            folder.display()
        ));
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::Error(source)) => return Err(failed(source).into()),
                Err(TryLockError::WouldBlock) => {}
            }
            if let Some(note) = note.take() {
                notify(RunEvent::Note(note));
            }
            if shutdown.borrow().any() {
                return Err(CoordinatorError::NotStarted);
            }
            sleep(TURN_INTERVAL).await;
        }
    }

    /// Returns the policy to sample from. The base model is represented by a no-op adapter.
    fn policy(&self, text: &TextModel) -> Result<FixedPolicy, CoordinatorError> {
        let (bytes, digest) = if let Some(adapter) = &self.adapter {
            (adapter.read(&text.config)?, adapter.digest)
        } else {
            let bytes = base_adapter(&LoraConfig::from(&self.config.lora), &text.config);
            let bytes = bytes.map_err(model_error(&self.config))?;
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
        if self.has_own_copy() {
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

    /// Describes the run's own copy of the finished results.
    pub(crate) fn copy_for_run(&self) -> ResultsCopy {
        ResultsCopy {
            source: if self.has_own_copy() {
                self.copy.clone()
            } else {
                self.journal()
            },
            name: self.copy.file_name().unwrap_or_default().to_owned(),
        }
    }
}

/// Runs `evaluation` and passes its events to `notify`. The first request to stop ends it at once,
/// because the completions so far are kept.
async fn sample_until_stopped(
    evaluation: EvaluationRun,
    folder: EvaluationFolder,
    notify: &impl Fn(RunEvent),
    shutdown: &mut watch::Receiver<StopRequests>,
) -> Result<(), CoordinatorError> {
    let (events, mut heard) = mpsc::unbounded_channel();
    let (stop, stops) = watch::channel(StopRequests::default());
    let meanwhile = async {
        let stopping = async {
            if let Ok(requests) = shutdown.wait_for(StopRequests::any).await {
                stop.send_replace(requests.immediate());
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
        outcome = evaluation.run(folder, Instant::now(), events, stops) => outcome,
        () = meanwhile => Err(CoordinatorError::NotStarted),
    };
    match outcome {
        Ok(_) => Ok(()),
        Err(CoordinatorError::Interrupted(_)) => Err(CoordinatorError::NotStarted),
        Err(error) => Err(error),
    }
}

/// Results that are copied into a run's folder. That has to wait until a run that is overwritten has
/// been set aside with its own results.
pub(crate) struct ResultsCopy {
    source: PathBuf,
    name: OsString,
}

impl ResultsCopy {
    pub(crate) fn write(&self, run_dir: &Path) -> Result<(), CoordinatorError> {
        let folder = run_dir.join(PASS_RATES);
        let copy = folder.join(&self.name);
        if copy.exists() {
            return Ok(());
        }
        let failed = |source| FolderError::file(&copy, &source);
        let missing = || FolderError::file(&self.source, &io::ErrorKind::NotFound.into());

        let fresh = copy.with_extension("new");
        fs::create_dir_all(&folder).map_err(failed)?;
        let results = JournalReader::open(&self.source)?.ok_or_else(missing)?;
        results.copy_to(&fresh)?;
        move_into_place(&fresh, &copy).map_err(failed)?;
        Ok(())
    }
}

/// Returns the copy in a run's folder that has the results for these examples.
fn find_copy(copies: &Path, data: &Dataset) -> Option<PathBuf> {
    let digest = data.digest();
    for entry in fs::read_dir(copies).ok()?.flatten() {
        let path = entry.path();
        if path.extension().is_some_and(|extension| extension == "db")
            && let Ok(Some(journal)) = JournalReader::open(&path)
            && journal
                .dataset_digest()
                .is_ok_and(|stored| stored == digest)
        {
            return Some(path);
        }
    }
    None
}

fn short_hash(text: &str) -> String {
    hex(&sha256(text.as_bytes())[..8])
}

/// Describes the content of the inputs that the config only names by their location, and
/// how completions are split for scoring.
fn content_digests(config: &RunConfig, text: &TextModel, data: &Dataset) -> String {
    serde_json::json!([
        tina_run::open::local_model_digest(&config.model.source),
        text.tokenizer.digest(),
        text.stop_token_ids,
        data.rows_digest(),
        ProgramDigests::compute(config).to_json(),
        config.data.require_reasoning,
    ])
    .to_string()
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
    config.algorithm.advantage_path = None;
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
    // Devices and suites aren't part of the name, and earlier releases' runs must still find their results.
    retain_keys(&mut table, |key| {
        key != "model.backend" && !key.starts_with("eval.suite")
    });
    if let Some(adapter) = adapter {
        table.insert("adapter".to_owned(), adapter.fingerprint().into());
    }
    (config, table.to_string())
}
