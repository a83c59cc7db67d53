//! Tests how the scheduler handles a learner that is away, stuck, connected twice, or behind the
//! journal.

use std::assert_matches;

use tina_proto::v1;

use crate::{tests::*, types::*, *};

#[test]
fn a_missed_step_result_is_adopted_with_the_learners_current_probe() {
    let mut plan = plan();
    (plan.groups_per_step, plan.samples_per_group) = (1, 1);
    let restored = RestoredState {
        versions: vec![version(0)],
        completions: vec![scored(completion(0, 0, version(0)))],
        model_digest: Some(MODEL.into()),
        ..Default::default()
    };
    let mut fixture = SchedulerFixture::new(plan);
    fixture.scheduler = Scheduler::new(fixture.scheduler.plan.clone(), restored);
    fixture.worker_joins(0, 4, "cpu-x");
    let of = Some(version(1).into());
    fixture.learner_joins_with(v1::LearnerReady {
        version: of.clone(),
        probe_logprobs: vec![-1.0, -2.0],
        last_result: Some(v1::StepResult {
            version: of,
            probe_logprobs: vec![-3.0],
            ..Default::default()
        }),
        ..Default::default()
    });
    assert_eq!(fixture.scheduler.steps_done(), 1, "{:?}", fixture.commands);
    fixture.loads(0, version(1), &[-1.0, -2.0]);
    assert_eq!(fixture.status("w0").state, "ready");
}

#[test]
fn a_run_whose_learner_does_not_come_back_ends_after_the_start_timeout() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.samples_are_done();
    fixture.send(Event::Lost(LEARNER, "gone".into()));
    fixture.beats(55, &[0], |second| second);
    assert_eq!(fixture.failure(), None);
    fixture.beats(10, &[0], |second| second);
    let reason = fixture.failure().unwrap();
    assert!(reason.contains("waiting for a learner"), "{reason}");
}

#[test]
fn a_learner_that_lives_and_does_not_get_on_with_its_batch_is_told_to_end() {
    let stop = |c: &Command| matches!(c, Command::Stop(LEARNER, ..));
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    assert!(
        !fixture
            .beats(50, &[0], |second| second * u64::from(second < 2))
            .iter()
            .any(stop)
    );
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    fixture.samples_are_done();
    assert!(
        !fixture.beats(100, &[0], |second| second).iter().any(stop),
        "slow is not stuck"
    );
    assert!(!fixture.beats(29, &[0], |_| 0).iter().any(stop));
    assert!(fixture.beats(3, &[0], |_| 0).iter().any(stop));
    assert!(fixture.scheduler.snapshot().message.contains("learner"));
}

#[test]
fn a_batch_that_the_learner_refuses_ends_the_run_with_its_reason() {
    let mut fixture = SchedulerFixture::with_workers(&[8]);
    let error = "I don't like it".to_owned();
    let refused = Event::BatchRefused(LEARNER, v1::BatchRefused { step: 1, error });
    fixture.send(refused);
    let reason = fixture.failure().unwrap();
    assert!(reason.contains("step 1: I don't like it"), "{reason}");
}

#[test]
fn a_refused_batch_takes_only_an_evaluation_with_it_that_a_resume_repeats() {
    // The run once ended at step 3, with an evaluation, and has been extended.
    for (eval_every, is_repeated) in [(2, false), (3, true)] {
        let restored = RestoredState {
            versions: (0..=3).map(version).collect(),
            evals: vec![3],
            model_digest: Some(MODEL.into()),
            ..RestoredState::default()
        };
        let extended = SchedulerPlan {
            steps: 8,
            eval_every,
            eval_examples: 2,
            ..plan()
        };
        let mut fixture = SchedulerFixture::new(plan());
        fixture.scheduler = Scheduler::new(extended, restored);
        fixture.learner_joins_with(v1::LearnerReady {
            version: Some(version(3).into()),
            ..Default::default()
        });

        let error = "the sampler is wrong".to_owned();
        let refused = Event::BatchRefused(LEARNER, v1::BatchRefused { step: 4, error });
        let commands = fixture.send(refused);
        let is_rollback = |command: &Command| matches!(command, Command::Rollback(_));
        let is_discard = |command: &Command| matches!(command, Command::DiscardOpenSteps(3));
        assert_eq!(commands.iter().any(is_rollback), is_repeated);
        assert_eq!(commands.iter().any(is_discard), !is_repeated);
    }
}

