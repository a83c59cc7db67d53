//! The inference engine, which executes the scheduler's decisions on a decoder and its paged KV
//! cache.
//!
//! - `pass` runs one forward pass, which mixes prefill and decoding. `rows` has its inputs, and
//!   `drafts` adds draft tokens to them.
//! - `ahead` lets a GPU start the next pass early.
//! - `prompts` prefills each prompt once for all its completions, with prefix caching.
//! - `memory` keeps the KV cache within its limit, by preemption if necessary.
//! - `utilization` measures the use of a GPU's memory and bandwidth.

mod ahead;
mod drafts;
mod memory;
mod pass;
mod prompts;
mod rows;
mod utilization;

use std::{
    mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Instant,
};

use tina_config::AdapterSwap;
use tina_grammar::{Grammar, GrammarCompiler};
use tina_model::{Decoder, KvCache, ModelError, OperationCounter, PromptKv};
use tina_proto::v1::{PolicyVersion, RunningSample};

use self::{pass::StartedSequence, prompts::PromptCache};
use crate::{
    SampleError,
    request::{Event, PolicyAdapter, Request},
    scheduler::{BatchScheduler, SchedulingMode, SlotLimit},
    seed::Uniforms,
    sequence::Sequence,
    speculation::{DEFAULT_DRAFT_TOKENS, DraftScope, Drafter, Roofline},
    stop::TokenText,
};

/// The KV cache limit is divided by this number to get the memory that cached conversations may use
/// while they wait for their next turn.
const CONVERSATION_SHARE: usize = 4;

#[derive(Clone)]
pub struct EngineOptions {
    /// The tokenizer, which decodes sampled tokens so that their text can be searched for stop
    /// strings.
    pub tokenizer: Arc<dyn TokenText>,
    /// Compiles grammars for constrained decoding. With `None`, requests that have a grammar fail.
    pub grammars: Option<Arc<GrammarCompiler>>,
    /// The random seed, from which the seed of each completion is derived.
    pub seed: u64,
    /// The maximum length of a prompt plus its completion, in tokens.
    pub max_sequence_tokens: usize,
    /// The initial number of sequences that run concurrently.
    pub slots: usize,
    /// The maximum number of concurrent sequences (slots). The engine adds slots up to this number
    /// while memory allows, but only if `kv_bytes` is set. 0 disables growth.
    pub max_slots: usize,
    /// The KV cache limit in bytes. With `None` there is no limit, and the number of concurrent
    /// sequences is fixed.
    pub kv_bytes: Option<usize>,
    /// Whether an idle engine frees its GPU memory, so that a colocated learner can use it.
    pub shares_gpu: bool,
    /// Whether prompts come from multi-turn conversations with an RL environment. The engine may
    /// then be idle between turns.
    pub has_environment: bool,
    /// How a new adapter replaces the old one while completions are being sampled.
    pub swap: AdapterSwap,
    /// Whether to optimise for latency, with short forward passes that prefill short prompts
    /// alongside long ones. Otherwise the engine optimises for throughput.
    pub low_latency: bool,
    /// The most tokens that a sequence drafts in one pass. 0 turns speculative decoding off.
    pub draft_tokens: usize,
    pub draft_scope: DraftScope,
    /// What further rows are taken to cost. With `None` the engine measures it.
    pub roofline: Option<Roofline>,
}

impl EngineOptions {
    /// Returns the default options: up to 64 concurrent sequences of up to 2,048 tokens each, with
    /// no memory limit.
    pub fn new(tokenizer: Arc<dyn TokenText>) -> Self {
        Self {
            tokenizer,
            grammars: None,
            seed: 0,
            max_sequence_tokens: 2048,
            slots: 64,
            max_slots: 0,
            kv_bytes: None,
            shares_gpu: false,
            has_environment: false,
            swap: AdapterSwap::Drain,
            low_latency: false,
            draft_tokens: DEFAULT_DRAFT_TOKENS,
            draft_scope: DraftScope::All,
            roofline: None,
        }
    }
}

/// The time of the passes without prefill since the start. It stays 0 unless the GPU's bandwidth is known.
#[derive(Clone, Copy, Debug, Default)]
pub struct DecodingTime {
    pub nanos: u64,
    /// The time that their memory traffic would take at the GPU's peak bandwidth.
    pub nanos_at_peak: u64,
}

