//! A run's limits of time and cost. Machines cost money by the hour, so both amount to a time limit.

use std::fmt;

use crate::RunConfig;

/// It is displayed as the config key that sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunLimit {
    Time,
    Cost,
}

impl fmt::Display for RunLimit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Time => "run.max_hours",
            Self::Cost => "cost.budget_usd",
        })
    }
}

impl RunConfig {
    /// Returns the run's time limit in seconds, summed over restarts, and the config key that
    /// imposes the limit. `judges` is the cost of LLM judges in USD per hour, which counts towards
    /// the budget.
    pub fn time_limit(&self, judges: f64) -> Option<(f64, RunLimit)> {
        let hours = self.run.max_hours.map(|hours| (hours, RunLimit::Time));
        let paid = self
            .cost
            .budget_usd
            .map(|usd| (usd / (self.cost.usd_per_hour + judges), RunLimit::Cost));
        let sooner = hours
            .into_iter()
            .chain(paid)
            .min_by(|a, b| a.0.total_cmp(&b.0))?;
        Some((3600.0 * sooner.0, sooner.1))
    }
}