#[test]
fn a_second_learner_of_the_same_id_is_turned_away_and_the_first_may_dial_in_anew() {
    let mut fixture = SchedulerFixture::new(plan());
    let mut closed = |stream: StreamId, process: &str, peer: &str| {
        let hello = v1::LearnerHello {
            learner_id: "l".into(),
            ..Default::default()
        };
        let commands = fixture.send(Event::LearnerHello(stream, address(process, peer), hello));
        let closed = commands.iter().find_map(|command| match command {
            Command::Close(stream, ..) => Some(*stream),
            _ => None,
        });
        fixture.wait(4);
        closed
    };
    assert_eq!(closed(0, "here:1", "10.0.0.1:5000"), None);
    assert_eq!(closed(1, "here:2", "10.0.0.1:5001"), Some(1));
    // By now the first learner has exceeded its heartbeat timeout.
    assert_eq!(closed(2, "here:2", "10.0.0.1:5002"), None);
    assert_eq!(closed(3, "here:2", "10.0.0.1:5003"), Some(2));
}

/// A run of three steps is resumed, and the learner's newest checkpoint is from step 0.
#[test]
fn a_learner_may_repeat_steps_for_longer_than_a_run_may_take_to_begin() {
    let mut fixture = SchedulerFixture::new(plan());
    let restored = RestoredState {
        versions: (0..=3).map(version).collect(),
        model_digest: Some(MODEL.into()),
        ..RestoredState::default()
    };
    let plan = SchedulerPlan { steps: 5, ..plan() };
    fixture.scheduler = Scheduler::new(plan, restored);
    fixture.worker_joins(0, 8, "cpu-x");
    fixture.learner_joins();
    for step in 1..=3 {
        let replay = |command: &Command| match command {
            Command::ReplayBatch(_, version) => Some(version.step),
            _ => None,
        };
        assert_eq!(fixture.commands.iter().find_map(replay), Some(step - 1));
        fixture.beats(50, &[0], |second| second);
        assert_eq!(fixture.failure(), None, "while step {step} is repeated");
        fixture.step_is_learned(step);
    }
    // After the replay, the workers get the full timeout to load the adapter.
    fixture.beats(25, &[0], |_| 0);
    assert_eq!(fixture.failure(), None);
    fixture.loads(0, version(3), &[-1.0, -2.0]);
    assert_eq!(fixture.handed().len(), 2);
}

/// Resumes a run of three steps with a learner that holds step 0. The journal has other digests than
/// the learner computes from `first_other_step` on.
fn resume_with_other_adapters(first_other_step: u64, plan: SchedulerPlan) -> SchedulerFixture {
    let recorded = |step| Version {
        digest: if step < first_other_step {
            version(step).digest
        } else {
            [200; 32]
        },
        step,
    };
    let restored = RestoredState {
        versions: (0..=3).map(recorded).collect(),
        model_digest: Some(MODEL.into()),
        ..RestoredState::default()
    };
    let mut fixture = SchedulerFixture::new(plan.clone());
    fixture.scheduler = Scheduler::new(SchedulerPlan { steps: 5, ..plan }, restored);
    fixture.learner_joins();
    fixture
}

#[test]
fn a_replay_with_other_arithmetic_discards_no_step() {
    let mut fixture = resume_with_other_adapters(1, plan());
    let rolled_back = |fixture: &SchedulerFixture| {
        fixture.commands.iter().find_map(|command| match command {
            Command::Rollback(version) => Some(*version),
            _ => None,
        })
    };
    for step in 1..=2 {
        fixture.step_is_learned(step);
        assert_eq!(rolled_back(&fixture), None);
    }
    fixture.step_is_learned(3);
    assert_eq!(rolled_back(&fixture), Some(version(3)));
    assert_eq!(fixture.scheduler.steps_done(), 3);
}

