//! Tests that speculative decoding saves passes and changes nothing else.

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{grammar::letters, *};

/// With so high a ridge, the engine drafts whatever it can.
pub(super) fn drafting(options: EngineOptions) -> EngineOptions {
    EngineOptions {
        draft_tokens: 5,
        roofline: Some(Roofline::fixed(1000.0)),
        ..options
    }
}

fn draw_params(random: &mut ChaCha8Rng) -> SamplingParams {
    let mut params = SamplingParams {
        temperature: [0.0, 0.05, 0.3, 1.0][random.random_range(0..4)],
        top_k: [0, 2][random.random_range(0..2)],
        ..params(random.random_range(1..70))
    };
    match random.random_range(0..5) {
        0 => params.stop = vec!["ab".to_owned(), "k".to_owned()],
        1 => params.form = Grammar::to_wire(Some(Grammar::regex("(ab?c[g-k]){2,9}").unwrap())),
        2 => params.stop_token_ids.clear(),
        _ => {}
    }
    params
}

/// Samples the same drawn requests with each of two adapters. Returns the completions, the streamed
/// tokens of each, and the engine's counters.
fn sample_drawn(
    decoder: &Arc<Decoder>,
    options: EngineOptions,
    seed: u64,
) -> (Vec<Completions>, Arc<Gauges>) {
    let mut fixture = EngineFixture::with(decoder, options);
    fixture.engine.token_events = true;
    let mut rounds = Vec::new();
    for shift in [0.05, 0.051] {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        fixture.load(shift);
        for id in 0..3 {
            let indices: Vec<u32> = (0..random.random_range(1..5)).collect();
            fixture.sample(id, &indices, draw_params(&mut random));
        }
        fixture.finish();
        let mut streamed: BTreeMap<(u64, u32), Vec<u32>> = BTreeMap::new();
        fixture.events.retain(|event| match event {
            Event::Tokens { id, index, tokens } => {
                streamed.entry((*id, *index)).or_default().extend(tokens);
                false
            }
            _ => true,
        });
        let completions = fixture.completions();
        assert!(
            completions
                .iter()
                .all(|(key, (tokens, _))| streamed[key] == *tokens)
        );
        rounds.push(completions);
    }
    (rounds, fixture.engine.gauges())
}

#[test]
pub(super) fn drafts_change_no_token_and_no_log_prob() {
    compare_with_and_without_drafts(&decoder(), 3);
}

pub(super) fn compare_with_and_without_drafts(decoder: &Arc<Decoder>, gpu_seeds: u64) {
    let grammars = Arc::new(GrammarCompiler::new(&letters(decoder)));
    let page = {
        let mut fixture = EngineFixture::new(decoder, 1);
        fixture.sample(0, &[0], params(2));
        fixture.finish();
        let cache = &fixture.engine.cache;
        cache.pages_held().1 * (1 + cache.state_pages())
    };
    // The emulated GPU is slow.
    let seeds = if tina_gpu_emulator::has_gpu() {
        gpu_seeds
    } else {
        150
    };
    let (mut drafted, mut accepted, mut passes) = (0, 0, [0, 0]);
    for seed in 0..seeds {
        let plain = EngineOptions {
            grammars: Some(Arc::clone(&grammars)),
            // A cache of eight pages makes the engine preempt sequences.
            kv_bytes: (seed % 3 == 2).then_some(8 * page),
            ..options(1 + seed as usize * 5 % 8)
        };
        let (expected, without) = sample_drawn(decoder, plain.clone(), seed);
        let (found, with) = sample_drawn(decoder, drafting(plain), seed);
        assert_eq!(found, expected, "seed {seed}");
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        assert_eq!(count(&with.tokens), count(&without.tokens));
        assert_eq!(count(&without.draft_tokens), 0);
        drafted += count(&with.draft_tokens);
        accepted += count(&with.accepted_tokens);
        passes[0] += count(&without.passes);
        passes[1] += count(&with.passes);
    }
    assert!(
        accepted > drafted / 10 && accepted < drafted,
        "{accepted} of {drafted}"
    );
    assert!(10 * passes[1] < 9 * passes[0], "{passes:?}");
}

#[test]
fn an_adapter_swap_between_drafts_gives_each_token_the_log_prob_of_its_version() {
    let decoder = decoder();
    let options = EngineOptions {
        swap: AdapterSwap::Recompute,
        ..drafting(options(2))
    };
    let greedy = SamplingParams {
        temperature: 0.0,
        stop_token_ids: Vec::new(),
        ..params(50)
    };
    let mut fixture = EngineFixture::with(&decoder, options);
    fixture.sample(1, &[0], greedy.clone());
    fixture.completions();
    fixture.sample(1, &[0, 1], greedy.clone());
    for _ in 0..4 {
        fixture.step();
    }
    let adapters = [adapter(1, 0.05), adapter(2, 0.06)];
    fixture.engine.load_adapter(adapters[1].clone());
    fixture.finish();

    let prompt = fixture.request(1, greedy.clone()).prompt;
    let mut checked = 0;
    for event in &fixture.events {
        let Event::Completed { completion, .. } = event else {
            continue;
        };
        let swap = completion.versions[1].start as usize;
        assert!(
            swap > 5,
            "four passes without drafts give five tokens at most"
        );
        let tokens = [&prompt[..], &completion.tokens].concat();
        let distribution = crate::sampling_distribution(&greedy);
        for (adapter, span) in adapters.iter().zip([0..swap, swap..50]) {
            let expected = decoder.sequence_log_probs(&tokens, adapter.weights(), &distribution);
            let expected = &expected.unwrap()[prompt.len() - 1..];
            assert_eq!(completion.logprobs[span.clone()], expected[span]);
        }
        checked += 1;
    }
    assert_eq!(checked, 2);
}
