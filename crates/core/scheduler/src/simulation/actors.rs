//! Simulated workers and a simulated learner, with their failure modes.

use std::{collections::BTreeMap, sync::Arc};

use rand::RngExt;
use tina_base::{GroupId, RoundId, SampleId, Version};
use tina_proto::v1;
use tina_results::Completion;

use super::{
    Happening, Simulation,
    world::{MODEL, key_of, probe, tokens_of, train},
};
use crate::{
    address::{Address, StreamId},
    types::{Assignment, Command, Event, PromptKey},
};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Honest,
    OtherModel,
    OtherArithmetic,
    Hostile,
}

pub(super) struct SimWorker {
    pub(super) kind: Kind,
    pub(super) stream: Option<StreamId>,
    pub(super) process: u64,
    pub(super) has_model: bool,
    pub(super) wanted: Option<Version>,
    pub(super) loaded: Option<Version>,
    pub(super) decoding: BTreeMap<SampleId, Decoding>,
    pub(super) unacked: BTreeMap<SampleId, Completion>,
}

/// A sample that a worker is working on.
pub(super) struct Decoding {
    /// The stream on which the sample was last requested.
    stream: StreamId,
    begun: Version,
    pub(super) exact: bool,
    key: PromptKey,
}

pub(super) struct SimLearner {
    pub(super) stream: Option<StreamId>,
    pub(super) process: u64,
    pub(super) training: bool,
    pub(super) held: Version,
    pub(super) checkpoint: Version,
}

/// Builds a completion for a prompt. Token `i` is attributed to `versions[i]`, and any remaining
/// tokens to the last version.
fn completion(id: SampleId, key: PromptKey, tokens: Vec<u32>, versions: &[Version]) -> Completion {
    let spans = (0..).zip(versions).map(|(start, version)| v1::VersionSpan {
        start,
        version: Some((*version).into()),
    });
    let completion = v1::Completion {
        group_id: id.group.to_wire(),
        sample_index: id.index,
        logprobs: vec![0.0; tokens.len()],
        tokens,
        finish_reason: v1::FinishReason::Stop.into(),
        versions: spans.collect(),
        prompt_key: key.to_vec(),
        ..Default::default()
    };
    Completion::new(completion).expect("its parts fit")
}

pub(super) fn result_of(version: Version) -> v1::StepResult {
    v1::StepResult {
        version: Some(version.into()),
        probe_logprobs: probe(version),
        ..Default::default()
    }
}

impl Simulation {
    pub(super) fn dial(&mut self) -> StreamId {
        let stream = self.next_stream;
        self.next_stream += 1;
        self.streams.insert(stream, self.now);
        stream
    }

    pub(super) fn worker_dials(&mut self, index: usize) {
        if self.workers[index].stream.is_some() {
            return;
        }
        let stream = self.dial();
        self.workers[index].stream = Some(stream);
        let device = v1::DeviceInfo {
            device: "cpu".into(),
            numerics: "cpu-sim".into(),
            ..Default::default()
        };
        let hello = v1::WorkerHello {
            worker_id: format!("w{index}"),
            device: Some(device),
            ..Default::default()
        };
        self.report(
            stream,
            Event::WorkerHello {
                stream,
                address: Address::default(),
                hello,
                max_slots: u32::MAX,
            },
        );
        if self.workers[index].has_model {
            self.worker_ready(index);
        } else {
            let delay = self.rng.random_range(10..2000);
            let process = self.workers[index].process;
            self.later(delay, Happening::ModelLoaded(index, process));
        }
    }

