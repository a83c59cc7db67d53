//! Executes the scheduler's commands: sends messages, writes the journal, has batches trained.

use std::mem::take;

use futures::future::try_join_all;
use tina_base::{RoundId, SampleId, Version};
use tina_prepare::TeacherError;
use tina_proto::v1::{
    self, learner_command::Command as ToLearner, worker_command::Command as ToWorker,
};
use tina_results::Group;
use tina_run::{
    adapters::AdapterChange,
    journal::{JournalWrite, UpdateRecord},
};
use tina_scheduler::{Assignment, Command, Event, StepDone, StopPolicy, StreamId};

use super::{EventLoop, TaskResult, evaluation::must_follow_evaluation};
use crate::driver::{
    batch::{self, StepBatch},
    provenance::prompt_hash,
    teacher,
};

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
            Command::Score(completion) => self.unscored.push(completion),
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

    fn send_to_learner(&mut self, stream: StreamId, command: ToLearner) {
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

    fn record_step(&mut self, mut done: StepDone) {
        self.write(JournalWrite::LogprobMismatch(take(
            &mut done.logprob_mismatch,
        )));
        done.groups = match take(&mut self.in_training) {
            (step, groups) if step == done.record.step => groups,
            _ => self.apply_group_rewards(done.groups),
        };

        let mut prompts = self.prompts.for_groups(&done.groups);
        let step = done.record.step;
        self.tasks.forget_before(RoundId::train(step));
        let mut update = UpdateRecord {
            probe_tokens: self.shared.spec.probe_tokens.clone(),
            advantages: take(&mut done.advantages),
            program_digests: self.scoring_inputs.programs.to_json(),
            rows_digest: self.scoring_inputs.rows_digest.clone(),
            ..self.current_batch(step, &done.groups).record()
        };
        self.exploration
            .apply(&self.config, step, &mut update, &done.groups);
        self.exploration
            .add_step(&self.config, step, &update, &done.groups);
        self.write(JournalWrite::Update(step, update));

        let (replaced, finished) = self.scorer.finish_replaced(take(&mut done.replaced));
        done.replaced = replaced;
        done.record.max_tokens_limit = self.max_tokens_limit;
        let event = self.step_event(&done, &prompts);
        prompts.extend(self.prompts.for_groups(&done.replaced));
        self.reporter.record_step(done, &prompts, &self.scheduler);
        // Until the step is recorded, a resume needs the rewards for which these groups were replaced.
        if !finished.is_empty() {
            self.write(JournalWrite::Rewards(finished));
        }
        self.watch_programs(step);
        self.tell_caller(event);
        self.save_run();
        self.consult_stop_policy(StopPolicy::after_step);
    }

    pub(super) fn save_run(&self) {
        if let Some(uploader) = &self.uploader {
            uploader.save();
        }
    }

    /// Cancels the coordinator's own work on `first` and all later rounds. The scheduler cancels the workers'.
    pub(super) fn cancel_rounds_from(&mut self, first: RoundId) {
        self.tasks.cancel_from(first);
        self.unscored.retain(|one| one.id().group.round() < first);
        if let Some(episodes) = &mut self.episodes {
            episodes.drop_calls_from(first);
        }
    }

    fn roll_back(&mut self, version: Version) {
        self.cancel_rounds_from(RoundId::eval(version.step));
        if let Some(episodes) = &mut self.episodes {
            episodes.begin_generation();
        }
        self.failures.clear();
        self.write(JournalWrite::Rollback(version));
        self.reporter.roll_back(version.step);
        self.prompts.roll_back(version.step);
        let best = self.reporter.best_step();
        self.policies
            .change(AdapterChange::RollBack(version.step, best));
    }

    /// Sends the learner the groups of completions for step `version.step+1`. If LLM judges have to
    /// rank the completions first, the ranking runs in the background.
    pub(super) fn train(&mut self, stream: StreamId, version: Version, groups: Vec<Group>) {
        if self.scorer.must_rank(&groups) {
            self.start_ranking(stream, version, groups);
            return;
        }
        let finished = self.apply_group_rewards(groups);
        match self.advantage_function_of(version.step + 1) {
            Some(function) => self.start_advantages(function, stream, version, finished),
            None => self.send_batch(stream, version, finished),
        }
    }

    /// Lets the LLM judges rank the groups. The result arrives as [`TaskResult::Ranked`].
    fn start_ranking(&mut self, stream: StreamId, version: Version, groups: Vec<Group>) {
        self.pending.push_back(Event::RankingStarted);
        let mut with_prompts = Vec::with_capacity(groups.len());
        for group in groups {
            let prompt = group
                .first()
                .and_then(|first| self.prompts.get(first.id().group));
            with_prompts.push((prompt, group));
        }
        let scorer = self.scorer.clone();
        let results = self.results.clone();
        let tokenizer = self.tokenizer.clone();
        self.tasks
            .spawn(RoundId::train(version.step + 1), async move {
                let rankings = with_prompts
                    .into_iter()
                    .map(|(prompt, group)| scorer.rank_group(&tokenizer, prompt, group));
                let ranked = try_join_all(rankings).await;
                let checked =
                    ranked.and_then(|groups| scorer.check_rankings(&groups).map(|()| groups));
                let _ = results.send(match checked {
                    Ok(ranked) => TaskResult::Ranked(stream, version, ranked),
                    Err(error) => TaskResult::Failed(error.into()),
                });
            });
    }

    /// Computes the group-level rewards and writes them to the journal. The per-completion rewards
    /// are already journaled, so a resumed run gets the same result.
    pub(super) fn apply_group_rewards(&self, groups: Vec<Group>) -> Vec<Group> {
        let (groups, finished) = self.scorer.finish_round(groups);
        if !finished.is_empty() {
            self.write(JournalWrite::Rewards(finished));
        }
        groups
    }

    /// Streams the batch of the step after `version` to the learner.
    pub(super) fn send_batch(&mut self, stream: StreamId, version: Version, groups: Vec<Group>) {
        let step = version.step + 1;
        let batch = self.current_batch(step, &groups);
        let mut record = batch.record();
        record.groups.extend(batch.held_out_groups());
        let examples = batch.prompts;
        if let Some(prompts) = &self.teacher_prompts
            && self.config.stage(step).is_rl()
            && let Err(error) = teacher::add_prompts(prompts, &mut record, &examples, &groups)
        {
            return self.fail(TeacherError::from(error).to_string());
        }
        self.exploration
            .apply(&self.config, step, &mut record, &groups);
        self.add_prompts_to_provenance(step);

        let (mut begin, messages) = batch::messages(record, &groups, version);
        begin.updated_config = self.updated_config_of(step);
        self.send_step(stream, step, begin, messages);
        self.in_training = (step, groups);
    }

    /// Describes the batch of a step with the run's current config and dataset.
    fn current_batch<'a>(&'a mut self, step: u64, groups: &'a [Group]) -> StepBatch<'a> {
        // After a restart, the replacements of dynamic sampling are only known once they are requested.
        self.prompts.for_groups(groups);
        StepBatch {
            prompts: self.prompts.of_round(RoundId::train(step)),
            config: &self.config,
            params: self.prompts.params(RoundId::train(step), None),
            sft_schedule: &self.sft_schedule,
            step,
            groups,
        }
    }

    /// Adds the prompts of a step to the provenance of its adapter and of all later ones.
    pub(super) fn add_prompts_to_provenance(&mut self, step: u64) {
        let prompts = self.prompts.of_round(RoundId::train(step));
        let hashes = prompts
            .values()
            .map(|prompt| prompt_hash(&self.frame, &prompt.text));
        self.policies
            .change(AdapterChange::SetPrompts(step, hashes.collect()));
    }

    pub(super) fn send_step(
        &mut self,
        stream: StreamId,
        step: u64,
        begin: v1::BeginStep,
        groups: Vec<v1::TrainingGroup>,
    ) {
        self.send_to_learner(stream, ToLearner::BeginStep(begin));
        for group in groups {
            self.send_to_learner(stream, ToLearner::Group(group));
        }
        self.send_to_learner(stream, ToLearner::EndStep(v1::EndStep { step }));
    }
}
