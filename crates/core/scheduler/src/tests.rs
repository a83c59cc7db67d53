//! Tests the scheduler in individual scenarios. `simulation` combines them at random.

mod ahead;
mod changes;
mod dispatch;
mod early_result;
mod ending;
mod learner;
mod pacing;
mod progress;
mod scaling;

use std::{assert_matches, sync::Arc};

use tina_base::RoundId;
use tina_config::{SftTargets, StageSchedule};
use tina_proto::v1;
use tina_results::{Comparison, Completion, end::StopCause};

use super::{types::*, *};

pub(super) const MODEL: &str = "m";
pub(super) const STOP: Event = Event::Stop(StopCause::Sigint);
pub(super) const STOPPED: EndReason = EndReason::Stopped(StopCause::Sigint);

pub(super) fn version(step: u64) -> Version {
    Version {
        step,
        digest: [step as u8 + 1; 32],
    }
}

pub(super) fn plan() -> SchedulerPlan {
    SchedulerPlan {
        stages: StageSchedule::default(),
        steps: 2,
        last_step_reason: EndReason::Finished,
        groups_per_step: 2,
        samples_per_group: 4,
        prompt_tokens: 0.0,
        eval_examples: 0,
        max_tokens: 1000,
        eval_max_tokens: 2000,
        eval_samples: 1,
        eval_before: false,
        eval_after: false,
        eval_after_sft: None,
        eval_on_resume: false,
        eval_every: 0,
        waits_for_eval_results: false,
        is_paced: false,
        scores_whole_rounds: false,
        max_staleness: 0,
        drain: true,
        max_resamples: 0,
        comparison: Comparison::Sum,
        worker_timeout: Duration::from_secs(5),
        learner_timeout: Duration::from_secs(5),
        silence_timeout: Duration::from_secs(15),
        sync_deadline: Duration::from_secs(3),
        start_timeout: Duration::from_secs(60),
        stall_timeout: Duration::from_secs(20),
        progress_timeout: Duration::from_secs(30),
        learner_gpus: Vec::new(),
        launched_workers: 0,
        fixed_policies: Vec::new(),
        saved_adapter: None,
        intact_adapter: None,
        keep_every: 0,
        ends_after_rebuild: None,
        settings_since: None,
        episodes: false,
        probe_tolerance: 0.1,
    }
}

/// A test fixture that holds a scheduler and the commands that it issued most recently.
pub(super) struct SchedulerFixture {
    pub(super) scheduler: Scheduler,
    pub(super) now: Duration,
    pub(super) commands: Vec<Command>,
}

pub(super) const LEARNER: StreamId = 1000;

impl SchedulerFixture {
    pub(super) fn new(plan: SchedulerPlan) -> Self {
        let scheduler = Scheduler::new(plan, RestoredState::default());
        Self {
            scheduler,
            now: Duration::ZERO,
            commands: Vec::new(),
        }
    }

    pub(super) fn send(&mut self, event: Event) -> &[Command] {
        self.commands.clear();
        self.scheduler.handle(self.now, event, &mut self.commands);
        &self.commands
    }

    pub(super) fn wait(&mut self, seconds: u64) -> &[Command] {
        self.now += Duration::from_secs(seconds);
        self.send(Event::Tick)
    }

    pub(super) fn device(numerics: &str) -> Option<v1::DeviceInfo> {
        Some(v1::DeviceInfo {
            numerics: numerics.into(),
            ..Default::default()
        })
    }

    pub(super) fn worker_joins(&mut self, stream: StreamId, slots: u32, numerics: &str) {
        self.worker_joins_as(&format!("w{stream}"), stream, slots, numerics);
    }

    pub(super) fn worker_joins_as(
        &mut self,
        id: &str,
        stream: StreamId,
        slots: u32,
        numerics: &str,
    ) {
        let worker_id = id.to_owned();
        let hello = v1::WorkerHello {
            worker_id,
            ..Default::default()
        };
        self.send(Event::WorkerHello {
            stream,
            address: Address::default(),
            hello,
            max_slots: u32::MAX,
        });
        let device = Self::device(numerics);
        let ready = v1::WorkerReady {
            model_digest: MODEL.into(),
            slots,
            device,
            ..Default::default()
        };
        self.send(Event::WorkerReady(stream, ready));
    }

