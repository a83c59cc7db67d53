//! Executes the scheduler's commands: sends messages, and writes the journal.

use tina_base::{RoundId, SampleId, Version};
use tina_proto::v1::{
    self, learner_command::Command as ToLearner, worker_command::Command as ToWorker,
};
use tina_run::{adapters::AdapterChange, journal::JournalWrite};
use tina_scheduler::{Assignment, Command, StreamId};

use super::{EventLoop, evaluation::must_follow_evaluation};

impl EventLoop {
    /// Executes a scheduler command. Any events that it causes are added to `pending`.
    pub(super) fn execute(&mut self, command: Command) {
        if must_follow_evaluation(&command) {
            self.record_evaluation();
        }

        match command {
            Command::LoadAdapter {
                stream,
                version,
                by_gpu_link,
            } => self.load_adapter(stream, version, by_gpu_link),
            Command::SendAdapter(stream, version, gpu_links) => {
                let version = Some(version.into());
                let send = v1::SendAdapter { version, gpu_links };
                self.send_to_learner(stream, ToLearner::SendAdapter(send));
            }
            Command::Sample(stream, assignment) => self.sample(stream, &assignment),
            Command::Cancel(stream, group, sample_indices) => {
                let cancel = v1::Cancel {
                    group_id: group.to_wire(),
                    sample_indices,
                };
                self.send_to_worker(stream, ToWorker::Cancel(cancel));
            }
            Command::CancelRoundsFrom(first) => self.cancel_rounds_from(first),
            Command::Ack(stream, id) => {
                let ack = v1::CompletionAck {
                    group_id: id.group.to_wire(),
                    sample_index: id.index,
                };
                self.send_to_worker(stream, ToWorker::CompletionAck(ack));
            }
            Command::Close(stream, reason) => self.roles.close(stream, &reason),
            Command::Refuse(stream, reason) => {
                self.send_to_worker(stream, ToWorker::Refused(v1::WorkerRefused { reason }));
            }
            Command::Stop(stream, reason) => self.roles.stop(stream, reason),
            Command::WelcomeLearner(stream, resume) => self.welcome_learner(stream, resume),
            Command::SendBatch(stream, version, groups) => self.train(stream, version, groups),
            Command::ReplayBatch(stream, version) => self.replay_batch(stream, version),
            Command::RestoreAdapter(stream, version) => self.restore_adapter(stream, version),
            Command::Score(completion) => self.scoring.unscored.push(completion),
            Command::ScoreRound(completions) => self.start_scoring(completions),
            Command::StartEpisode(id) => self.play(id),
            Command::RespondToEpisode(completion) => {
                if let Some(episodes) = &mut self.episodes {
                    episodes.deliver(completion);
                }
            }
            Command::RecordStart(version, digest) => self.record_start(version, digest),
            Command::Record(scored) => self.write(JournalWrite::Completion(scored)),
            Command::RecordStep(done) => self.record_step(*done),
            Command::RecordEval(done) => self.start_statistics(*done),
            Command::Rollback(version) => self.roll_back(version),
            Command::DiscardOpenSteps(step) => {
                self.cancel_rounds_from(RoundId::train(step + 1));
                self.write(JournalWrite::DiscardOpenSteps(step));
            }
            Command::Scaling(command) => self.execute_scaling(command),
            Command::Announce(text) => self.reporter.announce(text),
            Command::Warn(text) => self.reporter.warn(text),
            // The loop ends once the remaining events are handled.
            Command::End => {}
        }
    }

    pub(super) fn send_to_worker(&mut self, stream: StreamId, command: ToWorker) {
        let lost = self.roles.send_to_worker(stream, command);
        self.pending.extend(lost);
    }

    pub(super) fn send_to_learner(&mut self, stream: StreamId, command: ToLearner) {
        let lost = self.roles.send_to_learner(stream, command);
        self.pending.extend(lost);
    }

    pub(super) fn write(&self, write: JournalWrite) {
        self.shared.journal.write(write);
    }

    fn load_adapter(&mut self, stream: StreamId, version: Version, by_gpu_link: bool) {
        let held = self.shared.adapters.get(&version.digest);
        let load = v1::LoadAdapter {
            version: Some(version.into()),
            bytes: held.map_or(0, |bytes| bytes.len() as u64),
            by_gpu_link,
        };
        self.send_to_worker(stream, ToWorker::LoadAdapter(load));
    }

    fn welcome_learner(&mut self, stream: StreamId, resume: Option<Version>) {
        let welcome = v1::LearnerWelcome {
            spec: Some(self.shared.spec.clone()),
            resume: resume.map(Into::into),
            heartbeat_ms: self.shared.heartbeat_ms,
            initial_seed: self.settings.config_of(0).map(|config| config.run.seed),
            discard_unrecorded_step: !self.scheduler.can_record_next_step()
                || self.lacks_next_advantages(),
        };
        self.send_to_learner(stream, ToLearner::Welcome(welcome));
    }

    /// Sends a sampling request to a worker. Episodes need one request per model call.
    fn sample(&mut self, stream: StreamId, assignment: &Assignment) {
        if let Some(episodes) = &self.episodes {
            for sample in episodes.samples(assignment) {
                self.send_to_worker(stream, ToWorker::Sample(sample));
            }
        } else if let Some(sample) = self.prompts.sample(assignment) {
            self.send_to_worker(stream, ToWorker::Sample(sample));
        } else {
            self.fail(format!("{:?} has no prompt", assignment.group));
        }
    }

    pub(super) fn play(&mut self, id: SampleId) {
        let Some(task) = self.prompts.get(id.group) else {
            return self.fail(format!("{:?} has no task", id.group));
        };
        let params = self.prompts.params(id.group.round(), Some(&task));
        if let Some(episodes) = &mut self.episodes {
            episodes.play(id, &task, params, &mut self.tasks);
        }
    }

    fn record_start(&mut self, version: Version, model_digest: String) {
        let initial = self.initial_model_digest.as_ref();
        if initial.is_some_and(|initial| *initial != model_digest) {
            let text = "the adapter of lora.init_from was trained on other base weights than those of \
                        model.source, so what it has learned may be lost";
            self.reporter.warn(text.to_owned());
        }
        self.policies
            .change(AdapterChange::SetModelDigest(model_digest.clone()));
        self.write(JournalWrite::Start(version, model_digest));
    }

    pub(super) fn save_run(&self) {
        if let Some(uploader) = &self.uploader {
            uploader.save();
        }
    }

    /// Cancels the coordinator's own work on `first` and all later rounds. The scheduler cancels the workers'.
    pub(super) fn cancel_rounds_from(&mut self, first: RoundId) {
        self.tasks.cancel_from(first);
        self.scoring
            .unscored
            .retain(|one| one.id().group.round() < first);
        if let Some(episodes) = &mut self.episodes {
            episodes.drop_calls_from(first);
        }
    }

    fn roll_back(&mut self, version: Version) {
        self.cancel_rounds_from(RoundId::eval(version.step));
        if let Some(episodes) = &mut self.episodes {
            episodes.begin_generation();
        }
        self.scoring.failures.clear();
        self.in_training = None;
        self.write(JournalWrite::Rollback(version));
        self.reporter.roll_back(version.step);
        self.prompts.roll_back(version.step);
        let best = self.reporter.best_step();
        self.policies
            .change(AdapterChange::RollBack(version.step, best));
    }
}
