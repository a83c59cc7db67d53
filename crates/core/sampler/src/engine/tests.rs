//! Tests the inference engine on a tiny random model.

mod any_gpu;
mod drafts;
mod gpu;
mod grammar;
mod memory;
mod pauses;
mod recurrent;
mod shared_kv;
mod swap;
mod turns;

use std::collections::BTreeMap;

use tina_model::Distribution;
use tina_proto::v1::{Completion, FinishReason, PolicyVersion, SamplingParams};

use super::*;
use crate::testing::{LONGEST, Letters, VOCAB, adapter, adapter_of, decoder, options};

struct EngineFixture {
    engine: Engine,
    version: PolicyVersion,
    events: Vec<Event>,
    /// Checks an invariant.
    after_step: Box<dyn Fn(&Engine)>,
}

/// Builds a prompt whose first token depends on `id`, so that requests share no prefix.
fn prompt_of(id: u64, tokens: u32) -> Vec<u32> {
    let token = |i| (i * i + 3 * i + id as u32) % VOCAB as u32;
    (0..tokens).map(token).collect()
}

impl EngineFixture {
    fn new(decoder: &Arc<Decoder>, slots: usize) -> Self {
        Self::with(decoder, options(slots))
    }

    fn with(decoder: &Arc<Decoder>, options: EngineOptions) -> Self {
        let mut fixture = Self {
            engine: Engine::new(Arc::clone(decoder), options).unwrap(),
            version: PolicyVersion::default(),
            events: Vec::new(),
            after_step: Box::new(|_| {}),
        };
        fixture.load(0.05);
        fixture
    }

    fn load(&mut self, shift: f64) {
        let adapter = adapter_of(self.engine.decoder.config(), 1, shift);
        self.version = adapter.version().clone();
        self.engine.load_adapter(adapter);
        self.finish();
        let loaded = self.events.pop();
        assert!(
            matches!(&loaded, Some(Event::AdapterLoaded { version, .. }) if *version == self.version),
            "{loaded:?}"
        );
    }

    fn request(&self, id: u64, params: SamplingParams) -> Request {
        let token = |i| ((id * 7 + i * 3) % VOCAB as u64) as u32;
        Request {
            id,
            prompt: (0..3 + id % 5).map(token).collect(),
            prompt_key: [id as u8; 32],
            params,
            version: Some(self.version.clone()),
            exact: false,
        }
    }

    fn submit(&mut self, request: Request, indices: &[u32]) {
        self.engine.submit(&Arc::new(request), indices);
    }

    /// Submits a request whose prompt has `tokens` tokens.
    fn sample_of(&mut self, id: u64, tokens: u32, indices: &[u32]) {
        let request = Request {
            prompt: prompt_of(id, tokens),
            ..self.request(id, params(20))
        };
        self.submit(request, indices);
    }

    fn sample(&mut self, id: u64, indices: &[u32], params: SamplingParams) {
        self.submit(self.request(id, params), indices);
    }

    fn step(&mut self) {
        self.events.extend(self.engine.step());
        (self.after_step)(&self.engine);
    }

    fn finish(&mut self) {
        while !self.engine.is_idle() {
            self.step();
        }
    }

    /// Tokens and log-prob bits of every completion, by group and index.
    fn completions(&mut self) -> Completions {
        self.finish();
        let taken = |event| match event {
            Event::Completed { completion, .. } => {
                let bits = completion.logprobs.iter().map(|l| l.to_bits()).collect();
                (
                    (completion.group_id, completion.sample_index),
                    (completion.tokens, bits),
                )
            }
            other => panic!("{other:?}"),
        };
        self.events.drain(..).map(taken).collect()
    }
}

type Completions = BTreeMap<(u64, u32), (Vec<u32>, Vec<u32>)>;

fn params(max_tokens: u32) -> SamplingParams {
    SamplingParams {
        temperature: 1.0,
        top_p: 1.0,
        max_tokens,
        stop_token_ids: vec![5],
        ..SamplingParams::default()
    }
}

