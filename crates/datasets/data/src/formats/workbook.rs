//! Reads one sheet of an Excel or OpenDocument workbook. Cells become the strings that a CSV export
//! of the sheet would hold. `sheet` collects the cells, and `header` finds the column names.

mod error;
mod header;
mod sheet;

use std::{
    fs,
    io::Cursor,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use calamine::{
    Data, Error, ExcelDateTime, Reader as _, SheetType, SheetVisible, Sheets, open_workbook_from_rs,
};
use serde_json::Value;
use tina_config::Repair;

use self::{
    error::WorkbookError,
    header::Header,
    sheet::{Sheet, SheetRow},
};
use super::{
    cell_repairs::{check_spaces, repair_missing_values},
    file_names::{WORKBOOK_EXTENSIONS, extension},
    reading::FileReading,
};
use crate::{
    DataError,
    rows::{RawRow, Row, Rows},
};

type Workbook = Sheets<Cursor<Vec<u8>>>;

/// Splits `book.xlsx#Sheet name` into the file and the sheet. Returns `None` for any other name,
/// and for an existing file that has such a name.
pub(crate) fn split_sheet(name: &str) -> Option<(&str, &str)> {
    let is_workbook =
        |file: &str| WORKBOOK_EXTENSIONS.contains(&extension(Path::new(file)).as_str());
    let mut marks = name.match_indices('#');
    let (at, _) = marks.find(|(at, _)| is_workbook(&name[..*at]))?;
    if Path::new(name).exists() {
        return None;
    }
    Some((&name[..at], &name[at + 1..]))
}

/// Reads the sheet that `name` selects, or else the first sheet with data. Empty rows are skipped,
/// and rows are numbered as in the spreadsheet.
pub(crate) fn rows(path: &Path, name: &str, how: &FileReading) -> Result<Rows, DataError> {
    let bytes = fs::read(path).map_err(|error| DataError::unreadable(name, error))?;
    let read = || match split_sheet(name) {
        Some((file, sheet)) => named_sheet(&mut open(bytes, file)?, sheet),
        None => first_sheet(&mut open(bytes, name)?, name, how),
    };
    // The `calamine` crate panics on some corrupt files.
    let mut sheet = catch_unwind(AssertUnwindSafe(read))
        .unwrap_or(Err(WorkbookError::Panicked))
        .map_err(|error| DataError::invalid(name, error))?;
    if let Some(warning) = sheet.formula_warning() {
        how.warn(warning);
    }
    if how.options.merged_cells {
        sheet.fill_merged_cells();
    }
    let table = sheet.into_rows();
    let table = table.map_err(|error| DataError::invalid(name, error))?;
    let header = Header::detect(&table, how.options)?;
    if let Some(warning) = header.warning(&table) {
        how.warn(format!("{name}: {warning}"));
    }
    let rows = table.into_iter().enumerate().skip(header.first_data);
    let how = how.clone();
    Ok(Box::new(rows.filter_map(move |(index, row)| {
        let is_header =
            index < header.first_data + header.explanations || row.cells == header.names;
        if is_header && how.may_repair(Repair::ExtraHeaders, row.number) {
            return None;
        }
        Some(Ok(data_row(row, &header.names, &how)))
    })))
}

fn data_row(row: SheetRow, names: &[String], how: &FileReading) -> RawRow {
    let mut values: Vec<Value> = row.cells.into_iter().map(Value::from).collect();
    for (column, cell) in row.originals {
        match cell {
            Data::Error(_) => values[column] = Value::Null,
            Data::String(text) if !how.repairs.has(Repair::Spaces) => values[column] = text.into(),
            _ => {}
        }
    }

    let mut fields: Row = names.iter().cloned().zip(values).collect();
    check_spaces(fields.values().filter_map(Value::as_str), row.number, how);
    repair_missing_values(&mut fields, row.number, how);
    RawRow::ready(row.number, Ok(fields))
}

fn open(bytes: Vec<u8>, file: &str) -> Result<Workbook, WorkbookError> {
    // Some programs export the newer format, which is a ZIP archive, under the older extension.
    let is_zip = bytes.starts_with(b"PK");
    let input = Cursor::new(bytes);
    let workbook = match extension(Path::new(file)).as_str() {
        "ods" => open_workbook_from_rs(input)
            .map(Sheets::Ods)
            .map_err(Error::Ods),
        "xls" if !is_zip => open_workbook_from_rs(input)
            .map(Sheets::Xls)
            .map_err(Error::Xls),
        _ => open_workbook_from_rs(input)
            .map(Sheets::Xlsx)
            .map_err(Error::Xlsx),
    };
    workbook.map_err(WorkbookError::from)
}

fn named_sheet(workbook: &mut Workbook, name: &str) -> Result<Sheet, WorkbookError> {
    let names = workbook.sheet_names();
    if !names.iter().any(|other| other == name) {
        return Err(WorkbookError::NoSuchSheet {
            name: name.to_owned(),
            present: names,
        });
    }
    Sheet::read(workbook, name).map_err(WorkbookError::from)
}

/// Returns the names of the worksheets. Hidden ones come last, because they usually hold lookup
/// tables, and users don't count them as the first sheet.
fn worksheets(workbook: &Workbook) -> Vec<String> {
    let mut sheets = workbook.sheets_metadata().to_vec();
    sheets.retain(|sheet| sheet.typ == SheetType::WorkSheet);
    sheets.sort_by_key(|sheet| sheet.visible != SheetVisible::Visible);
    sheets.into_iter().map(|sheet| sheet.name).collect()
}

/// Returns the names of the visible sheets of a local workbook. The list is empty if `source` is
/// anything else, or already selects a sheet.
pub fn visible_sheets(source: &str) -> Vec<String> {
    if !WORKBOOK_EXTENSIONS.contains(&extension(Path::new(source)).as_str()) {
        return Vec::new();
    }
    let read = || open(fs::read(source).ok()?, source).ok();
    let Ok(Some(workbook)) = catch_unwind(AssertUnwindSafe(read)) else {
        return Vec::new();
    };
    let sheets = workbook.sheets_metadata().iter();
    sheets
        .filter(|sheet| sheet.typ == SheetType::WorkSheet && sheet.visible == SheetVisible::Visible)
        .map(|sheet| sheet.name.clone())
        .collect()
}

/// Reads the first sheet with data, and warns if there are others.
fn first_sheet(
    workbook: &mut Workbook,
    file: &str,
    how: &FileReading,
) -> Result<Sheet, WorkbookError> {
    let mut names = worksheets(workbook).into_iter();
    while let Some(name) = names.next() {
        let sheet = named_sheet(workbook, &name)?;
        if sheet.is_empty() {
            continue;
        }
        let is_empty = |sheet: Sheet| sheet.is_empty();
        let others: Vec<String> = names
            .filter(|other| !Sheet::read(workbook, other).is_ok_and(is_empty))
            .collect();
        if let Some(other) = others.first() {
            how.warn(format!(
                "only the sheet {name:?} is read, not {others:?}; to choose a sheet, add its name \
                 to the source, as in \"{file}#{other}\""
            ));
        }
        return Ok(sheet);
    }
    Err(WorkbookError::Empty)
}

fn text(cell: &Data) -> String {
    match cell {
        Data::Empty => String::new(),
        Data::String(text) => text.trim().to_owned(),
        Data::Int(number) => number.to_string(),
        // Spreadsheets show 15 significant digits, so the result of =0.1+0.2 is 0.3.
        Data::Float(number) if number.fract() != 0.0 => {
            let rounded: f64 = format!("{number:.14e}").parse().unwrap_or(*number);
            rounded.to_string()
        }
        Data::Float(number) => number.to_string(),
        Data::Bool(true) => "TRUE".to_owned(),
        Data::Bool(false) => "FALSE".to_owned(),
        Data::DateTime(time) => date_time(time),
        Data::DateTimeIso(time) => time.trim_end_matches("T00:00:00").replace('T', " "),
        // OpenDocument writes the time 12:30:00 as PT12H30M00S.
        Data::DurationIso(time) => match time.strip_prefix("PT") {
            Some(clock) => clock.trim_end_matches('S').replace(['H', 'M'], ":"),
            None => time.clone(),
        },
        Data::Error(_) => "#N/A".to_owned(),
    }
}

fn date_time(time: &ExcelDateTime) -> String {
    // Excel counts days, and stores a time without a date as a fraction of day 0.
    let days = time.as_f64();
    if time.is_duration() || days < 1.0 {
        let sign = if days < 0.0 { "-" } else { "" };
        let seconds = (days.abs() * 86_400.0).round() as u64;
        let hours = seconds / 3600;
        return format!(
            "{sign}{hours:02}:{:02}:{:02}",
            seconds / 60 % 60,
            seconds % 60
        );
    }
    let (year, month, day, hour, minute, second, _) = time.to_ymd_hms_milli();
    let date = format!("{year:04}-{month:02}-{day:02}");
    if [hour, minute, second] == [0; 3] {
        return date;
    }
    format!("{date} {hour:02}:{minute:02}:{second:02}")
}

#[cfg(test)]
mod tests;
