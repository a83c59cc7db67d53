//! Tests the requests to scale a run and to drain a worker.

use std::assert_matches;

use tina_base::device::DeviceName::{self, Cpu, Cuda};

use super::*;

const PROBE: [f32; 2] = [-1.0, -2.0];
const REQUEST: RequestId = 7;

impl SchedulerFixture {
    /// Starts a run whose local workers, on the streams 0, 1, ..., have its first step's samples.
    fn with_local_workers(workers: &[(DeviceName, WorkerOrigin)]) -> Self {
        let mut fixture = Self::new(plan());
        let local = workers.iter().enumerate();
        let local =
            local.map(|(index, (device, origin))| LocalWorker::new(index, *device, *origin));
        fixture.scheduler.supervise(local.collect());
        fixture.learner_joins();
        for index in 0..workers.len() {
            fixture.local_worker_joins(index, index as StreamId);
        }
        fixture
    }

    fn local_worker_joins(&mut self, index: usize, stream: StreamId) {
        self.worker_joins_as(&LocalWorker::id_of(index), stream, 8, "cpu-x");
        self.loads(stream, version(0), &PROBE);
    }

    fn scale(&mut self, devices: &[DeviceName]) {
        let devices = DeviceList::new(devices.to_vec()).unwrap();
        self.send(Event::Scaling(ScalingEvent::Scale(REQUEST, devices)));
    }

    fn drain(&mut self, id: &str) {
        self.send(Event::Scaling(ScalingEvent::Drain(REQUEST, id.to_owned())));
    }

    fn process_ends(&mut self, name: &str) {
        let (name, cause) = (name.to_owned(), "exit status: 0".to_owned());
        self.send(Event::Scaling(ScalingEvent::ProcessEnded { name, cause }));
    }

    fn scaling_commands(&self) -> impl Iterator<Item = &ScalingCommand> {
        self.commands.iter().filter_map(|command| match command {
            Command::Scaling(command) => Some(command),
            _ => None,
        })
    }

    fn has(&self, wanted: &ScalingCommand) -> bool {
        self.scaling_commands().any(|command| command == wanted)
    }

    fn started(&self) -> Vec<String> {
        let mut started = Vec::new();
        for command in self.scaling_commands() {
            if let ScalingCommand::StartWorker { id, device, .. } = command {
                started.push(format!("{id} {device}"));
            }
        }
        started
    }

    fn outcome(&self) -> Option<Result<String, ScalingError>> {
        self.scaling_commands().find_map(|command| match command {
            ScalingCommand::Outcome(REQUEST, outcome) => Some(outcome.clone()),
            _ => None,
        })
    }

    fn finishes_its_samples(&mut self, stream: StreamId) {
        for id in self.scheduler.workers.open[&stream].in_flight.clone() {
            assert!(!self.has(&ScalingCommand::Dismiss(stream)));
            let completion = completion(id.group.number(), id.index, version(0));
            self.send(completion_event(stream, completion));
        }
    }
}

#[test]
fn a_drained_worker_finishes_its_samples_and_gets_no_more() {
    let mut fixture = SchedulerFixture::with_workers(&[2, 2]);
    fixture.drain("w0");
    assert_eq!(fixture.outcome(), None);
    assert_eq!(fixture.status("w0").state, "draining");
    assert_eq!(fixture.status("w0").slots_used, 2);

    fixture.finishes_its_samples(0);
    assert!(fixture.has(&ScalingCommand::Dismiss(0)));
    assert!(fixture.outcome().unwrap().is_ok());
    assert_eq!(fixture.status("w0").state, "left");
    // Both completions count, and samples were pending all the time.
    let queues = fixture.scheduler.snapshot().queues.unwrap();
    assert_eq!(queues.samples_in_flight, 2);
    assert!(queues.groups_waiting > 0);
}

#[test]
fn the_last_worker_is_drained_only_in_a_paused_run() {
    let mut fixture = SchedulerFixture::with_workers(&[8, 8]);
    fixture.drain("nobody");
    let outcome = fixture.outcome();
    assert_matches!(outcome, Some(Err(ScalingError::UnknownWorker { .. })));

    fixture.drain("w1");
    fixture.send(Event::Pause);
    fixture.drain("w0");
    let outcome = fixture.outcome();
    assert_matches!(outcome, Some(Err(ScalingError::LastWorker { .. })));

    fixture.samples_are_done();
    fixture.step_is_learned(1);
    fixture.loads(0, version(1), &PROBE);
    fixture.drain("w0");
    assert!(fixture.has(&ScalingCommand::Dismiss(0)));
}

