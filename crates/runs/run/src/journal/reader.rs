//! Reads a journal, whether its run is active, finished or crashed.

use std::{
    collections::HashMap,
    ops::{Range, RangeInclusive},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use prost::Message as _;
use rusqlite::{
    Connection, OpenFlags, OptionalExtension as _, Params, Row,
    types::{FromSql, Type},
};
use tina_base::{GroupId, RoundId, SampleId};
use tina_config::RunConfig;
use tina_metrics::StepRecord;
use tina_model_files::Dtype;
use tina_proto::v1;
use tina_results::{Completion, RewardValue, measure, outcome::Outcome};

use super::{
    Counters, JournalError, PromptRow, SCHEMA_VERSION, checksums, fingerprint, groups::group_ids,
    rewards_json, spans,
};
use crate::fork::ForkPoint;
use crate::upgrade::{self, stored_step::StoredStep};

type Result<T> = std::result::Result<T, JournalError>;

/// An open journal. A reader from [`JournalReader::open`] sees a snapshot from that moment, and
/// neither changes the file nor blocks the writer.
pub struct JournalReader {
    path: PathBuf,
    pub(super) db: Connection,
    pub(super) schema: u32,
}

/// A completion of an evaluation.
#[derive(Clone, Debug, PartialEq)]
pub struct EvalCompletion {
    pub sample: SampleId,
    pub text: String,
    /// The result of [`tina_results::outcome::is_correct`] when the completion was scored.
    pub correct: bool,
    pub tokens: u32,
    pub truncated: bool,
    /// Whether every reward function with a nonzero weight could score the completion.
    pub is_scored: bool,
    pub rewards: Vec<RewardValue>,
}

impl EvalCompletion {
    pub fn outcome(&self, config: Option<&RunConfig>) -> Outcome {
        Outcome {
            is_correct: self.correct,
            ..Outcome::from_rewards(&self.rewards, config)
        }
    }
}

/// An evaluation completion that is selected as an SFT example (rejection sampling).
#[derive(Clone, Debug, PartialEq)]
pub struct BestCompletion {
    pub prompt: Vec<u32>,
    pub tokens: Vec<u32>,
    pub correct: bool,
}

impl JournalReader {
    /// Opens the journal at `path`. Returns `None` if it is missing or uninitialized.
    pub fn open(path: &Path) -> Result<Option<Self>> {
        if !path.exists() {
            return Ok(None);
        }
        let db = connect(path).map_err(|source| JournalError::sqlite(path, &source))?;
        Self::new(path, db).if_initialized()
    }

    /// Uses a connection that the caller has opened to the journal at `path`.
    pub(super) fn new(path: &Path, db: Connection) -> Self {
        Self {
            path: path.to_owned(),
            db,
            schema: SCHEMA_VERSION,
        }
    }

    /// Returns the journal if it is initialized. It is readable as it is,
    /// but needs `JournalWriter::upgrade` before it can be written.
    pub(super) fn if_initialized(mut self) -> Result<Option<Self>> {
        let tables: i64 = self.value("SELECT count(*) FROM sqlite_schema WHERE type = 'table'")?;
        if tables == 0 {
            return Ok(None);
        }
        let found = match self.meta("schema") {
            Err(error @ JournalError::Damaged(_)) => return Err(error),
            found => found.ok().flatten(),
        };
        if let Some(schema) = found.as_deref().and_then(|found| found.parse().ok())
            && self.wrap(upgrade::schema::make_readable(&self.db, schema))?
        {
            self.schema = schema;
            return Ok(Some(self));
        }
        let found = found.unwrap_or_else(|| "unknown".into());
        Err(JournalError::unsupported_schema(&self.path, &found))
    }

    pub(super) fn wrap<T>(&self, result: rusqlite::Result<T>) -> Result<T> {
        result.map_err(|source| JournalError::sqlite(&self.path, &source))
    }

    pub(crate) fn damaged(&self, what: impl std::fmt::Display) -> JournalError {
        JournalError::damaged(&self.path, &what)
    }

    /// Runs a query that returns a single value.
    pub(super) fn value<T: FromSql>(&self, select: &str) -> Result<T> {
        self.wrap(self.db.query_row(select, [], |row| row.get(0)))
    }

    pub(super) fn meta(&self, key: &str) -> Result<Option<String>> {
        let find = "SELECT value FROM meta WHERE key = ?1";
        self.wrap(self.db.query_row(find, [key], |row| row.get(0)).optional())
    }

    /// Returns the settings that determine the run's results, as they were when the run started.
    /// See [`fingerprint()`].
    pub fn config(&self) -> Result<String> {
        let stored = self.stored_fingerprint()?;
        let upgraded = upgrade::config::text(&stored, self.folder());
        Ok(fingerprint::without_free_keys(&upgraded.unwrap_or(stored)))
    }

    pub(super) fn stored_fingerprint(&self) -> Result<String> {
        Ok(self.meta("config")?.unwrap_or_default())
    }

    pub(super) fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Returns the dtype of the base weights that the run started with.
    pub fn weight_type(&self) -> Result<Dtype> {
        let stored: toml::Table = self.config()?.parse().unwrap_or_default();
        let dtype = stored.get("model").and_then(|model| model.get("dtype"));
        let named = dtype.and_then(|name| name.as_str()?.parse().ok());
        Ok(named.unwrap_or_default())
    }

    /// Returns each step that was the best one when its evaluation was superseded.
    pub fn former_best_steps(&self) -> Result<Vec<u64>> {
        match self.meta("former_best")? {
            Some(json) => serde_json::from_str(&json).map_err(|error| self.damaged(error)),
            None => Ok(Vec::from_iter(upgrade::records::former_best_step(
                &self.evals()?,
            ))),
        }
    }

    pub fn dataset_digest(&self) -> Result<String> {
        Ok(self.meta("problems")?.unwrap_or_default())
    }

    /// Returns the base model's digest, or `None` if no process has loaded the model yet.
    pub fn model_digest(&self) -> Result<Option<String>> {
        self.meta("model_digest")
    }

    /// Returns what [`JournalWrite::Origin`](super::JournalWrite) stored, if anything.
    pub fn origin(&self) -> Result<Option<String>> {
        self.meta("origin")
    }

    /// Like [`JournalReader::origin`], for the held-out examples.
    pub fn held_out(&self) -> Result<Option<String>> {
        self.meta("held_out")
    }

    /// Returns what [`JournalWrite::ProgramDigests`](super::JournalWrite) stored. It may be empty.
    pub fn program_digests(&self) -> Result<String> {
        Ok(self.meta("program_digests")?.unwrap_or_default())
    }

    /// Returns where the run and its ancestors were forked, oldest first.
    pub fn forks(&self) -> Result<Vec<ForkPoint>> {
        let text = self.meta("forks")?.unwrap_or_else(|| "[]".into());
        let read = serde_json::from_str(&text);
        read.map_err(|error| self.damaged(format!("its forks can't be parsed: {error}")))
    }

    /// Returns the number of steps that the run has taken from its parent, if it is a fork.
    pub fn inherited_steps(&self) -> Result<u64> {
        Ok(self.forks()?.last().map_or(0, |fork| fork.step))
    }

    /// Returns the number of steps that the run has trained itself.
    pub fn own_steps(&self) -> Result<u64> {
        Ok(self.steps_done()?.saturating_sub(self.inherited_steps()?))
    }

    pub(crate) fn settings_history(&self) -> Result<Option<String>> {
        self.meta("settings_history")
    }

    /// Fails as [`Journal::open`](super::Journal::open) would if the run can't be resumed with this
    /// fingerprint and dataset. The dataset isn't compared if its digest is unknown.
    pub fn check_resumable(&self, fingerprint: &str, dataset_digest: Option<&str>) -> Result<()> {
        let differences = fingerprint::differences(&self.config()?, fingerprint);
        if !differences.is_empty() {
            return Err(JournalError::config_mismatch(&self.path, &differences));
        }
        let stored = self.dataset_digest()?;
        if dataset_digest.is_some_and(|digest| digest != stored) {
            return Err(JournalError::dataset_mismatch(&self.path));
        }
        Ok(())
    }

    /// Lists how this fingerprint and dataset digest differ from the stored ones, as `key: was A,
    /// is B`. The arguments are those of [`Journal::open`](super::Journal::open).
    pub fn differences(&self, fingerprint: &str, problems: &str) -> Result<Vec<String>> {
        let stored = self.config()?;
        let differences = fingerprint::differences(&stored, fingerprint);
        let mut all: Vec<String> = differences.iter().map(|one| format!("  {one}")).collect();
        // Unlike for a training run, a key that is missing from a stored evaluation counts as a
        // difference.
        all.extend(fingerprint::missing(&stored, fingerprint));
        if all.is_empty() && self.dataset_digest()? != problems {
            all.push("  the examples or their prompts".to_owned());
        }
        Ok(all)
    }

    /// Returns the run's id. A new run in the same directory gets a different id.
    pub fn run_id(&self) -> Result<String> {
        Ok(self.meta("run_id")?.unwrap_or_default())
    }

    pub fn counters(&self) -> Result<Counters> {
        let text = self.meta("counters")?.unwrap_or_else(|| "{}".into());
        let read = serde_json::from_str(&text);
        read.map_err(|error| self.damaged(format!("its counters can't be parsed: {error}")))
    }

    pub fn steps_done(&self) -> Result<u64> {
        let step: i64 = self.value("SELECT coalesce(max(step), 0) FROM steps")?;
        Ok(step.max(0) as u64)
    }

    /// Returns the digest of policy version 0, or `None` if no learner has reported it yet.
    pub fn initial_digest(&self) -> Result<Option<tina_base::digest::Digest>> {
        self.adapter_digest(0)
    }

    /// Returns the SHA-256 of the adapter after `step`, or `None` if that step isn't recorded.
    pub fn adapter_digest(&self, step: u64) -> Result<Option<tina_base::digest::Digest>> {
        let select = "SELECT digest FROM steps WHERE step = ?1";
        Ok(self.rows(select, [step as i64], |row| row.get(0))?.pop())
    }

    /// The records of the steps after `after`, in order, without their timelines.
    pub fn steps(&self, after: u64) -> Result<Vec<StepRecord>> {
        let select =
            "SELECT record FROM steps WHERE step > ?1 AND record IS NOT NULL ORDER BY step";
        let mut records = self.stored_steps(select, after as i64)?;
        for record in &mut records {
            record.message.timeline = None;
        }
        upgrade::records::steps(self, records)
    }

    pub(super) fn stored_steps(&self, select: &str, step: i64) -> Result<Vec<StoredStep>> {
        let rows = self.rows(select, [step], |row| row.get::<_, Vec<u8>>(0))?;
        let damaged = |error| self.damaged(format!("invalid step record: {error}"));
        let decode = |row: Vec<u8>| StoredStep::decode(&row).map_err(damaged);
        rows.into_iter().map(decode).collect()
    }

    /// Returns the timeline of each of these steps that has one.
    pub fn timelines(&self, steps: RangeInclusive<u64>) -> Result<Vec<(u64, v1::Timeline)>> {
        let select = "SELECT record FROM steps WHERE step BETWEEN ?1 AND ?2 AND record IS NOT NULL
                      ORDER BY step";
        let bounds = [*steps.start(), *steps.end()].map(|step| step.min(i64::MAX as u64) as i64);
        let records: Vec<v1::StepRecord> = self.records(select, bounds, "step")?;
        let with_step = |record: v1::StepRecord| Some((record.step, record.timeline?));
        Ok(records.into_iter().filter_map(with_step).collect())
    }

    /// Returns the evaluations in order, with their rewards under the run's measure.
    pub fn evals(&self) -> Result<Vec<v1::EvalRecord>> {
        let mut evals = self.stored_evals()?;
        evals.iter_mut().for_each(upgrade::records::evaluation);
        measure::restate(&mut evals);
        Ok(evals)
    }

    pub(crate) fn stored_evals(&self) -> Result<Vec<v1::EvalRecord>> {
        self.records("SELECT record FROM evals ORDER BY step", [], "evaluation")
    }

    pub(super) fn records<T: prost::Message + Default>(
        &self,
        select: &str,
        params: impl Params,
        what: &str,
    ) -> Result<Vec<T>> {
        let rows = self.rows(select, params, |row| row.get::<_, Vec<u8>>(0))?;
        let damaged = |error| self.damaged(format!("invalid {what} record: {error}"));
        let decode = |row: Vec<u8>| T::decode(&*row).map_err(damaged);
        rows.into_iter().map(decode).collect()
    }

    /// Runs a query and maps each row with `read`.
    pub(super) fn rows<T>(
        &self,
        select: &str,
        params: impl Params,
        read: impl Fn(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        let mut select = self.wrap(self.db.prepare(select))?;
        let rows = self.wrap(select.query_map(params, read))?;
        rows.map(|row| self.wrap(row)).collect()
    }

    pub fn batch(&self, round: RoundId) -> Result<Vec<Arc<Completion>>> {
        self.completions("group_id BETWEEN ?1 AND ?2", round.groups())
    }

    pub(super) fn completions(
        &self,
        condition: &str,
        params: impl Params + Clone,
    ) -> Result<Vec<Arc<Completion>>> {
        let episodes = self.episodes(condition, params.clone())?;
        let select =
            format!("SELECT * FROM completions WHERE {condition} ORDER BY group_id, sample_index");
        let rows = self.rows(&select, params, |row| {
            let id = (row.get("group_id")?, row.get("sample_index")?);
            let completion = completion(row, episodes.get(&id).cloned())?;
            Ok((checksums::is_valid(row)?, Arc::new(completion)))
        })?;
        if let Some((_, completion)) = rows.iter().find(|(sound, _)| !sound) {
            let message = format!("{:?} has an invalid checksum", completion.id());
            return Err(self.damaged(message));
        }
        Ok(rows.into_iter().map(|(_, completion)| completion).collect())
    }

    /// Reads the matching episodes, keyed by group id and sample index.
    fn episodes(
        &self,
        condition: &str,
        params: impl Params,
    ) -> Result<HashMap<(i64, u32), v1::Episode>> {
        let select = format!("SELECT * FROM episodes WHERE {condition}");
        let rows = self.rows(&select, params, |row| {
            let bytes: Vec<u8> = row.get("episode")?;
            let episode = if checksums::is_valid(row) == Ok(true) {
                v1::Episode::decode(&*bytes).ok()
            } else {
                None
            };
            let id = (row.get("group_id")?, row.get("sample_index")?);
            Ok((id, episode))
        })?;
        let sound = |(id, episode): ((i64, u32), Option<v1::Episode>)| {
            let message = || self.damaged("an episode is corrupted");
            Ok((id, episode.ok_or_else(message)?))
        };
        rows.into_iter().map(sound).collect()
    }

    pub fn prompts(&self, round: RoundId) -> Result<Vec<PromptRow>> {
        let select = "SELECT group_id, problem, text, gold, tokens FROM prompts
                      WHERE group_id BETWEEN ?1 AND ?2 ORDER BY group_id";
        self.rows(select, round.groups(), |row| {
            Ok(PromptRow {
                group: GroupId::from_wire(row.get::<_, i64>(0)? as u64),
                example_id: row.get(1)?,
                text: row.get(2)?,
                reference: row.get(3)?,
                tokens: numbers(row.get(4)?, u32::from_le_bytes),
            })
        })
    }

    /// Returns the per-token differences between the learner's and the sampler's log-probs for a
    /// group, in thousandths of a nat, keyed by sample index. Completions are omitted if they have
    /// no difference or if the learner skipped them.
    pub fn logprob_mismatch(&self, group: GroupId) -> Result<HashMap<u32, Vec<i16>>> {
        let select = "SELECT sample_index, thousandths FROM apart WHERE group_id = ?1";
        let rows = self.rows(select, [group.to_wire() as i64], |row| {
            Ok((row.get(0)?, numbers(row.get(1)?, i16::from_le_bytes)))
        })?;
        Ok(rows.into_iter().collect())
    }

    /// Picks one completion for each example of an evaluation: the first correct one, or the first
    /// one if none is correct. Only the first `samples` completions of each example are considered.
    pub fn best_completions(&self, step: u64, samples: u32) -> Result<Vec<BestCompletion>> {
        // With min(), SQLite takes the other values from the row that has the minimum.
        let select = "SELECT prompts.tokens, completions.tokens, correct, min(sample_index - 1000000 * correct)
                      FROM completions JOIN prompts USING (group_id)
                      WHERE group_id BETWEEN ?1 AND ?2 AND sample_index < ?3 GROUP BY group_id";
        let [first, last] = RoundId::eval(step).groups();
        self.rows(select, (first, last, samples), |row| {
            Ok(BestCompletion {
                prompt: numbers(row.get(0)?, u32::from_le_bytes),
                tokens: numbers(row.get(1)?, u32::from_le_bytes),
                correct: row.get(2)?,
            })
        })
    }

    /// The completions of the evaluation after `step` steps, in order.
    pub fn eval_completions(&self, step: u64) -> Result<Vec<EvalCompletion>> {
        self.eval_completions_of(step, 0..u32::MAX)
    }

    /// Works like [`Self::eval_completions`], for the groups with these numbers.
    pub fn eval_completions_of(
        &self,
        step: u64,
        numbers: Range<u32>,
    ) -> Result<Vec<EvalCompletion>> {
        let select =
            "SELECT group_id, sample_index, correct, length(tokens) / 4, finish_reason, judged, text, rewards
                      FROM completions
                      WHERE group_id BETWEEN ?1 AND ?2 ORDER BY group_id, sample_index";
        self.rows(select, group_ids(RoundId::eval(step), numbers), |row| {
            Ok(EvalCompletion {
                sample: SampleId {
                    group: GroupId::from_wire(row.get::<_, i64>(0)? as u64),
                    index: row.get(1)?,
                },
                correct: row.get(2)?,
                tokens: row.get(3)?,
                truncated: row.get::<_, i32>(4)? == v1::FinishReason::Length as i32,
                is_scored: row.get(5)?,
                text: row.get(6)?,
                rewards: rewards_json::from_json(&row.get::<_, String>(7)?),
            })
        })
    }
}

fn completion(row: &Row<'_>, episode: Option<v1::Episode>) -> rusqlite::Result<Completion> {
    let versions: Vec<u8> = row.get("versions")?;
    let tokens = numbers(row.get("tokens")?, u32::from_le_bytes);
    let logprobs = numbers(row.get("logprobs")?, f32::from_le_bytes);
    let rewards: String = row.get("rewards")?;
    let worker: String = row.get("worker")?;
    let completion = v1::Completion {
        group_id: row.get::<_, i64>("group_id")? as u64,
        sample_index: row.get("sample_index")?,
        tokens,
        logprobs,
        finish_reason: row.get("finish_reason")?,
        versions: spans::from_bytes(&versions),
        decode_seconds: row.get("decode_seconds")?,
        prompt_key: Vec::new(),
        episode,
    };
    let mut completion = Completion::new(completion).map_err(|what| {
        let message = format!("a completion {what}").into();
        rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, message)
    })?;
    completion.worker = worker.into();
    completion.text = row.get("text")?;
    completion.rewards = rewards_json::from_json(&rewards);
    completion.reward = row.get("reward")?;
    completion.is_scored = row.get("judged")?;
    completion.correct = row.get("correct")?;
    Ok(completion)
}

fn numbers<T, const N: usize>(blob: Vec<u8>, from: impl Fn([u8; N]) -> T) -> Vec<T> {
    let (chunks, _) = blob.as_chunks::<N>();
    chunks.iter().map(|&chunk| from(chunk)).collect()
}

/// Opens a read-only connection with a consistent snapshot of the database.
fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let open = |uri: String| {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY
            | OpenFlags::SQLITE_OPEN_URI
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let db = Connection::open_with_flags(uri, flags)?;
        db.busy_timeout(Duration::from_secs(5))?;
        // All reads are in one transaction, so that steps and completions are from the same moment.
        db.execute_batch("BEGIN; SELECT 1 FROM sqlite_schema")?;
        Ok(db)
    };
    let (uri, log) = (read_only_uri(path), path.with_extension("db-wal"));
    let unchanging = || open(uri.clone() + "&immutable=1");
    if !log.exists() && has_write_ahead_log(path) {
        // No writer has the journal open, so open it as immutable. Otherwise SQLite would leave an
        // empty write-ahead log and its index in the directory.
        return unchanging();
    }
    open(uri.clone()).or_else(|error| {
        // In a read-only directory, SQLite can't create the index for the write-ahead log. If the
        // log is empty, the database can be opened as immutable instead.
        if std::fs::metadata(log).is_ok_and(|log| log.len() > 0) {
            Err(error)
        } else {
            unchanging().map_err(|_| error)
        }
    })
}

/// Whether the writers of this database use a write-ahead log. The log's file exists as long as
/// they have the database open.
fn has_write_ahead_log(path: &Path) -> bool {
    /// The offset of the write and read format versions in SQLite's header, and their values in WAL
    /// mode.
    const VERSIONS: (u64, [u8; 2]) = (18, [2, 2]);
    let mut found = [0; 2];
    let read =
        std::fs::File::open(path).and_then(|file| file.read_exact_at(&mut found, VERSIONS.0));
    read.is_ok() && found == VERSIONS.1
}

/// `path` as an SQLite URI that opens the database read-only.
fn read_only_uri(path: &Path) -> String {
    let mut uri = String::from("file:");
    for byte in path.as_os_str().as_encoded_bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'/' | b'.' | b'-' | b'_' => {
                uri.push(char::from(*byte));
            }
            other => uri += &format!("%{other:02X}"),
        }
    }
    uri + "?mode=ro"
}
