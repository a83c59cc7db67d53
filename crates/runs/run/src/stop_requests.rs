//! The requests to stop that a process has received, such as signals.

use crate::StopCause;

/// The first request lets a run finish and save its current step, and the second ends it at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct StopRequests {
    count: u32,
    first_cause: StopCause,
}

impl StopRequests {
    pub fn add(&mut self, cause: StopCause) {
        if self.count == 0 {
            self.first_cause = cause;
        }
        self.count += 1;
    }

    pub fn count(&self) -> u32 {
        self.count
    }

    pub fn any(&self) -> bool {
        self.count > 0
    }

    pub fn is_immediate(&self) -> bool {
        self.count >= 2
    }

    pub fn first_cause(&self) -> StopCause {
        self.first_cause
    }

    /// Returns a request with the same cause that doesn't wait for the current step.
    #[must_use]
    pub fn immediate(self) -> Self {
        Self { count: 2, ..self }
    }
}
