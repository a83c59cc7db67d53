//! Reads some of a round's groups, or only their results, because the completions of a long run take
//! gigabytes.

use std::{
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use tina_base::{GroupId, RoundId};
use tina_proto::v1;
use tina_results::{Completion, statistics::Tally, suites::held_out_groups};

use super::{JournalError, JournalReader, PromptRow};

type Result<T> = std::result::Result<T, JournalError>;

/// The scored completions of one prompt in one training step.
#[derive(Clone, Debug)]
pub struct GroupResult {
    pub group: GroupId,
    pub example_id: String,
    pub prompt: String,
    pub reference: String,
    pub tally: Tally,
    pub mean_reward: f64,
}

/// The index `completion_results` has all that this needs of the completions.
const GROUP_RESULTS: &str =
    "SELECT prompts.group_id, problem, prompts.text, gold, count(*), sum(correct), avg(reward)
    FROM prompts CROSS JOIN completions USING (group_id)
    WHERE prompts.group_id BETWEEN ?1 AND ?2 AND purpose = 'train' AND judged = 1
    GROUP BY prompts.group_id ORDER BY prompts.group_id";

/// Returns the first and the last id of the groups with these numbers.
pub(super) fn group_ids(round: RoundId, numbers: Range<u32>) -> [i64; 2] {
    let [first, last] = round.groups();
    [
        first + i64::from(numbers.start),
        last.min(first + i64::from(numbers.end) - 1),
    ]
}

impl JournalReader {
    /// Works like [`Self::batch`], for the groups with these numbers.
    pub fn completions_of(
        &self,
        round: RoundId,
        numbers: Range<u32>,
    ) -> Result<Vec<Arc<Completion>>> {
        self.completions("group_id BETWEEN ?1 AND ?2", group_ids(round, numbers))
    }

    /// Returns the prompts of an evaluation without those of its suites.
    pub fn held_out_prompts(&self, eval: &v1::EvalRecord) -> Result<Vec<PromptRow>> {
        let mut prompts = self.prompts(RoundId::eval(eval.step))?;
        prompts.retain(|row| held_out_groups(eval).contains(&row.group.number()));
        Ok(prompts)
    }

    /// Returns the groups of these steps in order, including those that dynamic sampling has replaced.
    /// Groups without a scored completion are left out.
    pub fn group_results(&self, steps: RangeInclusive<u64>) -> Result<Vec<GroupResult>> {
        let [first, _] = RoundId::train(*steps.start()).groups();
        let [_, last] = RoundId::train(*steps.end()).groups();
        self.rows(GROUP_RESULTS, [first, last], |row| {
            Ok(GroupResult {
                group: GroupId::from_wire(row.get::<_, i64>(0)? as u64),
                example_id: row.get(1)?,
                prompt: row.get(2)?,
                reference: row.get(3)?,
                tally: Tally {
                    samples: row.get(4)?,
                    correct: row.get(5)?,
                },
                mean_reward: row.get(6)?,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::SCHEMA;

    #[test]
    fn the_results_of_groups_are_read_without_their_completions() {
        let db = rusqlite::Connection::open_in_memory().unwrap();
        db.execute_batch(SCHEMA).unwrap();
        let reader = JournalReader::new("run.db".as_ref(), db);
        let explain = format!("EXPLAIN QUERY PLAN {GROUP_RESULTS}");
        let plan: Vec<String> = reader.rows(&explain, [0, 1], |row| row.get(3)).unwrap();
        assert!(
            plan.concat().contains("COVERING INDEX completion_results"),
            "{plan:?}"
        );
    }
}
