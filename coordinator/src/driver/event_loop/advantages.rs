//! Has the function of `algorithm.advantage_path` compute a batch's advantages, in the background,
//! before the learner gets the batch.

use tina_base::{RoundId, Version};
use tina_results::Group;
use tina_scheduler::{Event, StreamId};
use tina_scoring::advantage::AdvantageFunction;

use super::{EventLoop, TaskResult, reload::AdvantageInput};

impl EventLoop {
    /// Returns the user's function if it applies to `step`. SFT has no advantages.
    pub(super) fn advantage_function_of(&self, step: u64) -> Option<AdvantageFunction> {
        if self.config.stage(step).is_supervised() {
            return None;
        }
        self.scoring.advantage_function.clone()
    }

    /// The result arrives as [`TaskResult::Advantages`].
    pub(super) fn start_advantages(
        &mut self,
        function: AdvantageFunction,
        stream: StreamId,
        version: Version,
        groups: Vec<Group>,
    ) {
        // As during a ranking, the time counts as scoring, and the learner isn't taken to be stuck.
        self.pending.push_back(Event::RankingStarted);
        let prompts = self.prompts.for_groups(&groups);
        let step = version.step + 1;
        self.reloader.advantage_input = Some(AdvantageInput {
            step,
            groups: groups.clone(),
            prompts: prompts.clone(),
        });

        self.spawn_task(RoundId::train(step), async move {
            let applied = function.apply(step, groups, prompts).await;
            applied.map(|groups| TaskResult::Advantages(stream, version, groups))
        });
    }

    pub(super) fn finish_advantages(
        &mut self,
        stream: StreamId,
        version: Version,
        groups: Vec<Group>,
    ) {
        self.pending.push_back(Event::RankingEnded);
        // The successor of a lost learner gets a call of its own, whose result is the one to record.
        if self.roles.learners.contains_key(&stream) {
            self.send_batch(stream, version, groups);
        }
    }

    /// Whether the next step's advantages are unknown, so that its result couldn't be recorded.
    pub(super) fn lacks_next_advantages(&self) -> bool {
        let next = self.scheduler.steps_done() + 1;
        let is_sent = (self.in_training.as_ref()).is_some_and(|batch| batch.step == next);
        self.advantage_function_of(next).is_some() && !is_sent
    }
}
