//! Tests prefix caching, drafts and queued passes with recurrent layers, whose states can't forget a token.

use tina_gpu_emulator::{has_gpu, with_gpu};

use super::{
    drafts::{compare_with_and_without_drafts, drafting},
    gpu::launches_of,
    turns::{Conversations, NEW_TOKENS, without_reuse},
    *,
};
use crate::testing::{decoder_of, recurrent_configs};

fn decoders() -> [Arc<Decoder>; 2] {
    recurrent_configs().each_ref().map(decoder_of)
}

fn in_environment(slots: usize) -> EngineOptions {
    EngineOptions {
        has_environment: true,
        ..long(slots)
    }
}

/// Samples two completions of each prompt. Returns them, and the number of prefilled tokens.
fn sample_all(
    fixture: &mut EngineFixture,
    first_id: u64,
    prompts: &[Vec<u32>],
) -> (Completions, u64) {
    let gauges = fixture.engine.gauges();
    let before = gauges.prompt_tokens.load(Ordering::Relaxed);
    for (id, prompt) in (first_id..).zip(prompts) {
        let request = Request {
            prompt: prompt.clone(),
            ..fixture.request(id, params(12))
        };
        fixture.submit(request, &[0, 1]);
    }
    let completions = fixture.completions();
    (
        completions,
        gauges.prompt_tokens.load(Ordering::Relaxed) - before,
    )
}

/// Samples each prompt on an engine of its own, which has nothing to reuse.
fn sample_alone(decoder: &Arc<Decoder>, first_id: u64, prompts: &[Vec<u32>]) -> Completions {
    let alone = |(id, prompt): (u64, &Vec<u32>)| {
        let mut fixture = EngineFixture::with(decoder, long(1));
        sample_all(&mut fixture, id, std::slice::from_ref(prompt)).0
    };
    (first_id..).zip(prompts).flat_map(alone).collect()
}

#[test]
pub(super) fn drafts_change_no_bit() {
    for decoder in decoders() {
        compare_with_and_without_drafts(&decoder, 1);
    }
}

#[test]
pub(super) fn a_turn_computes_only_its_new_tokens() {
    let turns = if has_gpu() { 2 } else { 6 };
    for decoder in decoders() {
        let expected = without_reuse(&decoder, 2, turns);
        for options in [in_environment(8), drafting(in_environment(8))] {
            let mut fixture = EngineFixture::with(&decoder, options);
            let mut conversations = Conversations::new(2);
            for (turn, (completions, _)) in expected.iter().enumerate() {
                let (found, rows) = conversations.turn(&mut fixture);
                assert_eq!(found, *completions, "turn {turn}");
                // A completion's last token was never computed.
                let new = u64::from(NEW_TOKENS) + u64::from(turn > 0);
                assert_eq!(rows, 2 * new, "turn {turn}");
            }
        }
    }
}

#[test]
fn states_of_completions_are_only_kept_once_a_prompt_has_continued_one() {
    for decoder in decoders() {
        let expected = without_reuse(&decoder, 2, 4);
        let mut fixture = EngineFixture::with(&decoder, long(8));
        let mut conversations = Conversations::new(2);
        for (turn, (completions, all)) in expected.into_iter().enumerate() {
            let rows = if turn < 2 {
                all
            } else {
                2 * (u64::from(NEW_TOKENS) + 1)
            };
            assert_eq!(
                conversations.turn(&mut fixture),
                (completions, rows),
                "turn {turn}"
            );
        }
    }
}

#[test]
fn a_turn_that_rewrites_the_last_reply_continues_from_the_last_prompt() {
    for decoder in decoders() {
        let mut fixture = EngineFixture::with(&decoder, in_environment(4));
        let first = prompt_of(1, 75);
        sample_all(&mut fixture, 0, std::slice::from_ref(&first));
        let second = [[&first[..71], &prompt_of(2, 30)].concat()];
        let expected = (sample_alone(&decoder, 1, &second), 101 - 64);
        assert_eq!(sample_all(&mut fixture, 1, &second), expected);
    }
}

#[test]
fn a_shared_prefix_is_computed_once() {
    let prompt = |shared: u32, id: u64| [prompt_of(0, shared), vec![39 - id as u32; 10]].concat();
    let together = [prompt(70, 0), prompt(70, 1), prompt(40, 2), prompt(70, 3)];
    let later = [prompt(70, 4), prompt(40, 5)];
    for decoder in decoders() {
        let mut fixture = EngineFixture::with(&decoder, long(8));
        let rows = 80 + 2 * (80 - 64) + (50 - 32);
        let expected = (sample_alone(&decoder, 0, &together), rows);
        assert_eq!(sample_all(&mut fixture, 0, &together), expected);
        let expected = (sample_alone(&decoder, 4, &later), (80 - 64) + (50 - 32));
        assert_eq!(sample_all(&mut fixture, 4, &later), expected);

        fixture.load(0.2);
        assert_eq!(sample_all(&mut fixture, 4, &later[..1]).1, 80);

        let extended = [prompt_of(7, 64), prompt_of(7, 70)];
        assert_eq!(sample_all(&mut fixture, 6, &extended).1, 64 + (70 - 48));
    }
}

#[test]
fn saved_states_stay_within_the_memory_limit() {
    let [decoder, _] = decoders();
    let expected = without_reuse(&decoder, 6, 3);
    let state = decoder.config().state_floats() * size_of::<f32>();
    let pages = {
        let mut fixture = EngineFixture::with(&decoder, long(6));
        Conversations::new(1).turn(&mut fixture);
        fixture.engine.cache.bytes()
    };
    let mut rows = Vec::new();
    for states in [4, 14, 200] {
        let limit = pages + states * state;
        let options = EngineOptions {
            kv_bytes: Some(limit),
            ..in_environment(6)
        };
        let mut fixture = EngineFixture::with(&decoder, options);
        fixture.after_step = Box::new(move |engine| {
            let (all, saved) = (engine.cache.bytes(), engine.cache.idle_state_bytes());
            assert!(saved == 0 || all <= limit, "{saved} in {all} of {limit}");
        });
        let mut conversations = Conversations::new(6);
        let mut computed = 0;
        for (completions, _) in &expected {
            let (found, rows) = conversations.turn(&mut fixture);
            assert_eq!(found, *completions);
            computed += rows;
        }
        rows.push(computed);
    }
    assert!(rows[0] > rows[2], "{rows:?}");
}

/// A request that arrives makes the engine drop the queued pass, and compute its token again.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_queued_passes_change_no_bit_whether_used_or_dropped() -> Result<(), String> {
    with_gpu(|| {
        for decoder in decoders() {
            let before = launches_of("gather_tokens");
            let mut in_turn = EngineFixture::new(&decoder, 1);
            in_turn.sample(1, &[0, 1], swap::endless(10));
            in_turn.sample(2, &[0], swap::endless(4));
            in_turn.sample(3, &[0], params(1));
            let mut expected = in_turn.completions();
            expected.remove(&(3, 0));
            assert_eq!(launches_of("gather_tokens"), before);

            let mut together = EngineFixture::new(&decoder, 4);
            together.sample(1, &[0, 1], swap::endless(10));
            (0..4).for_each(|_| together.step());
            assert!(together.engine.cache.is_queued(0));
            together.sample(2, &[0], swap::endless(4));
            assert_eq!(together.completions(), expected);
            assert!(launches_of("gather_tokens") >= before + 5);
        }
    })
}