#[test]
pub(super) fn a_sample_is_the_same_alone_and_in_any_company_slot_and_order() {
    let decoder = decoder();
    let mut all = EngineFixture::new(&decoder, 16);
    for group in 0..4 {
        all.sample(group, &[0, 1, 2, 3], params(20));
    }
    let expected = all.completions();
    assert_eq!(expected.len(), 16);
    let distinct: std::collections::BTreeSet<_> = expected.values().collect();
    assert_eq!(distinct.len(), 16, "samples of a group must differ");
    // The completions must not change with a smaller batch, with the reverse order, or when a group
    // is submitted in several calls.
    for slots in [1, 3, 5] {
        let mut fixture = EngineFixture::new(&decoder, slots);
        for index in [3, 1, 0, 2] {
            for group in (0..4).rev() {
                fixture.sample(group, &[index], params(20));
                fixture.step();
            }
        }
        assert_eq!(fixture.completions(), expected, "{slots} slots");
    }
    // A completion must also be identical when it is the only one in the batch.
    let mut fixture = EngineFixture::new(&decoder, 2);
    fixture.sample(2, &[3], params(20));
    assert_eq!(fixture.completions()[&(2, 3)], expected[&(2, 3)]);
}

/// Allows sequences of up to 800 tokens, which is longer than a prefill chunk.
fn long(slots: usize) -> EngineOptions {
    EngineOptions {
        max_sequence_tokens: 800,
        ..options(slots)
    }
}

#[test]
pub(super) fn completions_are_the_same_whenever_prompts_come_long_or_short() {
    let decoder = decoder();
    let prompts = [5, 300, 9, 700, 40, 16, 650];
    let mut all = EngineFixture::with(&decoder, long(32));
    for (group, tokens) in (0..).zip(prompts) {
        all.sample_of(group, tokens, &[0, 1, 2]);
    }
    let expected = all.completions();
    let cases = [(2, 0), (3, 2), (30, 1), (30, 5)].map(|(slots, steps)| (slots, steps, false));
    for (slots, steps, low_latency) in cases.into_iter().chain([(3, 2, true), (30, 5, true)]) {
        let options = EngineOptions {
            low_latency,
            ..long(slots)
        };
        let mut fixture = EngineFixture::with(&decoder, options);
        for index in [2, 0, 1] {
            for (group, tokens) in (0..).zip(prompts) {
                fixture.sample_of(group, tokens, &[index]);
                for _ in 0..steps {
                    fixture.step();
                }
            }
        }
        assert_eq!(
            fixture.completions(),
            expected,
            "{slots} slots, {steps} steps, low latency: {low_latency}"
        );
    }
}

#[test]
pub(super) fn what_decodes_gets_a_token_a_step_however_long_the_prompts_that_come() {
    let decoder = decoder();
    let mut fixture = EngineFixture::with(&decoder, long(4));
    let endless = SamplingParams {
        stop_token_ids: vec![],
        ..params(40)
    };
    fixture.sample(9, &[0], endless);
    fixture.step();
    for group in 0..3 {
        fixture.sample_of(group, 700, &[0]);
    }
    let gauges = fixture.engine.gauges();
    let read = || {
        let tokens = gauges.tokens.load(Ordering::Relaxed);
        (tokens, gauges.prompt_tokens.load(Ordering::Relaxed))
    };
    let (mut before, mut steps) = (read(), 0);
    while fixture.engine.sequences[3].is_none() {
        fixture.step();
        let now = read();
        assert!(now.0 > before.0, "the running sequence waits");
        let rows = now.1 - before.1;
        assert!((1..=512).contains(&rows), "{rows} rows in a step");
        (before, steps) = (now, steps + 1);
    }
    assert!(steps >= 6, "2100 rows in {steps} steps");
}

