//! Tests asynchronous training, duplicating the requests of stalled workers, and dynamic sampling.

use std::{assert_matches, sync::Arc};

use tina_base::RoundId;
use tina_metrics::Metric;
use tina_proto::v1;
use tina_results::{Comparison, Completion, RewardValue};

use crate::{tests::*, types::*, *};

/// A plan with one prompt and two completions per step, in which workers load adapters while they
/// sample.
fn ahead(max_staleness: u64) -> SchedulerPlan {
    SchedulerPlan {
        steps: 6,
        groups_per_step: 1,
        samples_per_group: 2,
        max_staleness,
        drain: false,
        ..plan()
    }
}

impl SchedulerFixture {
    /// Worker 0 sends the samples of a step, with these versions and rewards.
    fn step_is_sampled(&mut self, step: u64, number: u32, of: &[Version], rewards: [f64; 2]) {
        for (index, reward) in rewards.into_iter().enumerate() {
            let span = |(start, version): (usize, &Version)| v1::VersionSpan {
                start: start as u32,
                version: Some((*version).into()),
            };
            let completion = v1::Completion {
                group_id: RoundId::train(step).group(number).to_wire(),
                sample_index: index as u32,
                tokens: vec![1; of.len()],
                logprobs: vec![0.0; of.len()],
                versions: of.iter().enumerate().map(span).collect(),
                finish_reason: v1::FinishReason::Stop.into(),
                ..Default::default()
            };
            self.completes(0, completion, reward);
        }
    }

    /// Delivers a completion to the scheduler, then reports it as scored and stored. The resulting
    /// commands are kept for the test to inspect.
    fn completes(&mut self, stream: StreamId, completion: v1::Completion, reward: f64) {
        self.send(completion_event(stream, completion.clone()));
        let mut scored = Completion::clone(&scored(completion));
        scored.reward = reward;
        scored.rewards = vec![RewardValue {
            name: "r".into(),
            value: Some(reward),
            ..RewardValue::default()
        }];
        let scored = Arc::new(scored);
        self.send(Event::Scored(scored.clone()));
        self.send(Event::Recorded(vec![scored]));
    }

    /// The steps whose samples were assigned by the last commands.
    fn steps_handed(&self) -> Vec<u64> {
        let step = |command: &Command| match command {
            Command::Sample(_, Assignment { group, .. }) => Some(group.round().step()),
            _ => None,
        };
        self.commands.iter().filter_map(step).collect()
    }

    fn one_worker(plan: SchedulerPlan) -> Self {
        let mut fixture = Self::new(plan);
        fixture.worker_joins(0, 16, "cpu-x");
        fixture.learner_joins();
        fixture.loads(0, version(0), &[-1.0, -2.0]);
        fixture
    }

    fn batch_sent(&self) -> Option<u64> {
        self.commands.iter().find_map(|command| match command {
            Command::SendBatch(_, version, ..) => Some(version.step + 1),
            _ => None,
        })
    }
}

#[test]
fn as_many_steps_are_sampled_ahead_as_the_staleness_allows() {
    for (staleness, first, then) in [
        (0, vec![1], vec![]),
        (1, vec![1, 2], vec![3]),
        (3, vec![1, 2, 3, 4], vec![5]),
    ] {
        let mut fixture = SchedulerFixture::one_worker(ahead(staleness));
        assert_eq!(fixture.steps_handed(), first);
        fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
        assert_eq!(fixture.batch_sent(), Some(1));
        assert!(
            fixture.steps_handed().is_empty(),
            "no more before the step is learned"
        );
        fixture.step_is_learned(1);
        if staleness > 0 {
            fixture.loads(0, version(1), &[-1.0, -2.0]);
            assert_eq!(fixture.steps_handed(), then);
        }
    }
}

