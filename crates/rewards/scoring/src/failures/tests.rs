//! Runs the tracker against simulated rewards, in virtual time.

use tina_proto::v1;
use tina_results::RewardValue;

use super::*;

const MAX_OUTAGE: Duration = Duration::from_secs(300);
const SAMPLES: u32 = 16;
/// The sample index that stands for the control.
const CONTROL: u32 = u32::MAX;

#[derive(Clone, Copy, PartialEq)]
enum Reply {
    Score,
    Null,
    Error,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    /// The round has finished, and these samples are unscored.
    Finished(Vec<u32>),
    GaveUp(Cause),
}

/// One round, whose reward answers one call after the other.
struct Simulation<F> {
    tracker: FailureTracker,
    round: RoundId,
    groups: u32,
    /// This maps the second of the call and the sample's index to the reward's reply.
    reward: F,
    seconds_per_call: u64,
    now: Duration,
    calls: u32,
    released: Vec<Arc<Completion>>,
    reports: Vec<&'static str>,
}

impl<F: FnMut(u64, u32) -> Reply> Simulation<F> {
    fn new(policy: RetryPolicy, reward: F) -> Self {
        let mut tracker = FailureTracker::new(vec![policy], MAX_OUTAGE);
        tracker.mark_working(0);
        Self {
            tracker,
            round: RoundId::train(1),
            groups: 2,
            reward,
            seconds_per_call: 1,
            now: Duration::ZERO,
            calls: 0,
            released: Vec::new(),
            reports: Vec::new(),
        }
    }

    fn call(&mut self, index: u32) -> Arc<Completion> {
        let reply = (self.reward)(self.now.as_secs(), index);
        self.now += Duration::from_secs(self.seconds_per_call);
        self.calls += 1;
        let wire = v1::Completion {
            group_id: self.round.group(index % self.groups).to_wire(),
            sample_index: index,
            finish_reason: v1::FinishReason::Stop.into(),
            episode: Some(v1::Episode::default()),
            ..Default::default()
        };
        let mut completion = Completion::new(wire).unwrap();
        completion.rewards = vec![RewardValue {
            value: (reply == Reply::Score).then_some(1.0),
            is_error: reply == Reply::Error,
            ..RewardValue::default()
        }];
        Arc::new(completion)
    }

    fn progress(&self) -> RoundProgress {
        RoundProgress {
            total: SAMPLES as usize,
            done: self.released.len(),
            is_sampled: true,
        }
    }

    fn score(&mut self, indices: Vec<u32>) {
        let is_per_step = self.tracker.policies == [RetryPolicy::PerStep];
        for batch in indices.chunks(if is_per_step { indices.len() } else { 1 }) {
            let scored: Vec<_> = batch.iter().map(|&index| self.call(index)).collect();
            self.tracker.scored(self.now, &scored, self.progress());
            let gives_up = |action: &Action| matches!(action, Action::GiveUp(..));
            if self.tracker.actions.iter().any(gives_up) {
                return;
            }
        }
    }

    fn check_health(&mut self) {
        let mut result = Ok(());
        if !self.tracker.has_episodes() && self.tracker.is_working(0) {
            let control = self.call(CONTROL);
            if control.rewards[0].value.is_none() {
                result = Err(Failure::new(&control, 0));
            }
        }
        self.tracker
            .health_checked(self.now, self.round, SAMPLES as usize, result);
    }

    fn run(&mut self) -> Outcome {
        self.score((0..SAMPLES).collect());
        loop {
            let is_open = self.released.len() < SAMPLES as usize;
            let progress = is_open.then_some(self.progress());
            self.tracker.advance(self.now, |_| progress);
            for action in self.tracker.take_actions() {
                match action {
                    Action::Release(completion) => self.released.push(completion),
                    Action::Retry(held, _) => {
                        self.score(held.iter().map(|one| one.id().index).collect());
                    }
                    Action::CheckHealth(..) => self.check_health(),
                    Action::ReportFirstError(_) => self.reports.push("error"),
                    Action::ReportOutage(_) => self.reports.push("outage"),
                    Action::ReportRecovery => self.reports.push("recovery"),
                    Action::ReportUnreliableControl(_) => self.reports.push("unreliable"),
                    Action::GiveUp(.., cause) => return Outcome::GaveUp(cause),
                }
            }
            if !is_open {
                return Outcome::Finished(self.unscored());
            }
            self.now += Duration::from_millis(100);
            assert!(self.now < 100 * MAX_OUTAGE, "the round never ends");
        }
    }

