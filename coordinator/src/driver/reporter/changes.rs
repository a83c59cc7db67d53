//! Keeps the reporter's records equal to the journal's when a run is updated or reloaded.

use std::sync::Arc;

use tina_config::RunConfig;
use tina_proto::v1;
use tina_results::summary::comparable;
use tina_scoring::Scorer;

use super::Reporter;

impl Reporter {
    pub(in crate::driver) fn set_config(&mut self, config: Arc<RunConfig>) {
        self.config = config;
    }

    pub(in crate::driver) fn set_scorer(&mut self, scorer: Scorer) {
        self.scorer = scorer;
    }

    pub(in crate::driver) fn set_changes(&mut self, changes: Vec<v1::RunChange>) {
        self.changes = changes;
    }

    pub(in crate::driver) fn mark_change_after(&mut self, step: u64) {
        self.step_before_change = Some(step);
        if let Some(record) = self.tail.last_mut().filter(|record| record.step == step) {
            record.precedes_change = true;
        }
    }

    pub(in crate::driver) fn has_evaluations(&self) -> bool {
        !self.evals.is_empty()
    }

    /// Whether `step` has an evaluation that isn't superseded.
    pub(in crate::driver) fn is_evaluated(&self, step: u64) -> bool {
        comparable(&self.evals).iter().any(|eval| eval.step == step)
    }

    pub(in crate::driver) fn supersede_evaluations(&mut self) {
        self.selected_step = None;
        for eval in &mut self.evals {
            eval.superseded = true;
        }
    }
}