#[test]
pub(super) fn prompts_that_begin_alike_compute_that_beginning_once() {
    let decoder = decoder();
    let submit_request = |fixture: &mut EngineFixture, id: u64| {
        let own = [id as u32, 7, 9];
        let request = Request {
            prompt: (0..37).map(|i| i * i % 39).chain(own).collect(),
            ..fixture.request(id, params(20))
        };
        fixture.submit(request, &[0, 1]);
    };
    let mut expected = Completions::new();
    for group in 0..6 {
        let mut alone = EngineFixture::new(&decoder, 2);
        submit_request(&mut alone, group);
        expected.extend(alone.completions());
    }
    // With four slots, some prompts are prefilled concurrently and others later.
    let mut fixture = EngineFixture::new(&decoder, 4);
    let computed = fixture.engine.gauges();
    (0..6).for_each(|group| submit_request(&mut fixture, group));
    assert_eq!(fixture.completions(), expected);
    let computed = computed.prompt_tokens.load(Ordering::Relaxed);
    let (least, max) = (40 + 5 * 3, 3 * (40 + 3));
    assert!((least..=max).contains(&computed), "{computed}");
}

#[test]
pub(super) fn a_prompt_can_be_cancelled_half_way_and_asked_for_again() {
    let decoder = decoder();
    let mut plain = EngineFixture::with(&decoder, long(4));
    plain.sample_of(1, 700, &[0, 1]);
    plain.sample(2, &[0], params(20));
    let expected = plain.completions();
    let mut fixture = EngineFixture::with(&decoder, long(5));
    fixture.sample(2, &[0], params(20));
    fixture.step();
    fixture.sample_of(1, 700, &[0, 1, 2]);
    fixture.sample_of(3, 500, &[0]);
    fixture.step();
    // Cancel one of the samples that wait for a prompt, then all samples that wait for another.
    fixture.engine.cancel(1, &[2]);
    assert_eq!(fixture.engine.prompts.pending.len(), 2);
    fixture.engine.cancel(3, &[]);
    assert_eq!(fixture.engine.prompts.pending.len(), 1);
    assert!(fixture.engine.prompts.pending[0].rows.remaining() < 700);
    fixture.engine.cancel(1, &[]);
    assert!(fixture.engine.prompts.pending.is_empty());
    fixture.sample_of(1, 700, &[0, 1]);
    assert_eq!(fixture.completions(), expected);
    assert!(fixture.engine.prompts.is_empty());
}

#[test]
pub(super) fn a_prompt_that_cannot_be_computed_fails_alone() {
    let decoder = decoder();
    let mut plain = EngineFixture::new(&decoder, 8);
    plain.sample(1, &[0, 1], params(20));
    let expected = plain.completions();
    let mut fixture = EngineFixture::new(&decoder, 8);
    let bad = Request {
        prompt: vec![1, VOCAB as u32],
        ..fixture.request(2, params(20))
    };
    fixture.submit(bad, &[0, 1]);
    fixture.sample(1, &[0, 1], params(20));
    fixture.step();
    for event in fixture.events.drain(..2) {
        let Event::Failed { request, error, .. } = event else {
            panic!("{event:?}")
        };
        assert_eq!(request.id, 2);
        let error = error.to_string();
        assert!(error.contains("prompt of group 2"), "{error}");
        assert!(error.contains("token id 40"), "{error}");
    }
    assert_eq!(fixture.completions(), expected);
}

#[test]
pub(super) fn recorded_log_probs_are_those_of_the_whole_sequence_to_the_last_bit() {
    let decoder = decoder();
    let mut fixture = EngineFixture::new(&decoder, 3);
    fixture.sample(1, &[0, 1, 2, 3], params(20));
    let prompt = fixture.request(1, params(20)).prompt;
    let adapter = adapter(1, 0.05);
    for (tokens, bits) in fixture.completions().values() {
        let whole = [&prompt[..], tokens].concat();
        let again = decoder
            .sequence_log_probs(&whole, adapter.weights(), &Distribution::FULL)
            .unwrap();
        let again: Vec<u32> = again[prompt.len() - 1..]
            .iter()
            .map(|logprob| logprob.to_bits())
            .collect();
        assert_eq!(*bits, again);
    }
}