#[test]
fn a_worker_is_not_dismissed_while_the_learner_may_be_sending_it_an_adapter() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.worker_joins(1, 8, "cpu-x");
    fixture.drain("w1");
    assert_eq!(fixture.outcome(), None);
    fixture.loads(1, version(0), &PROBE);
    assert!(fixture.has(&ScalingCommand::Dismiss(1)));
    assert_eq!(samples_for(&fixture.commands, 1), 0);

    // One that is frozen would never receive it.
    fixture.scheduler.plan.silence_timeout = Duration::from_secs(1);
    fixture.worker_joins(2, 8, "cpu-x");
    fixture.drain("w2");
    fixture.wait(2);
    assert!(fixture.has(&ScalingCommand::Dismiss(2)));
}

#[test]
fn a_drained_process_that_reconnects_is_dismissed_but_a_new_one_may_take_its_id() {
    let mut fixture = SchedulerFixture::with_workers(&[2, 2]);
    fixture.drain("w0");
    fixture.send(Event::Lost(0, "the connection broke".into()));
    let outcome = fixture.outcome();
    assert_matches!(outcome, Some(Err(ScalingError::Disconnected { .. })));

    let hello = |stream, address| Event::WorkerHello {
        stream,
        address,
        hello: v1::WorkerHello {
            worker_id: "w0".into(),
            ..Default::default()
        },
        max_slots: 8,
    };
    fixture.send(hello(2, Address::default()));
    assert!(fixture.has(&ScalingCommand::Dismiss(2)));
    fixture.send(hello(3, address("here:2", "10.0.0.1:5000")));
    assert_eq!(fixture.status("w0").state, "loading");
}

#[test]
fn surplus_workers_are_drained_only_when_the_new_ones_can_sample() {
    let mut fixture = SchedulerFixture::with_local_workers(&[(Cuda(0), WorkerOrigin::Config)]);
    fixture.scale(&[Cuda(1)]);
    assert_eq!(fixture.started(), ["worker-1 cuda:1"]);
    fixture.drain("worker-0");
    assert_eq!(fixture.outcome(), Some(Err(ScalingError::Busy)));

    fixture.worker_joins_as("worker-1", 1, 8, "cpu-x");
    assert_eq!(fixture.status("worker-0").state, "ready");
    fixture.loads(1, version(0), &PROBE);
    assert_eq!(fixture.status("worker-0").state, "draining");

    fixture.finishes_its_samples(0);
    assert!(fixture.has(&ScalingCommand::EndProcess("worker-0".into())));
    assert_eq!(fixture.outcome(), None);
    fixture.process_ends("worker-0");
    let workers = "the local worker is worker-1 (cuda:1)".to_owned();
    assert_eq!(fixture.outcome(), Some(Ok(workers)));

    // The config's worker returns under its own id, to which its slots belong.
    fixture.scale(&[Cpu, Cuda(1), Cuda(0)]);
    assert_eq!(fixture.started(), ["worker-2 cpu", "worker-0 cuda:0"]);
}

#[test]
fn a_new_worker_that_fails_is_ended_and_nobody_is_retired() {
    type Fault = fn(&mut SchedulerFixture);
    let crashes: Fault = |fixture| {
        let (name, cause) = ("worker-1".to_owned(), "out of memory".to_owned());
        fixture.send(Event::Scaling(ScalingEvent::ProcessCrashed { name, cause }));
    };
    let computes_wrongly: Fault = |fixture| {
        fixture.worker_joins_as("worker-1", 1, 8, "cpu-x");
        fixture.loads(1, version(0), &[-5.0, -5.0]);
    };
    let never_connects: Fault = |fixture| {
        fixture.beats(60, &[0], |second| second);
        fixture.wait(1);
    };

    for (fault, words) in [
        (crashes, "out of memory"),
        (computes_wrongly, "log-prob"),
        (never_connects, "cluster.start_timeout_s"),
    ] {
        let mut fixture = SchedulerFixture::with_local_workers(&[(Cpu, WorkerOrigin::Config)]);
        fixture.scale(&[Cuda(1)]);
        assert!(fixture.scheduler.is_changing_worker("worker-1"));
        fault(&mut fixture);
        assert!(fixture.has(&ScalingCommand::EndProcess("worker-1".into())));

        fixture.process_ends("worker-1");
        let error = fixture.outcome().unwrap().unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
        assert!(error.ends_with("the local worker is worker-0 (cpu)"));
        assert_eq!(fixture.status("worker-0").state, "ready");
        assert_eq!(fixture.failure(), None);
    }
}