    pub(super) fn learner_joins(&mut self) {
        self.learner_joins_with(v1::LearnerReady {
            version: Some(version(0).into()),
            probe_logprobs: vec![-1.0, -2.0],
            ..Default::default()
        });
    }

    pub(super) fn learner_joins_with(&mut self, ready: v1::LearnerReady) {
        let hello = v1::LearnerHello {
            learner_id: "l".into(),
            ..Default::default()
        };
        self.send(Event::LearnerHello(LEARNER, Address::default(), hello));
        let ready = Box::new(v1::LearnerReady {
            model_digest: MODEL.into(),
            device: Self::device("cpu-x"),
            ..ready
        });
        let version = ready.version.as_ref().and_then(v1::PolicyVersion::id);
        self.send(Event::LearnerReady(LEARNER, version.unwrap(), ready));
    }

    pub(super) fn step_is_learned(&mut self, step: u64) {
        let result = Box::new(v1::StepResult {
            version: Some(version(step).into()),
            probe_logprobs: vec![-1.0, -2.0],
            ..Default::default()
        });
        self.send(Event::StepResult(LEARNER, version(step), result));
    }

    pub(super) fn loads(&mut self, stream: StreamId, of: Version, probe: &[f32]) -> &[Command] {
        let (version, probe_logprobs) = (Some(of.into()), probe.to_vec());
        let loaded = v1::AdapterLoaded {
            version,
            probe_logprobs,
            ..Default::default()
        };
        self.send(Event::AdapterLoaded(stream, loaded))
    }

    /// Advances the clock by some seconds, during which the given workers and the learner send
    /// heartbeats. Each worker reports the given token count, and the learner reports that it has
    /// trained on one completion. Returns the resulting commands.
    pub(super) fn beats(
        &mut self,
        seconds: u64,
        workers: &[StreamId],
        tokens: impl Fn(u64) -> u64,
    ) -> Vec<Command> {
        let mut all = Vec::new();
        for second in 1..=seconds {
            all.extend(self.wait(1).iter().cloned());
            for &stream in workers {
                let heartbeat = v1::WorkerHeartbeat {
                    tokens_total: tokens(second),
                    ..Default::default()
                };
                all.extend(
                    self.send(Event::WorkerHeartbeat(stream, heartbeat))
                        .iter()
                        .cloned(),
                );
            }
            let heartbeat = v1::LearnerHeartbeat {
                phase: "learning".into(),
                done: tokens(second) as u32,
                ..Default::default()
            };
            let stream = LEARNER;
            all.extend(
                self.send(Event::LearnerHeartbeat(stream, heartbeat))
                    .iter()
                    .cloned(),
            );
        }
        all
    }

    /// Returns why the last commands end the run, or `None` if they don't.
    pub(super) fn ending(&self) -> Option<EndReason> {
        let mut commands = self.commands.iter();
        if !commands.any(|command| matches!(command, Command::End)) {
            return None;
        }
        self.scheduler.end_reason().cloned()
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.scheduler.end_reason()?.error()
    }

    /// Worker 0 sends the completions of all samples of step 1, and these are scored and recorded.
    pub(super) fn samples_are_done(&mut self) {
        for group in 0..2 {
            for index in 0..4 {
                let completion = completion(group, index, version(0));
                self.send(completion_event(0, completion.clone()));
                let scored = scored(completion);
                self.send(Event::Scored(scored.clone()));
                self.send(Event::Recorded(vec![scored]));
            }
        }
    }

    /// Connects the workers in order, and then the learner. All of them report the same numerics
    /// and have loaded the model.
    pub(super) fn with_workers(slots: &[u32]) -> Self {
        let mut fixture = Self::new(plan());
        for (stream, &slots) in slots.iter().enumerate() {
            fixture.worker_joins(stream as StreamId, slots, "cpu-x");
        }
        fixture.learner_joins();
        let mut commands = Vec::new();
        for stream in 0..slots.len() {
            commands.extend_from_slice(fixture.loads(
                stream as StreamId,
                version(0),
                &[-1.0, -2.0],
            ));
        }
        fixture.commands = commands;
        fixture
    }

