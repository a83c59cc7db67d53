//! Each row stores a checksum in its last column.
//!
//! SQLite detects a malformed page, but not a flipped bit in a log-prob.

use crc32fast::Hasher;
use rusqlite::{Row, types::ValueRef};

use super::column::ColumnValue;

pub(super) const TABLES: [&str; 8] = [
    "meta",
    "prompts",
    "completions",
    "episodes",
    "apart",
    "steps",
    "updates",
    "evals",
];

/// Adds a value of a row, with its type and length, to the row's CRC-32.
fn add(sum: &mut Hasher, value: ValueRef<'_>) {
    let (kind, bytes): (u8, &[u8]) = match value {
        // SQLite stores a NaN as NULL.
        ValueRef::Null => (0, &[]),
        ValueRef::Real(number) if number.is_nan() => (0, &[]),
        ValueRef::Integer(number) => (1, &number.to_le_bytes()),
        // SQLite stores -0.0 as 0.0.
        ValueRef::Real(number) => (2, &(number + 0.0).to_le_bytes()),
        ValueRef::Text(text) => (3, text),
        ValueRef::Blob(blob) => (4, blob),
    };
    sum.update(&[kind]);
    sum.update(&(bytes.len() as u64).to_le_bytes());
    sum.update(bytes);
}

pub(super) fn compute(values: &[&dyn ColumnValue]) -> i64 {
    let mut sum = Hasher::new();
    for value in values {
        add(&mut sum, value.to_sqlite());
    }
    sum.finalize().into()
}

/// Verifies the checksum of a complete row from one of [`TABLES`].
pub(super) fn is_valid(row: &Row<'_>) -> rusqlite::Result<bool> {
    let last = row.as_ref().column_count().saturating_sub(1);
    let mut sum = Hasher::new();
    for column in 0..last {
        add(&mut sum, row.get_ref(column)?);
    }
    Ok(row.get_ref(last)? == ValueRef::Integer(sum.finalize().into()))
}
