//! Executes the commands of the program that drives the run, and reports the results to it. The
//! protocol is described in [`crate::caller`].

use std::sync::Arc;

use tina_base::{RoundId, Version, threads};
use tina_data::Prompt;
use tina_metrics::{Metric, wire};
use tina_run::{StopCause, adapters::AdapterChange};
use tina_scheduler::{EvalDone, Event, StepDone};
use tokio::sync::oneshot;

use super::{EventLoop, TaskResult};
use crate::driver::{
    caller::{CallerCommand, CallerEpisodes, CallerEvent, FinishedRollout, ScoredCompletion},
    episodes::Episodes,
};

impl EventLoop {
    /// Forwards the caller's commands to the event loop.
    pub(super) fn listen_to_caller(&self) {
        let Some(caller) = self.caller.clone() else {
            return;
        };
        let results = self.results.clone();
        threads::spawn(async move {
            while let Some(command) = caller.next_command().await {
                let _ = results.send(TaskResult::Command(command));
            }
        });
    }

    /// Lets the caller play the episodes, if it has asked for that.
    pub(super) fn start_caller_episodes(&mut self) {
        let Some(caller) = self.caller.clone() else {
            return;
        };
        if caller.options.episode_tokens.is_none() {
            return;
        }
        let task = CallerEpisodes {
            caller,
            scorer: self.scoring.scorer.clone(),
            tokenizer: self.scoring.tokenizer.clone(),
            max_sequence_tokens: self.shared.spec.max_sequence_tokens,
            results: self.results.clone(),
        };
        self.episodes = Some(Episodes::in_caller(self.config.clone(), task));
    }

    pub(super) fn finish_rollout(&mut self, rollout: FinishedRollout) {
        let Some(episodes) = &mut self.episodes else {
            return;
        };
        if !episodes.is_current(rollout.generation) {
            return;
        }
        self.prompts.replace(rollout.round, rollout.prompts);
        for episode in &rollout.episodes {
            episodes.finish(episode, &self.reporter);
        }
        for episode in rollout.episodes.into_iter().map(Arc::new) {
            self.report_completion(&episode);
            self.pending.push_back(Event::Scored(episode));
        }
    }

    pub(super) fn obey_caller(&mut self, command: CallerCommand) {
        match command {
            CallerCommand::Train { step } => self.handle(Event::TrainUntil(step)),
            CallerCommand::Evaluate => self.handle(Event::Evaluate),
            CallerCommand::SaveAdapter => {
                self.is_save_requested = true;
                self.save_for_caller();
            }
            CallerCommand::Stop => self.handle(Event::Stop(StopCause::Script)),
        }
    }

    /// Writes the newest adapter in the background, if the caller has asked for it and the learner has
    /// delivered it. The caller is told when that has finished.
    pub(super) fn save_for_caller(&mut self) {
        if !self.is_save_requested || self.policies.awaited().is_some() {
            return;
        }
        self.is_save_requested = false;
        let Some(caller) = self.caller.clone() else {
            return;
        };
        self.policies.write_now(self.scheduler.steps_done());
        let (notify, saved) = oneshot::channel();
        self.policies.change(AdapterChange::Flush(notify));
        threads::spawn(async move {
            // If writing fails, the run ends with that error.
            if saved.await.is_ok() {
                caller.send(CallerEvent::Adapter);
            }
        });
    }

    /// Sends an event to the caller. The status is published first, so that a callback that asks
    /// for it sees the same step.
    pub(super) fn tell_caller(&mut self, event: Option<CallerEvent>) {
        if let (Some(caller), Some(event)) = (&self.caller, event) {
            self.reporter.report_now(&self.scheduler);
            caller.send(event);
        }
    }

    pub(super) fn report_ready(&mut self, version: Version) {
        self.tell_caller(Some(CallerEvent::Ready { step: version.step }));
    }

    /// Builds the event for a finished step, or returns `None` if there is no caller.
    pub(super) fn step_event(
        &mut self,
        done: &StepDone,
        prompts: &[Arc<Prompt>],
    ) -> Option<CallerEvent> {
        self.caller.as_ref()?;
        // An SFT step has no completions, so the examples are listed separately.
        let round = RoundId::train(done.record.step);
        let sft_batch = self.sft_schedule.steps.get(round.base_step() as usize);
        let numbers = 0..sft_batch.map_or(0, Vec::len) as u32;
        let examples = numbers.filter_map(|number| self.prompts.get(round.group(number)));
        let examples: Vec<String> = examples.map(|prompt| prompt.id.clone()).collect();

        Some(CallerEvent::Step {
            step: done.record.step,
            seconds: done.record.amount(Metric::SecondsTotal),
            learner: wire::step_result(&done.record.metrics)
                .metrics
                .map(Box::new),
            examples,
            completions: ScoredCompletion::from_groups(&done.groups, prompts),
        })
    }

    /// Builds the event for a finished evaluation, or returns `None` if there is no caller.
    pub(super) fn evaluation_event(
        &self,
        done: &EvalDone,
        prompts: &[Arc<Prompt>],
    ) -> Option<CallerEvent> {
        self.caller.as_ref()?;
        Some(CallerEvent::Evaluation {
            step: done.version.step,
            completions: ScoredCompletion::from_groups(&done.groups, prompts),
        })
    }
}
