//! Handles failing workers with exponential backoff. A worker that keeps failing gets no samples
//! for a while, and then one at a time until it completes one.

use std::time::Duration;

use tina_base::{GroupId, SampleId};
use tina_proto::v1;

use crate::{
    Command, Scheduler, StreamId,
    rounds::sample::{SampleRecord, SampleState},
    workers::{condition::WorkerCondition, duty::Duty},
};

/// The number of different workers that must fail on the same sample for the run to fail. In a
/// cluster with fewer workers, repeated failures count too, but each worker must have failed more
/// than once.
const MAX_SAMPLE_FAILURES: usize = 3;
/// The number of consecutive failures after which a worker temporarily gets no samples.
const FAILURES: u32 = 8;
/// The initial time for which a failing worker gets no samples. The time doubles with each further
/// failure, until the worker sends a completion.
const BACKOFF: Duration = Duration::from_secs(2);
const LONGEST_BACKOFF: Duration = Duration::from_secs(300);
/// The number of failures on one sample after which a worker isn't expected to succeed on that
/// sample. The limit only matters in clusters with fewer than [`MAX_SAMPLE_FAILURES`] workers.
const TRIES: u32 = 2;

/// A worker's failure history, which survives reconnects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// The number of failed samples since the worker's last completion.
    in_a_row: u32,
    last_error: String,
    backoffs: u32,
    backoff_until: Duration,
    /// The total number of failed samples.
    pub(crate) failures: u32,
}

impl Health {
    fn record_failure(&mut self, error: &str, now: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.in_a_row = self.in_a_row.saturating_add(1);
        error.clone_into(&mut self.last_error);
        // Failures during a backoff don't extend it, because their samples were assigned before it
        // began.
        if self.on_probation() && !self.in_backoff(now) {
            let doubled = BACKOFF.saturating_mul(1 << self.backoffs.min(16));
            self.backoff_until = now + doubled.min(LONGEST_BACKOFF);
            self.backoffs += 1;
        }
    }

    pub(crate) fn record_success(&mut self) {
        (self.in_a_row, self.backoffs, self.backoff_until) = (0, 0, Duration::ZERO);
    }

    pub(crate) fn in_backoff(&self, now: Duration) -> bool {
        now < self.backoff_until
    }

    /// Whether the worker has failed so often in a row that it gets only one sample at a time.
    pub(crate) fn on_probation(&self) -> bool {
        self.in_a_row >= FAILURES
    }

    /// The worker's state for status reports, if it keeps failing.
    pub(crate) fn failure_status(&self) -> Option<WorkerCondition<'_>> {
        self.on_probation().then_some(WorkerCondition::Failing {
            in_a_row: self.in_a_row,
            last_error: &self.last_error,
        })
    }
}

impl Scheduler {
    /// Handles samples that a worker failed to generate, or whose completions were invalid.
    pub(crate) fn samples_failed(&mut self, stream: StreamId, failed: &v1::SampleFailed) {
        let group = GroupId::from_wire(failed.group_id);
        let indices = &failed.sample_indices;
        if !indices.is_empty() {
            // A worker keeps a completion that the coordinator rejected until the sample is
            // cancelled.
            self.out
                .push(Command::Cancel(stream, group, indices.clone()));
        }
        for &index in indices {
            let id = SampleId { group, index };
            if let Some(worker) = self.workers.alive(stream, self.now)
                && worker.in_flight.contains(&id)
            {
                worker.progress = self.now;
                self.workers.end_sample(stream, id, self.now);
                self.note_failure(stream, id, &failed.error);
            }
        }
    }

    /// Records a worker's failure on a sample, and makes the sample available to other workers. The
    /// run fails if no worker is left to try the sample.
    pub(crate) fn note_failure(&mut self, stream: StreamId, id: SampleId, error: &str) {
        let (worker, round) = (
            self.workers.open.get_mut(&stream),
            self.rounds.for_group(id.group),
        );
        let Some(worker) = worker else { return };
        worker.health.record_failure(error, self.now);
        let Some(round) = round else { return };
        let worker = worker.id.clone();
        round.fail(id, &worker, error);
        round.take_from(id, stream);
        if let Some(reasons) = self.fatal_failures(id) {
            return self.fail(format!("{id:?} failed {reasons}"));
        }
        self.out.push(Command::Warn(format!(
            "{id:?} failed at worker {worker}: {error}"
        )));
    }

