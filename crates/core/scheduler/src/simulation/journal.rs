//! An in-memory stand-in for the run's database, which also checks that each write is valid.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tina_base::{Purpose, RoundId, SampleId, Version};
use tina_results::{Completion, RestoredState};

use crate::types::SchedulerPlan;

pub(super) enum Write {
    Start(Version, String),
    Completion(Arc<Completion>),
    Step(Version, Vec<Vec<Arc<Completion>>>),
    Eval(Version, Vec<Vec<Arc<Completion>>>),
    Rollback(Version),
}

#[derive(Default)]
pub(super) struct Journal {
    pub(super) versions: Vec<Version>,
    pub(super) evals: Vec<u64>,
    pub(super) completions: BTreeMap<SampleId, Arc<Completion>>,
    pub(super) model: Option<String>,
    /// The stored completions that the current coordinator may write once more.
    replaceable: BTreeSet<SampleId>,
}

impl Journal {
    /// Makes the waiting writes durable, and returns the completions among them.
    pub(super) fn commit(
        &mut self,
        writes: Vec<Write>,
        plan: &SchedulerPlan,
    ) -> Vec<Arc<Completion>> {
        let journal = self;
        let mut recorded = Vec::new();
        for write in writes {
            match write {
                Write::Start(version, model) => {
                    assert_eq!(version.step, journal.versions.len() as u64);
                    assert!(version.step == 0 || !plan.fixed_policies.is_empty());
                    journal.versions.push(version);
                    journal.model = Some(model);
                }
                Write::Completion(scored) => {
                    let id = scored.id();
                    let before = journal.completions.insert(id, scored.clone());
                    recorded.push(scored);
                    let may_replace = journal.replaceable.remove(&id);
                    assert!(before.is_none() || may_replace, "{id:?} was counted twice");
                }
                Write::Step(version, groups) => {
                    assert_eq!(version.step, journal.versions.len() as u64);
                    let shape = (plan.groups_of(version.step), plan.samples_per_group);
                    journal.check_round(RoundId::train(version.step), &groups, shape);
                    journal.versions.push(version);
                }
                Write::Eval(version, groups) => {
                    let shape = (plan.eval_examples, plan.eval_samples);
                    journal.check_round(RoundId::eval(version.step), &groups, shape);
                    assert!(!journal.evals.contains(&version.step), "evaluated twice");
                    journal.evals.push(version.step);
                }
                Write::Rollback(version) => {
                    journal.versions.truncate(version.step as usize);
                    journal.versions.push(version);
                    journal.evals.retain(|&step| step < version.step);
                    let keep = RoundId::train(version.step);
                    journal.completions.retain(|id, _| id.group.round() <= keep);
                }
            }
        }
        recorded
    }

    /// Checks that all completions of a step or evaluation are present, in order, and stored.
    fn check_round(&self, round: RoundId, groups: &[Vec<Arc<Completion>>], shape: (u32, u32)) {
        assert_eq!(groups.len(), shape.0 as usize);
        for (g, group) in groups.iter().enumerate() {
            assert_eq!(group.len(), shape.1 as usize);
            for (index, scored) in group.iter().enumerate() {
                let id = scored.id();
                let place = (id.group.number() % shape.0) as usize;
                assert_eq!(
                    (id.group.round(), place, id.index),
                    (round, g, index as u32),
                    "out of order"
                );
                assert_eq!(&self.completions[&id], scored);
            }
        }
    }

    /// Notes that the coordinator restarts. If rewards need the whole batch, it samples a partly
    /// stored batch again, and the new completions replace the stored ones.
    pub(super) fn restart(&mut self, plan: &SchedulerPlan) {
        let is_partly_stored = |round: RoundId| {
            let total = match round.purpose() {
                Purpose::Train => plan.groups_of(round.step()) * plan.samples_per_group,
                Purpose::Eval => plan.eval_examples * plan.eval_samples,
            };
            let stored = self.completions.keys();
            stored.filter(|id| id.group.round() == round).count() < total as usize
        };
        let stored = self.completions.keys().copied();
        self.replaceable = stored
            .filter(|id| plan.scores_whole_rounds && is_partly_stored(id.group.round()))
            .collect();
    }

    /// The state from which a restarted coordinator resumes.
    pub(super) fn restored(&self) -> RestoredState {
        let done = self.versions.len().saturating_sub(1) as u64;
        let open = |id: RoundId| match id.purpose() {
            Purpose::Train => id.step() > done,
            Purpose::Eval => !self.evals.contains(&id.step()),
        };
        RestoredState {
            versions: self.versions.clone(),
            evals: self.evals.clone(),
            completions: self
                .completions
                .values()
                .filter(|scored| open(scored.id().group.round()))
                .cloned()
                .collect(),
            model_digest: self.model.clone(),
        }
    }
}