    pub(super) fn learner_dials(&mut self) {
        if self.learner.training && self.rng.random_bool(0.5) {
            // The learner finishes its step before it reconnects.
            self.later(100, Happening::LearnerDials);
        } else if self.learner.stream.is_none() {
            // The learner abandons the step that it was computing.
            self.learner.process += 1;
            self.learner.training = false;
            let stream = self.dial();
            self.learner.stream = Some(stream);
            let device = v1::DeviceInfo {
                numerics: "cpu-sim".into(),
                ..Default::default()
            };
            let hello = v1::LearnerHello {
                learner_id: "l".into(),
                device: Some(device),
                ..Default::default()
            };
            self.report(
                stream,
                Event::LearnerHello(stream, Address::default(), hello),
            );
        }
    }

    pub(super) fn worker_ready(&mut self, index: usize) {
        let Some(stream) = self.workers[index].stream else {
            return;
        };
        let slots = self.rng.random_range(1..9);
        let other = self.workers[index].kind == Kind::OtherModel;
        let model_digest = if other {
            "another".into()
        } else {
            MODEL.into()
        };
        let ready = v1::WorkerReady {
            model_digest,
            slots,
            ..Default::default()
        };
        self.report(stream, Event::WorkerReady(stream, ready));
        let unacked: Vec<_> = self.workers[index].unacked.values().cloned().collect();
        for completion in unacked {
            self.report(stream, Event::Completion(stream, completion));
        }
    }

    /// Makes a simulated worker execute a command. `keys` has the prompt hashes of the requested
    /// samples.
    pub(super) fn worker_executes(
        &mut self,
        index: usize,
        stream: StreamId,
        command: Command,
        keys: &[PromptKey],
    ) {
        let process = self.workers[index].process;
        match command {
            Command::LoadAdapter { version, .. } => {
                if self.rng.random_bool(self.world.mischief) {
                    return; // The worker hangs, so the scheduler's timeout must handle it.
                }
                let worker = &mut self.workers[index];
                worker
                    .decoding
                    .retain(|_, decoding| decoding.stream == stream);
                if self.rng.random_bool(self.world.mischief) {
                    let loaded = v1::AdapterLoaded {
                        version: Some(version.into()),
                        error: "no".into(),
                        ..Default::default()
                    };
                    return self.report(stream, Event::AdapterLoaded(stream, loaded));
                }
                self.workers[index].wanted = Some(version);
                let delay = self.rng.random_range(5..200);
                self.later(delay, Happening::AdapterLoaded(index, process, version));
            }
            Command::Sample(_, assignment) => self.worker_samples(index, stream, assignment, keys),
            Command::Cancel(_, group, indices) => {
                for index_in_group in indices {
                    let id = SampleId {
                        group,
                        index: index_in_group,
                    };
                    self.workers[index].decoding.remove(&id);
                    self.workers[index].unacked.remove(&id);
                }
            }
            Command::Ack(_, sample) => {
                self.workers[index].unacked.remove(&sample);
            }
            _ => unreachable!(),
        }
    }

    fn worker_samples(
        &mut self,
        index: usize,
        stream: StreamId,
        assignment: Assignment,
        keys: &[PromptKey],
    ) {
        let Assignment {
            group,
            indices,
            version,
            exact,
        } = assignment;
        let process = self.workers[index].process;
        if self.workers[index].kind == Kind::Hostile {
            return self.answer_with_malice(stream, group, &indices, version);
        }
        let worker = &self.workers[index];
        assert!(worker.kind == Kind::Honest, "a refused worker got work");
        let held = worker.loaded.expect("asked before it had an adapter");
        if exact || self.world.plan.drain {
            assert_eq!(held, version, "asked for an adapter it hasn't");
        }
        assert!(held.step >= version.step, "asked for one that is to come");
        for (index_in_group, &key) in indices.into_iter().zip(keys) {
            let id = SampleId {
                group,
                index: index_in_group,
            };
            let begun = held;
            let decoding = Decoding {
                stream,
                begun,
                exact,
                key,
            };
            self.workers[index].decoding.insert(id, decoding);
            // Some workers stall, which makes the scheduler duplicate their samples on other
            // workers.
            let stalls = self.rng.random_bool(self.world.mischief);
            let delay = self.rng.random_range(20..1500) * if stalls { 6 } else { 1 };
            self.later(delay, Happening::Decoded(index, process, id));
        }
    }

