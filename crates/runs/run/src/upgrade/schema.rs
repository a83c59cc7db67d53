//! Schema migrations, for reading and upgrading the journals of earlier releases.
//!
//! A new schema needs an entry in [`MIGRATIONS`], a journal from the previous release in
//! `tests/stored/`, and a line in docs/compatibility.md.

use rusqlite::Connection;

use crate::journal::{SCHEMA, SCHEMA_VERSION};

/// A migration from one released schema to the next.
struct Migration {
    from: u32,
    /// SQL that creates temporary substitutes for the tables that the journal lacks. Read-only
    /// commands can run it, because it doesn't change the file.
    temp_tables: &'static str,
    /// SQL that runs when the run is resumed. Any tables that are still missing are created
    /// afterwards.
    upgrade: &'static str,
}

/// The migrations are ordered from oldest to newest.
const MIGRATIONS: [Migration; 4] = [
    Migration {
        from: 3,
        temp_tables: "CREATE TEMP TABLE apart (
                       group_id INTEGER, sample_index INTEGER, thousandths BLOB, sum INTEGER
                   )",
        // The `metrics` table is redundant, because each step record contains its metrics.
        upgrade: "DROP TABLE temp.apart; DROP TABLE metrics",
    },
    Migration {
        from: 5,
        temp_tables: "CREATE TEMP TABLE episodes (
                       group_id INTEGER, sample_index INTEGER, episode BLOB, sum INTEGER
                   )",
        upgrade: "DROP TABLE temp.episodes",
    },
    Migration {
        from: 6,
        temp_tables: "CREATE TEMP TABLE updates (step INTEGER, record BLOB, sum INTEGER)",
        upgrade: "DROP TABLE temp.updates",
    },
    // The tables are the same, but a reader of schema 7 would take unmeasured metrics for 0.
    Migration {
        from: 7,
        temp_tables: "",
        upgrade: "",
    },
];

/// Returns the migrations from `schema` to the current schema, in order, or `None` if the schema is
/// unsupported.
fn path_from(schema: u32) -> Option<&'static [Migration]> {
    if schema == SCHEMA_VERSION {
        return Some(&[]);
    }
    let first = MIGRATIONS.iter().position(|step| step.from == schema)?;
    MIGRATIONS.get(first..)
}

/// Makes an older journal readable with the current schema, without changing the file. Returns
/// false if its schema is unsupported.
pub(crate) fn make_readable(db: &Connection, schema: u32) -> rusqlite::Result<bool> {
    let Some(steps) = path_from(schema) else {
        return Ok(false);
    };
    steps
        .iter()
        .try_for_each(|step| db.execute_batch(step.temp_tables))?;
    Ok(true)
}

/// Brings the tables of a journal with this schema up to date, in the caller's transaction.
pub(crate) fn upgrade(db: &Connection, schema: u32) -> rusqlite::Result<()> {
    let mut steps = path_from(schema).unwrap_or_default().iter();
    steps.try_for_each(|step| db.execute_batch(step.upgrade))?;
    db.execute_batch(SCHEMA)
}
