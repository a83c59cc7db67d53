//! A standalone evaluation has a fixed list of policies instead of a learner. Workers load and
//! sample each of them in turn.

use super::{Scheduler, types::Command};

impl Scheduler {
    pub fn has_fixed_policies(&self) -> bool {
        !self.plan.fixed_policies.is_empty()
    }

    pub(super) fn fixed_policies_are_done(&self) -> bool {
        self.has_fixed_policies() && self.next_fixed_policy().is_none()
    }

    /// Returns the index of the next adapter to evaluate in a standalone evaluation.
    fn next_fixed_policy(&self) -> Option<usize> {
        let mut places = 0..self.plan.fixed_policies.len();
        places.find(|place| !self.done.evals.contains(&(*place as u64)))
    }

    /// In a standalone evaluation, switches to the next adapter once the previous adapter is
    /// evaluated and a worker has reported the base model's digest. Returns whether the adapter
    /// changed.
    pub(super) fn adopt_fixed_policy(&mut self) -> bool {
        let Some(place) = self.next_fixed_policy() else {
            return false;
        };
        let version = self.plan.fixed_policies[place];
        if self.policy() == Some(version) {
            return false;
        }
        let Some(model_digest) = self.model_digest.clone() else {
            return false;
        };
        match self.done.versions.get(place) {
            Some(recorded) if *recorded != version => {
                let reason = format!(
                    "the stored evaluation is of other adapters (it has {recorded} in place of \
                     {version}); write this evaluation to another folder"
                );
                self.fail(reason);
                return false;
            }
            Some(_) => {}
            None => {
                self.done.versions.push(version);
                self.out.push(Command::RecordStart(version, model_digest));
            }
        }
        self.adopt(version, None);
        true
    }
}
