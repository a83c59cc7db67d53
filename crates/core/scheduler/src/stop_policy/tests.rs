use std::{assert_matches, path::Path};

use tina_config::RunLimit;

use super::*;

/// A run of 10 steps, which gives up after 2 steps without a signal or 2 evaluations without a gain.
struct Run {
    policy: StopPolicy,
    steps: Vec<StepRecord>,
    evals: Vec<v1::EvalRecord>,
    /// The number of steps after the finished ones that the learner has, and that are open.
    in_training: u64,
    open: u64,
    last: u64,
    budget: Option<Budget>,
}

impl Run {
    fn new() -> Self {
        Self::with_settings(&[])
    }

    fn with_settings(sets: &[&str]) -> Self {
        let sets = Vec::from_iter(sets.iter().map(ToString::to_string));
        let text = "run = {name = 't', steps = 10, max_steps_without_signal = 2}\n\
                    model.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    eval = {every = 1, patience = 2}\nreward = [{kind = 'numeric'}]";
        let config = RunConfig::parse(text, "t", Path::new("/"), &sets, |_, _| ()).unwrap();
        Self {
            policy: StopPolicy::new(Arc::new(config), &[]),
            steps: Vec::new(),
            evals: Vec::new(),
            in_training: 0,
            open: 0,
            last: 10,
            budget: None,
        }
    }

    fn after_steps(steps: u64) -> Self {
        let mut run = Self::new();
        for _ in 0..steps {
            assert_eq!(run.step(NoSignal::Unspecified), []);
        }
        run
    }

