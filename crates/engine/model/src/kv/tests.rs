use super::*;
use crate::cpu::kv::CpuPages;
use crate::kernels::attention::{AttentionRows, Heads, KvDtype, NO_WINDOW, Segment, forward};

const HEADS: Heads = Heads {
    queries: 4,
    keys: 2,
    width: 8,
};
const LAYERS: usize = 2;

fn cache(slots: usize, max_tokens: usize) -> KvCache {
    let pages = CpuPages::new(
        &[HEADS; LAYERS],
        KvDtype::F32,
        0,
        slots * max_tokens.div_ceil(PAGE),
    );
    KvCache::new(Box::new(pages), slots, max_tokens).unwrap()
}

/// Returns deterministic q, k and v for one position of a sequence.
fn token(layer: usize, sequence: usize, position: usize) -> [Vec<f32>; 3] {
    [0, 1, 2].map(|m| {
        let row = if m == 0 {
            HEADS.query_row()
        } else {
            HEADS.key_row()
        };
        let seed = (m * 31 + layer * 17 + sequence * 101 + position * 7) as f32;
        (0..row).map(|i| (seed + i as f32 * 0.37).sin()).collect()
    })
}

fn rows(layer: usize, tokens: impl Iterator<Item = (usize, usize)>) -> [Vec<f32>; 3] {
    let mut all = [const { Vec::new() }; 3];
    for (sequence, position) in tokens {
        for (all, row) in all.iter_mut().zip(token(layer, sequence, position)) {
            all.extend(row);
        }
    }
    all
}

fn as_slices(m: &[Vec<f32>; 3]) -> [&[f32]; 3] {
    [&m[0], &m[1], &m[2]]
}

/// Computes a prompt (sequence 0) in chunks of 7 rows.
fn prompt(cache: &mut KvCache, tokens: usize) -> PromptKv {
    let open = cache.open_prompt(&vec![0; tokens]).unwrap();
    compute(cache, open, tokens)
}

fn compute(cache: &mut KvCache, mut open: PendingPrefill, tokens: usize) -> PromptKv {
    for first in (open.computed()..tokens).step_by(7) {
        let n = 7.min(tokens - first);
        for layer in 0..LAYERS {
            let m = rows(layer, (first..first + n).map(|p| (0, p)));
            let mut out = vec![0.0; m[0].len()];
            let plan = SlotPlan::default();
            cache
                .attend_rows(
                    &[(&open, n)],
                    &plan,
                    layer,
                    NO_WINDOW,
                    as_slices(&m),
                    &mut out,
                )
                .unwrap();
        }
        open.advance(n);
    }
    open.finish().unwrap()
}

/// Runs one decode step for pairs of a slot and a sequence ID. Returns the attention output of
/// layer 1.
fn step(cache: &mut KvCache, slots: &[(usize, usize)]) -> Vec<Vec<f32>> {
    let ids: Vec<(usize, &[u32])> = slots.iter().map(|s| (s.0, &[0][..])).collect();
    let plan = cache.plan(&ids).unwrap();
    let mut out = Vec::new();
    for layer in 0..LAYERS {
        let tokens = slots.iter().zip(&plan.positions);
        let m = rows(layer, tokens.map(|(s, p)| (s.1, *p as usize)));
        out = vec![0.0; m[0].len()];
        cache
            .attend_rows(&[], &plan, layer, NO_WINDOW, as_slices(&m), &mut out)
            .unwrap();
    }
    out.chunks(HEADS.query_row()).map(<[f32]>::to_vec).collect()
}

/// Computes the expected attention output of a sequence's last token in layer 1, without a cache.
fn alone(sequence: usize, prompt: usize, len: usize) -> Vec<f32> {
    let m = rows(
        1,
        (0..len).map(|p| (if p < prompt { 0 } else { sequence }, p)),
    );
    let mut out = vec![0.0; m[0].len()];
    let whole = Segment {
        start: 0,
        len,
        prefix: Vec::new(),
    };
    let rows = AttentionRows {
        heads: HEADS,
        q: &m[0],
        k: &m[1],
        v: &m[2],
        segments: &[whole],
        window: NO_WINDOW,
    };
    forward(rows, &mut out, None);
    out.split_off((len - 1) * HEADS.query_row())
}

