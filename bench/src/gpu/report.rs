//! The self-test's report, as Markdown and as JSON. Both files are rewritten after every row, so an
//! interrupted run keeps its results.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Map, Value};

use crate::Result;

/// The report's tables, keyed by title. The keys of a row are the column names.
pub(super) struct GpuReport {
    path: PathBuf,
    tables: Map<String, Value>,
}

impl GpuReport {
    /// Writes an empty report, replacing any earlier one.
    pub(super) fn begin(path: &Path) -> Result<()> {
        let report = Self {
            path: path.to_owned(),
            tables: Map::new(),
        };
        report.write()
    }

    /// Loads the existing report, or starts an empty one.
    pub(super) fn open(path: &Path) -> Self {
        let text = fs::read_to_string(path.with_extension("json")).unwrap_or_default();
        Self {
            path: path.to_owned(),
            tables: serde_json::from_str(&text).unwrap_or_default(),
        }
    }

    /// Appends a row to a table, and prints it.
    pub(super) fn add(&mut self, table: &str, row: Value) -> Result<()> {
        let fields = row.as_object().into_iter().flatten();
        let fields: Vec<String> = fields
            .map(|(key, v)| format!("{key}: {}", text(v)))
            .collect();
        println!("{table} | {}", fields.join(" | "));
        let rows = self
            .tables
            .entry(table)
            .or_insert_with(|| Value::Array(Vec::new()));
        if let Value::Array(rows) = rows {
            rows.push(row);
        }
        self.write()
    }

    fn write(&self) -> Result<()> {
        fs::write(
            self.path.with_extension("json"),
            serde_json::to_string_pretty(&self.tables)?,
        )?;
        Ok(fs::write(&self.path, self.markdown())?)
    }

    fn markdown(&self) -> String {
        let mut all = "# Tina on a GPU\n".to_owned();
        for (title, rows) in &self.tables {
            let rows = rows.as_array().into_iter().flatten();
            let rows: Vec<_> = rows.filter_map(Value::as_object).collect();
            let line = |cells: Vec<String>| format!("| {} |\n", cells.join(" | "));
            let columns = rows.first().into_iter().flat_map(|row| row.keys());
            let columns: Vec<String> = columns.cloned().collect();
            all += &format!("\n## {title}\n\n");
            all += &line(columns.clone());
            all += &line(vec!["--:".to_owned(); columns.len()]);
            for row in rows {
                all += &line(columns.iter().map(|key| text(&row[key])).collect());
            }
        }
        all
    }
}

/// Formats a table cell. Floats get at least three significant digits.
fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) if number.is_f64() => {
            let number = number.as_f64().unwrap_or_default();
            if number == 0.0 {
                return "0".to_owned();
            }
            let digits = 2 - number.abs().max(1e-9).log10().floor() as i32;
            format!("{number:.*}", digits.clamp(0, 9) as usize)
        }
        other => other.to_string(),
    }
}