    fn unscored(&self) -> Vec<u32> {
        let released = self.released.iter();
        let unscored = released.filter(|one| one.rewards[0].value.is_none());
        let mut indices: Vec<u32> = unscored.map(|one| one.id().index).collect();
        indices.sort_unstable();
        indices
    }
}

/// This reward can't score samples 0, 1, 2 and 9.
fn fragile(index: u32, failure: Reply) -> Reply {
    if [0, 1, 2, 9].contains(&index) {
        failure
    } else {
        Reply::Score
    }
}

#[test]
fn a_reward_that_works_is_called_once_per_completion() {
    let mut simulation = Simulation::new(RetryPolicy::PerCompletion, |_, _| Reply::Score);
    assert_eq!(simulation.run(), Outcome::Finished(vec![]));
    assert_eq!(simulation.calls, SAMPLES);
}

#[test]
fn single_failures_are_unscored_after_one_retry_even_if_they_come_first() {
    let mut simulation = Simulation::new(RetryPolicy::PerCompletion, |_, index| {
        fragile(index, Reply::Error)
    });
    simulation.tracker.working.clear();
    assert_eq!(simulation.run(), Outcome::Finished(vec![0, 1, 2, 9]));
    assert_eq!(simulation.calls, SAMPLES + 4 + 2);
    assert_eq!(simulation.reports, ["error"]);
}

#[test]
fn an_outage_changes_no_score_whenever_it_starts_and_however_long_it_lasts() {
    for failure in [Reply::Error, Reply::Null] {
        for start in 0..30 {
            for length in [1, 2, 3, 7, 60, 250] {
                let reward = |second, index| {
                    if (start..start + length).contains(&second) {
                        failure
                    } else {
                        fragile(index, failure)
                    }
                };
                let outcome = Simulation::new(RetryPolicy::PerCompletion, reward).run();
                let expected = Outcome::Finished(vec![0, 1, 2, 9]);
                assert_eq!(outcome, expected, "{start} + {length}");
            }
        }
    }
}

#[test]
fn an_outage_is_reported_once_and_a_long_one_releases_nothing_unscored() {
    let down_until = |end| {
        move |second, _| {
            if (5..end).contains(&second) {
                Reply::Error
            } else {
                Reply::Score
            }
        }
    };
    let mut short = Simulation::new(RetryPolicy::PerCompletion, down_until(65));
    assert_eq!(short.run(), Outcome::Finished(vec![]));
    assert_eq!(short.reports, ["error", "outage", "recovery"]);

    let mut long = Simulation::new(RetryPolicy::PerCompletion, down_until(u64::MAX));
    assert_eq!(long.run(), Outcome::GaveUp(Cause::Down));
    assert_eq!((long.released.len(), long.unscored()), (5, vec![]));
    assert!(long.now > MAX_OUTAGE && long.now < MAX_OUTAGE + 3 * MAX_PAUSE);
}

#[test]
fn a_cached_control_doesnt_hide_a_step_without_scores() {
    let cached_control_until = |end| {
        move |second, index| {
            if index == CONTROL || second >= end {
                Reply::Score
            } else {
                Reply::Error
            }
        }
    };
    for policy in [RetryPolicy::PerCompletion, RetryPolicy::Episodes] {
        for end in 16..80 {
            let outcome = Simulation::new(policy, cached_control_until(end)).run();
            assert_eq!(outcome, Outcome::Finished(vec![]), "{policy:?} {end}");
        }
        let mut endless = Simulation::new(policy, cached_control_until(u64::MAX));
        assert_eq!(endless.run(), Outcome::GaveUp(Cause::WholeStep));
        assert!(endless.released.is_empty());
    }
}

#[test]
fn nulls_evaluations_and_single_prompts_dont_end_a_run_whose_control_passes() {
    let all: Vec<u32> = (0..SAMPLES).collect();
    for (round, groups, failure) in [
        (RoundId::train(1), 2, Reply::Null),
        (RoundId::eval(1), 2, Reply::Error),
        (RoundId::train(1), 1, Reply::Error),
    ] {
        let reward = |_, index| {
            if index == CONTROL {
                Reply::Score
            } else {
                failure
            }
        };
        let mut simulation = Simulation::new(RetryPolicy::PerCompletion, reward);
        simulation.round = round;
        simulation.groups = groups;
        assert_eq!(simulation.run(), Outcome::Finished(all.clone()));
    }
}