#[test]
fn siblings_share_a_prompt_and_never_see_each_other() {
    for tokens in [1, 15, 16, 17, 40] {
        let mut cache = cache(3, 64);
        let kv = prompt(&mut cache, tokens);
        for slot in 0..3 {
            cache.attach(slot, &kv).unwrap();
        }
        for i in 0..20 {
            let slots = [(2, 12), (0, 10), (1, 11)];
            // One slot skips some steps, so the sequences have different lengths.
            let slots = if i % 3 == 1 { &slots[..2] } else { &slots[..] };
            for (row, (slot, sequence)) in step(&mut cache, slots).iter().zip(slots) {
                let want = alone(*sequence, tokens, cache.len(*slot));
                assert_eq!(row, &want, "prompt of {tokens}, slot {slot}, step {i}");
            }
        }
    }
}

#[test]
fn prompts_share_their_common_prefix() {
    let free = |cache: &KvCache| cache.pool.free();
    for (first, second, shared) in [(40, 33, 32), (20, 50, 20), (32, 48, 32), (17, 17, 16)] {
        let mut cache = cache(2, 64);
        let one = prompt(&mut cache, first);
        let all = free(&cache) + first.div_ceil(PAGE);
        let mut open = cache.open_prompt(&vec![0; second]).unwrap();
        cache.reuse_prefix(&mut open, &one);
        assert_eq!(open.computed(), shared, "{first} and {second}");
        let own = second.div_ceil(PAGE) - shared / PAGE;
        assert_eq!(free(&cache), all - first.div_ceil(PAGE) - own);
        let other = compute(&mut cache, open, second);
        // Each sequence decodes as if it shared nothing, even after the other is released.
        cache.attach(0, &one).unwrap();
        cache.attach(1, &other).unwrap();
        drop((one, other));
        for _ in 0..3 {
            let rows = step(&mut cache, &[(0, 1), (1, 2)]);
            assert_eq!(rows[0], alone(1, first, cache.len(0)));
            assert_eq!(rows[1], alone(2, second, cache.len(1)));
        }
        cache.release(0);
        let row = &step(&mut cache, &[(1, 2)])[0];
        assert_eq!(row, &alone(2, second, cache.len(1)));
        cache.release(1);
        assert_eq!(free(&cache), all);
    }
}

#[test]
fn released_pages_are_reused() {
    let mut cache = cache(2, 64);
    let kv = prompt(&mut cache, 20);
    let free = |cache: &KvCache| cache.pool.free();
    let all = free(&cache) + 2;
    cache.attach(0, &kv).unwrap();
    cache.attach(1, &kv).unwrap();
    assert_eq!(free(&cache), all - 2, "attached prompts take no pages");
    for _ in 0..15 {
        step(&mut cache, &[(0, 1), (1, 2)]);
    }
    assert_eq!(
        free(&cache),
        all - 2 - 4,
        "each slot copies one page and allocates one"
    );
    let bytes = cache.bytes();
    cache.release(0);
    assert_eq!(free(&cache), all - 2 - 2);
    drop(kv);
    assert_eq!(free(&cache), all - 2 - 2, "slot 1 holds the prompt");
    cache.release(1);
    assert_eq!(free(&cache), all);
    for sequence in 3..9 {
        let kv = prompt(&mut cache, 33);
        cache.attach(1, &kv).unwrap();
        for _ in 0..10 {
            let row = &step(&mut cache, &[(1, sequence)])[0];
            assert_eq!(row, &alone(sequence, 33, cache.len(1)));
        }
        cache.release(1);
    }
    assert_eq!(cache.bytes(), bytes);
    // A key takes 8 floats, and a value is padded to 16.
    assert_eq!(bytes, all * LAYERS * HEADS.keys * PAGE * (8 + 16) * 4);
}