#[test]
fn completions_that_begin_alike_are_the_same_as_alone() {
    let decoder = decoder();
    let params = SamplingParams {
        temperature: 0.1,
        ..params(40)
    };
    let mut fixture = EngineFixture::new(&decoder, 12);
    fixture.sample(1, &Vec::from_iter(0..12), params.clone());
    let together = fixture.completions();
    let mut alone = Completions::new();
    for index in 0..12 {
        fixture.sample(1, &[index], params.clone());
        alone.extend(fixture.completions());
    }
    assert_eq!(together, alone);
    // Some completions must start with identical tokens, so that they share a batch row, and must
    // diverge later.
    let tokens: Vec<&Vec<u32>> = together.values().map(|(tokens, _)| tokens).collect();
    let parts = |a: &[u32], b: &[u32]| a.iter().zip(b).position(|(a, b)| a != b) > Some(2);
    let mut pairs = tokens
        .iter()
        .flat_map(|a| tokens.iter().map(move |b| (a, b)));
    assert!(pairs.any(|(a, b)| parts(a, b)), "{tokens:?}");
}

#[test]
pub(super) fn the_adapter_that_is_loaded_decides_what_is_sampled() {
    let decoder = decoder();
    let mut fixture = EngineFixture::new(&decoder, 4);
    fixture.sample(
        1,
        &[0],
        SamplingParams {
            temperature: 0.0,
            ..params(20)
        },
    );
    let before = fixture.completions();
    fixture.load(-0.2);
    fixture.sample(
        1,
        &[0],
        SamplingParams {
            temperature: 0.0,
            ..params(20)
        },
    );
    assert_ne!(fixture.completions(), before);
}

#[test]
pub(super) fn a_version_that_is_not_held_is_refused_and_named() {
    let decoder = decoder();
    let mut fixture = EngineFixture::new(&decoder, 2);
    let (request, old) = (fixture.request(1, params(5)), fixture.version.clone());
    fixture.load(0.1);
    fixture.submit(request, &[4]);
    fixture.finish();
    let [
        Event::Failed {
            request,
            indices,
            error,
        },
    ] = &fixture.events[..]
    else {
        panic!("{:?}", fixture.events)
    };
    assert_eq!((request.id, &indices[..]), (1, &[4][..]));
    let error = error.to_string();
    assert!(error.contains(&old.short().to_string()), "{error}");
    let held = &fixture.version.digest_hex()[..8];
    assert!(error.contains(held), "{error}");
}

#[test]
pub(super) fn samples_under_way_end_under_the_old_adapter() {
    let decoder = decoder();
    let mut plain = EngineFixture::new(&decoder, 2);
    plain.sample(1, &[0, 1, 2], params(20));
    let expected = plain.completions();
    let mut fixture = EngineFixture::new(&decoder, 2);
    fixture.sample(1, &[0, 1, 2], params(20));
    fixture.step();
    fixture.engine.load_adapter(adapter(1, -0.2));
    fixture.finish();
    assert!(
        matches!(fixture.events.pop(), Some(Event::AdapterLoaded { .. })),
        "the load comes last"
    );
    assert_eq!(fixture.completions(), expected);
}

#[test]
pub(super) fn never_more_than_the_slots_are_decoded_and_the_rest_waits() {
    let decoder = decoder();
    let mut fixture = EngineFixture::new(&decoder, 3);
    fixture.sample(1, &[0, 1, 2, 3, 4, 5, 6], params(6));
    let gauges = fixture.engine.gauges();
    let mut max = 0;
    while !fixture.engine.is_idle() {
        fixture.step();
        let used = gauges.slots_used.load(Ordering::Relaxed);
        max = max.max(used);
        assert!(used <= 3);
    }
    assert_eq!(max, 3);
    let tokens: usize = fixture
        .completions()
        .values()
        .map(|(tokens, _)| tokens.len())
        .sum();
    assert_eq!(gauges.tokens.load(Ordering::Relaxed), tokens as u64);
}

