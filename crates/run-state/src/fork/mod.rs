//! A fork is a new run that starts with another run's history up to some step.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Where a run was forked. The journal stores this as JSON with these field names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkPoint {
    /// The parent's name.
    pub parent: String,
    pub parent_id: String,
    /// The last step that was inherited from the parent.
    pub step: u64,
    /// What the later steps do otherwise, such as `learner.lr: was 0.01, is 0.001`.
    pub changes: Vec<String>,
}

impl fmt::Display for ForkPoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "forked from {} after step {}", self.parent, self.step)?;
        if self.changes.is_empty() {
            return write!(out, ", without changes");
        }
        write!(out, " ({})", self.changes.join("; "))
    }
}
