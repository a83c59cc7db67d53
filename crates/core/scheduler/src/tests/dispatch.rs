//! Tests dispatch by speed, duplicates, and the timeline in individual scenarios.

use tina_metrics::Metric;
use tina_proto::v1::{self, SpanKind};

use crate::{tests::*, *};

const PROBE: [f32; 2] = [-1.0, -2.0];

fn reports_speed(fixture: &mut SchedulerFixture, stream: StreamId, row_seconds: f64) {
    let heartbeat = v1::WorkerHeartbeat {
        pass_cost: Some(v1::PassCost {
            fixed_seconds: 0.0,
            row_seconds,
        }),
        ..Default::default()
    };
    fixture.send(Event::WorkerHeartbeat(stream, heartbeat));
}

/// Connects workers with these times per row and a learner. No worker has loaded the adapter yet.
fn connected(row_seconds: &[f64]) -> SchedulerFixture {
    let mut fixture = SchedulerFixture::new(SchedulerPlan {
        silence_timeout: Duration::from_secs(2),
        ..plan()
    });
    for (stream, &seconds) in (0..).zip(row_seconds) {
        fixture.worker_joins(stream, 8, "cpu-x");
        reports_speed(&mut fixture, stream, seconds);
    }
    fixture.learner_joins();
    fixture
}

/// Lets a worker load the first adapter, and returns how many samples it gets.
fn loads(fixture: &mut SchedulerFixture, stream: StreamId) -> usize {
    samples_for(fixture.loads(stream, version(0), &PROBE), stream)
}

/// Lets a worker load the first adapter, and returns how many samples it gets that aren't duplicates.
fn own_samples(fixture: &mut SchedulerFixture, stream: StreamId) -> usize {
    loads(fixture, stream);
    fixture.scheduler.workers.open[&stream].own_samples()
}

/// Lets a worker finish all samples of a group of step 1, and returns the resulting commands.
fn finishes(fixture: &mut SchedulerFixture, stream: StreamId, group: u32) -> Vec<Command> {
    let mut commands = Vec::new();
    for index in 0..4 {
        let completion = completion(group, index, version(0));
        commands.extend_from_slice(fixture.send(completion_event(stream, completion.clone())));
        let scored = scored(completion);
        fixture.send(Event::Scored(scored.clone()));
        commands.extend_from_slice(fixture.send(Event::Recorded(vec![scored])));
    }
    commands
}

fn cancelled(commands: &[Command], who: StreamId) -> usize {
    let count = |command: &Command| match command {
        Command::Cancel(stream, _, indices) if *stream == who => indices.len(),
        _ => 0,
    };
    commands.iter().map(count).sum()
}

#[test]
fn shares_follow_the_speeds_whichever_worker_is_first() {
    let mut fixture = connected(&[0.03, 0.01]);
    assert_eq!([loads(&mut fixture, 0), loads(&mut fixture, 1)], [2, 6]);
    let mut fixture = connected(&[0.03, 0.01]);
    assert_eq!([loads(&mut fixture, 1), loads(&mut fixture, 0)], [6, 2]);
}

#[test]
fn a_much_slower_worker_gets_no_sample_that_it_would_finish_only_just_in_time() {
    // The fast worker alone needs 8 units of time for the step. One sample takes the other 7 or 6.
    let mut fixture = connected(&[0.01, 0.07]);
    assert_eq!(
        [loads(&mut fixture, 0), own_samples(&mut fixture, 1)],
        [8, 0]
    );
    let mut fixture = connected(&[0.01, 0.06]);
    assert_eq!(
        [loads(&mut fixture, 0), own_samples(&mut fixture, 1)],
        [7, 1]
    );
}

#[test]
fn a_share_is_kept_only_briefly_for_a_worker_that_is_loading() {
    let mut fixture = connected(&[0.01, 0.01]);
    assert_eq!(loads(&mut fixture, 0), 4);
    fixture.now += Duration::from_millis(300);
    assert_eq!(samples_for(fixture.send(Event::Tick), 0), 4);
}

#[test]
fn the_shorter_a_step_is_the_sooner_a_kept_share_is_given_up() {
    for (row_seconds, released) in [(0.01, 0), (0.000_1, 4)] {
        let mut fixture = connected(&[row_seconds; 2]);
        assert_eq!(loads(&mut fixture, 0), 4);
        fixture.now += Duration::from_millis(50);
        assert_eq!(samples_for(fixture.send(Event::Tick), 0), released);
    }
}