    /// Lists the latest assignments, each as the worker's stream, the group number and the number
    /// of samples.
    pub(super) fn handed(&self) -> Vec<(StreamId, u32, usize)> {
        self.commands
            .iter()
            .filter_map(|command| match command {
                Command::Sample(stream, Assignment { group, indices, .. }) => {
                    Some((*stream, group.number(), indices.len()))
                }
                _ => None,
            })
            .collect()
    }

    pub(super) fn status(&self, worker: &str) -> v1::WorkerStatus {
        let workers = self.scheduler.snapshot().workers;
        workers
            .into_iter()
            .find(|status| status.worker_id == worker)
            .unwrap()
    }
}

pub(super) fn completion(group: u32, index: u32, of: Version) -> v1::Completion {
    v1::Completion {
        group_id: RoundId::train(1).group(group).to_wire(),
        sample_index: index,
        tokens: vec![1],
        logprobs: vec![0.0],
        versions: vec![v1::VersionSpan {
            start: 0,
            version: Some(of.into()),
        }],
        finish_reason: v1::FinishReason::Stop.into(),
        ..Default::default()
    }
}

pub(super) fn completion_event(stream: StreamId, completion: v1::Completion) -> Event {
    Event::Completion(stream, Completion::new(completion).unwrap())
}

/// The address of the process `HOST:PID`, which connects from `peer`.
pub(super) fn address(process: &str, peer: &str) -> Address {
    Address {
        process: process.to_owned(),
        peer: Some(peer.parse().unwrap()),
    }
}

/// How many samples these commands assign to a worker.
pub(super) fn samples_for(commands: &[Command], who: StreamId) -> usize {
    let of = |command: &Command| match command {
        Command::Sample(stream, Assignment { indices, .. }) if *stream == who => indices.len(),
        _ => 0,
    };
    commands.iter().map(of).sum()
}

pub(super) fn scored(completion: v1::Completion) -> Arc<Completion> {
    let mut completion = Completion::new(completion).unwrap();
    completion.is_scored = true;
    Arc::new(completion)
}

#[test]
fn groups_stay_whole_where_they_fit_and_spread_over_workers() {
    assert_eq!(
        SchedulerFixture::with_workers(&[4, 4]).handed(),
        [(0, 0, 4), (1, 1, 4)]
    );
}

#[test]
fn a_group_is_split_rather_than_leaving_slots_free() {
    assert_eq!(
        SchedulerFixture::with_workers(&[3, 2]).handed(),
        [(0, 0, 3), (1, 0, 1), (1, 1, 1)]
    );
}

#[test]
fn assignments_follow_the_slot_count_in_heartbeats() {
    let mut fixture = SchedulerFixture::with_workers(&[3]);
    assert_eq!(fixture.handed(), [(0, 0, 3)]);
    let beat = |slots| {
        Event::WorkerHeartbeat(
            0,
            v1::WorkerHeartbeat {
                slots,
                ..Default::default()
            },
        )
    };
    fixture.send(beat(5));
    assert_eq!(fixture.handed(), [(0, 0, 1), (0, 1, 1)]);
    assert_eq!(fixture.status("w0").slots, 5);
    // Five samples are in flight. After one ends, the other four still exceed the worker's new
    // capacity of two.
    fixture.send(beat(2));
    assert_eq!(fixture.handed(), []);
    let completion = completion(0, 0, version(0));
    fixture.send(completion_event(0, completion));
    assert_eq!(fixture.handed(), []);
    // A heartbeat that reports 0 slots leaves the worker's capacity unchanged.
    fixture.send(beat(0));
    assert_eq!(fixture.status("w0").slots, 2);
}

#[test]
fn what_was_in_flight_at_a_silent_worker_goes_to_another() {
    let mut fixture = SchedulerFixture::with_workers(&[4, 8]);
    fixture.now += Duration::from_secs(4);
    let heartbeat = v1::WorkerHeartbeat::default();
    fixture.send(Event::WorkerHeartbeat(1, heartbeat));
    fixture.send(Event::LearnerHeartbeat(LEARNER, Default::default()));
    fixture.wait(2);
    let closed = |command: &Command| matches!(command, Command::Close(0, ..));
    assert!(
        fixture.commands.iter().any(closed),
        "{:?}",
        fixture.commands
    );
    let again: usize = fixture
        .handed()
        .iter()
        .map(|(stream, _, count)| *stream as usize * count)
        .sum();
    assert_eq!(again, 4, "{:?}", fixture.handed());
    assert!(fixture.status("w0").state.starts_with("lost"));
}

