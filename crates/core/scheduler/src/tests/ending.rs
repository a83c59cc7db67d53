//! Tests which reason a run ends with, if it has several.

use tina_results::end::{EndReason, StopCause};

use crate::{tests::*, *};

fn sampling(plan: SchedulerPlan) -> SchedulerFixture {
    let mut fixture = SchedulerFixture::new(plan);
    fixture.worker_joins(0, 16, "cpu-x");
    fixture.learner_joins();
    fixture.loads(0, version(0), &[-1.0, -2.0]);
    fixture
}

#[test]
fn a_limit_is_the_reason_unless_a_stop_came_first_and_a_failure_always_is() {
    let failure = EndReason::NoSignal("all wrong".into());
    for (request, halt, expected) in [
        (None, EndReason::CostLimit, EndReason::CostLimit),
        (Some(STOP), EndReason::CostLimit, STOPPED),
        (Some(STOP), failure.clone(), failure),
    ] {
        let mut fixture = sampling(plan());
        if let Some(request) = request {
            fixture.send(request);
        }
        fixture.commands = fixture.scheduler.apply_stop(StopTime::Now, halt);
        assert_eq!(fixture.ending(), Some(expected));
    }
}

#[test]
fn the_first_request_to_stop_is_the_cause_of_an_interruption() {
    let mut fixture = sampling(plan());
    fixture.send(STOP);
    fixture.send(Event::Stop(StopCause::Script));
    fixture.scheduler.interrupt(StopCause::Sigterm);
    assert_eq!(fixture.scheduler.end_reason(), Some(&STOPPED));
}

#[test]
fn a_task_that_is_solved_at_the_step_of_stop_after_is_finished() {
    let mut fixture = sampling(SchedulerPlan {
        steps: 1,
        last_step_reason: EndReason::StopAfter,
        ..plan()
    });
    fixture.samples_are_done();
    fixture.step_is_learned(1);
    assert_eq!(fixture.ending(), Some(EndReason::StopAfter));

    let scheduler = &mut fixture.scheduler;
    scheduler.apply_stop(StopTime::Now, EndReason::NoSignal("too late".into()));
    assert_eq!(scheduler.end_reason(), Some(&EndReason::StopAfter));
    scheduler.apply_stop(StopTime::AfterStep(1), EndReason::Solved);
    assert_eq!(scheduler.end_reason(), Some(&EndReason::Solved));
}