#[test]
fn a_slow_probe_overrules_a_speed_that_was_measured_on_few_passes() {
    for (passes_total, expected) in [(2, 0), (1000, 4)] {
        let mut fixture = connected(&[0.01, 0.01]);
        let slow = fixture.scheduler.workers.open.get_mut(&1).unwrap();
        slow.heartbeat.passes_total = passes_total;
        for (stream, seconds) in [(0, 0.02), (1, 0.2)] {
            let loaded = v1::AdapterLoaded {
                version: Some(version(0).into()),
                probe_logprobs: PROBE.to_vec(),
                seconds,
                ..Default::default()
            };
            fixture.send(Event::AdapterLoaded(stream, loaded));
        }
        assert_eq!(fixture.scheduler.workers.open[&1].own_samples(), expected);
    }
}

#[test]
fn no_share_is_kept_for_a_worker_that_still_loads_an_earlier_adapter() {
    let mut fixture = connected(&[0.01, 0.01]);
    loads(&mut fixture, 0);
    fixture.wait(1);
    fixture.samples_are_done();
    fixture.step_is_learned(1);
    assert_eq!(samples_for(fixture.loads(0, version(1), &PROBE), 0), 8);
}

#[test]
fn an_idle_worker_duplicates_outstanding_samples_and_the_first_result_wins() {
    let mut fixture = connected(&[0.01, 0.01]);
    assert_eq!([loads(&mut fixture, 0), loads(&mut fixture, 1)], [4, 4]);
    assert_eq!(samples_for(&finishes(&mut fixture, 0, 0), 0), 4);
    let commands = finishes(&mut fixture, 0, 1);
    assert_eq!(cancelled(&commands, 1), 4);
    let is_batch = |command: &Command| matches!(command, Command::SendBatch(..));
    assert!(commands.iter().any(is_batch), "{commands:?}");
}

#[test]
fn a_slow_workers_duplicate_doesnt_keep_a_fast_worker_from_helping() {
    let mut fixture = connected(&[0.01, 0.01, 1.0, 1.0]);
    assert_eq!([loads(&mut fixture, 0), loads(&mut fixture, 1)], [4, 4]);
    assert_eq!([loads(&mut fixture, 2), loads(&mut fixture, 3)], [4, 4]);
    assert_eq!(samples_for(&finishes(&mut fixture, 0, 0), 0), 4);
}

#[test]
fn a_slow_worker_gets_help_with_duplicates_whose_original_is_lost() {
    let mut fixture = connected(&[0.01, 0.01, 1.0]);
    assert_eq!([loads(&mut fixture, 0), loads(&mut fixture, 1)], [4, 4]);
    assert_eq!(loads(&mut fixture, 2), 4);
    // Worker 2 has duplicated the samples of worker 0, so they don't become pending again.
    let commands = fixture.send(Event::Lost(0, "gone".into()));
    assert_eq!(samples_for(commands, 1), 0);
    assert_eq!(samples_for(&finishes(&mut fixture, 1, 1), 1), 4);
}

#[test]
fn duplicates_give_way_to_a_workers_own_samples() {
    let mut fixture = SchedulerFixture::new(SchedulerPlan {
        max_resamples: 1,
        ..plan()
    });
    fixture.worker_joins(0, 4, "cpu-x");
    fixture.worker_joins(1, 4, "cpu-x");
    fixture.learner_joins();
    assert_eq!([loads(&mut fixture, 0), loads(&mut fixture, 1)], [4, 4]);
    // All rewards of group 0 are equal, so a new group replaces it once they are in the journal.
    let commands = finishes(&mut fixture, 0, 0);
    assert_eq!(cancelled(&commands, 0), 4);
    assert_eq!(fixture.handed(), [(0, 2, 4)]);
}

#[test]
fn the_samples_of_a_silent_worker_are_duplicated_on_a_busy_one() {
    let mut fixture = connected(&[0.01, 0.01]);
    assert_eq!([loads(&mut fixture, 0), loads(&mut fixture, 1)], [4, 4]);
    assert_eq!(samples_for(&fixture.beats(2, &[0], |second| second), 0), 0);
    assert_eq!(samples_for(fixture.wait(1), 0), 4);
    assert_eq!(fixture.status("w1").state_code().name(), "unresponsive");
    reports_speed(&mut fixture, 1, 0.01);
    assert_eq!(fixture.status("w1").state, "ready");
}

