//! Reads Parquet files one row group at a time, decoding only the columns that are needed.

use std::{
    collections::BTreeMap,
    fs::File,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use parquet::{
    basic::{LogicalType, TimeUnit},
    file::reader::{FileReader as _, SerializedFileReader},
    record::{Field, reader::RowIter},
    schema::types::Type,
};
use serde_json::{Number, Value};

use super::{field_names::IDS, reading::FileReading};
use crate::{
    DataError, ReaderOptions,
    rows::{RawRow, Row, Rows},
};

#[derive(Debug, thiserror::Error)]
enum UnreadableParquet {
    #[error("not a Parquet file that can be read: {0}")]
    Rejected(#[source] parquet::errors::ParquetError),
    #[error("not a Parquet file that can be read: the file is corrupt")]
    Panicked,
}

/// Reads the columns in `wanted`, or all columns if it is empty. Rows are numbered from 1. `name`
/// is used in error messages.
pub(crate) fn rows(
    path: &Path,
    name: &str,
    wanted: &[String],
    how: &FileReading,
) -> Result<Rows, DataError> {
    let file = File::open(path).map_err(|error| DataError::unreadable(name, error))?;
    let name = name.to_owned();
    let failed = move |error: UnreadableParquet| DataError::invalid(&name, error);
    let open = || {
        let reader = SerializedFileReader::new(file)?;
        let schema = reader.metadata().file_metadata().schema();
        let (projection, nanoseconds) = (projection(schema, wanted)?, nanoseconds(schema));
        let rows = RowIter::from_file_into(Box::new(reader)).project(projection)?;
        Ok((rows, nanoseconds))
    };
    let (rows, nanoseconds) = guarded(open).map_err(&failed)?;
    let (mut rows, options) = (Some(rows), how.options);
    let rows = std::iter::from_fn(move || {
        let next = guarded(|| rows.as_mut().and_then(Iterator::next).transpose());
        if next.is_err() {
            rows = None;
        }
        next.map_err(&failed).transpose()
    });
    Ok(Box::new(rows.enumerate().map(move |(index, row)| {
        let mut row = row?;
        if options.short_parquet_values {
            row = with_times(row, &nanoseconds);
        }
        Ok(RawRow::ready(index + 1, Ok(object(row, options))))
    })))
}

/// Returns the `ClassLabel` names that Hugging Face `datasets` stores in the file's metadata.
pub(crate) fn labels(path: &Path) -> Option<BTreeMap<String, Vec<String>>> {
    class_names(path, |feature| feature)
}

/// Like [`labels`], but for columns that hold lists of `ClassLabel`s.
pub(crate) fn list_labels(path: &Path) -> Option<BTreeMap<String, Vec<String>>> {
    // `Sequence`, `List` and `LargeList` have the item type in `feature`. Before version 4,
    // `datasets` also wrote a list type as a JSON list that holds the item type.
    class_names(path, |feature| {
        feature.get("feature").unwrap_or(&feature[0])
    })
}

/// Returns the class names of the columns for which `class_label` finds a `ClassLabel`.
fn class_names(
    path: &Path,
    class_label: fn(&Value) -> &Value,
) -> Option<BTreeMap<String, Vec<String>>> {
    let file = File::open(path).ok()?;
    let reader = guarded(|| SerializedFileReader::new(file)).ok()?;
    let notes = reader.metadata().file_metadata().key_value_metadata()?;
    let note = notes.iter().find(|note| note.key == "huggingface")?;
    let note: Value = serde_json::from_str(note.value.as_ref()?).ok()?;
    let names = |feature: &Value| -> Option<Vec<String>> {
        let names = class_label(feature)["names"].as_array()?.iter();
        names.map(|name| name.as_str().map(str::to_owned)).collect()
    };
    let features = note["info"]["features"].as_object()?.iter();
    let labels = features.filter_map(|(column, feature)| Some((column.clone(), names(feature)?)));
    Some(labels.collect())
}

/// Converts panics to errors, because the `parquet` crate panics on some corrupt files.
fn guarded<T>(work: impl FnOnce() -> parquet::errors::Result<T>) -> Result<T, UnreadableParquet> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|_| UnreadableParquet::Panicked)?
        .map_err(UnreadableParquet::Rejected)
}

