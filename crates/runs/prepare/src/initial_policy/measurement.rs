//! The stored completions of the initial policy on a run's training examples, with the run's sampling
//! parameters. That policy is the base model, with the adapter that the run starts from, if any.
//!
//! The results are cached in a directory named by a hash of the settings and of the content of every
//! input. Later runs and `tina try` with the same hash reuse the journal, and an interrupted
//! measurement resumes. A run keeps its own copy, so that it resumes with the same examples wherever
//! its folder is.

use std::{
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
};

use tina_base::{
    atomic_file::move_into_place,
    digest::{hex, sha256},
};
use tina_config::{RunConfig, retain_keys};
use tina_data::Dataset;
use tina_model::{LoraModule, TextModel};
use tina_reward::Reward;
use tina_run::{
    ProgramIdentity,
    folder::{FolderError, JOURNAL_FILE, PASS_RATES},
    journal::{JournalReader, cache_key},
};
use tina_scoring::ProgramSnapshot;

use super::InitialAdapter;
use crate::PrepareError;

/// The step under which the results are stored. Only the initial policy is evaluated, which
/// is that of step 0.
pub const ROUND: u64 = 0;

/// The policy that a run starts from.
#[derive(Clone, Copy)]
pub struct InitialPolicy<'a> {
    pub run: &'a RunConfig,
    pub text: &'a TextModel,
    pub adapter: Option<&'a InitialAdapter>,
    /// The folder of the run that is resumed or forked, whose results must be kept.
    pub earlier_run: Option<&'a Path>,
}

/// Several completions per example from the initial policy, which may have yet to be sampled.
pub struct Measurement {
    /// The config of the evaluation that samples them.
    pub config: RunConfig,
    pub fingerprint: String,
    pub adapter: Option<InitialAdapter>,
    pub data: Dataset,
    /// The run's own copy of the results database, which is uploaded to `run.store` with the run.
    copy: PathBuf,
    is_resumed: bool,
    is_named_by_settings: bool,
}

impl Measurement {
    /// Whether cached results may exist for `run`. A definite answer would require loading the
    /// model and the dataset.
    pub fn may_be_stored(run: &RunConfig) -> bool {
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
        let settings = short_hash(&format!("{}{}", cache_key(&fingerprint), data.digest()));
        config.run.dir = format!("{}/{PASS_RATES}", run.run.dir);
        config.run.name.clone_from(&settings);

        // A run without a copy finds its results under a name that has no digests of contents.
        let is_resumed = policy.earlier_run.is_some();
        let is_named_by_settings = is_resumed && config.run_dir().exists();
        if !is_named_by_settings {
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
            is_named_by_settings,
            config,
            fingerprint,
            adapter: policy.adapter.cloned(),
            data,
        }
    }

    pub fn journal(&self) -> PathBuf {
        self.config.run_dir().join(JOURNAL_FILE)
    }

    pub(crate) fn has_own_copy(&self) -> bool {
        self.is_resumed && self.copy.exists()
    }

    /// Whether these are the results of the run that is resumed or forked.
    pub(crate) fn is_inherited(&self) -> bool {
        self.has_own_copy() || self.is_named_by_settings
    }

    /// Whether the code that decides which completions are correct has changed since they were scored.
    pub(crate) fn has_edited_reward(&self) -> Result<bool, PrepareError> {
        let Some(journal) = self.done()? else {
            return Ok(false);
        };
        let earlier = ProgramIdentity::from_json(&journal.program_digests()?);
        let identity = ProgramSnapshot::take(&self.config).identity;
        Ok(identity.has_other_eval_program(&earlier, &self.config))
    }

    /// Whether any results exist, in the shared cache or in the run directory.
    pub(crate) fn is_begun(&self) -> bool {
        self.has_own_copy() || self.journal().exists()
    }

    /// Returns the results database if all completions have been sampled.
    pub fn done(&self) -> Result<Option<JournalReader>, PrepareError> {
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

    /// Works like [`Self::done`], and warns about flaws of the results.
    pub fn cached(&self) -> Result<Option<JournalReader>, PrepareError> {
        let Some(done) = self.done()? else {
            return Ok(None);
        };
        if let Some(warning) = self.unscored_warning(&done)? {
            tracing::warn!("{warning}");
        }
        Ok(Some(done))
    }

    /// Warns if cached results have unscored completions, as they do after a judge's outage. They
    /// aren't discarded, because a resumed run must keep the examples that they have selected.
    fn unscored_warning(&self, done: &JournalReader) -> Result<Option<String>, PrepareError> {
        let completions = done.eval_completions(ROUND)?;
        let unscored = completions.iter().filter(|one| !one.is_scored).count();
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
    pub fn copy_for_run(&self) -> ResultsCopy {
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

/// Results that are copied into a run's folder. That has to wait until a run that is overwritten has
/// been set aside with its own results.
pub struct ResultsCopy {
    source: PathBuf,
    name: OsString,
}

impl ResultsCopy {
    /// Makes `copies` the only results in the run's folder, because a run finds them by their examples.
    pub fn write_all(copies: &[Self], run_dir: &Path) -> Result<(), PrepareError> {
        if copies.is_empty() {
            return Ok(());
        }
        let folder = run_dir.join(PASS_RATES);
        for copy in copies {
            copy.write(&folder)?;
        }

        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_results = path.extension().is_some_and(|extension| extension == "db");
            if is_results && copies.iter().all(|copy| copy.name != entry.file_name()) {
                fs::remove_file(&path).map_err(|error| FolderError::file(&path, &error))?;
            }
        }
        Ok(())
    }

    fn write(&self, folder: &Path) -> Result<(), PrepareError> {
        let copy = folder.join(&self.name);
        if let (Ok(source), Ok(copy)) = (self.source.canonicalize(), copy.canonicalize())
            && source == copy
        {
            return Ok(());
        }
        let failed = |source| FolderError::file(&copy, &source);
        let missing = || FolderError::file(&self.source, &io::ErrorKind::NotFound.into());

        let fresh = copy.with_extension("new");
        fs::create_dir_all(folder).map_err(failed)?;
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
        programs_key(config),
        config.data.require_reasoning,
    ])
    .to_string()
}

fn programs_key(config: &RunConfig) -> String {
    if !config.has_programs() {
        return ProgramIdentity::default().to_json();
    }
    let identity = ProgramSnapshot::take(config).identity;
    let environment = config.has_environment().then_some(&config.environment);
    format!("{}{environment:?}", identity.cache_key())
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
    eval.examples = Some(data.held_out_len());
    eval.samples = samples;
    eval.temperature = config.sampling.temperature;
    eval.top_p = Some(config.sampling.top_p);
    eval.max_tokens = Some(max_tokens);
    (eval.before, eval.after, eval.every) = (true, true, 0);
    config.reward = rewards;

    let mut table = config.to_table();
    table.retain(|section, _| ["model", "sampling", "reward", "eval"].contains(&section));
    // Devices and suites don't affect the results, so they aren't part of the name.
    retain_keys(&mut table, |key| {
        key != "model.backend" && !key.starts_with("eval.suite")
    });
    if let Some(adapter) = adapter {
        table.insert("adapter".to_owned(), adapter.fingerprint().into());
    }
    (config, table.to_string())
}