#[test]
fn a_completion_of_another_version_is_refused_and_sampled_again() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    let completion = completion(0, 0, version(7));
    fixture.send(completion_event(0, completion));
    assert!(
        fixture
            .commands
            .iter()
            .any(|c| matches!(c, Command::Cancel(..)))
    );
    assert!(
        !fixture
            .commands
            .iter()
            .any(|c| matches!(c, Command::Score(..) | Command::Ack(..)))
    );
    assert_eq!(fixture.handed(), [(0, 0, 1)]);
}

#[test]
fn a_failed_sample_is_tried_elsewhere_and_when_all_failed_twice_the_run_ends() {
    let mut fixture = SchedulerFixture::with_workers(&[8, 8]);
    fixture.now += 2 * plan().worker_timeout;
    let failed = v1::SampleFailed {
        group_id: RoundId::train(1).group(0).to_wire(),
        sample_indices: vec![2],
        error: "out of memory".into(),
    };
    fixture.send(Event::SampleFailed(0, failed.clone()));
    assert_eq!(fixture.handed(), [(1, 0, 1)]);
    fixture.send(Event::SampleFailed(1, failed.clone()));
    let [(stream, 0, 1)] = fixture.handed()[..] else {
        panic!("{:?}", fixture.commands)
    };
    fixture.send(Event::SampleFailed(stream, failed.clone()));
    let stream = 1 - stream;
    assert_eq!(fixture.handed(), [(stream, 0, 1)]);
    fixture.send(Event::SampleFailed(stream, failed));
    let Some(EndReason::Failed(reason)) = fixture.ending() else {
        panic!("{:?}", fixture.commands)
    };
    assert!(
        reason.contains("sample 2 of group 0") && reason.contains("out of memory"),
        "{reason}"
    );
}

#[test]
fn one_differing_bit_of_a_probe_refuses_a_worker_of_the_same_arithmetic() {
    let mut fixture = SchedulerFixture::new(plan());
    fixture.worker_joins(0, 4, "cpu-x");
    fixture.worker_joins(1, 4, "cuda-bf16");
    fixture.worker_joins(2, 4, "cuda-bf16");
    fixture.learner_joins();
    fixture.loads(0, version(0), &[-1.0, (-2.0f32).next_up()]);
    assert!(
        fixture.status("w0").state.starts_with("refused"),
        "{:?}",
        fixture.status("w0")
    );
    fixture.loads(1, version(0), &[-1.0, -2.05]);
    assert_eq!(fixture.status("w1").state, "ready");
    assert!((fixture.status("w1").probe_diff_max - 0.05).abs() < 1e-6);
    fixture.loads(2, version(0), &[-1.0, -2.5]);
    assert!(fixture.status("w2").state.starts_with("refused"));
}

