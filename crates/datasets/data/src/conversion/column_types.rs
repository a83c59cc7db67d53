//! Gives rewards a row as `datasets` does: a table's cells have the types of pandas, and every column is there.
//! A kept row stays as it is written, for SFT targets, filters and templates, and has the differences in further fields.

use std::{borrow::Cow, collections::BTreeMap};

use serde_json::{Number, Value};

use crate::{object, rows::Row};

/// The field of a kept row with the cells that aren't texts.
const TYPED_CELLS: &str = "tina:typed_cells";
/// The field of a kept row with the names that only other rows have.
const ABSENT_FIELDS: &str = "tina:absent_fields";

/// These mean a missing value among numbers or booleans. Among texts they may be labels, and stay.
const MISSING_MARKERS: [&str; 12] = [
    "NaN", "nan", "-NaN", "-nan", "NA", "N/A", "n/a", "#N/A", "<NA>", "NULL", "null", "None",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ColumnType {
    Integer,
    Float,
    Boolean,
    Text,
    /// Only missing values have been seen.
    Empty,
    /// JSON has its own types.
    Json,
}

impl ColumnType {
    fn from_cell(cell: &str) -> Self {
        if cell.is_empty() || MISSING_MARKERS.contains(&cell) {
            return Self::Empty;
        }
        let mut types = [Self::Integer, Self::Float, Self::Boolean].into_iter();
        let found = types.find(|candidate| candidate.parse(cell).is_some());
        match found {
            // A float would lose the digits of such a large integer.
            Some(Self::Float) if !cell.contains(['.', 'e', 'E']) => Self::Text,
            found => found.unwrap_or(Self::Text),
        }
    }

    fn merge(self, other: Self) -> Self {
        match (self, other) {
            _ if self == other => self,
            (Self::Empty, known) | (known, Self::Empty) => known,
            (Self::Integer, Self::Float) | (Self::Float, Self::Integer) => Self::Float,
            _ => Self::Text,
        }
    }

    fn parse(self, cell: &str) -> Option<Value> {
        match (self, cell.trim()) {
            (Self::Integer, word) => word.parse::<i64>().ok().map(Value::from),
            (Self::Float, word) => Number::from_f64(word.parse().ok()?).map(Value::from),
            (Self::Boolean, "True" | "TRUE" | "true") => Some(true.into()),
            (Self::Boolean, "False" | "FALSE" | "false") => Some(false.into()),
            (Self::Boolean, _) => None,
            (Self::Text | Self::Empty | Self::Json, _) => (!cell.is_empty()).then(|| cell.into()),
        }
    }
}

/// The type of each column of a source. It is empty if rewards get the rows as they are.
#[derive(Clone, Debug, Default)]
pub struct ColumnTypes(BTreeMap<String, ColumnType>);

impl ColumnTypes {
    /// Returns the types that one row of a table shows.
    pub(crate) fn from_cells(row: Row) -> Self {
        let mut types = BTreeMap::new();
        for (name, cell) in row {
            types.insert(
                name,
                ColumnType::from_cell(cell.as_str().unwrap_or_default()),
            );
        }
        Self(types)
    }

    pub(crate) fn from_json(row: Row) -> Self {
        Self(
            row.into_iter()
                .map(|(name, _)| (name, ColumnType::Json))
                .collect(),
        )
    }

    pub(crate) fn merge(mut self, other: Self) -> Self {
        for (name, column) in other.0 {
            let merged = self.0.entry(name).or_insert(column);
            *merged = merged.merge(column);
        }
        self
    }

    /// Returns the JSON of a row that an example keeps.
    pub(super) fn kept_row(&self, row: &Row) -> String {
        let mut typed = Row::new();
        let mut absent = Vec::new();
        for (name, column) in &self.0 {
            match row.get(name) {
                None => absent.push(name.as_str()),
                Some(Value::String(cell)) if *column != ColumnType::Json => {
                    let value = column.parse(cell).unwrap_or_default();
                    if !value.is_string() {
                        typed.insert(name.clone(), value);
                    }
                }
                Some(_) => {}
            }
        }

        let mut kept = Cow::Borrowed(row);
        if !typed.is_empty() {
            kept.to_mut().insert(TYPED_CELLS.to_owned(), typed.into());
        }
        if !absent.is_empty() {
            kept.to_mut()
                .insert(ABSENT_FIELDS.to_owned(), absent.into());
        }
        serde_json::to_string(&kept).unwrap_or_default()
    }
}

/// A row as rewards get it.
#[derive(Debug)]
pub struct TypedRow {
    pub fields: Row,
    /// The list of the names that only other rows of the dataset have, if there are any.
    pub absent: Option<Value>,
}

impl TypedRow {
    pub fn from_kept(json: &str) -> Option<Self> {
        let mut fields = object(json).ok()?;
        let absent = fields.shift_remove(ABSENT_FIELDS);
        if let Some(Value::Object(typed)) = fields.shift_remove(TYPED_CELLS) {
            fields.extend(typed);
        }
        Some(Self { fields, absent })
    }
}
