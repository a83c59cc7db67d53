//! Tests what the scheduler makes of progress within a pass and within a completion.

use tina_base::RoundId;
use tina_proto::v1;

use crate::{
    Address, Command, Event, StreamId,
    tests::{LEARNER, SchedulerFixture, completion, completion_event, version},
};

#[derive(Clone, Copy)]
enum Computation {
    Slow,
    Hung,
}

/// Lets worker 0 and the learner send heartbeats for 100 s, without finishing a token or a
/// micro-batch. Returns the first reason for which a process or the run was ended.
fn compute(fixture: &mut SchedulerFixture, computation: Computation) -> Option<String> {
    for second in 1..=100 {
        let operations_total = match computation {
            Computation::Slow => second,
            Computation::Hung => 100,
        };
        let worker = v1::WorkerHeartbeat {
            operations_total,
            ..Default::default()
        };
        let learner = v1::LearnerHeartbeat {
            operations_total,
            ..Default::default()
        };
        fixture.send(Event::WorkerHeartbeat(0, worker));
        fixture.send(Event::LearnerHeartbeat(LEARNER, learner));

        for command in fixture.wait(1) {
            if let Command::Stop(_, reason) = command {
                return Some(reason.clone());
            }
        }
        if let Some(reason) = fixture.failure() {
            return Some(reason.to_owned());
        }
    }
    None
}

#[test]
fn a_worker_in_a_long_prefill_is_ended_only_if_it_hangs() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    assert_eq!(compute(&mut fixture, Computation::Slow), None);
    assert_eq!(fixture.status("w0").state, "ready");
    let reason = compute(&mut fixture, Computation::Hung).unwrap();
    assert!(reason.contains("8 samples in flight"), "{reason}");
}

#[test]
fn a_learner_in_a_long_pass_is_ended_only_if_it_hangs() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.samples_are_done();
    assert_eq!(compute(&mut fixture, Computation::Slow), None);
    let reason = compute(&mut fixture, Computation::Hung).unwrap();
    assert!(reason.contains("no progress with its batch"), "{reason}");
}

#[test]
fn a_learner_that_reconnects_during_a_long_step_may_finish_it() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.samples_are_done();
    fixture.send(Event::Lost(LEARNER, "the connection broke".into()));
    fixture.send(Event::LearnerHello(
        LEARNER,
        Address::default(),
        v1::LearnerHello::default(),
    ));

    assert_eq!(compute(&mut fixture, Computation::Slow), None);
    let reason = compute(&mut fixture, Computation::Hung).unwrap();
    assert!(reason.contains("start_timeout_s"), "{reason}");
}

/// Reports that all eight samples of step 1 have `tokens` tokens.
fn report(fixture: &mut SchedulerFixture, worker: StreamId, tokens: u32) -> v1::RunStatus {
    let running = (0..8).map(|number| v1::RunningSample {
        group_id: RoundId::train(1).group(number / 4).to_wire(),
        sample_index: number % 4,
        tokens,
    });
    let heartbeat = v1::WorkerHeartbeat {
        running: running.collect(),
        pass_cost: Some(v1::PassCost {
            fixed_seconds: 1.0,
            row_seconds: 0.25,
        }),
        ..Default::default()
    };
    fixture.send(Event::WorkerHeartbeat(worker, heartbeat));
    fixture.scheduler.snapshot()
}

#[test]
fn the_status_has_the_tokens_and_the_time_left_before_any_completion_ends() {
    let mut fixture = SchedulerFixture::with_workers(&[4]);
    assert_eq!(fixture.scheduler.snapshot().phase_remaining_seconds, 0.0);

    let status = report(&mut fixture, 0, 100);
    assert_eq!(status.phase_done, 0);
    assert_eq!(status.phase_tokens, 400);
    assert_eq!(status.tokens_in_flight, 400);
    // A pass takes 2 s. The running samples need 900 more passes, and the waiting ones 1,000.
    assert_eq!(status.phase_remaining_seconds, 3800.0);

    fixture.send(Event::Lost(0, "killed".into()));
    assert_eq!(fixture.scheduler.snapshot().phase_tokens, 0);
}

#[test]
fn duplicated_and_finished_samples_count_once() {
    let mut fixture = SchedulerFixture::with_workers(&[4, 8]);
    fixture.beats(1, &[0, 1], |second| second);
    let mut finished = 0;
    for index in 0..4 {
        let completion = completion(1, index, version(0));
        finished += completion.tokens.len() as u64;
        fixture.send(completion_event(1, completion));
    }

    report(&mut fixture, 0, 100);
    assert_eq!(report(&mut fixture, 1, 30).phase_tokens, finished + 400);
    assert_eq!(report(&mut fixture, 1, 200).phase_tokens, finished + 800);
}

#[test]
fn the_warnings_of_a_heartbeat_reach_the_user() {
    let mut fixture = SchedulerFixture::with_workers(&[4]);
    let warnings = vec!["the model overflows".to_owned()];
    let worker = v1::WorkerHeartbeat {
        warnings: warnings.clone(),
        ..Default::default()
    };
    let learner = v1::LearnerHeartbeat {
        warnings,
        ..Default::default()
    };

    for (role, event) in [
        ("worker", Event::WorkerHeartbeat(0, worker)),
        ("learner", Event::LearnerHeartbeat(LEARNER, learner)),
    ] {
        let [Command::Warn(text), ..] = fixture.send(event) else {
            panic!("the {role}'s warning is lost");
        };
        assert!(text.starts_with(role) && text.ends_with(": the model overflows"));
    }
}
