//! Bounds the work of one verdict.

/// Work that one verdict may cost: about a millisecond on one core.
pub(crate) const VERDICT: u64 = 30_000;

/// The fuel is spent: the verdict would cost more work than it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("more work than a verdict may cost")]
pub struct OutOfFuel;

/// Units of work that are left. One unit is about one small step: a character read, a node made, a
/// machine word of a big number multiplied; a microsecond holds some tens of them.
#[derive(Clone, Debug)]
pub(crate) struct Fuel {
    left: u64,
}

impl Fuel {
    pub(crate) fn new(units: u64) -> Self {
        Self { left: units }
    }

    /// Takes units away before the work is done; an error where fewer are left.
    pub(crate) fn spend(&mut self, units: u64) -> Result<(), OutOfFuel> {
        let enough = units <= self.left;
        self.left = self.left.saturating_sub(units);
        enough.then_some(()).ok_or(OutOfFuel)
    }
}