#[test]
fn fixed_policies_are_evaluated_in_turn_by_workers_that_agree() {
    let mut fixture = SchedulerFixture::new(SchedulerPlan {
        steps: 1,
        eval_examples: 2,
        eval_samples: 3,
        eval_before: true,
        eval_after: true,
        eval_every: 1,
        fixed_policies: vec![version(0), version(1)],
        ..plan()
    });
    fixture.worker_joins(0, 8, "cpu-x");
    let asked = |c: &Command| matches!(c, Command::LoadAdapter { stream: 0, version: v, .. } if *v == version(0));
    assert!(fixture.commands.iter().any(asked), "needs no learner");
    fixture.worker_joins(1, 8, "cpu-x");
    fixture.worker_joins(2, 8, "cpu-x");
    fixture.loads(0, version(0), &[f32::NAN, -2.0]);
    assert!(fixture.status("w0").state.contains("not finite"));
    fixture.loads(1, version(0), &[-1.0, -2.0]);
    assert_eq!(fixture.handed(), [(1, 0, 3)]);
    fixture.loads(2, version(0), &[-1.0, (-2.0f32).next_up()]);
    assert!(
        fixture.status("w2").state.contains("worker w1"),
        "{:?}",
        fixture.status("w2")
    );
    assert_eq!(fixture.handed(), [(1, 1, 3)]);

    let hello = v1::LearnerHello::default();
    let commands = fixture.send(Event::LearnerHello(LEARNER, Address::default(), hello));
    assert_matches!(commands, [Command::Stop(LEARNER, ..)]);

    for (place, of) in [version(0), version(1)].into_iter().enumerate() {
        if place == 1 {
            fixture.loads(1, of, &[-3.0]);
        }
        let mut commands = Vec::new();
        for (group, index) in (0..6).map(|n| (n / 3, n % 3)) {
            let mut completion = completion(group, index, of);
            completion.group_id = RoundId::eval(place as u64).group(group).to_wire();
            fixture.send(completion_event(1, completion.clone()));
            let scored = scored(completion);
            fixture.send(Event::Scored(scored.clone()));
            commands = fixture.send(Event::Recorded(vec![scored])).to_vec();
        }
        let done = commands.iter().find_map(|command| match command {
            Command::RecordEval(done) => Some(done),
            _ => None,
        });
        let done = done.expect("the round is done");
        assert_eq!(done.version, of);
        assert!(done.groups.iter().map(Vec::len).eq([3, 3]));
        assert_eq!(
            fixture.ending(),
            (place == 1).then_some(EndReason::Finished)
        );
    }
}

#[test]
fn nothing_begins_after_an_evaluation_that_may_be_the_last() {
    for is_last in [false, true] {
        let mut fixture = SchedulerFixture::new(SchedulerPlan {
            eval_examples: 1,
            eval_before: true,
            eval_after: true,
            waits_for_eval_results: true,
            ..plan()
        });
        fixture.worker_joins(0, 8, "cpu-x");
        fixture.learner_joins();
        fixture.loads(0, version(0), &[-1.0, -2.0]);
        let mut answer = completion(0, 0, version(0));
        answer.group_id = RoundId::eval(0).group(0).to_wire();
        fixture.send(completion_event(0, answer.clone()));
        let scored = scored(answer);
        fixture.send(Event::Scored(scored.clone()));
        let commands = fixture.send(Event::Recorded(vec![scored]));
        let is_recorded = |c: &Command| matches!(c, Command::RecordEval(_));
        assert!(commands.iter().any(is_recorded), "{commands:?}");
        let begins = |c: &Command| matches!(c, Command::Sample(..));
        assert!(!commands.iter().any(begins), "{commands:?}");
        assert!(!fixture.wait(1).iter().any(begins));
        assert_eq!(fixture.scheduler.phase(), v1::Phase::Evaluating);
        if is_last {
            fixture
                .scheduler
                .apply_stop(StopTime::AfterStep(0), EndReason::Patience);
        }
        let commands = fixture.send(Event::Evaluated).to_vec();
        // The time of the statistics belongs to the evaluation, and not to the next step.
        assert_eq!(fixture.scheduler.phase_times().evaluate, 1.0);
        assert_eq!(fixture.scheduler.step_since, fixture.now);
        assert_eq!(commands.iter().any(begins), !is_last, "{commands:?}");
        assert_eq!(fixture.ending(), is_last.then_some(EndReason::Patience));
    }
}

#[test]
fn a_worker_that_does_not_acknowledge_in_time_is_left_out_until_it_does() {
    let mut fixture = SchedulerFixture::new(plan());
    fixture.worker_joins(0, 4, "cpu-x");
    fixture.worker_joins(1, 4, "cpu-x");
    fixture.learner_joins();
    fixture.loads(0, version(0), &[-1.0, -2.0]);
    assert_eq!(fixture.handed(), [(0, 0, 4)]);
    fixture.wait(3);
    let asked = |c: &Command| matches!(c, Command::LoadAdapter { stream: 1, .. });
    assert!(fixture.commands.iter().any(asked), "not asked again");
    fixture.loads(1, version(0), &[-1.0, -2.0]);
    assert_eq!(fixture.handed(), [(1, 1, 4)]);
}

