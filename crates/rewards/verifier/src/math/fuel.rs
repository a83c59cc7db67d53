//! A deterministic work budget ("fuel") that bounds the cost of verifying one completion.

/// The work budget for one verification, which is about a millisecond on one core.
pub(crate) const WORK_BUDGET: u64 = 30_000;

/// The verification exceeded its work budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("the comparison exceeded the verifier's work budget")]
pub struct OutOfFuel;

/// The remaining work budget. One unit is a small step, such as reading a character, creating a
/// node or multiplying one word of a big integer. A microsecond is some tens of units.
#[derive(Clone, Debug)]
pub(crate) struct Fuel {
    left: u64,
}

impl Fuel {
    pub(crate) fn new(units: u64) -> Self {
        Self { left: units }
    }

    /// Deducts `units` before the work is done, and fails if the budget is insufficient.
    pub(crate) fn spend(&mut self, units: u64) -> Result<(), OutOfFuel> {
        let enough = units <= self.left;
        self.left = self.left.saturating_sub(units);
        enough.then_some(()).ok_or(OutOfFuel)
    }
}