#[test]
fn a_replay_with_other_arithmetic_takes_the_recorded_adapter_if_that_is_intact() {
    let recorded = Version {
        step: 3,
        digest: [200; 32],
    };
    let intact = SchedulerPlan {
        intact_adapter: Some(recorded.digest),
        ..plan()
    };
    let mut fixture = resume_with_other_adapters(1, intact);
    for step in 1..=3 {
        fixture.step_is_learned(step);
    }
    assert_matches!(
        fixture.commands[..],
        [Command::Warn(_), Command::RestoreAdapter(_, version)] if version == recorded
    );
    assert_eq!(fixture.scheduler.policy(), None);

    let ready = Box::new(v1::LearnerReady {
        model_digest: MODEL.into(),
        ..Default::default()
    });
    fixture.send(Event::LearnerReady(LEARNER, recorded, ready));
    assert_eq!(fixture.scheduler.policy(), Some(recorded));
}

#[test]
fn a_run_at_its_limit_ends_as_soon_as_its_last_adapter_is_rebuilt() {
    let at_limit = SchedulerPlan {
        ends_after_rebuild: Some(EndReason::StopAfter),
        ..plan()
    };
    let mut fixture = resume_with_other_adapters(4, at_limit);
    fixture.worker_joins(0, 8, "cpu-x");
    for step in 1..=3 {
        assert_eq!(fixture.ending(), None);
        fixture.step_is_learned(step);
    }
    assert_matches!(fixture.commands[..], [Command::End]);
    assert_eq!(fixture.ending(), Some(EndReason::StopAfter));
    assert_eq!(fixture.scheduler.policy(), Some(version(3)));
}

#[test]
fn nothing_is_replayed_on_another_initial_adapter() {
    let fixture = resume_with_other_adapters(0, plan());
    let reason = fixture.failure().unwrap();
    assert!(reason.contains("initial adapter"), "{reason}");
}

#[test]
fn steps_that_learn_from_given_answers_need_no_worker() {
    let mut fixture = SchedulerFixture::new(SchedulerPlan {
        stages: StageSchedule {
            sft_steps: 1,
            targets: SftTargets::Dataset,
        },
        eval_after: false,
        ..plan()
    });
    fixture.learner_joins();
    let sent = |commands: &[Command]| {
        commands
            .iter()
            .any(|command| matches!(command, Command::SendBatch(_, _, groups) if groups.is_empty()))
    };
    assert!(sent(&fixture.commands), "{:?}", fixture.commands);
    fixture.step_is_learned(1);
    assert_eq!(fixture.scheduler.steps_done(), 1);
    assert!(!sent(&fixture.commands), "the second step needs samples");
}

/// Resumes a run with two completed steps, and returns the commands of 100 seconds without a
/// learner.
fn resume_without_learner(plan: SchedulerPlan) -> SchedulerFixture {
    let restored = RestoredState {
        versions: (0..=2).map(version).collect(),
        model_digest: Some(MODEL.into()),
        ..RestoredState::default()
    };
    let mut fixture = SchedulerFixture::new(plan.clone());
    fixture.scheduler = Scheduler::new(plan, restored);
    // Processes that are still running need this time to reconnect and be told to exit.
    assert!(fixture.wait(4).is_empty());
    fixture.wait(96);
    fixture
}

#[test]
fn a_resumed_run_ends_without_a_learner_only_if_all_its_results_are_on_disk() {
    let complete = || SchedulerPlan {
        saved_adapter: Some(version(2).digest),
        ..plan()
    };
    let fixture = resume_without_learner(complete());
    assert_matches!(
        fixture.commands[..],
        [Command::End],
        "{:?}",
        fixture.commands
    );
    assert_eq!(fixture.ending(), Some(EndReason::Finished));

    let without_adapter = plan();
    let with_older_adapter = SchedulerPlan {
        saved_adapter: Some(version(1).digest),
        ..plan()
    };
    let with_step_left = SchedulerPlan {
        steps: 3,
        ..complete()
    };
    let with_evaluation_left = SchedulerPlan {
        eval_examples: 1,
        eval_after: true,
        ..complete()
    };
    for plan in [
        without_adapter,
        with_older_adapter,
        with_step_left,
        with_evaluation_left,
    ] {
        let fixture = resume_without_learner(plan);
        let reason = fixture.failure().unwrap();
        assert!(reason.contains("waiting for a learner"), "{reason}");
    }
}