    /// Describes a sample's failures if no worker is left to try it: several workers have failed on
    /// it, or every worker that is connected or may soon reconnect has failed repeatedly.
    fn fatal_failures(&self, id: SampleId) -> Option<String> {
        let round = self.rounds.open.get(&id.group.round())?;
        let sample = round.sample(id)?;
        if !matches!(sample.state, SampleState::Pending) {
            return None; // Another worker is still sampling it.
        }
        let failures = &sample.failures;
        let times: u32 = failures.values().map(|failure| failure.times).sum();
        let several = failures.len() >= MAX_SAMPLE_FAILURES;
        if !several && (times < MAX_SAMPLE_FAILURES as u32 || self.retry_may_succeed(sample)) {
            return None;
        }
        let reasons: Vec<String> = failures
            .iter()
            .map(|(worker, failure)| format!("worker {worker}: {}", failure.error))
            .collect();
        Some(format!("{times} times: {}", reasons.join("; ")))
    }

    /// Whether retrying a failed sample is worthwhile, because some worker that is connected or may
    /// soon connect hasn't failed on it repeatedly.
    fn retry_may_succeed(&self, sample: &SampleRecord) -> bool {
        // Just after the start more workers may still connect, so don't give up yet.
        if self.now < self.plan.worker_timeout {
            return true;
        }
        let connected = self
            .workers
            .open
            .values()
            .filter(|worker| worker.refused.is_none());
        let may_reconnect = self
            .workers
            .departed
            .values()
            .map(|(worker, _)| worker)
            .filter(|worker| self.now < worker.last_seen + self.plan.start_timeout);
        let candidates = connected.chain(may_reconnect);
        candidates
            .filter(|worker| worker.duty == Duty::Active)
            .any(|worker| {
                let failure = sample.failures.get(&worker.id);
                failure.is_none_or(|failure| failure.times < TRIES)
            })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tina_base::RoundId;

    use super::*;
    use crate::{
        tests::{SchedulerFixture, completion, completion_event, plan, samples_for, version},
        types::Event,
    };

    fn fail(fixture: &mut SchedulerFixture, stream: StreamId, index: u32) -> Vec<Command> {
        let failed = v1::SampleFailed {
            group_id: RoundId::train(1).group(0).to_wire(),
            sample_indices: vec![index],
            error: "no".into(),
        };
        fixture.send(Event::SampleFailed(stream, failed)).to_vec()
    }

    fn bring(
        fixture: &mut SchedulerFixture,
        stream: StreamId,
        group: u32,
        index: u32,
    ) -> Vec<Command> {
        let completion = completion(group, index, version(0));
        fixture.send(completion_event(stream, completion)).to_vec()
    }

    fn is_taken(commands: &[Command]) -> bool {
        commands.iter().any(|c| matches!(c, Command::Score(..)))
    }

    #[test]
    fn a_completion_requested_before_a_reconnect_is_accepted() {
        let mut fixture = SchedulerFixture::with_workers(&[4, 8]);
        let reason = "broken".to_owned();
        fixture.send(Event::Lost(0, reason));
        assert_eq!(samples_for(&fixture.commands, 1), 4, "others get them");
        fixture.worker_joins_as("w0", 7, 4, "cpu-x");
        let commands = bring(&mut fixture, 7, 1, 3);
        assert!(is_taken(&commands), "{commands:?}");
        let other = |c: &Command| matches!(c, Command::Cancel(1, ..));
        assert!(commands.iter().any(other), "{commands:?}");
    }

    #[test]
    fn one_worker_alone_does_not_end_the_run_while_another_may_come_back() {
        let mut fixture = SchedulerFixture::with_workers(&[1, 8]);
        fixture.scheduler.plan.start_timeout = Duration::from_secs(600);
        fixture.send(Event::Lost(1, "cut off".into()));
        for _ in 0..40 {
            fail(&mut fixture, 0, 0);
            fixture.beats(3, &[0], |second| second);
        }
        assert_eq!(fixture.failure(), None);
        let status = fixture.status("w0");
        assert!(status.state.starts_with("failing"), "{status:?}");
        // Each backoff is longer than the previous one.
        assert!((9..20).contains(&status.failures), "{status:?}");
        fixture.worker_joins_as("w1", 2, 8, "cpu-x");
        let commands = fixture.loads(2, version(0), &[-1.0, -2.0]).to_vec();
        assert!(samples_for(&commands, 2) > 0, "{commands:?}");
    }

    #[test]
    fn a_worker_that_is_alone_ends_the_run_when_it_fails_at_a_sample_three_times() {
        let mut fixture = SchedulerFixture::with_workers(&[8]);
        fixture.now += 2 * plan().worker_timeout;
        for _ in 0..2 {
            let commands = fail(&mut fixture, 0, 0);
            assert_eq!(fixture.failure(), None);
            assert_eq!(samples_for(&commands, 0), 1);
            // The worker's completions may have been invalid, so it must drop them before it
            // retries.
            assert_matches!(commands[0], Command::Cancel(0, ..));
        }
        fail(&mut fixture, 0, 0);
        let reason = fixture.failure().unwrap();
        assert!(reason.contains("sample 0 of group 0") && reason.contains("worker w0: no"));
    }

    #[test]
    fn three_workers_that_fail_at_one_sample_end_the_run() {
        let mut fixture = SchedulerFixture::with_workers(&[8, 8, 8, 8]);
        for _ in 0..3 {
            assert_eq!(fixture.failure(), None);
            let mut asked = fixture.scheduler.workers.open.values();
            let id = SampleId {
                group: RoundId::train(1).group(0),
                index: 0,
            };
            let stream = asked.find(|w| w.in_flight.contains(&id));
            let stream = stream.unwrap().stream;
            fail(&mut fixture, stream, 0);
        }
        assert!(fixture.failure().unwrap().contains("failed 3 times"));
    }

    #[test]
    fn samples_of_a_worker_that_reports_progress_without_results_are_duplicated() {
        let mut fixture = SchedulerFixture::with_workers(&[4, 8]);
        fixture.beats(1, &[0, 1], |second| second);
        let mut duplicated = 0;
        for index in 0..4 {
            let commands = bring(&mut fixture, 1, 1, index);
            assert!(is_taken(&commands));
            duplicated += samples_for(&commands, 1);
        }
        assert_eq!(duplicated, 4);
    }

    #[test]
    fn a_worker_that_keeps_failing_is_backed_off_from_until_it_brings_a_completion() {
        let mut health = Health::default();
        let mut now = Duration::from_secs(100);
        (1..FAILURES).for_each(|_| health.record_failure("no", now));
        assert!(!health.in_backoff(now) && !health.on_probation());
        // All of the worker's samples fail at once, which causes only one backoff.
        (0..50).for_each(|_| health.record_failure("out of memory", now));
        assert!(health.in_backoff(now) && health.in_backoff(now + BACKOFF / 2));
        assert!(
            health
                .failure_status()
                .unwrap()
                .to_string()
                .contains("out of memory")
        );
        now += BACKOFF;
        assert!(!health.in_backoff(now) && health.on_probation());
        health.record_failure("no", now);
        assert!(health.in_backoff(now + BACKOFF) && !health.in_backoff(now + 2 * BACKOFF));
        for _ in 0..40 {
            now = health.backoff_until;
            health.record_failure("no", now);
        }
        assert_eq!(health.backoff_until, now + LONGEST_BACKOFF);
        health.record_success();
        assert!(!health.in_backoff(now) && !health.on_probation());
        assert_eq!(health.failure_status(), None);
    }
}
