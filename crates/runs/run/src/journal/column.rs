//! Converts Rust values to SQLite's, so that a row's checksum covers exactly what is stored.
//!
//! rusqlite's `ToSql` can only bind a value to a statement, and doesn't return it.

use rusqlite::types::{Null, ValueRef};

/// A value that can be stored in a column of the journal.
pub(super) trait ColumnValue {
    fn to_sqlite(&self) -> ValueRef<'_>;
}

impl ColumnValue for Null {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Null
    }
}

impl ColumnValue for bool {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Integer(i64::from(*self))
    }
}

impl ColumnValue for i32 {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Integer(i64::from(*self))
    }
}

impl ColumnValue for u32 {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Integer(i64::from(*self))
    }
}

impl ColumnValue for i64 {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Integer(*self)
    }
}

impl ColumnValue for f64 {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Real(*self)
    }
}

impl ColumnValue for &str {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Text(self.as_bytes())
    }
}

impl ColumnValue for String {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Text(self.as_bytes())
    }
}

impl ColumnValue for &[u8] {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Blob(self)
    }
}

impl ColumnValue for Vec<u8> {
    fn to_sqlite(&self) -> ValueRef<'_> {
        ValueRef::Blob(self)
    }
}

impl<T: ColumnValue> ColumnValue for Option<T> {
    fn to_sqlite(&self) -> ValueRef<'_> {
        self.as_ref().map_or(ValueRef::Null, T::to_sqlite)
    }
}
