//! Serves where a run was forked.

use tina_config::without_paths;
use tina_run::{fork::ForkPoint, journal::JournalReader};

use crate::DashboardError;

/// Returns the run's forks. As in the config, paths are shortened to file names.
pub(crate) fn shown_forks(reader: &JournalReader) -> Result<Vec<ForkPoint>, DashboardError> {
    let mut forks = reader.forks()?;
    for change in forks.iter_mut().flat_map(|fork| &mut fork.changes) {
        *change = without_paths(change);
    }
    Ok(forks)
}