#[test]
fn a_prompt_of_another_cache_is_refused() {
    let (mut one, mut other) = (cache(1, 64), cache(1, 64));
    let kv = prompt(&mut one, 3);
    assert!(other.attach(0, &kv).is_err());
    assert!(one.attach(0, &kv).is_ok());
    assert!(one.attach(0, &kv).is_err());
}

#[test]
fn a_prompt_reuses_the_full_pages_of_a_finished_sequence() {
    let mut cache = cache(2, 128);
    let kv = prompt(&mut cache, 20);
    cache.attach(0, &kv).unwrap();
    drop(kv);
    // The completion continues sequence 0, and its last token has no keys and values yet.
    (0..30).for_each(|_| drop(step(&mut cache, &[(0, 0)])));
    cache.finish(0, &[0; 31]);
    let all = cache.pool.pages.count();
    assert_eq!(cache.pool.free(), all, "all pages are unreferenced");
    for (tokens, reused) in [(70, 48), (49, 48), (48, 32), (16, 0)] {
        let open = cache.open_prompt(&vec![0; tokens]).unwrap();
        assert_eq!(open.computed(), reused, "a prompt of {tokens}");
        assert_eq!(cache.pool.free(), all - tokens.div_ceil(PAGE));
        let kv = compute(&mut cache, open, tokens);
        cache.attach(1, &kv).unwrap();
        let row = &step(&mut cache, &[(1, 1)])[0];
        assert_eq!(row, &alone(1, tokens, tokens + 1));
        cache.release(1);
    }
    let open = cache.open_prompt(&[&[0; 32][..], &[1; 32]].concat());
    assert_eq!(
        open.unwrap().computed(),
        32,
        "the prompt diverges after 32 tokens"
    );
    cache.change_adapter();
    assert_eq!(cache.open_prompt(&[0; 70]).unwrap().computed(), 0);
}

#[test]
fn pages_that_may_be_reused_are_overwritten_last_and_from_the_end() {
    let mut cache = cache(1, 1 << 20);
    let kv = prompt(&mut cache, 64);
    cache.attach(0, &kv).unwrap();
    drop(kv);
    cache.finish(0, &[]);
    let reused = |cache: &mut KvCache| cache.open_prompt(&[0; 65]).unwrap().computed();
    let all = cache.pool.pages.count();
    let other = cache.open_prompt(&vec![1; (all - 4) * PAGE]).unwrap();
    assert_eq!(cache.pool.lease_cached_prefix(&[0; 64]).pages().len(), 4);
    let more = cache.open_prompt(&[2; PAGE]).unwrap();
    assert_eq!(cache.pool.pages.count(), all, "the cache didn't grow");
    drop((other, more));
    assert_eq!(reused(&mut cache), 48);
}

#[test]
fn the_cache_grows_to_keep_conversations_but_not_single_turns() {
    // The cache grows by four pages at a time.
    let mut cache = cache(1, 64);
    let turn = |cache: &mut KvCache| {
        let open = cache.open_prompt(&[0; 17]).unwrap();
        let kv = compute(cache, open, 17);
        cache.attach(0, &kv).unwrap();
        (0..31).for_each(|_| drop(step(cache, &[(0, 0)])));
        cache.finish(0, &[0; 31]);
    };
    let pages_beside = |cache: &mut KvCache| {
        drop(cache.open_prompt(&[1; 64]).unwrap());
        cache.pool.pages.count()
    };
    turn(&mut cache);
    cache.grow_for_conversations(2 * cache.bytes());
    turn(&mut cache);
    assert_eq!(
        pages_beside(&mut cache),
        4,
        "a repeated prompt is not a conversation"
    );
    turn(&mut cache);
    let next = cache.open_prompt(&[0; 49]).unwrap();
    assert_eq!(next.computed(), 48);
    drop(next);
    assert_eq!(pages_beside(&mut cache), 8);
    assert_eq!(cache.open_prompt(&[0; 49]).unwrap().computed(), 48);
    let large = [2, 3].map(|token| cache.open_prompt(&[token; 64]).unwrap());
    assert_eq!(cache.pool.pages.count(), 8, "the cache stops at its limit");
    drop(large);
}
