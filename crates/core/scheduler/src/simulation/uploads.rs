//! Simulates uploads of adapters that take time, and checks that nothing needs one too early.

use rand::RngExt;
use tina_base::Version;

use super::{Happening, Simulation, actors::result_of, world::first_version};
use crate::{
    address::StreamId,
    types::{Command, Event},
};

#[derive(Default)]
pub(super) struct Uploads {
    /// The stream on which the learner has yet to report the end of an upload.
    running: Option<StreamId>,
    /// The step of the last adapter that this coordinator has received.
    received: Option<u64>,
    /// The recorded step whose adapter the coordinator lacks.
    awaited: Option<u64>,
    pub(super) early_steps: u32,
    /// How often a learner has connected while an adapter was awaited.
    pub(super) lost: u32,
}

impl Uploads {
    pub(super) fn observe(&mut self, event: &Event) {
        match event {
            Event::StepResult(_, version, _) | Event::LearnerReady(_, version, _) => {
                self.received = Some(version.step);
                self.awaited.take_if(|step| *step == version.step);
            }
            Event::LearnerHello(..) => self.lost += u32::from(self.awaited.is_some()),
            _ => {}
        }
    }

    pub(super) fn restart_coordinator(&mut self) {
        self.received = None;
        self.awaited = None;
    }
}

impl Simulation {
    pub(super) fn is_uploading(&self) -> bool {
        self.uploads.running.is_some() && self.uploads.running == self.learner.stream
    }

    pub(super) fn upload(&mut self, stream: StreamId, version: Version) {
        if !self.world.is_colocated {
            return self.uploaded(stream, version);
        }
        self.uploads.running = Some(stream);
        let result = Box::new(result_of(version));
        self.report(stream, Event::EarlyResult(stream, version, result));
        let delay = self.rng.random_range(1..4000);
        self.later(delay, Happening::Uploaded(stream, version));
    }

    pub(super) fn uploaded(&mut self, stream: StreamId, version: Version) {
        self.uploads.running.take_if(|running| *running == stream);
        let result = Box::new(result_of(version));
        self.report(stream, Event::StepResult(stream, version, result));
    }

    pub(super) fn check_uploads(&mut self, command: &Command) {
        let awaited = self.uploads.awaited;
        match command {
            Command::RecordStep(done) => {
                assert_eq!(awaited, None, "an adapter was skipped");
                if self.uploads.received != Some(done.version.step) {
                    let is_kept = done.version.step.is_multiple_of(self.world.plan.keep_every);
                    assert!(!is_kept, "a crash could lose an adapter that is kept");
                    self.uploads.awaited = Some(done.version.step);
                    self.uploads.early_steps += 1;
                }
            }
            Command::RecordEval(_) | Command::End => assert_eq!(awaited, None, "{command:?}"),
            Command::LoadAdapter {
                stream, version, ..
            } if awaited.is_some() => {
                // The scheduler may not know yet that a worker's stream has closed.
                let mut others = self.workers[1..].iter();
                assert!(others.all(|worker| worker.stream != Some(*stream)));
                assert!(self.learner.stream.is_some() && awaited == Some(version.step));
            }
            Command::WelcomeLearner(_, Some(resume))
                if self.world.is_colocated && !self.scheduler.can_record_next_step() =>
            {
                self.discard_steps_after(resume.step);
            }
            _ => {}
        }
    }

    fn discard_steps_after(&mut self, step: u64) {
        let learner = &mut self.learner;
        if learner.checkpoint.step > step {
            learner.checkpoint = first_version();
        }
        if learner.held.step > step {
            learner.held = learner.checkpoint;
        }
    }
}
