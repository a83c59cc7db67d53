//! A simulated worker, which batches continuously.

use std::time::Duration;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tina_base::{GroupId, SampleId, Version};
use tina_proto::v1::PassCost;
use tina_sampler::PassMeter;

use super::Device;

pub(super) struct Sequence {
    pub(super) id: SampleId,
    pub(super) version: Version,
    pub(super) length: usize,
    generated: usize,
    is_in_pass: bool,
}

impl Sequence {
    pub(super) fn new(id: SampleId, version: Version, length: usize) -> Self {
        Self {
            id,
            version,
            length,
            generated: 0,
            is_in_pass: false,
        }
    }
}

pub(super) struct Pass {
    pub(super) rows: usize,
    pub(super) started: Duration,
}

pub(super) struct Worker {
    pub(super) device: Device,
    /// Each worker has its own jitter, so that adding a worker doesn't change that of the others.
    pub(super) jitter: ChaCha8Rng,
    pub(super) meter: PassMeter,
    pub(super) reported_cost: Option<PassCost>,
    pub(super) sequences: Vec<Sequence>,
    pub(super) pass: Option<Pass>,
    /// The step of the adapter that is being loaded.
    pub(super) loading: Option<u64>,
    /// The step of the adapter that waits for that load. A newer one replaces it.
    pub(super) next_load: Option<u64>,
    pub(super) probe_seconds: f64,
    pub(super) tokens: u64,
    pub(super) passes: u64,
}

impl Worker {
    pub(super) fn new(device: Device, seed: u64) -> Self {
        Self {
            device,
            jitter: ChaCha8Rng::seed_from_u64(seed),
            meter: PassMeter::default(),
            reported_cost: None,
            sequences: Vec::new(),
            pass: None,
            loading: None,
            next_load: None,
            probe_seconds: 0.0,
            tokens: 0,
            passes: 0,
        }
    }

    /// Forms a batch, and returns its rows. It decodes the running sequences, and prefills the
    /// prompts of new ones unless a running sequence has the same prompt.
    pub(super) fn schedule(&mut self, prompt_tokens: usize, common_tokens: usize) -> usize {
        assert!(self.sequences.len() <= self.device.slots);
        let mut rows = 0;
        let mut prefilled: Vec<GroupId> = Vec::new();
        for sequence in &mut self.sequences {
            let group = sequence.id.group;
            let is_first_of_group = !prefilled.contains(&group);
            if is_first_of_group && !sequence.is_in_pass {
                rows += prompt_tokens;
            } else if is_first_of_group || sequence.generated >= common_tokens {
                rows += 1;
            }
            prefilled.push(group);
            sequence.is_in_pass = true;
        }
        rows
    }

    /// Adds a token to each sequence of the batch, and returns those that have ended.
    pub(super) fn decode(&mut self) -> Vec<Sequence> {
        self.passes += 1;
        for sequence in self.sequences.iter_mut().filter(|one| one.is_in_pass) {
            sequence.generated += 1;
            self.tokens += 1;
        }
        let has_ended = |sequence: &mut Sequence| sequence.generated == sequence.length;
        self.sequences.extract_if(.., has_ended).collect()
    }
}
