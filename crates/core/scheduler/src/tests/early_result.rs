//! Tests steps that begin while the learner uploads the adapter of the previous one.

use super::*;
use crate::StopTime;

const PROBE: [f32; 2] = [-1.0, -2.0];

impl SchedulerFixture {
    /// Returns a run whose only worker is in the learner's process, while step 1 is being trained.
    fn colocated(plan: SchedulerPlan) -> Self {
        let mut fixture = Self::new(plan);
        fixture.worker_joins(0, 8, "cpu-x");
        fixture.learner_joins();
        fixture.takes_shared(version(0));
        fixture.samples_are_done();
        fixture
    }

    fn takes_shared(&mut self, version: Version) -> &[Command] {
        let loaded = v1::AdapterLoaded {
            version: Some(version.into()),
            probe_logprobs: PROBE.to_vec(),
            is_shared: true,
            ..Default::default()
        };
        self.send(Event::AdapterLoaded(0, loaded))
    }

    fn reports_early(&mut self, step: u64) -> &[Command] {
        let result = Box::new(v1::StepResult {
            version: Some(version(step).into()),
            probe_logprobs: PROBE.to_vec(),
            ..Default::default()
        });
        self.send(Event::EarlyResult(LEARNER, version(step), result))
    }

    fn loading_workers(&self) -> Vec<StreamId> {
        let loads = self.commands.iter().filter_map(|command| match command {
            Command::LoadAdapter { stream, .. } => Some(*stream),
            _ => None,
        });
        loads.collect()
    }
}

#[test]
fn a_colocated_worker_samples_the_next_step_before_the_upload_has_ended() {
    let mut fixture = SchedulerFixture::colocated(plan());
    let commands = fixture.reports_early(1);
    assert!(matches!(commands[0], Command::RecordStep(_)));
    assert_eq!(fixture.loading_workers(), [0]);
    assert_eq!(samples_for(fixture.takes_shared(version(1)), 0), 8);

    fixture.worker_joins(1, 8, "cpu-x");
    assert!(fixture.loading_workers().is_empty());
    fixture.step_is_learned(1);
    assert!(matches!(
        fixture.commands[..],
        [Command::LoadAdapter { stream: 1, .. }]
    ));
}

#[test]
fn a_step_waits_for_the_upload_if_what_follows_needs_it() {
    type Change = fn(&mut SchedulerPlan);
    type Incident = fn(&mut SchedulerFixture);
    let evaluated: Change = |plan| (plan.eval_examples, plan.eval_every) = (1, 1);
    let cases: [(Change, Incident); 7] = [
        (|plan| plan.keep_every = 1, |_| {}),
        (|plan| plan.steps = 1, |_| {}),
        (evaluated, |_| {}),
        (|plan| plan.max_staleness = 1, |_| {}),
        (|_| {}, |fixture| fixture.worker_joins(1, 8, "cpu-x")),
        (|_| {}, |fixture| _ = fixture.send(Event::Pause)),
        (|_| {}, |fixture| _ = fixture.send(STOP)),
    ];
    for (index, (change, incident)) in cases.into_iter().enumerate() {
        let mut plan = plan();
        change(&mut plan);
        let mut fixture = SchedulerFixture::colocated(plan);
        incident(&mut fixture);
        fixture.reports_early(1);
        assert_eq!(fixture.scheduler.steps_done(), 0, "case {index}");
        fixture.step_is_learned(1);
        assert_eq!(fixture.scheduler.steps_done(), 1, "case {index}");
    }
}

#[test]
fn an_early_end_evaluates_and_finishes_only_after_the_upload() {
    for eval_examples in [0, 1] {
        let mut fixture = SchedulerFixture::colocated(SchedulerPlan {
            eval_examples,
            eval_after: true,
            ..plan()
        });
        fixture.reports_early(1);
        let scheduler = &mut fixture.scheduler;
        scheduler.apply_stop(StopTime::AfterStep(1), EndReason::Finished);
        assert!(fixture.takes_shared(version(1)).is_empty());

        fixture.step_is_learned(1);
        assert_eq!(samples_for(&fixture.commands, 0), eval_examples as usize);
        assert_eq!(fixture.ending().is_some(), eval_examples == 0);
    }
}

#[test]
fn a_lost_upload_is_replayed_before_a_worker_is_told_to_fetch_it() {
    let mut fixture = SchedulerFixture::colocated(SchedulerPlan {
        progress_timeout: Duration::from_secs(600),
        ..plan()
    });
    fixture.reports_early(1);
    fixture.send(Event::Lost(0, String::new()));
    fixture.send(Event::Lost(LEARNER, String::new()));
    fixture.worker_joins(1, 8, "cpu-x");
    assert!(fixture.loading_workers().is_empty());

    fixture.learner_joins();
    assert!(matches!(fixture.commands[..], [Command::ReplayBatch(..)]));
    // A replay may take longer than `start_timeout`.
    fixture.beats(100, &[1], |second| second);
    assert!(fixture.reports_early(1).is_empty());
    fixture.step_is_learned(1);
    assert_eq!(fixture.loading_workers(), [1]);
}

#[test]
fn sft_trains_its_next_step_during_the_upload_and_skips_no_adapter() {
    let mut fixture = SchedulerFixture::new(SchedulerPlan {
        stages: StageSchedule {
            sft_steps: 2,
            targets: SftTargets::Dataset,
        },
        ..plan()
    });
    fixture.learner_joins();
    let is_batch = |command: &Command| matches!(command, Command::SendBatch(..));
    assert!(fixture.reports_early(1).iter().any(is_batch));
    assert!(!fixture.scheduler.can_record_next_step());

    fixture.step_is_learned(1);
    assert!(fixture.commands.is_empty());
    assert!(fixture.scheduler.can_record_next_step());
    fixture.step_is_learned(2);
    assert_eq!(fixture.ending(), Some(EndReason::Finished));
}