#[test]
fn a_pause_holds_the_next_step_and_not_this_one() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.send(Event::Pause);
    fixture.samples_are_done();
    assert!(
        fixture
            .commands
            .iter()
            .any(|c| matches!(c, Command::SendBatch(..)))
    );
    fixture.step_is_learned(1);
    fixture.loads(0, version(1), &[-1.0, -2.0]);
    assert!(fixture.handed().is_empty());
    assert_eq!(fixture.scheduler.phase(), v1::Phase::Paused);
    fixture.send(Event::Resume);
    assert_eq!(fixture.handed().len(), 2);
}

#[test]
fn a_pause_is_not_counted_as_waiting_and_is_named_once() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.send(Event::Pause);
    fixture.samples_are_done();
    fixture.step_is_learned(1);
    fixture.loads(0, version(1), &[-1.0, -2.0]);
    let before = fixture.scheduler.waits();
    fixture.beats(5, &[0], |_| 0);
    assert_eq!(fixture.scheduler.phase(), v1::Phase::Paused);
    assert_eq!(fixture.scheduler.waits(), before);
    assert_eq!(
        fixture.scheduler.message(),
        "`tina control resume` continues the run"
    );

    fixture.send(Event::Resume);
    fixture.beats(5, &[0], |second| second);
    assert!(fixture.scheduler.waits().0 > before.0);
}

#[test]
fn a_run_without_workers_in_mid_step_ends_after_the_start_timeout_and_not_before() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    let lost = |stream| Event::Lost(stream, "gone".into());
    fixture.send(lost(0));
    fixture.beats(55, &[], |_| 0);
    assert_eq!(fixture.failure(), None);
    fixture.worker_joins(1, 8, "cpu-x");
    fixture.loads(1, version(0), &[-1.0, -2.0]);
    fixture.beats(10, &[1], |second| second);
    assert_eq!(fixture.failure(), None);
    fixture.send(lost(1));
    fixture.beats(55, &[], |_| 0);
    assert_eq!(fixture.failure(), None, "waits anew");
    fixture.beats(10, &[], |_| 0);
    let reason = fixture.failure().unwrap();
    assert!(
        reason.contains("start_timeout_s") && reason.contains("waiting for a rollout worker"),
        "{reason}"
    );
}

#[test]
fn a_stall_of_the_coordinator_is_nobody_else_s_time_or_silence() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    let before = fixture.scheduler.phase_times();
    fixture.now += Duration::from_secs(43);
    fixture.scheduler.skip_stall(fixture.now);

    fixture.wait(1);
    assert_eq!(fixture.status("w0").state_code(), v1::WorkerState::Ready);
    let after = fixture.scheduler.phase_times();
    assert!((after.wait - before.wait - 43.0).abs() < 0.01, "{after:?}");
    assert!(after.sample - before.sample < 1.01, "{after:?}");

    fixture.wait(43);
    assert_eq!(fixture.status("w0").state_code(), v1::WorkerState::Lost);
}

#[test]
fn a_pause_lets_a_run_wait_for_its_workers() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.send(Event::Pause);
    fixture.beats(100, &[], |_| 0);
    assert_eq!(fixture.failure(), None);
    fixture.send(Event::Resume);
    fixture.beats(55, &[], |_| 0);
    assert_eq!(fixture.failure(), None);
    fixture.beats(10, &[], |_| 0);
    assert!(fixture.failure().is_some());
}

#[test]
fn when_all_launched_workers_are_refused_the_run_ends_at_once_with_the_reasons() {
    for (launched, ends) in [(0, false), (1, true), (2, false)] {
        let mut fixture = SchedulerFixture::new(SchedulerPlan {
            launched_workers: launched,
            ..plan()
        });
        fixture.worker_joins(0, 4, "cpu-x");
        fixture.learner_joins();
        fixture.loads(0, version(0), &[-1.0]);
        let commands = fixture.beats(1, &[0], |_| 0);
        assert_eq!(
            fixture.failure().is_some(),
            ends,
            "{launched}: {commands:?}"
        );
        if let Some(reason) = fixture.failure() {
            assert!(reason.contains("w0: weight sync check failed"), "{reason}");
        }
    }
}