#[test]
fn a_step_records_its_phases_and_each_workers_time() {
    let mut fixture = connected(&[0.01, 0.01]);
    fixture.now += Duration::from_secs(1);
    loads(&mut fixture, 0);
    loads(&mut fixture, 1);
    fixture.beats(1, &[0, 1], |_| 40);
    finishes(&mut fixture, 0, 0);
    fixture.beats(2, &[0, 1], |_| 90);
    finishes(&mut fixture, 1, 1);
    fixture.beats(4, &[0, 1], |_| 90);
    fixture.step_is_learned(1);
    let record = fixture.commands.iter().find_map(|command| match command {
        Command::RecordStep(done) => Some(done.record.clone()),
        _ => None,
    });
    let record = record.unwrap();
    let expected = v1::PhaseTimes {
        sync: 1.0,
        sample: 3.0,
        train: 4.0,
        ..Default::default()
    };
    assert_eq!(record.phases, Some(expected));
    let own = &record.activity[0];
    assert_eq!((own.busy_seconds, own.idle_seconds), (3.0, 5.0));
    assert_eq!(fixture.status("w0").tokens_per_busy_second, 30.0);
    let timeline = record.timeline.unwrap();
    let spans = |worker: &str| -> Vec<(SpanKind, f64, f64)> {
        let own = timeline.spans.iter().filter(|one| one.worker_id == worker);
        own.map(|one| (one.kind(), one.start, one.end)).collect()
    };
    let of_worker = [
        (SpanKind::Sample, 1.0, 2.0),
        (SpanKind::Duplicate, 2.0, 4.0),
        (SpanKind::Load, 0.0, 1.0),
    ];
    assert_eq!(spans("w0"), of_worker);
    assert!(spans("").contains(&(SpanKind::Train, 4.0, 8.0)));
    assert!(spans("").contains(&(SpanKind::Sync, 0.0, 1.0)));
}

#[test]
fn waiting_for_the_first_worker_is_not_part_of_the_first_step() {
    let mut fixture = connected(&[]);
    fixture.beats(40, &[], |_| 0);
    fixture.worker_joins(0, 8, "cpu-x");
    fixture.now += Duration::from_secs(1);
    loads(&mut fixture, 0);
    fixture.samples_are_done();
    fixture.step_is_learned(1);
    let Command::RecordStep(done) = &fixture.commands[0] else {
        panic!("{:?}", fixture.commands)
    };
    assert_eq!(done.record.get(Metric::SecondsTotal), Some(1.0));
    assert_eq!(fixture.scheduler.phase_times().wait, 40.0);
}

#[test]
fn the_learner_waits_until_a_worker_on_its_gpu_has_dropped_cancelled_samples() {
    let mut fixture = connected(&[0.01, 0.01]);
    fixture.scheduler.plan.learner_gpus = vec![tina_base::device::DeviceName::Cuda(0)];
    let on_gpu = fixture.scheduler.workers.open.get_mut(&1).unwrap();
    on_gpu.device.as_mut().unwrap().device = "cuda:0".to_owned();
    assert_eq!([loads(&mut fixture, 0), loads(&mut fixture, 1)], [4, 4]);
    finishes(&mut fixture, 0, 0);
    let is_batch = |command: &Command| matches!(command, Command::SendBatch(..));
    assert!(!finishes(&mut fixture, 0, 1).iter().any(is_batch));
    reports_speed(&mut fixture, 1, 0.01);
    assert!(
        fixture.commands.iter().any(is_batch),
        "{:?}",
        fixture.commands
    );
}

#[test]
fn an_adapter_that_arrives_late_is_used_if_the_staleness_allows_it() {
    for max_staleness in [0, 1] {
        let mut fixture = SchedulerFixture::new(SchedulerPlan {
            max_staleness,
            drain: false,
            ..plan()
        });
        fixture.worker_joins(0, 4, "cpu-x");
        fixture.worker_joins(1, 8, "cpu-x");
        fixture.learner_joins();
        loads(&mut fixture, 0);
        fixture.samples_are_done();
        fixture.step_is_learned(1);
        fixture.now += Duration::from_secs(2);
        let samples = loads(&mut fixture, 1);
        let state = fixture.status("w1").state;
        if max_staleness == 0 {
            assert_eq!(samples, 0);
            assert!(
                state.contains("takes it 2.0 s, longer than a step"),
                "{state}"
            );
        } else {
            assert!(samples > 0);
            assert_eq!(state, "syncing");
        }
    }
}