#[test]
fn rl_is_sampled_only_once_sft_has_ended() {
    let mut fixture = SchedulerFixture::one_worker(SchedulerPlan {
        stages: StageSchedule {
            sft_steps: 2,
            targets: SftTargets::SampledCompletions,
        },
        ..ahead(3)
    });
    assert_eq!(fixture.steps_handed(), [1, 2]);
    for step in [1, 2] {
        fixture.step_is_sampled(step, 0, &[version(0)], [0.0, 1.0]);
        fixture.step_is_learned(step);
        assert!(fixture.steps_handed().is_empty(), "after step {step}");
    }

    // A worker that still holds an adapter from the middle of SFT gets nothing.
    fixture.loads(0, version(1), &[-1.0, -2.0]);
    assert!(fixture.steps_handed().is_empty());
    fixture.loads(0, version(2), &[-1.0, -2.0]);
    assert_eq!(fixture.steps_handed(), [3, 4, 5, 6]);
}

#[test]
fn workers_load_no_adapter_during_sft_on_existing_targets() {
    let mut fixture = SchedulerFixture::new(SchedulerPlan {
        stages: StageSchedule {
            sft_steps: 3,
            targets: SftTargets::Dataset,
        },
        ..ahead(4)
    });
    let is_load = |command: &Command| matches!(command, Command::LoadAdapter { .. });
    fixture.worker_joins(0, 16, "cpu-x");
    fixture.learner_joins();
    for step in 1..3 {
        assert_eq!(fixture.batch_sent(), Some(step));
        assert!(!fixture.commands.iter().any(is_load), "before step {step}");
        fixture.step_is_learned(step);
    }
    fixture.step_is_learned(3);
    fixture.loads(0, version(3), &[-1.0, -2.0]);
    assert_eq!(fixture.steps_handed(), [4, 5, 6]);
}

#[test]
fn batches_are_learned_in_order_whichever_is_sampled_first() {
    let mut fixture = SchedulerFixture::one_worker(ahead(2));
    fixture.step_is_sampled(2, 0, &[version(0)], [0.0, 1.0]);
    assert_eq!(fixture.batch_sent(), None);
    fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
    assert_eq!(fixture.batch_sent(), Some(1));
    fixture.step_is_learned(1);
    assert_eq!(fixture.batch_sent(), Some(2));
}

#[test]
fn a_completion_over_several_versions_counts_when_all_are_recent_enough() {
    let mut fixture = SchedulerFixture::one_worker(ahead(1));
    fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
    fixture.step_is_learned(1);
    fixture.step_is_sampled(2, 0, &[version(0), version(1)], [0.0, 1.0]);
    assert_eq!(fixture.batch_sent(), Some(2));
    fixture.step_is_learned(2);
    // Step 4 accepts only completions of version 2 and later.
    let refused = |fixture: &SchedulerFixture| {
        let cancels = |c: &Command| matches!(c, Command::Cancel(..));
        fixture.commands.iter().any(cancels)
    };
    let mut late = completion(0, 0, version(1));
    late.group_id = RoundId::train(4).group(0).to_wire();
    fixture.send(completion_event(0, late.clone()));
    assert!(refused(&fixture), "{:?}", fixture.commands);
    late.versions[0].version = Some(version(9).into());
    fixture.send(completion_event(0, late));
    assert!(refused(&fixture), "a version that nobody made");
}

#[test]
fn a_worker_that_is_behind_samples_what_its_version_may_and_a_draining_one_nothing() {
    for (drain, steps) in [(false, vec![3]), (true, vec![])] {
        let mut fixture = SchedulerFixture::one_worker(SchedulerPlan { drain, ..ahead(1) });
        fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
        fixture.step_is_learned(1);
        let asked =
            |c: &Command| matches!(c, Command::LoadAdapter { version, .. } if version.step == 1);
        assert!(fixture.commands.iter().any(asked));
        // The worker holds version 0, which is recent enough for step 2 but not for step 3.
        assert!(fixture.steps_handed().is_empty());
        fixture.loads(0, version(1), &[-1.0, -2.0]);
        assert_eq!(fixture.steps_handed(), [3]);
        fixture.step_is_sampled(2, 0, &[version(0)], [0.0, 1.0]);
        fixture.step_is_learned(2);
        let mut others = completion(0, 0, version(1));
        others.group_id = RoundId::train(3).group(0).to_wire();
        let failed = v1::SampleFailed {
            group_id: others.group_id,
            sample_indices: vec![0],
            error: "no".into(),
        };
        fixture.send(Event::SampleFailed(0, failed));
        assert_eq!(fixture.steps_handed(), steps, "drain: {drain}");
    }
}

