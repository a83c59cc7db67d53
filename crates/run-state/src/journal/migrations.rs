//! Journals of earlier releases: how they are read, and how they are brought up to date.
//!
//! A new schema needs an entry in [`MIGRATIONS`], a journal of the release before in `tests/stored/`, and a line in
//! docs/compatibility.md.

use rusqlite::Connection;

use super::SCHEMA_VERSION;

/// Creates the tables that a journal lacks.
pub(super) const SCHEMA: &str = include_str!("schema.sql");

/// Leads from one released schema to the next released one.
struct Migration {
    from: u32,
    /// Commands that only read run this. Temporary tables stand in for those that the journal
    /// lacks, and the file doesn't change.
    stand_in: &'static str,
    /// This is run when the run is resumed. Tables that are missing after it are created.
    upgrade: &'static str,
}

/// Oldest first.
const MIGRATIONS: [Migration; 2] = [
    Migration {
        from: 3,
        stand_in: "CREATE TEMP TABLE apart (
                       group_id INTEGER, sample_index INTEGER, thousandths BLOB, sum INTEGER
                   )",
        // The table `metrics` can go, because the record of a step has its metrics too.
        upgrade: "DROP TABLE temp.apart; DROP TABLE metrics",
    },
    Migration {
        from: 5,
        stand_in: "CREATE TEMP TABLE episodes (
                       group_id INTEGER, sample_index INTEGER, episode BLOB, sum INTEGER
                   )",
        upgrade: "DROP TABLE temp.episodes",
    },
];

/// The migrations that lead from this schema to today's, in order. `None` means that there is no
/// way.
fn path_from(schema: u32) -> Option<&'static [Migration]> {
    if schema == SCHEMA_VERSION {
        return Some(&[]);
    }
    let first = MIGRATIONS.iter().position(|step| step.from == schema)?;
    MIGRATIONS.get(first..)
}

/// Makes a journal with this schema readable as one of today's, without changing it. Returns false
/// if that isn't possible.
pub(super) fn stand_in(db: &Connection, schema: u32) -> rusqlite::Result<bool> {
    let Some(steps) = path_from(schema) else {
        return Ok(false);
    };
    steps
        .iter()
        .try_for_each(|step| db.execute_batch(step.stand_in))?;
    Ok(true)
}

/// Brings the tables of a journal with this schema up to date, in the caller's transaction.
pub(super) fn upgrade(db: &Connection, schema: u32) -> rusqlite::Result<()> {
    let mut steps = path_from(schema).unwrap_or_default().iter();
    steps.try_for_each(|step| db.execute_batch(step.upgrade))?;
    db.execute_batch(SCHEMA)
}