    pub(super) fn adapter_loaded(&mut self, index: usize, process: u64, version: Version) {
        let drain = self.world.plan.drain;
        let worker = &mut self.workers[index];
        if worker.process == process && worker.wanted == Some(version) {
            let holds = |decoding: &Decoding| drain || decoding.exact;
            if worker.decoding.values().any(holds) {
                // Running samples finish with the old adapter before the new one is loaded.
                return self.later(20, Happening::AdapterLoaded(index, process, version));
            }
            worker.loaded = Some(version);
            let mut probe_logprobs = probe(version);
            if worker.kind == Kind::OtherArithmetic {
                probe_logprobs[1] += 1e-3;
            }
            if let Some(stream) = worker.stream {
                let version = Some(version.into());
                let loaded = v1::AdapterLoaded {
                    version,
                    probe_logprobs,
                    is_shared: self.world.is_colocated && index == 0,
                    ..Default::default()
                };
                self.report(stream, Event::AdapterLoaded(stream, loaded));
            }
        }
    }

    /// Behaves maliciously: withholds samples, fails them, returns them under another version, or
    /// returns samples that weren't assigned to this worker.
    fn answer_with_malice(
        &mut self,
        stream: StreamId,
        group: GroupId,
        indices: &[u32],
        version: Version,
    ) {
        for &index in indices {
            let id = SampleId { group, index };
            let completion = |id: SampleId, of: Version| {
                let key = key_of(id, &[]);
                Event::Completion(stream, completion(id, key, tokens_of(of, key), &[of]))
            };
            let event = match self.rng.random_range(0..4) {
                0 => continue,
                1 => Event::SampleFailed(
                    stream,
                    v1::SampleFailed {
                        group_id: group.to_wire(),
                        sample_indices: vec![index],
                        error: "malice".into(),
                    },
                ),
                2 => {
                    let step = 99;
                    completion(id, Version { step, ..version })
                }
                _ => {
                    let plan = &self.world.plan;
                    let other = SampleId {
                        group: group
                            .round()
                            .group(self.rng.random_range(0..plan.groups_per_step)),
                        index: self.rng.random_range(0..plan.samples_per_group),
                    };
                    completion(other, version)
                }
            };
            self.report(stream, event);
        }
    }

    pub(super) fn decoded(&mut self, index: usize, id: SampleId) {
        let worker = &mut self.workers[index];
        let (Some(Decoding { begun, key, .. }), Some(held)) =
            (worker.decoding.remove(&id), worker.loaded)
        else {
            return;
        };
        // The last token is sampled with the worker's current adapter, which may be newer than the
        // adapter that the sample started with.
        let mut tokens = tokens_of(begun, key);
        let mut versions = vec![begun];
        if held != begun {
            tokens[1] = tokens_of(held, key)[1];
            versions.push(held);
        }
        let stream = worker.stream;
        // The hostile worker may fail on this sample too, and three failing workers would end the
        // run.
        let most = if self.world.hostile { 1 } else { 2 };
        let spoil = self.rng.random_bool(self.world.mischief)
            && *self.spoiled.get(&id).unwrap_or(&0) < most;
        if spoil && let Some(stream) = stream {
            *self.spoiled.entry(id).or_default() += 1;
            if self.rng.random_bool(0.5) {
                let failed = v1::SampleFailed {
                    group_id: id.group.to_wire(),
                    sample_indices: vec![id.index],
                    error: "mischief".into(),
                };
                return self.report(stream, Event::SampleFailed(stream, failed));
            }
            let wrong = Version {
                step: 99,
                digest: [9; 32],
            };
            let completion = completion(id, key, tokens, &[wrong]);
            return self.report(stream, Event::Completion(stream, completion));
        }
        let completion = completion(id, key, tokens, &versions);
        self.workers[index].unacked.insert(id, completion.clone());
        if let Some(stream) = stream {
            if self.rng.random_bool(self.world.mischief) {
                let completion = completion.clone();
                self.report(stream, Event::Completion(stream, completion));
            }
            self.report(stream, Event::Completion(stream, completion));
        }
    }

