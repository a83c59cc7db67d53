//! Trains a run for each combination of settings and seeds, and compares them. This is `tina sweep`. A
//! sweep has settings, and each setting has one member for each seed. A member is an ordinary run.
//!
//! The decisions and statistics have no input or output:
//! - [`grid`] expands the varied keys into settings and members, and names them.
//! - [`halving`] decides from the members' results which of them train next, and how far.
//! - [`comparison`] compares two settings, with the noise of both examples and seeds.
//!
//! [`Plan::new`] and [`run`] execute them:
//! - `plan` validates the members and chooses their devices. `changes` finds what would make members
//!   incomparable.
//! - `queue` runs the members as `tina up` processes, and `results` reads their journals.
//! - `report` ranks the settings, `table` formats that, and `error` has the reasons for failing.

mod changes;
pub mod comparison;
mod error;
pub mod grid;
pub mod halving;
mod plan;
mod queue;
mod report;
mod results;
mod table;

use std::path::PathBuf;

use tina_base::device::DeviceName;
use tina_run::StopRequests;
use tokio::sync::watch;

pub use self::{
    changes::Changes,
    error::SweepError,
    plan::Plan,
    report::{Report, RunReport, SettingReport},
};
use self::{grid::Axis, halving::next_jobs, queue::Queue, results::Results};

#[derive(Clone, Debug)]
pub struct SweepOptions {
    /// The config files, of which there must be at least one. The first has the sweep's own settings.
    pub configs: Vec<PathBuf>,
    /// Each axis replaces that of the same key in the config's `sweep.vary`.
    pub vary: Vec<Axis>,
    /// The config overrides for all members.
    pub sets: Vec<String>,
    /// Whether to use successive halving even if the config doesn't ask for it.
    pub halving: bool,
    /// Each device trains one member at a time. If there are none, they follow from the config.
    pub devices: Vec<DeviceName>,
    /// The name of the sweep's folder in `run.dir`.
    pub name: Option<String>,
}

/// Trains until no member is left or `stops` has a request, and reports the results so far. `note`
/// receives a line when a member starts or ends.
///
/// The members are child processes of the current executable, which must therefore be `tina`.
pub async fn run(
    plan: &Plan,
    stops: watch::Receiver<StopRequests>,
    note: &dyn Fn(String),
) -> Result<Report, SweepError> {
    let mut results = Results::read(plan)?;
    Report::save_interim(plan, &results, note);
    let queue = Queue::new(plan, stops);
    while !queue.is_stopping() {
        let jobs = next_jobs(&results.progress(), plan.first_rung);
        if jobs.is_empty() {
            break;
        }
        queue.run(jobs, &mut results, note).await?;
    }

    let mut report = Report::new(plan, &results)?;
    report.update_winner_config(plan)?;
    report.save_table(note);
    Ok(report)
}