#[test]
fn a_reward_that_has_never_worked_gets_only_a_few_seconds() {
    let mut simulation = Simulation::new(RetryPolicy::PerCompletion, |_, _| Reply::Error);
    simulation.tracker.working.clear();
    simulation.seconds_per_call = 0;
    assert_eq!(simulation.run(), Outcome::GaveUp(Cause::NeverScored));
    assert!(simulation.now < 2 * WAIT_FOR_BROKEN_REWARD);

    let starting = |second, _| {
        if second < 2 {
            Reply::Error
        } else {
            Reply::Score
        }
    };
    let mut simulation = Simulation::new(RetryPolicy::PerCompletion, starting);
    simulation.tracker.working.clear();
    simulation.seconds_per_call = 0;
    assert_eq!(simulation.run(), Outcome::Finished(vec![]));
}

#[test]
fn a_few_errors_before_the_first_score_dont_end_a_run() {
    let reward = |_, index| {
        if index == 3 {
            Reply::Error
        } else {
            Reply::Null
        }
    };
    let mut simulation = Simulation::new(RetryPolicy::PerCompletion, reward);
    simulation.tracker.working.clear();
    assert_eq!(simulation.run(), Outcome::Finished((0..SAMPLES).collect()));
}

#[test]
fn a_reward_that_rejects_its_control_as_a_repetition_is_waited_for_only_once() {
    let reward = |_, index| match index {
        CONTROL => Reply::Null,
        _ => fragile(index, Reply::Null),
    };
    let mut simulation = Simulation::new(RetryPolicy::PerCompletion, reward);
    assert_eq!(simulation.run(), Outcome::Finished(vec![0, 1, 2, 9]));
    assert_eq!(simulation.reports, ["outage", "unreliable"]);

    let start = simulation.now;
    simulation.released.clear();
    simulation.round = RoundId::train(2);
    assert_eq!(simulation.run(), Outcome::Finished(vec![0, 1, 2, 9]));
    assert!(simulation.now - start < Duration::from_secs(30));

    let mut silent = Simulation::new(RetryPolicy::PerCompletion, |_, _| Reply::Null);
    assert_eq!(silent.run(), Outcome::GaveUp(Cause::Down));
}

#[test]
fn many_completions_that_time_out_again_after_a_good_health_check_are_no_outage() {
    let reward = |_, index| {
        if index == CONTROL || index % 4 == 0 {
            Reply::Score
        } else {
            Reply::Error
        }
    };
    let mut simulation = Simulation::new(RetryPolicy::PerCompletion, reward);
    simulation.seconds_per_call = 60;
    let unscored = (0..SAMPLES).filter(|index| index % 4 != 0);
    assert_eq!(simulation.run(), Outcome::Finished(unscored.collect()));
}

#[test]
fn calls_that_hang_end_the_run_before_each_has_timed_out() {
    let mut simulation = Simulation::new(RetryPolicy::PerCompletion, |_, _| Reply::Error);
    simulation.seconds_per_call = 30;
    assert_eq!(simulation.run(), Outcome::GaveUp(Cause::Down));
    assert_eq!(simulation.calls, 12);
}

#[test]
fn a_completion_that_crashes_the_service_is_released() {
    let mut up_at = 0;
    let reward = |second, index| {
        if index == SAMPLES - 1 {
            up_at = second + 10;
        }
        if second < up_at {
            Reply::Error
        } else {
            Reply::Score
        }
    };
    let outcome = Simulation::new(RetryPolicy::PerCompletion, reward).run();
    assert_eq!(outcome, Outcome::Finished(vec![SAMPLES - 1]));
}

#[test]
fn parts_of_a_batch_and_single_episodes_are_not_repeated() {
    for (policy, failure) in [
        (RetryPolicy::PerStep, Reply::Null),
        (RetryPolicy::Episodes, Reply::Error),
        (RetryPolicy::Never, Reply::Error),
    ] {
        let mut simulation = Simulation::new(policy, |_, index| fragile(index, failure));
        assert_eq!(simulation.run(), Outcome::Finished(vec![0, 1, 2, 9]));
        assert_eq!(simulation.calls, SAMPLES, "{policy:?}");
    }
}