#[test]
fn an_evaluation_comes_first_and_holds_the_learner_but_not_the_sampling_ahead() {
    let mut fixture = SchedulerFixture::one_worker(SchedulerPlan {
        eval_examples: 1,
        eval_samples: 2,
        eval_every: 1,
        ..ahead(1)
    });
    fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
    fixture.step_is_sampled(2, 0, &[version(0)], [0.0, 1.0]);
    fixture.step_is_learned(1);
    assert_eq!(fixture.batch_sent(), None, "an evaluation is due");
    fixture.loads(0, version(1), &[-1.0, -2.0]);
    let eval = RoundId::eval(1).group(0);
    let exact = |c: &Command| matches!(c, Command::Sample(_, Assignment { group, exact: true, .. }) if *group == eval);
    assert!(fixture.commands.iter().any(exact), "{:?}", fixture.commands);
    assert!(
        fixture.steps_handed().contains(&3),
        "{:?}",
        fixture.commands
    );
    for index in 0..2 {
        let mut completion = completion(0, index, version(1));
        completion.group_id = eval.to_wire();
        fixture.completes(0, completion, 1.0);
    }
    assert_eq!(fixture.batch_sent(), Some(2));
}

#[test]
fn what_the_journal_holds_of_steps_ahead_is_taken_and_what_is_too_old_is_sampled_again() {
    let of = |step: u64, index: u32, version: Version| {
        let mut completion = completion(0, index, version);
        completion.group_id = RoundId::train(step).group(0).to_wire();
        scored(completion)
    };
    let restored = RestoredState {
        versions: (0..4).map(version).collect(),
        completions: vec![
            of(4, 0, version(1)),
            of(4, 1, version(3)),
            of(5, 0, version(3)),
        ],
        model_digest: Some("m".into()),
        ..Default::default()
    };
    let mut fixture = SchedulerFixture::new(ahead(1));
    fixture.scheduler = Scheduler::new(ahead(1), restored);
    fixture.worker_joins(0, 16, "cpu-x");
    fixture.learner_joins_with(v1::LearnerReady {
        version: Some(version(3).into()),
        probe_logprobs: vec![-1.0, -2.0],
        ..Default::default()
    });
    fixture.loads(0, version(3), &[-1.0, -2.0]);
    assert_eq!(fixture.steps_handed(), [4, 5]);
    assert_eq!(samples_for(&fixture.commands, 0), 2);
    let mut missing = completion(0, 0, version(3));
    missing.group_id = RoundId::train(4).group(0).to_wire();
    fixture.completes(0, missing, 1.0);
    fixture.step_is_learned(4);
    let outdated = fixture.commands.iter().find_map(|command| match command {
        Command::RecordStep(done) => Some(done.record.get(Metric::GroupsOutdated)? as u32),
        _ => None,
    });
    assert_eq!(outdated, Some(1));
}