/// Counters of the engine's load, which a worker reports in its heartbeats.
#[derive(Debug, Default)]
pub struct Gauges {
    /// The number of batch slots in use. Each slot holds one running completion.
    pub slots_used: AtomicU32,
    /// The number of completions that are waiting to join the running batch.
    pub queued: AtomicU32,
    /// The number of completions that may run concurrently.
    pub slots: AtomicU32,
    /// The current size of the KV cache in bytes.
    pub kv_bytes: AtomicU64,
    /// The KV cache limit in bytes, or 0 if there is none.
    pub kv_limit: AtomicU64,
    /// The number of tokens that were sampled since the start.
    pub tokens: AtomicU64,
    /// The number of prompt tokens that were prefilled since the start.
    pub prompt_tokens: AtomicU64,
    /// The number of rows that forward passes have computed since the start, for prefill and
    /// decoding. Sequences that share a row count once.
    pub rows: AtomicU64,
    /// The number of forward passes since the start.
    pub passes: AtomicU64,
    /// The number of tokens that were drafted since the start.
    pub draft_tokens: AtomicU64,
    /// The number of those that were accepted. Each has saved its sequence a pass.
    pub accepted_tokens: AtomicU64,
    /// Unlike the other counters, this one advances within a forward pass.
    pub operations: OperationCounter,
    running: Mutex<Vec<RunningSample>>,
    decoding_time: Mutex<DecodingTime>,
    peak_gpu_bytes: AtomicU64,
}

impl Gauges {
    /// Returns the unfinished completions with their lengths so far.
    pub fn running(&self) -> Vec<RunningSample> {
        self.lock_running().clone()
    }

    pub fn decoding_time(&self) -> DecodingTime {
        *self.lock_decoding_time()
    }

    /// Returns the most memory that the GPU had in use after a pass since the last call, or 0.
    pub fn take_peak_gpu_bytes(&self) -> u64 {
        self.peak_gpu_bytes.swap(0, Ordering::Relaxed)
    }

    fn lock_decoding_time(&self) -> MutexGuard<'_, DecodingTime> {
        let time = self.decoding_time.lock();
        time.unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_running(&self) -> MutexGuard<'_, Vec<RunningSample>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The inference engine, which samples completions with continuous batching. Each running
/// completion occupies one slot of the batch.
///
/// The engine only makes progress in [`Engine::step`]. [`EngineThread`](crate::EngineThread) calls
/// that in a loop on another thread.
pub struct Engine {
    decoder: Arc<Decoder>,
    options: EngineOptions,
    scheduler: BatchScheduler,
    cache: KvCache,
    /// The running completion in each slot, from its first token on.
    sequences: Vec<Option<Sequence>>,
    prompts: PromptCache,
    drafter: Option<Drafter>,
    /// The number of passes since the drafter last proposed many tokens.
    quiet_passes: usize,
    last_pass_ended: Instant,
    adapter: PolicyAdapter,
    /// The adapter that replaces `adapter` as soon as `options.swap` allows it.
    next_adapter: Option<PolicyAdapter>,
    /// The logits of the last forward pass on a CPU, `[n, vocab]`. The buffer is kept for reuse.
    logits: Vec<f32>,
    /// The events that the next call to `step` will return.
    events: Vec<Event>,
    token_events: bool,
    steps: u64,
    /// The number of allocations that have failed since the last token was sampled.
    shortages: u32,
    /// The size of the KV cache when the GPU's memory was last measured.
    measured_cache_bytes: usize,
    gauges: Arc<Gauges>,
}

/// Why a sample can't start.
enum StartError {
    /// The prompt has no KV cache. If memory was short, a later attempt may succeed.
    Prompt(ModelError),
    Grammar(SampleError),
}

impl Engine {
    /// Creates an engine that samples from the model without an adapter.
    ///
    /// # Errors
    /// Fails if the device has no memory for the KV cache.
    pub fn new(decoder: Arc<Decoder>, options: EngineOptions) -> Result<Self, ModelError> {
        let limit = SlotLimit {
            slots: options.slots,
            max_slots: options.max_slots.max(options.slots),
            kv_bytes: options.kv_bytes,
        };
        let mode = if options.low_latency {
            SchedulingMode::LowLatency
        } else {
            SchedulingMode::Throughput
        };

        let gauges = Gauges::default();
        let kv_limit = options.kv_bytes.unwrap_or_default() as u64;
        gauges.slots.store(limit.slots as u32, Ordering::Relaxed);
        gauges.kv_limit.store(kv_limit, Ordering::Relaxed);

        // The paged KV cache allocates memory on demand, so unused slots cost nothing.
        let mut cache = decoder.new_cache(limit.max_slots, options.max_sequence_tokens)?;
        cache.grow_for_conversations(options.kv_bytes.unwrap_or_default() / CONVERSATION_SHARE);
        if options.has_environment || options.low_latency {
            cache.expect_conversations();
        }

        Ok(Self {
            drafter: drafts::new_drafter(&decoder, &options, &cache),
            cache,
            sequences: (0..limit.max_slots).map(|_| None).collect(),
            decoder,
            scheduler: BatchScheduler::new(limit, mode),
            options,
            prompts: PromptCache::default(),
            adapter: PolicyAdapter::base(),
            next_adapter: None,
            logits: Vec::new(),
            events: Vec::new(),
            token_events: false,
            quiet_passes: 0,
            last_pass_ended: Instant::now(),
            steps: 0,
            shortages: 0,
            measured_cache_bytes: 0,
            gauges: Arc::new(gauges),
        })
    }

