//! Logs a model's optimizer steps to a journal (a run's event log), so that `tina show` can plot
//! its training curves.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tina_metrics::{Metric, Metrics, StepRecord};
use tina_run::{
    folder::{ADDRESS_FILE, CONFIG_FILE, JOURNAL_FILE},
    journal::{Counters, Journal, JournalError, JournalWrite},
};
use tokio::time::Instant;

/// The log of a model's optimizer steps. It is only used for plots, so training continues if it
/// can't be written.
#[derive(Debug)]
pub(crate) struct StepJournal {
    folder: PathBuf,
    config: String,
    journal: Option<Journal>,
    begun: Instant,
    last: Instant,
    trained: u64,
    /// The last step that was written.
    step: u64,
}

impl StepJournal {
    /// Creates the step log for the model whose files are in `folder`. `config` is the text of the
    /// config file that is written to that folder.
    pub(crate) fn new(folder: PathBuf, config: String) -> Self {
        let now = Instant::now();
        Self {
            folder,
            config,
            journal: None,
            begun: now,
            last: now,
            trained: 0,
            step: 0,
        }
    }

    /// Records optimizer step `update`. The step number keeps increasing even after an older
    /// checkpoint is loaded.
    pub(crate) fn step(&mut self, update: u64, mut metrics: Metrics) {
        let step = update.max(self.step + 1);
        self.step = step;
        let journal = match &self.journal {
            Some(journal) => journal,
            None => match begin(&self.folder, &self.config) {
                Ok(journal) => self.journal.insert(journal),
                Err(error) => {
                    return tracing::warn!(%error, "can't open the journal, so this step isn't logged");
                }
            },
        };
        self.trained += metrics.get(Metric::TokensTrained).unwrap_or(0.0) as u64;
        let counters = Counters {
            elapsed_seconds: self.begun.elapsed().as_secs_f64(),
            tokens_trained: self.trained,
            ..Counters::default()
        };
        metrics.set(Metric::SecondsTotal, self.last.elapsed().as_secs_f64());
        let record = Box::new(StepRecord {
            step,
            metrics,
            ..StepRecord::default()
        });
        self.last = Instant::now();
        journal.write(JournalWrite::Step(record, counters));
    }
}

impl Drop for StepJournal {
    fn drop(&mut self) {
        // Removing the address file marks the run as finished.
        let _ = fs::remove_file(self.folder.join(ADDRESS_FILE));
    }
}

fn begin(folder: &Path, config: &str) -> Result<Journal, JournalError> {
    let path = folder.join(JOURNAL_FILE);
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    // Errors in creating the folder are ignored here, because opening the step log afterwards
    // reports them.
    let _ = fs::create_dir_all(folder)
        .and_then(|()| fs::write(folder.join(CONFIG_FILE), config))
        .and_then(|()| fs::write(folder.join(ADDRESS_FILE), ""));
    Ok(Journal::open(&path, "", "", &name, |_| ())?.0)
}