#[test]
fn samples_of_a_stalled_worker_are_given_to_a_busy_one_and_the_first_result_counts() {
    let mut fixture = SchedulerFixture::with_workers(&[8, 8]);
    let mut commands = fixture.beats(10, &[0, 1], |_| 0);
    // Only worker 1 makes progress.
    fixture.completes(1, completion(1, 0, version(0)), 1.0);
    commands.extend(fixture.beats(9, &[0, 1], |_| 0));
    assert_eq!(samples_for(&commands, 1), 0, "slow is not stalled");
    let commands = fixture.beats(3, &[0, 1], |_| 0);
    assert_eq!(samples_for(&commands, 1), 4, "{commands:?}");
    let commands = fixture.beats(3, &[0, 1], |_| 0);
    assert_eq!(samples_for(&commands, 1), 0, "once is enough");
    fixture.send(completion_event(1, completion(0, 0, version(0))));
    let cancelled = |c: &Command| matches!(c, Command::Cancel(0, ..));
    assert!(
        fixture.commands.iter().any(cancelled),
        "{:?}",
        fixture.commands
    );
    let scores = |c: &&Command| matches!(c, Command::Score(..));
    assert_eq!(fixture.commands.iter().filter(scores).count(), 1);
    fixture.send(completion_event(0, completion(0, 0, version(0))));
    assert_eq!(
        fixture.commands.iter().filter(scores).count(),
        0,
        "trained twice"
    );
    // The first worker is lost, and the second worker keeps generating its duplicates of the first
    // worker's samples.
    let reason = "gone".to_owned();
    fixture.send(Event::Lost(0, reason));
    assert_eq!(
        samples_for(&fixture.commands, 1),
        0,
        "{:?}",
        fixture.commands
    );
}

/// After a rollback, a worker may still send a completion for a dynamic sampling replacement group
/// that the repeated step doesn't need. The scheduler must cancel that completion.
#[test]
fn a_replacement_that_a_step_did_not_need_is_not_acknowledged() {
    let mut fixture = SchedulerFixture::one_worker(SchedulerPlan {
        max_resamples: 2,
        ..ahead(0)
    });
    fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
    assert!(fixture.batch_sent().is_some());
    let recorded = fixture.send(completion_event(0, completion(0, 0, version(0))));
    assert_matches!(recorded, [Command::Ack(..)]);
    let unknown = fixture.send(completion_event(0, completion(1, 0, version(0))));
    assert_matches!(unknown, [Command::Cancel(..)]);
}

#[test]
fn a_group_with_equal_rewards_is_resampled_at_most_max_resamples_times() {
    let mut fixture = SchedulerFixture::one_worker(SchedulerPlan {
        max_resamples: 2,
        ..ahead(0)
    });
    fixture.step_is_sampled(1, 0, &[version(0)], [1.0, 1.0]);
    assert_eq!(fixture.batch_sent(), None);
    assert_eq!(samples_for(&fixture.commands, 0), 2);
    // The completion is sent again after a reconnect, and is already in the journal.
    fixture.send(completion_event(0, completion(0, 0, version(0))));
    assert_matches!(
        fixture.commands[..],
        [Command::Ack(..)],
        "{:?}",
        fixture.commands
    );
    // The replaced group had two samples, so a third can't be in the journal.
    let unknown = fixture.send(completion_event(0, completion(0, 2, version(0))));
    assert_matches!(unknown, [Command::Cancel(..)]);
    fixture.step_is_sampled(1, 1, &[version(0)], [0.0, 0.0]);
    assert_eq!(samples_for(&fixture.commands, 0), 2);
    fixture.step_is_sampled(1, 2, &[version(0)], [1.0, 1.0]);
    assert_eq!(fixture.batch_sent(), Some(1), "the last stays as it is");
    fixture.step_is_learned(1);
    let done = fixture.commands.iter().find_map(|command| match command {
        Command::RecordStep(done) => Some((
            done.record.get(Metric::GroupsResampled)? as u32,
            done.record.get(Metric::TokensSampled)? as u64,
        )),
        _ => None,
    });
    assert_eq!(done, Some((2, 6)));
}

#[test]
fn resampling_uses_the_same_reward_comparison_as_the_learner() {
    let mut fixture = SchedulerFixture::one_worker(SchedulerPlan {
        max_resamples: 1,
        comparison: Comparison::EachReward(
            [tina_results::NormalizedReward {
                weight: 0.0,
                omits_missing: false,
            }]
            .into(),
        ),
        ..ahead(0)
    });
    fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
    assert_eq!(fixture.batch_sent(), None, "the only reward has no weight");
    assert_eq!(samples_for(&fixture.commands, 0), 2);
}