    /// Also emits an event for every new token (streaming).
    #[must_use]
    pub fn with_token_events(mut self) -> Self {
        self.token_events = true;
        self
    }

    /// The engine's load. [`Engine::step`] updates it.
    pub fn gauges(&self) -> Arc<Gauges> {
        Arc::clone(&self.gauges)
    }

    pub fn is_idle(&self) -> bool {
        self.scheduler.is_idle() && self.next_adapter.is_none() && self.events.is_empty()
    }

    /// Queues the completions of `request` that have the given indices. If they can't be sampled,
    /// the next call to [`Engine::step`] returns a failure event.
    pub fn submit(&mut self, request: &Arc<Request>, indices: &[u32]) {
        if let Err(error) = self.queue(request, indices) {
            self.events.push(Event::Failed {
                request: Arc::clone(request),
                indices: indices.to_vec(),
                error,
            });
        }
        self.report_load(0);
    }

    /// Queues completions if the request accepts the loaded policy version.
    fn queue(&mut self, request: &Arc<Request>, indices: &[u32]) -> Result<(), SampleError> {
        let held = self.adapter.version();
        if let Some(wanted) = &request.version
            && wanted.digest != held.digest
            && (self.options.swap == AdapterSwap::Drain || !request.accepts(held))
        {
            let wanted = wanted.clone();
            return Err(match self.adapter.weights() {
                Some(_) => SampleError::OtherVersion {
                    wanted,
                    loaded: held.clone(),
                },
                None => SampleError::NoAdapter { wanted },
            });
        }
        Ok(self.scheduler.add(request, indices)?)
    }

    /// Cancels the given completions of request `id`, or all its completions if `indices` is empty.
    /// No event is emitted for them.
    pub fn cancel(&mut self, id: u64, indices: &[u32]) {
        for slot in self.scheduler.cancel(id, indices) {
            self.sequences[slot] = None;
            self.cache.release(slot);
        }
        self.prompts.retain(|id| self.scheduler.has_request(id));
        self.free_idle_memory();
        self.report_load(0);
    }

    /// Switches to `adapter` (weight sync) as soon as the [`AdapterSwap`] mode allows it.
    pub fn load_adapter(&mut self, adapter: PolicyAdapter) {
        self.next_adapter = Some(adapter);
        self.swap_adapter();
    }

    /// Changes the version of the current adapter, after a training step that didn't change its
    /// weights.
    pub fn rename_adapter(&mut self, version: PolicyVersion) {
        self.adapter.rename(version);
    }

    /// Runs one forward pass, which decodes at least one token for every running sequence and prefills a chunk
    /// of prompts.
    pub fn step(&mut self) -> Vec<Event> {
        self.swap_adapter();
        self.scheduler.fill_slots();
        self.recover_from_shortage();
        self.preempt();

        let mut tokens = self.start_sequences();
        tokens += self.gauges().operations.count(|| self.pass());
        // The forward pass may have finished the prefill of some prompts.
        tokens += self.start_sequences();
        if tokens > 0 {
            self.shortages = 0;
        }

        let kv = self.kv_usage();
        self.evict_states(&kv, 0);
        self.scheduler.adjust_slots(kv.held, kv.sequences.len());
        self.free_idle_memory();
        self.report_load(tokens);
        self.take_events()
    }

    /// Returns the events that have occurred since the last step, without running a pass.
    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        mem::take(&mut self.events)
    }