    fn decide<T>(&mut self, check: fn(&mut StopPolicy, &RunProgress<'_>) -> T) -> T {
        let done = self.steps.len() as u64;
        let progress = RunProgress {
            counts: StepCounts {
                done,
                committed: done + self.in_training,
                begun: done + self.open,
                last: self.last,
            },
            steps: &self.steps,
            evals: &self.evals,
            budget: self.budget,
        };
        check(&mut self.policy, &progress)
    }

    fn step(&mut self, no_signal: NoSignal) -> Vec<StopDecision> {
        self.steps.push(StepRecord {
            step: self.steps.len() as u64 + 1,
            no_signal,
            rewards: vec![v1::RewardRecord::default()],
            ..Default::default()
        });
        self.decide(StopPolicy::after_step)
    }

    fn evaluate(&mut self, accuracy: f64) -> Option<StopDecision> {
        self.evals.push(v1::EvalRecord {
            step: self.steps.len() as u64,
            accuracy,
            accuracy_low: accuracy - 0.1,
            ..Default::default()
        });
        self.decide(StopPolicy::after_evaluation)
    }

    fn resume(&mut self) -> Option<StopDecision> {
        let reasons = Vec::from_iter(self.steps.iter().map(|step| step.no_signal));
        let streak = reasons
            .rsplit(|reason| *reason == NoSignal::Unspecified)
            .next();
        self.policy = StopPolicy::new(self.policy.config.clone(), streak.unwrap());
        self.decide(StopPolicy::at_start)
    }
}

/// Steps take 10 seconds, and there are no evaluations.
fn budget(seconds_left: f64) -> Budget {
    Budget {
        limit: RunLimit::Cost,
        seconds_left,
        step_seconds: 10.0,
        eval_seconds: 0.0,
        eval_every: 0,
    }
}

fn endings(decisions: impl IntoIterator<Item = StopDecision>) -> Vec<(StopTime, EndReason)> {
    let ending = |decision: StopDecision| (decision.when, decision.reason);
    decisions.into_iter().map(ending).collect()
}

fn after_step(step: u64, reason: EndReason) -> [(StopTime, EndReason); 1] {
    [(StopTime::AfterStep(step), reason)]
}

fn warning(decision: &StopDecision) -> &str {
    match &decision.message {
        Some(StopMessage::Warning(text)) => text,
        other => panic!("{other:?} is no warning"),
    }
}

#[test]
fn patience_ends_a_run_and_its_resume_at_the_same_step() {
    let mut run = Run::new();
    for accuracy in [0.5, 0.2] {
        assert_eq!(run.evaluate(accuracy), None);
        assert_eq!(run.resume(), None);
        run.step(NoSignal::Unspecified);
    }

    let decision = run.evaluate(0.2);
    assert_eq!(run.resume(), decision);
    assert_eq!(endings(decision), after_step(2, EndReason::Patience));
}

#[test]
fn patience_is_no_reason_after_the_last_step() {
    let mut run = Run::after_steps(8);
    for accuracy in [0.5, 0.2] {
        run.evaluate(accuracy);
        run.step(NoSignal::Unspecified);
    }
    assert_eq!(run.evaluate(0.2), None);
}

#[test]
fn only_consecutive_steps_without_a_signal_fail_a_run() {
    let mut run = Run::new();
    for step in [NoSignal::CutOff, NoSignal::Unspecified, NoSignal::CutOff] {
        assert_eq!(run.step(step), []);
    }

    let ended = endings(run.step(NoSignal::CutOff));
    let [(StopTime::Now, EndReason::NoSignal(text))] = &ended[..] else {
        panic!("{ended:?}");
    };
    assert!(text.contains("2 steps in a row"), "{text}");
}

#[test]
fn a_resume_continues_the_streak_and_gets_another_try_after_a_failure() {
    let mut run = Run::new();
    for _ in 0..2 {
        assert_eq!(run.step(NoSignal::CutOff), []);
        assert_eq!(run.resume(), None);
        assert_eq!(run.step(NoSignal::CutOff)[0].when, StopTime::Now);
        assert_eq!(run.resume(), None);
    }
}

#[test]
fn a_solved_task_ends_a_run_and_its_resume() {
    let mut run = Run::new();
    assert_eq!(run.step(NoSignal::Solved), []);
    let decisions = run.step(NoSignal::Solved);
    assert!(warning(&decisions[0]).starts_with("Solved"));
    assert_eq!(endings(decisions), after_step(2, EndReason::Solved));
    assert_eq!(endings(run.resume()), after_step(2, EndReason::Solved));

    // A resume with `--stop-after 2` has nothing left to shorten.
    run.last = 2;
    assert_eq!(run.resume(), None);
}

#[test]
fn a_pipeline_also_finishes_the_step_that_the_learner_has() {
    for (earlier, reason) in [(0, EndReason::Solved), (7, EndReason::Finished)] {
        let mut run = Run::after_steps(earlier);
        run.in_training = 1;
        run.open = 1;
        run.step(NoSignal::Solved);
        assert_eq!(
            endings(run.step(NoSignal::Solved)),
            after_step(earlier + 3, reason)
        );
    }
}

#[test]
fn a_budget_shortens_a_run_to_the_steps_that_fit_and_warns_once() {
    let mut run = Run::after_steps(3);
    run.open = 3;
    run.budget = Some(budget(1000.0));
    assert_eq!(run.step(NoSignal::Unspecified), []);

    run.budget = Some(budget(35.0));
    let first = run.step(NoSignal::Unspecified);
    assert!(warning(&first[0]).starts_with("cost.budget_usd is nearly reached"));
    assert_eq!(endings(first), after_step(7, EndReason::CostLimit));

    // That step took longer than expected.
    run.last = 7;
    run.budget = Some(budget(5.0));
    let second = run.step(NoSignal::Unspecified);
    assert_eq!(second[0].message, None);
    assert_eq!(endings(second), after_step(6, EndReason::CostLimit));
}

#[test]
fn a_budget_that_lasts_to_the_last_step_is_no_reason() {
    let mut run = Run::after_steps(9);
    run.budget = Some(budget(1.0));
    assert_eq!(run.step(NoSignal::Unspecified), []);
}

#[test]
fn the_first_reason_to_shorten_a_run_counts() {
    let mut run = Run::new();
    run.step(NoSignal::Solved);
    run.budget = Some(budget(1.0));
    let decisions = run.step(NoSignal::Solved);
    assert_eq!(decisions.len(), 2);
    assert_eq!(decisions[1].reason, EndReason::Solved);
    assert_eq!(decisions[1].message, None);
}

#[test]
fn at_its_limit_a_run_ends_at_once_unless_work_is_under_way() {
    let pause = Some(Standstill::Pause);
    assert_eq!(StopPolicy::at_limit(&budget(1.0), pause), None);
    assert_eq!(StopPolicy::at_limit(&budget(-29.0), None), None);

    for (seconds_left, standstill, words) in [
        (0.0, pause, "during a pause"),
        (0.0, Some(Standstill::RewardOutage), "a reward was down"),
        (0.0, Some(Standstill::MissingProcess), "was missing"),
        (-30.0, None, "before the current step"),
    ] {
        let decision = StopPolicy::at_limit(&budget(seconds_left), standstill).unwrap();
        assert!(warning(&decision).contains(words), "{decision:?}");
        assert_eq!(decision.when, StopTime::Now);
        assert_eq!(decision.reason, EndReason::CostLimit);
    }
}

#[test]
fn truncated_completions_teach_with_a_teacher_unless_they_are_masked() {
    let ends = |settings: &[&str]| {
        let mut run = Run::with_settings(settings);
        run.step(NoSignal::CutOff);
        !run.step(NoSignal::CutOff).is_empty()
    };

    let teacher = "teacher.source=hf:a/c";
    assert!(ends(&[]));
    assert!(!ends(&[teacher]));
    assert!(!ends(&["algorithm.advantage_path=advantage.py"]));
    assert!(ends(&[teacher, "algorithm.mask_truncated=true"]));
}

#[test]
fn a_short_run_without_any_score_fails() {
    let last_decisions = |limit: u64, first: NoSignal| {
        let limit = format!("run.max_steps_without_signal={limit}");
        let mut run = Run::with_settings(&["run.steps=3", &limit]);
        assert_eq!(run.step(first), []);
        assert_eq!(run.step(NoSignal::NotJudged), []);
        run.step(NoSignal::NotJudged)
    };

    let decisions = last_decisions(20, NoSignal::NotJudged);
    assert_matches!(decisions[0].reason, EndReason::NoSignal(_));
    assert_eq!(last_decisions(20, NoSignal::Unspecified), []);
    assert_eq!(last_decisions(0, NoSignal::NotJudged), []);
}

#[test]
fn a_fork_without_any_score_fails_although_its_parent_had_some() {
    let mut run = Run::with_settings(&["run.steps=2", "run.max_steps_without_signal=20"]);
    run.step(NoSignal::Unspecified);
    run.steps[0].precedes_change = true;

    let decisions = run.step(NoSignal::NotJudged);
    assert_matches!(decisions[0].reason, EndReason::NoSignal(_));
    assert_eq!(run.resume().as_ref(), decisions.first());
}
