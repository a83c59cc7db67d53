//! A rollout worker that follows the rules of `crates/core/sampler/src/scheduler.rs`: continuous batching,
//! chunked prefill, preemption, and slots that adapt to the KV cache's limit.

use tina_base::{GroupId, SampleId, Version};
use tina_proto::v1;
use tina_sampler::PassMeter;

use super::{
    Case,
    gpu::{Gpu, KV_BYTES_PER_TOKEN},
};

const PREFILL_ROWS: usize = 512;
const MIN_PREFILL_ROWS: usize = 128;
const GROW_BELOW: f64 = 0.6;
const SHRINK_ABOVE: f64 = 0.9;
/// To save time, several passes are simulated at once, but no more than this fraction of a typical
/// completion. Only new samples and adapters wait for their end.
const MAX_STRETCH: f64 = 0.01;

pub(super) struct Sequence {
    id: SampleId,
    length: usize,
    sampled: usize,
    /// The only version that may sample it, if the assignment was exact.
    exact: Option<Version>,
    versions: Vec<v1::VersionSpan>,
    /// The tokens left to prefill or recompute, or `None` while it has no KV cache.
    uncached: Option<usize>,
    is_in_pass: bool,
}

impl Sequence {
    pub(super) fn new(id: SampleId, length: usize, exact: Option<Version>) -> Self {
        Self {
            id,
            length,
            sampled: 0,
            exact,
            versions: Vec::new(),
            uncached: None,
            is_in_pass: false,
        }
    }

    fn into_completion(self) -> v1::Completion {
        v1::Completion {
            group_id: self.id.group.to_wire(),
            sample_index: self.id.index,
            tokens: vec![1; self.length],
            logprobs: vec![0.0; self.length],
            versions: self.versions,
            finish_reason: v1::FinishReason::Stop.into(),
            ..Default::default()
        }
    }
}

pub(super) struct Worker {
    gpu: Gpu,
    prompt_tokens: usize,
    kv_limit: usize,
    max_stretch: usize,
    slots: usize,
    max_slots: usize,
    /// The samples in their order of arrival. The first `running` have a slot.
    sequences: Vec<Sequence>,
    running: usize,
    version: Option<Version>,
    /// The adapter that is prepared, and waits for the exact samples of the old one.
    pub(super) next_version: Option<Version>,
    /// The number of passes that are being computed.
    stretch: usize,
    meter: PassMeter,
    tokens: u64,
    passes: u64,
    heartbeats: u64,
}

impl Worker {
    pub(super) fn new(case: &Case) -> Self {
        Self {
            gpu: case.gpu,
            prompt_tokens: case.prompt_tokens,
            kv_limit: case.kv_tokens,
            max_stretch: (MAX_STRETCH * case.lengths.median).ceil() as usize,
            slots: case.slots() as usize,
            max_slots: case.max_slots() as usize,
            sequences: Vec::new(),
            running: 0,
            version: None,
            next_version: None,
            stretch: 0,
            meter: PassMeter::default(),
            tokens: 0,
            passes: 0,
            heartbeats: 0,
        }
    }

    pub(super) fn is_computing(&self) -> bool {
        self.stretch > 0
    }

    pub(super) fn submit(&mut self, sequence: Sequence) {
        assert!(sequence.exact.is_none() || sequence.exact == self.version);
        self.sequences.push(sequence);
    }

    pub(super) fn cancel(&mut self, group: GroupId, indices: &[u32]) {
        let is_cancelled = |one: &Sequence| {
            one.id.group == group && (indices.is_empty() || indices.contains(&one.id.index))
        };
        let running = self.sequences[..self.running].iter();
        self.running -= running.filter(|one| is_cancelled(one)).count();
        self.sequences.retain(|one| !is_cancelled(one));
    }

    /// Switches to the prepared adapter and returns its version, unless a sample needs the old one.
    pub(super) fn swap_adapter(&mut self) -> Option<Version> {
        let next = self.next_version?;
        let mut exact = self.sequences.iter().filter_map(|one| one.exact);
        if exact.any(|version| version != next) {
            return None;
        }
        self.version = self.next_version.take();
        self.version
    }

    /// Starts the next passes, and returns how long they take. Returns `None` if there is no work.
    pub(super) fn start_passes(&mut self) -> Option<f64> {
        self.running = self.running.max(self.slots.min(self.sequences.len()));
        if self.running == 0 {
            return None;
        }
        let held = self.fit_kv_cache();
        let running = &mut self.sequences[..self.running];

        let mut decoding = 0;
        let mut context = 0;
        let mut stretch = self.max_stretch;
        for sequence in running.iter_mut() {
            sequence.is_in_pass = sequence.uncached == Some(0);
            if sequence.is_in_pass {
                decoding += 1;
                context += self.prompt_tokens + sequence.sampled;
                stretch = stretch.min(sequence.length - sequence.sampled);
            }
        }

        let chunk = (PREFILL_ROWS * (self.running - decoding) / self.running).max(MIN_PREFILL_ROWS);
        let mut prefilled = 0;
        for uncached in running.iter_mut().filter_map(|one| one.uncached.as_mut()) {
            let rows = (chunk - prefilled).min(*uncached);
            *uncached -= rows;
            prefilled += rows;
        }

        let room = self.kv_limit.saturating_sub(held) / decoding.max(1);
        self.stretch = if prefilled > 0 {
            1
        } else {
            stretch.min(room).max(1)
        };
        let rows = decoding + prefilled;
        let mean_context = context + decoding * self.stretch / 2;
        let seconds = self.gpu.pass_seconds(rows, mean_context);
        let kv_bytes = (held * KV_BYTES_PER_TOKEN) as u64;
        for _ in 0..self.stretch {
            self.meter.record(rows as u64, kv_bytes, seconds);
        }
        Some(self.stretch as f64 * seconds)
    }