    /// Frees the GPU memory once the engine is idle. This happens before the last completion is
    /// reported, so a learner that waits for that completion finds the memory free.
    fn free_idle_memory(&mut self) {
        if !self.options.shares_gpu || !self.scheduler.is_idle() {
            return;
        }
        // Multi-turn conversations would have to be prefilled again if their KV cache were freed.
        // So the cache is kept if the learner still has at least four times as much memory free.
        let leaves_most = |free: usize| free >= 4 * self.cache.bytes();
        if self.options.has_environment && self.decoder.available_bytes().is_some_and(leaves_most) {
            return;
        }
        self.cache.shrink();
    }

    fn report_load(&self, tokens: u64) {
        let gauges = &self.gauges;
        let running = self.scheduler.running();
        let waiting = self.scheduler.waiting();
        let slots = self.scheduler.limit.slots;
        gauges.slots_used.store(running as u32, Ordering::Relaxed);
        gauges.queued.store(waiting as u32, Ordering::Relaxed);
        gauges.slots.store(slots as u32, Ordering::Relaxed);
        let held = self.cache.pages_held().0;
        gauges.kv_bytes.store(held as u64, Ordering::Relaxed);
        gauges.tokens.fetch_add(tokens, Ordering::Relaxed);

        let sequences = self.sequences.iter().flatten();
        *gauges.lock_running() = sequences.map(Sequence::progress).collect();
    }

    /// Switches to the pending adapter, if there is one and the running completions allow the
    /// switch.
    fn swap_adapter(&mut self) {
        let scheduler = &self.scheduler;
        let swap = self.options.swap;
        let next = self.next_adapter.take_if(|next| match swap {
            AdapterSwap::Drain => scheduler.is_idle(),
            AdapterSwap::Keep | AdapterSwap::Recompute => scheduler
                .samples()
                .all(|sample| sample.request.accepts(next.version())),
        });
        let Some(next) = next else { return };

        let start = Instant::now();
        if next.digest() != self.adapter.digest() {
            // Cached prompts are stale now, so new completions must prefill with the new adapter.
            self.prompts = PromptCache::default();
            self.cache.change_adapter();
            if swap == AdapterSwap::Recompute {
                (0..self.sequences.len()).for_each(|slot| self.cache.release(slot));
            }
        }

        let version = next.version().clone();
        drop_on_other_thread(mem::replace(&mut self.adapter, next));
        self.events.push(Event::AdapterLoaded {
            version,
            pause: start.elapsed(),
        });
    }

    /// Starts the completions whose prompt is prefilled, as far as memory allows, and queues the
    /// other prompts for prefill. Returns the number of tokens sampled, which is one per new
    /// completion.
    fn start_sequences(&mut self) -> u64 {
        let slots = 0..self.sequences.len();
        let waiting: Vec<usize> = slots.filter(|slot| self.waits_for_prompt(*slot)).collect();
        if waiting.is_empty() {
            return 0;
        }

        // If nothing is decoding, all prompts are prefilled first, so that their completions decode
        // as one batch.
        let prompts_first = !self.options.low_latency
            && self.sequences.iter().all(Option::is_none)
            && !self.prompts.pending.is_empty();

        let mut kv = self.kv_usage();
        let mut started = Vec::new();
        for slot in waiting {
            if !self.may_start(slot, &mut kv) {
                continue;
            }
            let outcome = if prompts_first {
                self.queue_prefill(slot).map(|()| None)
            } else {
                self.start_in(slot)
            };
            match outcome {
                Ok(Some(prompt)) => started.push(StartedSequence { slot, prompt }),
                Ok(None) => {}
                Err(StartError::Prompt(error)) if self.back_off(&error) => return 0,
                Err(StartError::Prompt(error)) => self.fail_prompt(slot, error),
                Err(StartError::Grammar(error)) => self.fail_sample(slot, error),
            }
            kv.sequences.extend(self.cached_sequence(slot));
        }

        self.first_tokens(&started)
    }

    fn fail_prompt(&mut self, slot: usize, error: ModelError) {
        if let Some(sample) = &self.scheduler.slots()[slot] {
            let group = sample.request.id;
            let source = Arc::new(error);
            self.fail_sample(slot, SampleError::Prompt { group, source });
        }
    }

    fn waits_for_prompt(&self, slot: usize) -> bool {
        self.scheduler.slots()[slot].is_some() && self.cache.is_empty(slot)
    }