/// Returns the schema restricted to the columns in `wanted`, or `None` to read all columns. All are
/// read if `wanted` is empty or names a missing column, so that the error can list the available
/// ones.
fn projection(schema: &Type, wanted: &[String]) -> parquet::errors::Result<Option<Type>> {
    let has = |name: &str| schema.get_fields().iter().any(|field| field.name() == name);
    let mut columns = Vec::new();
    for path in wanted {
        // An exact field name takes precedence over a nested path, as in `rows::field`.
        let column = if has(path) {
            path.as_str()
        } else {
            path.split('.').next().unwrap_or(path)
        };
        if has(column) {
            columns.push(column);
        } else if !IDS.contains(&path.as_str()) {
            return Ok(None);
        }
    }
    if columns.is_empty() {
        return Ok(None);
    }
    let fields = schema.get_fields().iter();
    let fields = fields.filter(|field| columns.contains(&field.name()));
    let group =
        Type::group_type_builder(schema.name()).with_fields(fields.map(Arc::clone).collect());
    group.build().map(Some)
}

/// Returns the columns with nanosecond timestamps, which pandas writes and the `parquet` crate
/// reads as plain integers.
fn nanoseconds(schema: &Type) -> Vec<String> {
    let is_time = |field: &&Arc<Type>| {
        let kind = field.get_basic_info().logical_type_ref();
        matches!(kind, Some(LogicalType::Timestamp(time)) if time.unit == TimeUnit::NANOS)
    };
    let times = schema.get_fields().iter().filter(is_time);
    times.map(|field| field.name().to_owned()).collect()
}

fn with_times(row: parquet::record::Row, nanoseconds: &[String]) -> parquet::record::Row {
    let columns = row.into_columns().into_iter();
    let columns = columns.map(|(name, field)| match field {
        Field::Long(time) if nanoseconds.contains(&name) => {
            (name, Field::TimestampMicros(time.div_euclid(1000)))
        }
        field => (name, field),
    });
    parquet::record::Row::new(columns.collect())
}

/// Shortens a timestamp by removing the UTC offset and trailing zero components.
fn short(time: &str) -> &str {
    let time = time.trim_end_matches(" +00:00");
    let whole = time.trim_end_matches('0').trim_end_matches('.');
    let time = if time.contains('.') { whole } else { time };
    time.strip_suffix(" 00:00:00").unwrap_or(time)
}

fn object(row: parquet::record::Row, options: &ReaderOptions) -> Row {
    let columns = row.into_columns().into_iter();
    let columns = columns.map(|(name, field)| (name, value(field, options)));
    columns.collect()
}

/// Converts a Parquet value to JSON. Types that JSON lacks (dates, decimals, bytes) become strings.
fn value(field: Field, options: &ReaderOptions) -> Value {
    let float = |number: f64| Number::from_f64(number).map_or(Value::Null, Value::Number);
    match field {
        Field::Null => Value::Null,
        Field::Bool(value) => value.into(),
        Field::Byte(number) => number.into(),
        Field::Short(number) => number.into(),
        Field::Int(number) => number.into(),
        Field::Long(number) => number.into(),
        Field::UByte(number) => number.into(),
        Field::UShort(number) => number.into(),
        Field::UInt(number) => number.into(),
        Field::ULong(number) => number.into(),
        Field::Float16(number) => float(number.into()),
        // Use the shortest decimal that round-trips as `f32`, so that 0.1 doesn't become
        // 0.10000000149011612.
        Field::Float(number) if options.short_parquet_values => {
            float(number.to_string().parse().unwrap_or(number.into()))
        }
        Field::Float(number) => float(number.into()),
        Field::Double(number) => float(number),
        Field::Str(text) => text.into(),
        // Some writers store strings without the UTF-8 annotation.
        Field::Bytes(bytes) => String::from_utf8_lossy(bytes.data()).into(),
        Field::Group(row) => Value::Object(object(row, options)),
        Field::ListInternal(list) => {
            let elements = list.elements().iter().cloned();
            Value::Array(elements.map(|field| value(field, options)).collect())
        }
        Field::MapInternal(map) => {
            let entries = map.entries().iter();
            let key = |key: &Field| match value(key.clone(), options) {
                Value::String(text) => text,
                other => other.to_string(),
            };
            Value::Object(
                entries
                    .map(|(name, field)| (key(name), value(field.clone(), options)))
                    .collect(),
            )
        }
        time @ (Field::TimestampMillis(_) | Field::TimestampMicros(_))
            if options.short_parquet_values =>
        {
            short(&time.to_string()).into()
        }
        other @ (Field::Decimal(_)
        | Field::Date(_)
        | Field::TimeMillis(_)
        | Field::TimeMicros(_)
        | Field::TimestampMillis(_)
        | Field::TimestampMicros(_)) => other.to_string().into(),
    }
}

#[cfg(test)]
mod tests;
