//! Turns each [`JournalWrite`] into rows, within the transaction of its batch.

use prost::Message as _;
use rusqlite::{OptionalExtension as _, Transaction, params, params_from_iter, types::Null};
use serde_json::json;
use tina_base::{Purpose, RoundId, Version};
use tina_proto::v1;
use tina_results::Completion;

use super::{
    Counters, JournalWrite, PromptRow, checksums, column::ColumnValue, fingerprint::with_live_keys,
    rewards_json, spans, updates,
};
use crate::upgrade::stored_step::StoredStep;

type Result<T> = rusqlite::Result<T>;

pub(super) fn apply(db: &Transaction<'_>, write: &JournalWrite) -> Result<()> {
    match write {
        JournalWrite::Start(version, model_digest) => {
            set_meta(db, "model_digest", model_digest)?;
            let (step, digest) = (version.step as i64, &version.digest[..]);
            insert(db, "INSERT INTO steps", &[&step, &digest, &Null])
        }
        JournalWrite::ProgramDigests(digests) => set_meta(db, "program_digests", digests),
        JournalWrite::Origin { origin, held_out } => {
            set_meta(db, "origin", origin)?;
            set_meta(db, "held_out", held_out)
        }
        JournalWrite::SettingsHistory(json) => set_meta(db, "settings_history", json),
        JournalWrite::UpdatedSettings {
            history,
            fingerprint,
        } => {
            let find = "SELECT value FROM meta WHERE key = 'config'";
            let stored: String = db.query_row(find, [], |row| row.get(0))?;
            set_meta(db, "config", &with_live_keys(&stored, fingerprint))?;
            set_meta(db, "settings_history", history)
        }
        JournalWrite::SupersedeEvaluations(best) => {
            set_meta(db, "former_best", &json!(best).to_string())?;
            supersede_evaluations(db)
        }
        JournalWrite::MarkChangeAfter(step) => mark_change_after(db, *step),
        JournalWrite::ForgetEvaluationSamples(step) => {
            delete_groups(db, RoundId::eval(*step).groups())
        }
        JournalWrite::DiscardOpenSteps(last) => delete_rounds(db, RoundId::train(last + 1)),
        JournalWrite::Update(step, record) => updates::write(db, *step, record),
        JournalWrite::Prompts(rows) => rows.iter().try_for_each(|row| write_prompt(db, row)),
        JournalWrite::Completion(completion) => write_completion(db, completion, false),
        JournalWrite::Rewards(all) => all
            .iter()
            .try_for_each(|completion| write_completion(db, completion, true)),
        JournalWrite::LogprobMismatch(all) => all.iter().try_for_each(|one| {
            let group = one.group_id as i64;
            let into = "INSERT OR REPLACE INTO apart";
            insert(db, into, &[&group, &one.sample_index, &one.thousandths])
        }),
        JournalWrite::Step(record, counters) => {
            write_step(db, &StoredStep::new(record.as_ref().clone()))?;
            set_counters(db, counters)
        }
        JournalWrite::Eval(record, counters) => {
            write_evaluation(db, record)?;
            set_counters(db, counters)
        }
        JournalWrite::Rollback(version) => roll_back(db, version),
        JournalWrite::Counters(counters) => set_counters(db, counters),
    }
}

/// Writes a row with its checksum. The values are in the table's order.
pub(super) fn insert(db: &Transaction<'_>, into: &str, values: &[&dyn ColumnValue]) -> Result<()> {
    let sum = checksums::compute(values);
    let marks = "?, ".repeat(values.len());
    let all = values
        .iter()
        .map(|value| value.to_sqlite())
        .chain([sum.to_sqlite()]);
    db.prepare_cached(&format!("{into} VALUES ({marks}?)"))?
        .execute(params_from_iter(all))?;
    Ok(())
}

pub(super) fn set_meta(db: &Transaction<'_>, key: &str, value: &str) -> Result<()> {
    insert(db, "INSERT OR REPLACE INTO meta", &[&key, &value])
}

fn write_prompt(db: &Transaction<'_>, row: &PromptRow) -> Result<()> {
    let round = row.group.round();
    let purpose = match round.purpose() {
        Purpose::Train => "train",
        Purpose::Eval => "eval",
    };
    let (group, step) = (row.group.to_wire() as i64, round.step() as i64);
    let tokens = le_bytes(&row.tokens, |token| token.to_le_bytes());
    let (problem, text, reference) = (&row.example_id, &row.text, &row.reference);
    let row: [&dyn ColumnValue; 7] = [&group, &purpose, &step, problem, text, reference, &tokens];
    insert(db, "INSERT OR REPLACE INTO prompts", &row)
}

pub(super) fn write_step(db: &Transaction<'_>, record: &StoredStep) -> Result<()> {
    let version = record.message.version.as_ref();
    let digest = version.map_or(&[][..], |version| &version.digest);
    let step = record.message.step as i64;
    let bytes = record.encode();
    insert(db, "INSERT INTO steps", &[&step, &digest, &bytes])
}

