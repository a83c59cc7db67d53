//! Tests a new schedule and a hold.

use tina_results::end::EndReason;

use crate::{tests::*, *};

fn sampling(steps: u64) -> SchedulerFixture {
    let mut fixture = SchedulerFixture::new(SchedulerPlan { steps, ..plan() });
    fixture.worker_joins(0, 16, "cpu-x");
    fixture.learner_joins();
    fixture.loads(0, version(0), &[-1.0, -2.0]);
    fixture
}

#[test]
fn a_higher_limit_opens_the_step_again_that_was_dropped_for_the_old_one() {
    let mut fixture = sampling(5);
    let scheduler = &mut fixture.scheduler;
    scheduler.apply_stop(StopTime::AfterStep(0), EndReason::CostLimit);
    assert_eq!(scheduler.steps_begun(), 0);

    scheduler.reschedule(RunSchedule {
        steps: 1,
        last_step_reason: EndReason::Finished,
        eval_after_sft: None,
        eval_every: 0,
    });
    fixture.send(Event::Tick);
    assert_eq!(fixture.scheduler.steps_begun(), 1);
    fixture.samples_are_done();
    fixture.step_is_learned(1);
    assert_eq!(fixture.ending(), Some(EndReason::Finished));
}

#[test]
fn a_hold_waits_for_the_learner_and_keeps_the_run_from_finishing() {
    let mut fixture = sampling(1);
    fixture.samples_are_done();
    fixture.scheduler.hold();
    assert!(!fixture.scheduler.is_at_rest());

    fixture.step_is_learned(1);
    assert!(fixture.scheduler.is_at_rest());
    fixture.scheduler.release();
    fixture.send(Event::Tick);
    assert_eq!(fixture.ending(), Some(EndReason::Finished));
}
