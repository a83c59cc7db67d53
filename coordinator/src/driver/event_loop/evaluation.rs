//! Records an evaluation. Its bootstraps and task metrics can take seconds, so another thread computes
//! them, while the scheduler waits and counts that time as evaluation.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use tina_base::threads;
use tina_config::RunConfig;
use tina_data::{Prompt, suites::LoadedSuite};
use tina_model::Tokenizer;
use tina_proto::v1;
use tina_run::adapters::AdapterChange;
use tina_scheduler::{Command, EvalDone, Event, StopPolicy};

use super::{EventLoop, TaskResult};
use tina_records::suites::eval_record_with_suites;

/// An evaluation whose completions are all scored and journaled.
pub(super) struct PendingEvaluation {
    done: EvalDone,
    prompts: Vec<Arc<Prompt>>,
    suites: Vec<LoadedSuite>,
    config: Arc<RunConfig>,
    tokenizer: Arc<Tokenizer>,
    since: Duration,
    record: OnceLock<v1::EvalRecord>,
}

impl PendingEvaluation {
    /// Computes the record, or blocks until another thread has.
    fn record(&self) -> &v1::EvalRecord {
        self.record.get_or_init(|| {
            let format = self.tokenizer.reply_format();
            eval_record_with_suites(
                &self.done,
                &self.prompts,
                &self.suites,
                &self.config,
                format,
            )
        })
    }
}

/// Whether a pending evaluation has to be recorded before this command. The scheduler issues such a command
/// early only if the run ends, or if a learner reconnects at another step.
pub(super) fn must_follow_evaluation(command: &Command) -> bool {
    matches!(
        command,
        Command::RecordStep(_) | Command::RecordEval(_) | Command::Rollback(_) | Command::End
    )
}

impl EventLoop {
    pub(super) fn start_statistics(&mut self, mut done: EvalDone) {
        // The evaluated adapter may become the best one.
        self.policies.write_now(done.version.step);
        self.reporter.add_sampled_tokens(done.tokens);
        done.groups = self.apply_group_rewards(done.groups);

        let pending = Arc::new(PendingEvaluation {
            prompts: self.prompts.for_groups(&done.groups),
            suites: self.prompts.dataset().suites().to_vec(),
            config: self.config.clone(),
            tokenizer: self.scoring.tokenizer.clone(),
            since: self.reporter.now(),
            record: OnceLock::new(),
            done,
        });
        self.evaluation = Some(pending.clone());

        let results = self.results.clone();
        threads::spawn(async move {
            let computing = threads::run_blocking(move || {
                pending.record();
            });
            let _ = results.send(match computing.await {
                Ok(()) => TaskResult::StatisticsComputed,
                Err(error) => TaskResult::Failed(error.into()),
            });
        });
    }

    /// Records the pending evaluation, if there is one, and lets the scheduler continue.
    pub(super) fn record_evaluation(&mut self) {
        let Some(pending) = self.evaluation.take() else {
            return;
        };
        let mut record = pending.record().clone();
        record.seconds += (self.reporter.now() - pending.since).as_secs_f64();
        self.reporter.record_eval(record, &self.scheduler);
        self.tell_caller(self.evaluation_event(&pending.done, &pending.prompts));

        if let Some(step) = self.reporter.best_step() {
            self.policies.change(AdapterChange::SetBest(step));
        }
        self.save_run();
        self.consult_stop_policy(StopPolicy::after_evaluation);
        self.pending.push_back(Event::Evaluated);
    }
}