fn write_evaluation(db: &Transaction<'_>, record: &v1::EvalRecord) -> Result<()> {
    let (step, bytes) = (record.step as i64, record.encode_to_vec());
    let into = "INSERT OR REPLACE INTO evals";
    insert(db, into, &[&step, &record.accuracy, &bytes])
}

fn supersede_evaluations(db: &Transaction<'_>) -> Result<()> {
    let mut select = db.prepare("SELECT record FROM evals")?;
    let rows = select.query_map([], |row| row.get::<_, Vec<u8>>(0))?;
    for bytes in rows.collect::<Result<Vec<_>>>()? {
        // The journal's readers report a record that can't be decoded.
        if let Ok(mut record) = v1::EvalRecord::decode(&*bytes) {
            record.superseded = true;
            write_evaluation(db, &record)?;
        }
    }
    Ok(())
}

fn mark_change_after(db: &Transaction<'_>, step: u64) -> Result<()> {
    let step = step as i64;
    let find = "SELECT record FROM steps WHERE step = ?1 AND record IS NOT NULL";
    let bytes: Option<Vec<u8>> = db.query_row(find, [step], |row| row.get(0)).optional()?;
    let Some(mut record) = bytes.and_then(|bytes| StoredStep::decode(&bytes).ok()) else {
        return Ok(());
    };
    record.message.precedes_change = true;
    db.execute("DELETE FROM steps WHERE step = ?1", [step])?;
    write_step(db, &record)
}

/// Deletes the prompts and completions of `first` and of all later steps and evaluations.
pub(super) fn delete_rounds(db: &Transaction<'_>, first: RoundId) -> Result<()> {
    db.execute(
        "DELETE FROM updates WHERE step > ?1",
        [first.base_step() as i64],
    )?;
    let [next, _] = first.groups();
    delete_groups(db, [next, i64::MAX])
}

pub(super) fn delete_groups(db: &Transaction<'_>, first_and_last: [i64; 2]) -> Result<()> {
    for table in ["completions", "episodes", "apart", "prompts"] {
        let delete = format!("DELETE FROM {table} WHERE group_id BETWEEN ?1 AND ?2");
        db.execute(&delete, first_and_last)?;
    }
    Ok(())
}

fn roll_back(db: &Transaction<'_>, version: &Version) -> Result<()> {
    let step = version.step as i64;
    db.execute("DELETE FROM steps WHERE step > ?1", [step])?;
    db.execute("DELETE FROM evals WHERE step >= ?1", [step])?;
    delete_rounds(db, RoundId::eval(version.step))?;
    updates::forget_arithmetic(db, version.step)?;
    // The step was recomputed and produced a different adapter, so update the policy version in the
    // step's record.
    let find = "SELECT record FROM steps WHERE step = ?1";
    let old: Option<Option<Vec<u8>>> = db.query_row(find, [step], |row| row.get(0)).optional()?;
    let Some(old) = old else { return Ok(()) };
    let record = old.and_then(|old| StoredStep::decode(&old).ok());
    let record = record.map(|mut record| {
        record.message.version = Some((*version).into());
        record.encode()
    });
    let digest = &version.digest[..];
    let into = "INSERT OR REPLACE INTO steps";
    insert(db, into, &[&step, &digest, &record])
}

fn set_counters(db: &Transaction<'_>, counters: &Counters) -> Result<()> {
    set_meta(db, "counters", &json!(counters).to_string())
}

/// Writes a completion. If `known` is set, the row already exists and only its rewards are updated.
fn write_completion(db: &Transaction<'_>, completion: &Completion, known: bool) -> Result<()> {
    let wire = completion.wire();
    let group = wire.group_id as i64;
    let (index, finish) = (wire.sample_index, wire.finish_reason);
    let versions = spans::to_bytes(&wire.versions);
    let tokens = le_bytes(&wire.tokens, |token| token.to_le_bytes());
    let logprobs = le_bytes(&wire.logprobs, |logprob| logprob.to_le_bytes());
    let rewards = rewards_json::to_json(&completion.rewards);
    let row: [&dyn ColumnValue; 13] = [
        &group,
        &index,
        &&*completion.worker,
        &versions,
        &tokens,
        &logprobs,
        &finish,
        &wire.decode_seconds,
        &completion.text,
        &completion.reward,
        &completion.is_scored,
        &completion.correct,
        &rewards,
    ];
    if !known {
        insert(db, "INSERT OR REPLACE INTO completions", &row)?;
        let Some(episode) = &wire.episode else {
            return Ok(());
        };
        let into = "INSERT OR REPLACE INTO episodes";
        return insert(db, into, &[&group, &index, &episode.encode_to_vec()]);
    }
    db.prepare(
        "UPDATE completions SET reward = ?3, judged = ?4, correct = ?5, rewards = ?6, sum = ?7
         WHERE group_id = ?1 AND sample_index = ?2",
    )?
    .execute(params![
        group,
        index,
        completion.reward,
        completion.is_scored,
        completion.correct,
        rewards,
        checksums::compute(&row)
    ])?;
    Ok(())
}

fn le_bytes<T: Copy>(values: &[T], to: impl Fn(T) -> [u8; 4]) -> Vec<u8> {
    values.iter().flat_map(|&value| to(value)).collect()
}
