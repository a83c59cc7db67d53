//! An operator who drains workers at random moments.

use rand::RngExt;

use super::Simulation;
use crate::{Event, ScalingCommand, ScalingEvent};

impl Simulation {
    /// The first worker is never drained, because it is the only one that is sure to be honest.
    pub(super) fn drain_at_random(&mut self) {
        if self.world.drains && self.workers.len() > 1 && self.rng.random_bool(0.1) {
            let index = self.rng.random_range(1..self.workers.len());
            let drain = ScalingEvent::Drain(index as u64, format!("w{index}"));
            self.handle_event(Event::Scaling(drain));
        }
    }

    pub(super) fn execute_scaling(&mut self, command: &ScalingCommand) {
        match *command {
            ScalingCommand::Progress(index, _) => {
                let worker = self.scheduler.workers.with_id(&format!("w{index}"));
                self.drained.extend(worker.map(|worker| worker.stream));
            }
            // The worker dials again, as one would that has missed the command.
            ScalingCommand::Dismiss(stream) => self.hang_up(stream),
            ScalingCommand::Outcome(..) => {}
            ScalingCommand::StartWorker { .. } | ScalingCommand::EndProcess(_) => {
                unreachable!("no worker is local")
            }
        }
    }
}
