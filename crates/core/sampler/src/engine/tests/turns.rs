//! Tests prefix caching in multi-turn conversations, where each prompt extends the previous turn.

use super::{
    swap::{endless, swapping},
    *,
};

/// The number of tokens that each turn adds to the conversation before its completion.
pub(super) const NEW_TOKENS: u32 = 21;

/// The tokens of each running conversation, by id.
pub(super) struct Conversations(pub(super) BTreeMap<u64, Vec<u32>>);

impl Conversations {
    pub(super) fn new(count: u64) -> Self {
        Self((0..count).map(|id| (id, Vec::new())).collect())
    }

    /// Samples the next turn of every conversation. Returns the completions and the number of
    /// prefilled rows.
    pub(super) fn turn(&mut self, fixture: &mut EngineFixture) -> (Completions, u64) {
        let computed = fixture.engine.gauges();
        let computed = || computed.prompt_tokens.load(Ordering::Relaxed);
        let before = computed();
        for (id, tokens) in &mut self.0 {
            tokens.extend(prompt_of(id + tokens.len() as u64, NEW_TOKENS));
            let request = Request {
                prompt: tokens.clone(),
                ..fixture.request(*id, params(30))
            };
            fixture.submit(request, &[0]);
        }
        let completions = fixture.completions();
        for ((id, _), (tokens, _)) in &completions {
            self.0.entry(*id).or_default().extend(tokens);
        }
        (completions, computed() - before)
    }
}

/// Samples each turn on a fresh engine, so nothing is cached. Returns the completions and prefilled
/// rows per turn.
pub(super) fn without_reuse(
    decoder: &Arc<Decoder>,
    count: u64,
    turns: usize,
) -> Vec<(Completions, u64)> {
    let mut conversations = Conversations::new(count);
    let turn = |_| conversations.turn(&mut EngineFixture::with(decoder, long(8)));
    (0..turns).map(turn).collect()
}

#[test]
pub(super) fn a_further_turn_computes_only_its_new_tokens() {
    let decoder = decoder();
    let expected = without_reuse(&decoder, 2, 3);
    let mut fixture = EngineFixture::with(&decoder, long(8));
    let mut conversations = Conversations::new(2);
    for (turn, (completions, all)) in expected.into_iter().enumerate() {
        let found = conversations.turn(&mut fixture);
        assert_eq!(found.0, completions, "turn {turn}");
        // Besides the new tokens, each conversation recomputes its last partial page and its last
        // token.
        let new = 2 * (NEW_TOKENS as u64 + 16);
        assert!(found.1 <= new.min(all), "{} rows in turn {turn}", found.1);
    }
}

/// The engine is idle between turns, while the environments compute their responses.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn conversations_stay_on_a_shared_gpu_that_has_room() -> Result<(), String> {
    tina_gpu_emulator::with_gpu_of(128, || {
        let decoder = decoder();
        let options = EngineOptions {
            shares_gpu: true,
            has_environment: true,
            ..long(8)
        };
        let mut fixture = EngineFixture::with(&decoder, options);
        let mut conversations = Conversations::new(2);
        let rows = [(); 3].map(|()| conversations.turn(&mut fixture).1);
        assert!(rows[2] <= 2 * (u64::from(NEW_TOKENS) + 16), "{rows:?}");
    })
}

#[test]
fn finished_sequences_take_no_memory_from_others() {
    let decoder = decoder();
    let expected = without_reuse(&decoder, 6, 3);
    // The six conversations grow to at most ten pages each.
    for pages in [12, 25] {
        let limited = EngineOptions {
            kv_bytes: Some(pages * memory::page_bytes()),
            ..long(6)
        };
        let mut fixture = EngineFixture::with(&decoder, limited);
        let gauges = fixture.engine.gauges();
        let mut conversations = Conversations::new(6);
        for (completions, _) in &expected {
            assert_eq!(conversations.turn(&mut fixture).0, *completions);
            assert_eq!(gauges.kv_bytes.load(Ordering::Relaxed), 0);
        }
    }
}

#[test]
fn a_new_adapter_reuses_nothing_of_the_one_before() {
    let decoder = decoder();
    for swap in [
        AdapterSwap::Drain,
        AdapterSwap::Keep,
        AdapterSwap::Recompute,
    ] {
        let mut fixture = EngineFixture::with(&decoder, swapping(4, swap));
        let mut conversations = Conversations::new(2);
        conversations.turn(&mut fixture);
        // Another sequence is running when the adapter changes. That sequence switches to the new
        // adapter, unless the swap mode lets running sequences finish first.
        let request = Request {
            prompt: prompt_of(9, 40),
            ..fixture.request(9, endless(40))
        };
        fixture.submit(request.clone(), &[0]);
        (0..4).for_each(|_| fixture.step());
        fixture.engine.load_adapter(adapter(2, -0.2));
        fixture.finish();
        fixture.version = fixture.engine.adapter.version().clone();
        let completion = fixture.events.drain(..).find_map(|event| match event {
            Event::Completed { completion, .. } => Some(completion),
            _ => None,
        });
        let tokens = [request.prompt, completion.unwrap().tokens].concat();
        conversations.0.insert(9, tokens);

        let mut fresh = EngineFixture::with(&decoder, swapping(4, swap));
        fresh.engine.load_adapter(adapter(2, -0.2));
        fresh.finish();
        fresh.events.clear();
        fresh.version = fixture.version.clone();
        let expected = Conversations(conversations.0.clone()).turn(&mut fresh);
        let found = conversations.turn(&mut fixture);
        assert_eq!(found.0, expected.0, "{swap:?}");
        if swap != AdapterSwap::Recompute {
            assert_eq!(found.1, expected.1, "{swap:?}");
        }
    }
}