#[test]
fn a_stop_ends_the_run_with_the_step_under_way_though_others_are_sampled_ahead() {
    let mut fixture = SchedulerFixture::one_worker(ahead(2));
    fixture.step_is_sampled(2, 0, &[version(0)], [0.0, 1.0]);
    fixture.send(STOP);
    fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
    assert_eq!(fixture.batch_sent(), Some(1));
    fixture.step_is_learned(1);
    assert_eq!(fixture.ending(), Some(STOPPED));
    assert_eq!(fixture.batch_sent(), None);
}

/// Returns a paused pipeline whose second step is sampled, and waits for the first one's evaluation.
fn paused_before_an_evaluation() -> SchedulerFixture {
    let mut fixture = SchedulerFixture::one_worker(SchedulerPlan {
        eval_every: 1,
        eval_examples: 1,
        eval_samples: 1,
        eval_before: false,
        ..ahead(2)
    });
    fixture.send(Event::Pause);
    for step in [2, 1] {
        fixture.step_is_sampled(step, 0, &[version(0)], [0.0, 1.0]);
    }
    fixture.step_is_learned(1);
    fixture
}

#[test]
fn a_stop_does_not_wait_for_a_step_that_needs_an_evaluation_first() {
    let mut fixture = paused_before_an_evaluation();
    let commands = fixture.send(STOP);
    assert_eq!(first_cancelled(commands), Some(RoundId::train(3)));
    assert_matches!(
        commands,
        [_, Command::Cancel(..), Command::Cancel(..), Command::End]
    );
    assert_eq!(fixture.ending(), Some(STOPPED));
}

#[test]
fn a_pause_allows_the_evaluation_that_open_steps_wait_for() {
    let mut fixture = paused_before_an_evaluation();
    fixture.loads(0, version(1), &[-1.0, -2.0]);
    assert_eq!(fixture.scheduler.phase(), v1::Phase::Evaluating);
    assert_eq!(fixture.scheduler.steps_begun(), 3);
}

/// Returns a run after its first step, whose only worker is on the learner's GPU.
fn one_gpu_after_a_step(max_staleness: u64) -> SchedulerFixture {
    let mut fixture = SchedulerFixture::one_worker(SchedulerPlan {
        learner_gpus: vec![tina_base::device::DeviceName::Cuda(0)],
        ..ahead(max_staleness)
    });
    let worker = fixture.scheduler.workers.open.get_mut(&0).unwrap();
    worker.device.as_mut().unwrap().device = "cuda:0".to_owned();
    fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
    fixture.step_is_learned(1);
    fixture.send(Event::Lost(LEARNER, "killed".to_owned()));
    fixture
}

#[test]
fn a_replay_waits_for_the_samples_on_its_gpu_unless_training_is_pipelined() {
    for max_staleness in [0, 1] {
        let mut fixture = one_gpu_after_a_step(max_staleness);
        let is_replaying =
            |fixture: &SchedulerFixture| fixture.scheduler.learner.as_ref().unwrap().busy;
        fixture.loads(0, version(1), &[-1.0, -2.0]);
        fixture.learner_joins();
        assert_eq!(is_replaying(&fixture), max_staleness > 0);

        fixture.step_is_sampled(2, 0, &[version(1)], [0.0, 1.0]);
        assert!(is_replaying(&fixture));
        fixture.step_is_learned(1);
        assert_eq!(fixture.batch_sent(), Some(2));
    }
}

#[test]
fn a_synchronous_worker_waits_for_the_replay_on_its_gpu() {
    let mut fixture = one_gpu_after_a_step(0);
    fixture.learner_joins();
    fixture.loads(0, version(1), &[-1.0, -2.0]);
    assert!(fixture.steps_handed().is_empty());
    fixture.step_is_learned(1);
    assert_eq!(fixture.steps_handed(), [2]);
}

