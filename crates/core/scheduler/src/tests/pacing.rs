//! Tests of runs that a caller drives, and of rewards that score a whole step.

use tina_base::{Purpose, RoundId};
use tina_results::{RestoredState, end::EndReason};

use crate::{
    Command, Event, Scheduler, SchedulerPlan,
    tests::{STOP, STOPPED, SchedulerFixture, completion, completion_event, plan, scored, version},
};

fn start(mut fixture: SchedulerFixture) -> SchedulerFixture {
    fixture.worker_joins(0, 16, "cpu-x");
    fixture.learner_joins();
    fixture.loads(0, version(0), &[-1.0, -2.0]);
    fixture
}

fn paced(plan: SchedulerPlan) -> SchedulerFixture {
    start(SchedulerFixture::new(SchedulerPlan {
        is_paced: true,
        ..plan
    }))
}

fn sends_batch(fixture: &SchedulerFixture) -> bool {
    let mut commands = fixture.commands.iter();
    commands.any(|command| matches!(command, Command::SendBatch(..)))
}

#[test]
fn a_paced_run_waits_before_each_step_and_after_the_last() {
    let mut fixture = paced(SchedulerPlan {
        steps: 1,
        eval_examples: 1,
        ..plan()
    });
    assert!(fixture.handed().is_empty());
    fixture.send(Event::TrainUntil(1));
    assert_eq!(fixture.handed(), [(0, 0, 4), (0, 1, 4)]);
    fixture.samples_are_done();
    fixture.step_is_learned(1);
    fixture.loads(0, version(1), &[-1.0, -2.0]);
    assert_eq!((fixture.ending(), fixture.handed().len()), (None, 0));

    let evaluates = |command: &Command| matches!(command, Command::Sample(_, one) if one.group.round().purpose() == Purpose::Eval);
    assert!(fixture.send(Event::Evaluate).iter().any(evaluates));
    let mut answer = completion(0, 0, version(1));
    answer.group_id = RoundId::eval(1).group(0).to_wire();
    fixture.send(completion_event(0, answer.clone()));
    let answer = scored(answer);
    fixture.send(Event::Scored(answer.clone()));
    fixture.send(Event::Recorded(vec![answer]));
    assert_eq!(fixture.ending(), None);
    fixture.send(STOP);
    assert_eq!(fixture.ending(), Some(EndReason::Finished));
}

#[test]
fn a_stop_abandons_sampling_but_waits_for_the_learner() {
    let mut sampling = paced(plan());
    sampling.send(Event::TrainUntil(1));
    sampling.send(STOP);
    assert_eq!(sampling.ending(), Some(STOPPED));

    let mut learning = paced(plan());
    learning.send(Event::TrainUntil(1));
    learning.samples_are_done();
    learning.send(STOP);
    assert_eq!(learning.ending(), None);
    learning.step_is_learned(1);
    assert_eq!(learning.ending(), Some(STOPPED));
}

#[test]
fn asynchronous_sampling_runs_ahead_of_the_caller_and_training_does_not() {
    let mut fixture = paced(SchedulerPlan {
        max_staleness: 1,
        ..plan()
    });
    assert_eq!(fixture.handed(), [(0, 0, 4), (0, 1, 4)]);
    fixture.samples_are_done();
    assert!(!sends_batch(&fixture));
    fixture.send(Event::TrainUntil(1));
    assert!(sends_batch(&fixture));
}

#[test]
fn a_whole_step_is_scored_in_order_even_if_a_part_of_it_was_stored() {
    let plan = SchedulerPlan {
        scores_whole_rounds: true,
        ..plan()
    };
    let restored = RestoredState {
        versions: vec![version(0)],
        completions: vec![scored(completion(0, 0, version(0)))],
        ..RestoredState::default()
    };
    let mut fixture = SchedulerFixture::new(plan.clone());
    fixture.scheduler = Scheduler::new(plan, restored);
    let mut fixture = start(fixture);
    assert_eq!(fixture.handed(), [(0, 0, 4), (0, 1, 4)]);

    let in_order: Vec<(u32, u32)> = (0..8).map(|at| (at / 4, at % 4)).collect();
    let mut batches = Vec::new();
    for &(group, index) in in_order.iter().rev() {
        for command in fixture.send(completion_event(0, completion(group, index, version(0)))) {
            assert!(!matches!(command, Command::Score(_)));
            if let Command::ScoreRound(batch) = command {
                let ids = batch
                    .iter()
                    .map(|one| (one.id().group.number(), one.id().index));
                batches.push(ids.collect::<Vec<_>>());
            }
        }
    }
    assert_eq!(batches, [in_order]);
}

#[test]
fn the_progress_of_a_step_that_is_scored_as_a_whole_counts_its_unscored_completions() {
    let mut fixture = start(SchedulerFixture::new(SchedulerPlan {
        scores_whole_rounds: true,
        ..plan()
    }));
    for at in 0..8 {
        fixture.send(completion_event(0, completion(at / 4, at % 4, version(0))));
        assert_eq!(fixture.scheduler.snapshot().phase_done, at + 1);
    }
}
