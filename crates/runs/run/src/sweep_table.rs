//! The result of a sweep as it is shown. `tina sweep` prints it, and keeps it in the sweep's folder for the
//! dashboard, so that both say the same.

use std::{fs, io, path::Path};

use serde::{Deserialize, Serialize};
use tina_base::atomic_file::replace_file;

const SWEEP_TABLE_FILE: &str = "table.json";
pub const SWEEP_COLUMNS: usize = 8;

/// The file has this as JSON with these field names.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SweepTable {
    /// This says what the scores are.
    pub title: String,
    pub head: [String; SWEEP_COLUMNS],
    /// There is a row for each setting, and the best comes first.
    pub rows: Vec<SweepRow>,
    /// These are the errors of failed runs, and what undermines the comparison.
    pub remarks: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SweepRow {
    /// The first cell is the setting's label.
    pub cells: [String; SWEEP_COLUMNS],
    pub members: Vec<RankedMember>,
}

/// A run of the sweep, as it was when the table was made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RankedMember {
    pub name: String,
    /// This is `None` if the run hadn't started.
    pub run_id: Option<String>,
    pub steps_done: u64,
}

impl SweepTable {
    pub fn write(&self, sweep_dir: &Path) -> io::Result<()> {
        let json = serde_json::to_string(self)?;
        replace_file(&sweep_dir.join(SWEEP_TABLE_FILE), json + "\n")
    }

    pub fn read(sweep_dir: &Path) -> io::Result<Self> {
        let json = fs::read(sweep_dir.join(SWEEP_TABLE_FILE))?;
        Ok(serde_json::from_slice(&json)?)
    }
}
