//! Collects the filled cells of a sheet. Empty cells take no memory, however far apart the filled
//! ones are.

use std::collections::{BTreeMap, BTreeSet};

use calamine::{Data, DataRef, Dimensions, Error, Reader as _, Sheets, XlsxError};

use super::{Workbook, error::WorkbookError, text};

/// The most empty cells that the rows may have, once all of them have every column.
const MAX_EMPTY_CELLS: usize = 50_000_000;

/// A row that has at least one filled cell.
pub(super) struct SheetRow {
    /// The row's number as the spreadsheet shows it.
    pub(super) number: usize,
    /// The trimmed texts, from which the header is found.
    pub(super) cells: Vec<String>,
    /// The cells that differ from their trimmed text, by their index in `cells`.
    pub(super) originals: Vec<(usize, Data)>,
}

#[derive(Clone, Default)]
struct Cell {
    text: String,
    /// The value, if it is an error or a string with spaces around it.
    original: Option<Box<Data>>,
}

#[derive(Default)]
pub(super) struct Sheet {
    /// The filled cells by row and column, which count from 0.
    cells: BTreeMap<u32, BTreeMap<u32, Cell>>,
    merged: Vec<Dimensions>,
    /// The row and column of each formula whose result isn't in the file.
    unsaved_formulas: Vec<(u32, u32)>,
}

impl Sheet {
    pub(super) fn read(workbook: &mut Workbook, name: &str) -> Result<Self, Error> {
        let mut sheet = Self::default();
        if let Sheets::Xlsx(xlsx) = workbook {
            sheet.merged = xlsx.merge_cells_by_sheet_name(name)?;
            let mut reader = match xlsx.worksheet_cells_reader(name) {
                Err(XlsxError::NotAWorksheet(_)) => return Ok(sheet),
                reader => reader?,
            };
            while let Some(cell) = reader.next_cell_with_formula_metadata()? {
                if cell.formula.is_some() && cell.value == DataRef::Empty {
                    sheet.unsaved_formulas.push(cell.pos);
                }
                sheet.insert(cell.pos, &cell.value.into());
            }
            return Ok(sheet);
        }
        if let Sheets::Xls(xls) = workbook {
            sheet.merged = xls.merge_cells_by_sheet_name(name)?;
        }
        let range = workbook.worksheet_range(name)?;
        let (top, left) = range.start().unwrap_or_default();
        for (row, column, cell) in range.used_cells() {
            sheet.insert((top + row as u32, left + column as u32), cell);
        }
        Ok(sheet)
    }

    fn insert(&mut self, (row, column): (u32, u32), cell: &Data) {
        let text = text(cell);
        if text.is_empty() {
            return;
        }
        let differs = match cell {
            Data::String(written) => *written != text,
            other => matches!(other, Data::Error(_)),
        };
        let original = differs.then(|| Box::new(cell.clone()));
        self.cells
            .entry(row)
            .or_default()
            .insert(column, Cell { text, original });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Warns about formulas without a result. Programs such as openpyxl save all formulas that way.
    pub(super) fn formula_warning(&self) -> Option<String> {
        let (row, column) = self.unsaved_formulas.first()?;
        Some(format!(
            "{} formulas have no saved result and are read as empty cells, the first in {}{}; open \
             the workbook in a spreadsheet program and save it again",
            self.unsaved_formulas.len(),
            column_letters(*column),
            u64::from(*row) + 1
        ))
    }

    /// Copies the value of each merged cell down to its other rows, except those that are empty.
    pub(super) fn fill_merged_cells(&mut self) {
        for area in &self.merged {
            let (top, column) = area.start;
            let value = self.cells.get(&top).and_then(|row| row.get(&column));
            let Some(value) = value.cloned() else {
                continue;
            };
            for (number, row) in self.cells.range_mut(top..).skip(1) {
                if *number > area.end.0 || row.contains_key(&column) {
                    break;
                }
                row.insert(column, value.clone());
            }
        }
    }

    /// Returns the rows, each with a cell for every column that isn't empty throughout.
    pub(super) fn into_rows(self) -> Result<Vec<SheetRow>, WorkbookError> {
        let columns: BTreeSet<u32> = self
            .cells
            .values()
            .flat_map(BTreeMap::keys)
            .copied()
            .collect();
        let filled: usize = self.cells.values().map(BTreeMap::len).sum();
        if self.cells.len() * columns.len() - filled > MAX_EMPTY_CELLS {
            return Err(WorkbookError::Sparse {
                rows: self.cells.len(),
                columns: columns.len(),
                filled,
            });
        }
        let mut rows = Vec::new();
        for (index, mut row) in self.cells {
            let mut cells = Vec::with_capacity(columns.len());
            let mut originals = Vec::new();
            for column in &columns {
                let cell = row.remove(column).unwrap_or_default();
                originals.extend(cell.original.map(|original| (cells.len(), *original)));
                cells.push(cell.text);
            }
            rows.push(SheetRow {
                number: index as usize + 1,
                cells,
                originals,
            });
        }
        Ok(rows)
    }
}

/// Returns the name of a column as a spreadsheet shows it: A for 0, and AA for 26.
fn column_letters(column: u32) -> String {
    let last = char::from(b'A' + (column % 26) as u8);
    match column / 26 {
        0 => last.to_string(),
        before => format!("{}{last}", column_letters(before - 1)),
    }
}