#[test]
pub(super) fn cancelled_samples_leave_their_slots_and_disturb_nobody() {
    let decoder = decoder();
    let mut plain = EngineFixture::new(&decoder, 8);
    plain.sample(1, &[0, 1], params(20));
    plain.sample(2, &[0, 1], params(20));
    let mut expected = plain.completions();
    expected.retain(|(group, index), _| *group == 2 || *index == 1);
    let mut fixture = EngineFixture::new(&decoder, 2);
    fixture.sample(1, &[0, 1], params(20));
    fixture.sample(2, &[0, 1], params(20));
    fixture.sample(3, &[0, 1], params(20));
    fixture.step();
    fixture.engine.cancel(1, &[0]);
    fixture.engine.cancel(3, &[]);
    assert_eq!(fixture.completions(), expected);
    assert!(fixture.engine.prompts.is_empty());
}

#[test]
pub(super) fn stop_tokens_stop_strings_and_limits_end_completions() {
    let decoder = decoder();
    let mut fixture = EngineFixture::new(&decoder, 4);
    let free = SamplingParams {
        stop_token_ids: vec![],
        ..params(LONGEST as u32)
    };
    fixture.sample(1, &[0], free.clone());
    let (tokens, _) = fixture.completions()[&(1, 0)].clone();
    let prompt = fixture.request(1, free.clone()).prompt.len();
    assert_eq!(tokens.len(), LONGEST - prompt, "the sequence limit");
    // Test each stop condition at a token that is known to be sampled.
    let third = SamplingParams {
        stop_token_ids: vec![tokens[2]],
        ..free.clone()
    };
    let text = Letters.text(&tokens).unwrap();
    let string = SamplingParams {
        stop: vec![text[3..6].to_owned()],
        ..free.clone()
    };
    let limit = SamplingParams {
        max_tokens: 4,
        ..free
    };
    let first_end = text.find(&text[3..6]).unwrap() + 3;
    let first_stop = tokens.iter().position(|token| *token == tokens[2]).unwrap() + 1;
    for (params, length, reason) in [
        (third, first_stop, FinishReason::Stop),
        (string, first_end, FinishReason::Stop),
        (limit, 4, FinishReason::Length),
    ] {
        fixture.sample(1, &[0], params);
        fixture.finish();
        let Some(Event::Completed { completion, .. }) = fixture.events.pop() else {
            panic!("no completion")
        };
        assert_eq!(completion.tokens, tokens[..length]);
        assert_eq!(completion.finish_reason(), reason);
    }
}

#[test]
fn tokens_are_reported_as_they_come_and_the_model_needs_no_adapter() {
    let greedy = || SamplingParams {
        temperature: 0.0,
        ..params(20)
    };
    let decoder = decoder();
    let mut fixture = EngineFixture::new(&decoder, 3);
    // This adapter is a no-op, so it must match the base model.
    fixture.load(0.0);
    fixture.sample(1, &[0], greedy());
    let expected = fixture.completions();

    let mut engine = Engine::new(decoder, options(3))
        .unwrap()
        .with_token_events();
    let request = Request {
        version: None,
        ..fixture.request(1, greedy())
    };
    engine.submit(&Arc::new(request), &[0]);
    let mut reported = Vec::new();
    while !engine.is_idle() {
        for event in engine.step() {
            match event {
                Event::Tokens { tokens, .. } => {
                    assert_eq!(tokens.len(), 1);
                    reported.extend(tokens);
                }
                Event::Completed { completion, .. } => assert_eq!(completion.tokens, reported),
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(reported, expected[&(1, 0)].0);
}