#[test]
fn a_colocated_worker_stays_on_standby_across_restarts_and_returns_without_a_process() {
    let workers = [(Cpu, WorkerOrigin::Colocated), (Cpu, WorkerOrigin::Config)];
    let mut fixture = SchedulerFixture::with_local_workers(&workers);
    fixture.drain("worker-0");
    fixture.finishes_its_samples(0);
    assert!(fixture.outcome().unwrap().unwrap().contains("standby"));
    assert_eq!(fixture.scaling_commands().count(), 1);

    fixture.send(Event::Lost(0, "the learner was killed".into()));
    fixture.worker_joins_as("worker-0", 2, 8, "cpu-x");
    assert!(fixture.commands.is_empty(), "{:?}", fixture.commands);
    assert_eq!(fixture.status("worker-0").state, "standby");

    // A run whose only worker is on standby has none.
    fixture.process_ends("worker-1");
    fixture.send(Event::Left(1));
    fixture.scheduler.rounds.open.clear();
    assert!(fixture.scheduler.awaits_connection());

    fixture.scale(&[Cpu]);
    assert!(fixture.started().is_empty());
    fixture.loads(2, version(0), &PROBE);
    assert!(fixture.outcome().unwrap().is_ok());
    assert_eq!(fixture.status("worker-0").state, "ready");
}

#[test]
fn only_an_added_worker_may_fail_for_good_and_only_while_another_samples() {
    let mut fixture = SchedulerFixture::with_local_workers(&[(Cpu, WorkerOrigin::Config)]);
    fixture.scale(&[Cpu, Cpu]);
    fixture.local_worker_joins(1, 1);
    assert!(fixture.scheduler.can_do_without("worker-1"));
    assert!(!fixture.scheduler.can_do_without("worker-0"));
    fixture.send(Event::Left(0));
    assert!(!fixture.scheduler.can_do_without("worker-1"));
}

#[test]
fn a_run_without_local_processes_or_that_is_stopping_is_not_scaled() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.scale(&[Cpu]);
    assert_eq!(fixture.outcome(), Some(Err(ScalingError::NoLocalWorkers)));

    let mut fixture = SchedulerFixture::with_local_workers(&[(Cpu, WorkerOrigin::Config)]);
    fixture.send(STOP);
    fixture.scale(&[Cpu, Cpu]);
    assert_eq!(fixture.outcome(), Some(Err(ScalingError::Stopping)));

    for count in [0, 33] {
        assert!(DeviceList::new(vec![Cpu; count]).is_err());
    }
}

#[test]
fn a_second_worker_with_an_id_is_refused_once_the_first_has_shown_that_it_lives() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    let is_refused = |fixture: &mut SchedulerFixture, stream| {
        let commands = fixture.send(Event::WorkerHello {
            stream,
            address: address("there:2", "10.0.0.2:5000"),
            hello: v1::WorkerHello {
                worker_id: "w0".into(),
                ..Default::default()
            },
            max_slots: 8,
        });
        assert_matches!(commands.last(), Some(Command::Close(closed, _)) if *closed == stream);
        matches!(commands[0], Command::Refuse(..))
    };
    assert!(!is_refused(&mut fixture, 1));
    fixture.wait(2);
    assert!(!is_refused(&mut fixture, 2), "the first may be dead");
    fixture.beats(1, &[0], |second| second);
    assert!(is_refused(&mut fixture, 3));
}

#[test]
fn a_worker_that_hangs_while_it_starts_can_be_drained() {
    let mut fixture = SchedulerFixture::with_local_workers(&[(Cpu, WorkerOrigin::Config)]);
    fixture.scale(&[Cuda(1)]);
    let drain = ScalingEvent::Drain(REQUEST + 1, "worker-1".to_owned());
    fixture.send(Event::Scaling(drain));
    assert!(fixture.has(&ScalingCommand::EndProcess("worker-1".into())));

    fixture.process_ends("worker-1");
    let error = fixture.outcome().unwrap().unwrap_err().to_string();
    assert!(error.contains("an operator has drained it"), "{error}");
    let drained = Ok("worker-1 has exited".to_owned());
    assert!(fixture.has(&ScalingCommand::Outcome(REQUEST + 1, drained)));
}

#[test]
fn no_worker_is_retired_for_one_that_is_frozen_or_unchecked() {
    let workers = [Cuda(0), Cuda(1)].map(|device| (device, WorkerOrigin::Config));
    let mut fixture = SchedulerFixture::with_local_workers(&workers);
    fixture.scheduler.plan.silence_timeout = Duration::from_secs(1);
    fixture.beats(2, &[1], |second| second);
    fixture.scale(&[Cuda(0)]);
    assert_eq!(fixture.status("worker-1").state, "ready");

    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.worker_joins(1, 8, "cpu-x");
    fixture.drain("w0");
    let id = "w0".to_owned();
    assert_eq!(
        fixture.outcome(),
        Some(Err(ScalingError::LastWorker { id }))
    );
}