    pub(super) fn learner_executes(&mut self, stream: StreamId, command: Command) {
        match command {
            Command::WelcomeLearner(_, resume) => {
                if let Some(resume) = resume
                    && self.learner.checkpoint.step > resume.step + 1
                {
                    panic!("the journal fell behind the checkpoint");
                }
                self.report_ready(stream);
            }
            Command::RestoreAdapter(_, version) => {
                assert_eq!(self.learner.held.step, version.step);
                self.learner.held = version;
                self.report_ready(stream);
            }
            Command::SendBatch(_, version, groups) => {
                let batch: Vec<Arc<Completion>> = groups.into_iter().flatten().collect();
                self.learn(version, &batch);
            }
            Command::ReplayBatch(_, version) => {
                let round = RoundId::train(version.step + 1);
                // If dynamic sampling replaced a group, only the last replacement is trained on.
                let mut batch: BTreeMap<(u32, u32), Arc<Completion>> = BTreeMap::new();
                for (id, scored) in &self.journal.completions {
                    if id.group.round() == round {
                        let place = id.group.number() % self.world.plan.groups_per_step;
                        batch.insert((place, id.index), scored.clone());
                    }
                }
                let batch: Vec<Arc<Completion>> = batch.into_values().collect();
                self.learn(version, &batch);
            }
            _ => unreachable!(),
        }
    }

    fn report_ready(&mut self, stream: StreamId) {
        let version = self.learner.held;
        let ready = v1::LearnerReady {
            model_digest: MODEL.into(),
            version: Some(version.into()),
            probe_logprobs: probe(version),
            last_result: (version.step > 0).then(|| result_of(version)),
            ..Default::default()
        };
        self.report(
            stream,
            Event::LearnerReady(stream, version, Box::new(ready)),
        );
    }

    pub(super) fn learn(&mut self, version: Version, batch: &[Arc<Completion>]) {
        let plan = &self.world.plan;
        assert_eq!(
            self.learner.held, version,
            "sent a batch for a version it hasn't"
        );
        assert_eq!(
            batch.len(),
            (plan.groups_of(version.step + 1) * plan.samples_per_group) as usize
        );
        let mut oldest = version.step.saturating_sub(plan.max_staleness);
        if version.step >= plan.stages.sft_steps {
            oldest = oldest.max(plan.stages.sft_steps);
        }
        for scored in batch {
            let sampled = scored.versions();
            let fine = sampled
                .iter()
                .all(|v| (oldest..=version.step).contains(&v.step));
            assert!(fine, "step {} trained on {sampled:?}", version.step + 1);
        }
        let tokens: Vec<Vec<u32>> = batch.iter().map(|s| s.tokens().to_vec()).collect();
        let nonce = if self.world.nondeterministic {
            self.rng.random()
        } else {
            0
        };
        let next = train(version, &tokens, nonce);
        let delay = self.rng.random_range(50..1500);
        self.learner.training = true;
        self.later(delay, Happening::Trained(self.learner.process, next));
    }

    pub(super) fn trained(&mut self, process: u64, version: Version) {
        if self.is_uploading() {
            return self.later(20, Happening::Trained(process, version));
        }
        if self.learner.process == process && version.step == self.learner.held.step + 1 {
            self.learner.held = version;
            self.learner.training = false;
            if version.step.is_multiple_of(self.world.checkpoint_every) {
                self.learner.checkpoint = version;
            }
            if let Some(stream) = self.learner.stream {
                self.upload(stream, version);
            }
        }
    }
}