    /// Ends the passes that were started, and returns the completions that ended with them.
    pub(super) fn end_passes(&mut self) -> Vec<v1::Completion> {
        let stretch = std::mem::take(&mut self.stretch);
        self.passes += stretch as u64;
        let version = self.version.unwrap();
        for sequence in &mut self.sequences[..self.running] {
            if !sequence.is_in_pass {
                continue;
            }
            let last = sequence
                .versions
                .last()
                .and_then(|span| span.version.as_ref());
            if last.is_none_or(|last| last.step != version.step) {
                sequence.versions.push(v1::VersionSpan {
                    start: sequence.sampled as u32,
                    version: Some(version.into()),
                });
            }
            sequence.sampled += stretch;
            self.tokens += stretch as u64;
        }

        let ended = self
            .sequences
            .extract_if(.., |one| one.sampled == one.length);
        let ended: Vec<v1::Completion> = ended.map(Sequence::into_completion).collect();
        self.running -= ended.len();
        self.adjust_slots();
        ended
    }

    /// Returns the tokens in the KV cache. The completions of a prompt share its tokens.
    fn held_tokens(&self) -> usize {
        let mut tokens = 0;
        let mut last_group = None;
        for sequence in &self.sequences[..self.running] {
            if sequence.uncached.is_some() {
                tokens += sequence.sampled;
                if last_group.replace(sequence.id.group) != Some(sequence.id.group) {
                    tokens += self.prompt_tokens;
                }
            }
        }
        tokens
    }

    fn cached(&self) -> impl Iterator<Item = &Sequence> {
        let running = self.sequences[..self.running].iter();
        running.filter(|one| one.uncached.is_some())
    }

    /// Preempts the shortest sequences until the next pass fits, and then starts or resumes those for
    /// which there is room. Returns the tokens in the KV cache.
    fn fit_kv_cache(&mut self) -> usize {
        let mut held = self.held_tokens();
        while held + self.running > self.kv_limit && self.cached().count() > 1 {
            let cached = self
                .sequences
                .iter_mut()
                .filter(|one| one.uncached.is_some());
            cached.min_by_key(|one| one.sampled).unwrap().uncached = None;
            held = self.held_tokens();
        }

        let admitted = (SHRINK_ABOVE * self.kv_limit as f64) as usize;
        let mut last_group = None;
        for sequence in &mut self.sequences[..self.running] {
            if sequence.uncached.is_none() {
                let needs_prompt = last_group != Some(sequence.id.group);
                let tokens = sequence.sampled + usize::from(needs_prompt) * self.prompt_tokens;
                if held > 0 && held + tokens > admitted {
                    continue;
                }
                sequence.uncached = Some(tokens);
                held += tokens;
            }
            last_group = Some(sequence.id.group);
        }
        held
    }

    fn adjust_slots(&mut self) {
        let share = self.held_tokens() as f64 / self.kv_limit as f64;
        if share > SHRINK_ABOVE {
            self.slots = self.slots.min(self.cached().count()).max(1);
        } else if share < GROW_BELOW
            && self.sequences.len() >= self.slots
            && self.cached().count() + self.sequences.len() - self.running >= self.slots
        {
            self.slots = (self.slots + (self.slots / 4).max(1)).min(self.max_slots);
        }
    }

    pub(super) fn heartbeat(&mut self) -> v1::WorkerHeartbeat {
        // Operations also advance during an update, because the learner shares the counter.
        self.heartbeats += 1;
        let started = self.sequences.iter().filter(|one| one.sampled > 0);
        let running = started.map(|one| v1::RunningSample {
            group_id: one.id.group.to_wire(),
            sample_index: one.id.index,
            tokens: one.sampled as u32,
        });
        v1::WorkerHeartbeat {
            slots: self.slots as u32,
            slots_used: self.running as u32,
            queued: (self.sequences.len() - self.running) as u32,
            kv_bytes: (self.held_tokens() * KV_BYTES_PER_TOKEN) as u64,
            kv_limit_bytes: (self.kv_limit * KV_BYTES_PER_TOKEN) as u64,
            tokens_total: self.tokens,
            passes_total: self.passes,
            operations_total: self.heartbeats,
            pass_cost: self.meter.cost(),
            running: running.collect(),
            ..Default::default()
        }
    }
}
