//! Records where the time goes: the seconds of each phase, and the timeline of each step.

pub(crate) mod lane;

use std::{mem::take, time::Duration};

use tina_base::{Purpose, device::DeviceName};
use tina_proto::v1::{self, PhaseTimes, SpanKind};

use crate::{
    Scheduler,
    direct::device_name,
    learner::Learner,
    rounds::round::Round,
    timeline::lane::{Lane, Span},
    workers::{Worker, activity::GpuUse},
};

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// When the previous step ended.
    start: Duration,
    /// The phases since the previous step.
    pub(super) phases: PhaseTimes,
    /// The phases of this process's earlier steps.
    earlier_phases: PhaseTimes,
    /// Whether LLM judges are ranking the batch that the learner is waiting for.
    pub(super) is_ranking: bool,
    scoring: Lane,
    learner: Lane,
    transfer: Lane,
    evaluation: Lane,
}

/// Where the time since the previous step has gone.
pub(super) struct StepTimes {
    pub(super) phases: PhaseTimes,
    pub(super) activity: Vec<v1::WorkerActivity>,
    pub(super) gpus: GpuUse,
    pub(super) timeline: v1::Timeline,
}

impl Scheduler {
    /// Returns the seconds of each phase since this process started.
    pub fn phase_times(&self) -> PhaseTimes {
        self.timeline.earlier_phases + self.timeline.phases
    }

    /// Adds the time that has just passed to the phase that the next step was waiting for.
    pub(super) fn count_phase(&mut self, passed: Duration) {
        let mut times = self.timeline.phases;
        let has_workers = self.workers.usable().next().is_some();
        let round = self.evaluation().or(self.rounds.open.values().next());
        let phase = match round {
            _ if self.awaits_eval_results => &mut times.evaluate,
            _ if self.timeline.is_ranking => &mut times.score,
            _ if self.is_training() => &mut times.train,
            _ if self.batch.is_some() || self.policy.is_none() => &mut times.wait,
            Some(round) if round.is_complete() => &mut times.wait,
            Some(round) if round.needs_workers() && !has_workers => &mut times.wait,
            Some(round) if round.id.purpose() == Purpose::Eval => &mut times.evaluate,
            Some(round) if round.needs_workers() => &mut times.sample,
            Some(_) => &mut times.score,
            None if self.is_syncing() => &mut times.sync,
            None => &mut times.wait,
        };
        *phase += passed.as_secs_f64();
        self.timeline.phases = times;
    }

    /// Updates the lanes that don't belong to a worker. This must follow every event.
    pub(super) fn update_lanes(&mut self) {
        let is_ranking = self.timeline.is_ranking;
        let is_scoring = is_ranking || self.rounds.open.values().any(Round::is_scoring);
        let is_training = self.is_training() && !is_ranking;
        let is_syncing = self.is_syncing();
        let is_evaluating = self.evaluation().is_some() || self.awaits_eval_results;
        let (timeline, now) = (&mut self.timeline, self.now);
        for (lane, kind, is_active) in [
            (&mut timeline.scoring, SpanKind::Score, is_scoring),
            (&mut timeline.learner, SpanKind::Train, is_training),
            (&mut timeline.transfer, SpanKind::Sync, is_syncing),
            (&mut timeline.evaluation, SpanKind::Evaluate, is_evaluating),
        ] {
            lane.set(is_active.then_some(kind), now);
        }
    }

    fn is_training(&self) -> bool {
        self.learner.as_ref().is_some_and(|learner| learner.busy)
    }

    fn is_syncing(&self) -> bool {
        let is_loading = |worker: &Worker| worker.loading_since.is_some();
        self.policy.is_some() && !self.is_synced() && self.workers.usable().any(is_loading)
    }

    fn evaluation(&self) -> Option<&Round> {
        let mut rounds = self.rounds.open.values();
        rounds.find(|round| round.id.purpose() == Purpose::Eval)
    }

    /// Ends the timeline of a step. The learner spent the last `seconds_publish` uploading the
    /// adapter, which counts as weight sync instead of training.
    pub(super) fn end_timeline(&mut self, seconds_publish: f64) -> StepTimes {
        let (timeline, now) = (&mut self.timeline, self.now);
        let start = std::mem::replace(&mut timeline.start, now);
        let mut phases = take(&mut timeline.phases);
        let seconds_publish = seconds_publish.min(phases.train).max(0.0);
        phases.train -= seconds_publish;
        phases.sync += seconds_publish;
        timeline.earlier_phases = timeline.earlier_phases + phases;

        let mut shared = timeline.learner.take(now);
        if let Some(last) = shared.last_mut() {
            let publish = Duration::from_secs_f64(seconds_publish);
            let end = last.end;
            last.end = end.saturating_sub(publish).max(last.start);
            let (kind, start) = (SpanKind::Publish, last.end);
            shared.push(Span { kind, start, end });
        }
        shared.extend(timeline.scoring.take(now));
        shared.extend(timeline.transfer.take(now));
        shared.extend(timeline.evaluation.take(now));
        let mut spans: Vec<_> = shared.iter().map(|one| to_wire(one, "", start)).collect();

        let mut activity = Vec::new();
        let mut gpus = GpuUse::default();
        for worker in self.workers.connected_and_departed() {
            let mut own = worker.activity.sampling.take(now);
            own.extend(worker.activity.loading.take(now));
            spans.extend(own.iter().map(|one| to_wire(one, &worker.id, start)));
            activity.extend(end_step(worker, self.learner.as_ref(), now));
            gpus.add(take(&mut worker.activity.gpu));
        }
        activity.sort_by(|a, b| a.worker_id.cmp(&b.worker_id));
        StepTimes {
            phases,
            activity,
            gpus,
            timeline: v1::Timeline {
                start_seconds: start.as_secs_f64(),
                duration_seconds: (now - start).as_secs_f64(),
                spans,
            },
        }
    }
}

fn to_wire(span: &Span, worker_id: &str, origin: Duration) -> v1::TimelineSpan {
    v1::TimelineSpan {
        kind: span.kind.into(),
        worker_id: worker_id.to_owned(),
        start: span.start.saturating_sub(origin).as_secs_f64(),
        end: span.end.saturating_sub(origin).as_secs_f64(),
    }
}

/// Returns what a worker did since the previous step, or `None` if it was away all that time.
fn end_step(
    worker: &mut Worker,
    learner: Option<&Learner>,
    now: Duration,
) -> Option<v1::WorkerActivity> {
    let usage = worker.activity.end_step(now);
    let batching = take(&mut worker.activity.batching);
    if (usage.busy + usage.idle).is_zero() {
        return None;
    }
    Some(v1::WorkerActivity {
        worker_id: worker.id.to_string(),
        busy_seconds: usage.busy.as_secs_f64(),
        idle_seconds: usage.idle.as_secs_f64(),
        tokens: usage.tokens,
        shares_learner_device: learner.is_some_and(|learner| {
            worker.address.machine() == learner.address.machine()
                && device_name(worker.device.as_ref()).map(DeviceName::hardware)
                    == device_name(learner.device.as_ref()).map(DeviceName::hardware)
        }),
        passes: batching.passes,
        fixed_pass_seconds: batching.fixed_pass_seconds.unwrap_or(0.0),
        kv_limit_tokens: batching.kv_limit_tokens,
    })
}
