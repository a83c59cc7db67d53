//! Sends a new step's batch to the learner, and journals that same record once the step is done.

use std::mem::take;

use tina_base::{RoundId, Version};
use tina_batch::{StepInputs, StepMessages};
use tina_prepare::TeacherError;
use tina_proto::v1::learner_command::Command as ToLearner;
use tina_results::Group;
use tina_run::{
    adapters::AdapterChange,
    journal::{JournalWrite, UpdateRecord},
};
use tina_scheduler::{Event, StepDone, StopPolicy, StreamId};

use super::EventLoop;
use crate::driver::provenance::prompt_hash;

pub(super) struct StepBatch {
    pub(super) step: u64,
    record: UpdateRecord,
    /// The completions that the record refers to, with their group-level rewards.
    groups: Vec<Group>,
}

impl EventLoop {
    /// Sends the learner the groups of completions for step `version.step+1`. If LLM judges have to
    /// rank the completions first, the ranking runs in the background.
    pub(super) fn train(&mut self, stream: StreamId, version: Version, groups: Vec<Group>) {
        if self.scoring.scorer.must_rank(&groups) {
            self.start_ranking(stream, version, groups);
            return;
        }
        let finished = self.apply_group_rewards(groups);
        match self.advantage_function_of(version.step + 1) {
            Some(function) => self.start_advantages(function, stream, version, finished),
            None => self.send_batch(stream, version, finished),
        }
    }

    /// Lets the LLM judges rank the groups. The result arrives as `TaskResult::Ranked`.
    fn start_ranking(&mut self, stream: StreamId, version: Version, groups: Vec<Group>) {
        self.pending.push_back(Event::RankingStarted);
        let mut with_prompts = Vec::with_capacity(groups.len());
        for group in groups {
            let prompt = group
                .first()
                .and_then(|first| self.prompts.get(first.id().group));
            with_prompts.push((prompt, group));
        }
        let ranking = self.scoring.rank(stream, version, with_prompts);
        self.spawn_task(RoundId::train(version.step + 1), ranking);
    }

    /// Computes the group-level rewards and writes them to the journal. The per-completion rewards
    /// are already journaled, so a resumed run gets the same result.
    pub(super) fn apply_group_rewards(&self, groups: Vec<Group>) -> Vec<Group> {
        let (groups, finished) = self.scoring.scorer.finish_round(groups);
        if !finished.is_empty() {
            self.write(JournalWrite::Rewards(finished));
        }
        groups
    }

    /// Streams the batch of the step after `version` to the learner.
    pub(super) fn send_batch(&mut self, stream: StreamId, version: Version, groups: Vec<Group>) {
        let step = version.step + 1;
        let Some(batch) = self.build_batch(step, groups) else {
            return;
        };
        self.add_prompts_to_provenance(step);

        let mut messages = StepMessages::new(&batch.record, &batch.groups, version);
        messages.add_targets(tina_batch::held_out_groups(&self.step_inputs(step, &[])));
        messages.begin.updated_config = self.updated_config_of(step);
        self.send_step(stream, messages);
        self.in_training = Some(batch);
    }

    /// Returns `None` if the batch can't be built, which ends the run.
    fn build_batch(&mut self, step: u64, groups: Vec<Group>) -> Option<StepBatch> {
        match tina_batch::build(&self.step_inputs(step, &groups)) {
            Ok(record) => Some(StepBatch {
                step,
                record,
                groups,
            }),
            Err(error) => {
                self.fail(TeacherError::from(error).to_string());
                None
            }
        }
    }

    /// Describes a step with the run's current config and dataset.
    fn step_inputs<'a>(&'a mut self, step: u64, groups: &'a [Group]) -> StepInputs<'a> {
        // After a restart, the replacements of dynamic sampling are only known once they are requested.
        self.prompts.for_groups(groups);
        StepInputs {
            step,
            prompts: self.prompts.of_round(RoundId::train(step)),
            config: &self.config,
            params: self.prompts.params(RoundId::train(step), None),
            groups,
            sft_schedule: &self.sft_schedule,
            teacher_prompts: self.teacher_prompts.as_ref(),
            exploration: &self.exploration,
            scoring: &self.scoring.inputs,
            probe_tokens: &self.shared.spec.probe_tokens,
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

    pub(super) fn send_step(&mut self, stream: StreamId, messages: StepMessages) {
        self.send_to_learner(stream, ToLearner::BeginStep(messages.begin));
        for group in messages.groups {
            self.send_to_learner(stream, ToLearner::Group(group));
        }
        self.send_to_learner(stream, ToLearner::EndStep(messages.end));
    }

    /// Returns the batch that the learner has trained `step` on. If the previous coordinator has sent it,
    /// it is built again from the same `groups`.
    fn take_trained_batch(&mut self, step: u64, groups: Vec<Group>) -> Option<StepBatch> {
        match self.in_training.take() {
            Some(batch) if batch.step == step => Some(batch),
            _ => {
                let groups = self.apply_group_rewards(groups);
                self.build_batch(step, groups)
            }
        }
    }

    pub(super) fn record_step(&mut self, mut done: StepDone) {
        self.write(JournalWrite::LogprobMismatch(take(
            &mut done.logprob_mismatch,
        )));
        let step = done.record.step;
        let Some(mut batch) = self.take_trained_batch(step, take(&mut done.groups)) else {
            return;
        };
        done.groups = batch.groups;
        batch.record.advantages = take(&mut done.advantages);
        batch.record.arithmetic = done.arithmetic.take().map(Box::new);

        let mut prompts = self.prompts.for_groups(&done.groups);
        self.tasks.forget_before(RoundId::train(step));
        self.exploration
            .add_step(&self.config, step, &batch.record, &done.groups);
        self.write(JournalWrite::Update(step, batch.record));

        let (replaced, finished) = self
            .scoring
            .scorer
            .finish_replaced(take(&mut done.replaced));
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
}