#[test]
fn a_worker_that_lives_and_makes_no_tokens_is_told_to_end_and_others_get_its_samples() {
    let mut fixture = SchedulerFixture::with_workers(&[4, 4]);
    let told = |commands: &[Command], who: StreamId| {
        let stop = |c: &Command| matches!(c, Command::Stop(stream, ..) if *stream == who);
        commands.iter().any(stop)
    };
    let commands = fixture.beats(100, &[0, 1], |second| second);
    assert!(
        !told(&commands, 0) && !told(&commands, 1),
        "slow is not stuck"
    );
    let mut fixture = SchedulerFixture::with_workers(&[4, 4]);
    assert!(!told(&fixture.beats(29, &[0, 1], |_| 0), 0));
    let mut again = 0;
    for index in 0..4 {
        let completion = completion(1, index, version(0));
        let commands = fixture.send(completion_event(1, completion));
        again += samples_for(commands, 1);
    }
    let commands = fixture.beats(3, &[0, 1], |_| 0);
    assert!(told(&commands, 0) && !told(&commands, 1), "{commands:?}");
    assert_eq!(again + samples_for(&commands, 1), 4);
    assert!(fixture.status("w0").state.contains("progress_timeout_s"));
}

#[test]
fn a_worker_that_never_answers_to_an_adapter_is_told_to_end() {
    let mut fixture = SchedulerFixture::new(plan());
    fixture.worker_joins(0, 4, "cpu-x");
    fixture.learner_joins();
    let stop = |c: &Command| matches!(c, Command::Stop(0, ..));
    assert!(!fixture.beats(29, &[0], |_| 0).iter().any(stop));
    assert!(fixture.beats(3, &[0], |_| 0).iter().any(stop));
}

#[test]
fn a_second_worker_of_the_same_id_is_turned_away_and_the_first_may_dial_in_anew() {
    let mut fixture = SchedulerFixture::new(plan());
    let mut closed = |stream: StreamId, process: &str, peer: &str| {
        let hello = v1::WorkerHello {
            worker_id: "w".into(),
            ..Default::default()
        };
        let commands = fixture.send(Event::WorkerHello {
            stream,
            address: address(process, peer),
            hello,
            max_slots: u32::MAX,
        });
        let closed = commands.iter().find_map(|command| match command {
            Command::Close(stream, ..) => Some(*stream),
            _ => None,
        });
        fixture.wait(4);
        closed
    };
    assert_eq!(closed(0, "here:1", "10.0.0.1:5000"), None);
    assert_eq!(closed(1, "here:2", "10.0.0.1:5001"), Some(1));
    // By now the first worker has exceeded its heartbeat timeout.
    assert_eq!(closed(2, "here:2", "10.0.0.1:5002"), None);
    assert_eq!(closed(3, "here:2", "10.0.0.1:5003"), Some(2));
}

#[test]
fn a_worker_and_the_learner_compute_in_turns() {
    let computing = |fixture: &SchedulerFixture| {
        let scheduler = &fixture.scheduler;
        [
            scheduler.is_worker_computing("w"),
            scheduler.is_learner_computing(),
        ]
    };
    let mut fixture = SchedulerFixture::new(plan());
    assert_eq!(computing(&fixture), [false, false]);
    fixture.worker_joins_as("w", 0, 64, "cpu-x");
    assert_eq!(computing(&fixture), [false, false]);

    fixture.learner_joins();
    assert_eq!(computing(&fixture), [true, false], "it loads the adapter");
    fixture.loads(0, version(0), &[-1.0, -2.0]);
    assert_eq!(computing(&fixture), [true, false], "it samples");
    fixture.samples_are_done();
    assert_eq!(computing(&fixture), [false, true]);
    fixture.step_is_learned(1);
    assert_eq!(computing(&fixture), [true, false]);
}

#[test]
fn workers_wait_only_while_the_learner_computes() {
    let mut fixture = SchedulerFixture::new(plan());
    fixture.worker_joins(0, 64, "cpu-x");
    fixture.learner_joins();
    fixture.loads(0, version(0), &[-1.0, -2.0]);
    // A worker that is generating eight samples has plenty of spare capacity, but doesn't count as
    // idle.
    fixture.wait(2);
    fixture.samples_are_done();
    fixture.wait(3);
    assert_eq!(
        fixture.scheduler.waits(),
        (Duration::from_secs(2), Duration::from_secs(3))
    );
}