fn first_cancelled(commands: &[Command]) -> Option<RoundId> {
    commands.iter().find_map(|command| match command {
        Command::CancelRoundsFrom(first) => Some(*first),
        _ => None,
    })
}

#[test]
fn a_stop_drops_all_steps_but_the_oldest() {
    for (staleness, expected) in [(0, None), (4, Some(RoundId::train(2)))] {
        let mut fixture = SchedulerFixture::one_worker(ahead(staleness));
        assert_eq!(first_cancelled(fixture.send(STOP)), expected);

        fixture.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
        fixture.step_is_learned(1);
        assert_eq!(fixture.ending(), Some(STOPPED));
    }
}

#[test]
fn an_early_end_leaves_the_later_open_steps_untrained() {
    let mut fixture = SchedulerFixture::one_worker(ahead(4));
    for step in 1..=3 {
        fixture.step_is_sampled(step, 0, &[version(0)], [0.0, 1.0]);
    }
    fixture
        .scheduler
        .apply_stop(StopTime::AfterStep(2), EndReason::Solved);
    fixture.step_is_learned(1);
    assert_eq!(fixture.batch_sent(), Some(2));
    fixture
        .scheduler
        .apply_stop(StopTime::AfterStep(1), EndReason::Solved);
    assert_eq!(
        fixture.scheduler.step_counts().last,
        2,
        "the learner has step 2"
    );
    let cancelled = fixture.commands.iter().filter_map(|command| match command {
        Command::Cancel(_, group, _) => Some(group.round().step()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(cancelled), [4, 4, 5, 5]);
    assert_eq!(first_cancelled(&fixture.commands), Some(RoundId::train(3)));

    fixture.step_is_learned(2);
    assert_eq!(fixture.batch_sent(), None);
    assert_eq!(fixture.ending(), Some(EndReason::Solved));
}

#[test]
fn a_stop_waits_only_for_processes_that_are_connected_and_a_halt_for_none() {
    let lost = |stream| Event::Lost(stream, "gone".into());
    for staleness in [0, 4] {
        let mut sampling = SchedulerFixture::one_worker(ahead(staleness));
        sampling.send(STOP);
        assert_eq!(sampling.ending(), None);
        sampling.send(lost(0));
        assert_eq!(sampling.ending(), Some(STOPPED));

        for is_halted in [false, true] {
            let mut training = SchedulerFixture::one_worker(ahead(staleness));
            training.step_is_sampled(1, 0, &[version(0)], [0.0, 1.0]);
            training.send(STOP);
            training.send(lost(0));
            assert_eq!(training.ending(), None);
            if is_halted {
                training.commands = training
                    .scheduler
                    .apply_stop(StopTime::Now, EndReason::TimeLimit);
            } else {
                training.send(lost(LEARNER));
            }
            assert_eq!(training.ending(), Some(STOPPED));
        }
    }
}

#[test]
fn a_missed_step_can_be_recorded_only_with_its_batch_and_its_settings() {
    let can_record = |max_staleness, settings_since, samples| {
        let stale = |index| {
            scored(v1::Completion {
                group_id: RoundId::train(4).group(0).to_wire(),
                ..completion(0, index, version(1))
            })
        };
        let restored = RestoredState {
            versions: (0..4).map(version).collect(),
            completions: (0..samples).map(stale).collect(),
            ..Default::default()
        };
        let plan = SchedulerPlan {
            settings_since: Some(settings_since),
            ..ahead(max_staleness)
        };
        Scheduler::new(plan, restored).can_record_next_step()
    };
    assert!(can_record(2, 0, 2));
    assert!(!can_record(0, 0, 2), "the samples are too stale now");
    assert!(!can_record(2, 3, 2), "the step had other settings");
    assert!(!can_record(2, 0, 1), "a sample is missing");
}
