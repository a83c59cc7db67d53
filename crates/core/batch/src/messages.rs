//! Turns a record into the messages for the learner, for a new step and a replayed one alike.

use std::collections::BTreeSet;

use tina_base::Version;
use tina_proto::v1;
use tina_results::Group;
use tina_run::journal::UpdateRecord;

/// What the learner receives for one step.
#[derive(Debug)]
pub struct StepMessages {
    pub begin: v1::BeginStep,
    pub groups: Vec<v1::TrainingGroup>,
    pub end: v1::EndStep,
    version: Version,
}

impl StepMessages {
    /// Describes the step after `version`. `sampled` has the completions that the record refers to, in its
    /// order.
    pub fn new(record: &UpdateRecord, sampled: &[Group], version: Version) -> Self {
        let versions = sampled.iter().flatten().flat_map(|one| one.versions());
        let known = BTreeSet::from_iter(versions);
        let mut messages = Self {
            begin: v1::BeginStep {
                version: Some(version.into()),
                groups: record.groups.len() as u32,
                known: known.into_iter().map(|&version| version.into()).collect(),
                ..v1::BeginStep::default()
            },
            groups: Vec::new(),
            end: v1::EndStep {
                step: version.step + 1,
            },
            version,
        };

        if record.is_sampled {
            for (recorded, group) in record.groups.iter().zip(sampled) {
                messages.add_sampled(recorded.clone(), group);
            }
        } else {
            messages.add_targets(record.groups.clone());
        }
        messages.add_targets(record.imitated.clone());
        messages
    }

    fn add_sampled(&mut self, mut recorded: v1::TrainingGroup, sampled: &Group) {
        for (completion, scored) in recorded.completions.iter_mut().zip(sampled) {
            completion.completion = Some(scored.wire().clone());
        }
        self.groups.push(recorded);
    }

    /// Adds groups of SFT targets. The learner expects log-probs and a policy version, but doesn't use them.
    pub fn add_targets(&mut self, mut groups: Vec<v1::TrainingGroup>) {
        let completions = groups.iter_mut().flat_map(|group| &mut group.completions);
        for target in completions.flat_map(|one| &mut one.completion) {
            target.logprobs = vec![0.0; target.tokens.len()];
            target.versions = vec![v1::VersionSpan {
                start: 0,
                version: Some(self.version.into()),
            }];
        }
        self.groups.extend(groups);
    }
}