    /// Queues the prompt of the sample in `slot` for prefill, without starting the sample.
    fn queue_prefill(&mut self, slot: usize) -> Result<(), StartError> {
        let Some(sample) = &self.scheduler.slots()[slot] else {
            return Ok(());
        };
        let request = &sample.request;
        self.prompts
            .get_or_queue(request, &self.decoder, &mut self.cache)
            .map_err(StartError::Prompt)?;
        Ok(())
    }

    /// Starts the sample in `slot` if its prompt is prefilled, and otherwise queues the prompt.
    /// Returns the prompt's KV cache if the sample needs its first token.
    fn start_in(&mut self, slot: usize) -> Result<Option<PromptKv>, StartError> {
        let Some(sample) = &self.scheduler.slots()[slot] else {
            return Ok(None);
        };
        let request = &sample.request;
        let index = sample.index;

        let computed = self
            .prompts
            .get_or_queue(request, &self.decoder, &mut self.cache)
            .map_err(StartError::Prompt)?;
        let Some(prompt) = computed else {
            return Ok(None);
        };

        self.cache
            .attach(slot, prompt)
            .map_err(StartError::Prompt)?;
        if self.sequences[slot].is_some() {
            // The sequence is resuming after preemption, so it already has its first token.
            return Ok(None);
        }

        let key = &request.prompt_key;
        let uniforms = Uniforms::new(self.options.seed, key, index, self.adapter.digest());
        let sequence = new_sequence(request, index, uniforms, &self.options);
        self.sequences[slot] = Some(sequence.map_err(StartError::Grammar)?);
        Ok(Some(prompt.clone()))
    }

    /// Reports new tokens of a sequence, and removes it from its slot if it has ended.
    fn report(&mut self, slot: usize) {
        if self.token_events
            && let Some(sequence) = &mut self.sequences[slot]
            && let Some(tokens) = sequence.take_unreported()
        {
            self.events.push(Event::Tokens {
                id: sequence.request.id,
                index: sequence.index,
                tokens,
            });
        }

        let Some(sequence) = self.sequences[slot].take_if(|sequence| sequence.has_ended()) else {
            return;
        };
        let request = Arc::clone(&sequence.request);
        let index = sequence.index;
        let outcome = sequence.into_completion();
        if let Ok(completion) = &outcome {
            self.cache.finish(slot, &completion.tokens);
        }
        self.free_slot(slot, request.id);

        self.events.push(match outcome {
            Ok(completion) => Event::Completed {
                request,
                completion,
            },
            Err(error) => Event::Failed {
                request,
                indices: vec![index],
                error,
            },
        });
    }

    /// Reports an error for the completion in `slot`, which has either not started decoding or has
    /// been preempted.
    fn fail_sample(&mut self, slot: usize, error: SampleError) {
        let Some(sample) = self.scheduler.slots()[slot].clone() else {
            return;
        };
        self.sequences[slot] = None;
        self.free_slot(slot, sample.request.id);
        self.events.push(Event::Failed {
            request: sample.request,
            indices: vec![sample.index],
            error,
        });
    }

    fn free_slot(&mut self, slot: usize, id: u64) {
        self.cache.release(slot);
        self.scheduler.finish(slot);
        if !self.scheduler.has_request(id) {
            self.prompts.retain(|other| other != id);
        }
    }
}

/// Creates completion `index` of a request, constrained by the request's grammar if it has one.
fn new_sequence(
    request: &Arc<Request>,
    index: u32,
    uniforms: Uniforms,
    options: &EngineOptions,
) -> Result<Sequence, SampleError> {
    let longest = options.max_sequence_tokens;
    let sequence = Sequence::new(Arc::clone(request), index, uniforms, longest);
    let Some(grammar) = Grammar::from_wire(&request.params.form) else {
        return Ok(sequence);
    };
    let Some(compiler) = &options.grammars else {
        return Err(SampleError::NoGrammarCompiler);
    };
    let state = compiler.start(&grammar, &request.prompt)?;
    Ok(sequence.with_grammar(state)?)
}

/// Frees an adapter on another thread, because freeing a large adapter takes milliseconds and would
/// delay decoding.
fn drop_on_other_thread(adapter: PolicyAdapter) {
    let thread = std::thread::Builder::new().name("old adapter".to_owned());
    // If no thread can be started, the adapter is dropped here with the closure.
    let _ = thread.spawn(move || drop(adapter));
}

#[cfg(test)]
mod tests;
