//! Records what each step was trained on, so that replaying it depends on neither the dataset nor the
//! rewards, and on no rule that could change.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message as _;
use rusqlite::{OptionalExtension as _, Transaction};
use tina_base::{GroupId, RoundId};
use tina_config::RunConfig;
use tina_proto::v1;
use tina_results::Completion;

use super::{
    JournalError, JournalReader, checksums,
    write::{delete_groups, insert},
};
use crate::upgrade::batch::last_replacements;

/// The batch of a step, as the learner received it. The step's config is in
/// [`crate::settings_history`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct UpdateRecord {
    /// A sampled completion has only its id, because the table `completions` has the rest. An SFT
    /// target has its tokens, but neither log-probs nor policy versions.
    #[prost(message, repeated, tag = "1")]
    pub groups: Vec<v1::TrainingGroup>,
    /// This is false for SFT on existing targets.
    #[prost(bool, tag = "2")]
    pub is_sampled: bool,
    /// The tokens on which `learner.max_policy_change` was measured.
    #[prost(uint32, repeated, tag = "3")]
    pub probe_tokens: Vec<u32>,
    /// The learner's advantage of each completion, in the order of the batch. SFT has none.
    #[prost(double, repeated, tag = "4")]
    pub advantages: Vec<f64>,
    /// The earlier successes that `algorithm.self_imitation` added, each in the form of an SFT target.
    #[prost(message, repeated, tag = "5")]
    pub imitated: Vec<v1::TrainingGroup>,
    /// The digests of the program files that scored the step, as JSON.
    #[prost(string, tag = "6")]
    pub program_digests: String,
    /// The digest of the dataset's fields that rewards read.
    #[prost(string, tag = "7")]
    pub rows_digest: String,
    /// This is set if a replay with the same arithmetic must give the step's adapter.
    #[prost(message, optional, boxed, tag = "8")]
    pub arithmetic: Option<Box<v1::StepArithmetic>>,
}

impl UpdateRecord {
    fn sampled_groups(&self) -> Vec<GroupId> {
        if !self.is_sampled {
            return Vec::new();
        }
        self.groups
            .iter()
            .map(|group| GroupId::from_wire(group.group_id))
            .collect()
    }
}

/// A group of sampled completions that a step was trained on.
#[derive(Clone, Debug)]
pub struct TrainedGroup {
    pub id: GroupId,
    pub completions: Vec<Arc<Completion>>,
    /// SFT steps and steps without an [`UpdateRecord`] have none. A teacher's per-token term isn't included.
    pub advantages: Option<Vec<f64>>,
}

impl JournalReader {
    /// Returns `None` if the step isn't done, or has an [`UnrecordedBatch`](super::UnrecordedBatch).
    pub fn update(&self, step: u64) -> Result<Option<UpdateRecord>, JournalError> {
        let select = "SELECT * FROM updates WHERE step = ?1";
        let mut rows = self.rows(select, [step as i64], |row| {
            Ok((checksums::is_valid(row)?, row.get::<_, Vec<u8>>("record")?))
        })?;
        let Some((is_valid, bytes)) = rows.pop() else {
            return Ok(None);
        };
        match UpdateRecord::decode(&*bytes) {
            Ok(record) if is_valid => Ok(Some(record)),
            _ => Err(self.damaged(format!("the batch of step {step} is corrupted"))),
        }
    }

    /// Returns the sampled groups of a step's batch in order, without those that dynamic sampling
    /// replaced. `config` is that of the step, and is only needed if that has no record.
    pub fn trained_groups(
        &self,
        step: u64,
        config: &RunConfig,
    ) -> Result<Vec<TrainedGroup>, JournalError> {
        let mut sampled: BTreeMap<GroupId, Vec<Arc<Completion>>> = BTreeMap::new();
        for completion in self.batch(RoundId::train(step))? {
            sampled
                .entry(completion.id().group)
                .or_default()
                .push(completion);
        }
        let (ids, advantages) = match self.update(step)? {
            Some(record) => (record.sampled_groups(), record.advantages),
            None => (last_replacements(sampled.keys(), config), Vec::new()),
        };

        let mut advantages = advantages.as_slice();
        let mut groups = Vec::new();
        for id in ids {
            let missing = || self.damaged(format!("a group of step {step} is missing"));
            let completions = sampled.remove(&id).ok_or_else(missing)?;
            groups.push(TrainedGroup {
                id,
                advantages: advantages
                    .split_off(..completions.len())
                    .map(<[f64]>::to_vec),
                completions,
            });
        }
        Ok(groups)
    }
}

pub(super) fn write(
    db: &Transaction<'_>,
    step: u64,
    record: &UpdateRecord,
) -> rusqlite::Result<()> {
    insert(
        db,
        "INSERT OR REPLACE INTO updates",
        &[&(step as i64), &record.encode_to_vec()],
    )?;
    delete_unused_replacements(db, step, &record.sampled_groups())
}

/// An adapter that another arithmetic has rebuilt is no longer what the recorded one gives.
pub(super) fn forget_arithmetic(db: &Transaction<'_>, step: u64) -> rusqlite::Result<()> {
    let find = "SELECT record FROM updates WHERE step = ?1";
    let bytes: Option<Vec<u8>> = db
        .query_row(find, [step as i64], |row| row.get(0))
        .optional()?;
    let Some(mut record) = bytes.and_then(|bytes| UpdateRecord::decode(&*bytes).ok()) else {
        return Ok(());
    };
    record.arithmetic = None;
    write(db, step, &record)
}

/// A group that a resumed run samples again may no longer need the replacement that dynamic sampling
/// gave it before. That replacement is no part of the step.
fn delete_unused_replacements(
    db: &Transaction<'_>,
    step: u64,
    trained: &[GroupId],
) -> rusqlite::Result<()> {
    if trained.is_empty() {
        return Ok(());
    }
    let mut select = db.prepare("SELECT group_id FROM prompts WHERE group_id BETWEEN ?1 AND ?2")?;
    let stored = select.query_map(RoundId::train(step).groups(), |row| row.get(0))?;
    for id in stored.collect::<rusqlite::Result<Vec<i64>>>()? {
        let number = GroupId::from_wire(id as u64).number();
        if number > trained[number as usize % trained.len()].number() {
            delete_groups(db, [id, id])?;
        }
    }
    Ok(())
}
