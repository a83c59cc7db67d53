//! Prints the modelled and the measured steps side by side.

use std::fmt;

use serde::Serialize;

use super::model::Model;

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) bytes_per_second: f64,
    /// The measured time of a step with one thread.
    pub(super) one_core_seconds: Option<f64>,
    pub(super) rows: Vec<Row>,
}

#[derive(Serialize)]
pub(super) struct Row {
    #[serde(flatten)]
    pub(super) model: Model,
    pub(super) measured_seconds: Option<f64>,
}

fn with_speedup(seconds: f64, one_core_seconds: f64) -> String {
    format!("{seconds:.3} ({:.1}x)", one_core_seconds / seconds)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bounded = format!("at {:.0} GB/s", self.bytes_per_second / 1e9);
        writeln!(f, "Seconds per step, and the speedup over one core")?;
        writeln!(
            f,
            "cores      work    serial          modelled {bounded:>17}          measured"
        )?;
        if let Some(seconds) = self.one_core_seconds {
            writeln!(f, "{:5} {:>73}", 1, with_speedup(seconds, seconds))?;
        }
        for row in &self.rows {
            let model = &row.model;
            let measured = row.measured_seconds.zip(self.one_core_seconds);
            let measured = measured.map(|(seconds, one_core)| with_speedup(seconds, one_core));
            writeln!(
                f,
                "{:5} {:9.3} {:9.3} {:>17} {:>17} {:>17}",
                model.cores,
                model.work_seconds,
                model.serial_seconds,
                with_speedup(model.seconds, model.work_seconds),
                with_speedup(model.seconds_with_bandwidth, model.work_seconds),
                measured.as_deref().unwrap_or("-"),
            )?;
        }

        for row in &self.rows {
            write_limits(f, &row.model)?;
        }
        Ok(())
    }
}

fn write_limits(f: &mut fmt::Formatter<'_>, model: &Model) -> fmt::Result {
    writeln!(
        f,
        "\nSeconds per step that {} cores lose against a perfect speedup, in {:.0} loops",
        model.cores, model.loops
    )?;
    writeln!(f, "   lost     work    calls  tasks  place")?;
    for limit in &model.limits {
        writeln!(
            f,
            "{:7.3} {:8.3} {:8.0} {:6.0}  {}",
            limit.lost_seconds, limit.work_seconds, limit.calls, limit.mean_tasks, limit.place
        )?;
    }
    Ok(())
}
