//! Tests preemption, and the automatic scaling of the batch size, under a KV cache limit.

use super::*;

/// Returns the test model's page size: 2 layers x 16 positions x (64 key + 64 value elements).
pub(super) fn page_bytes() -> usize {
    let number = if tina_gpu_emulator::has_gpu() { 2 } else { 4 };
    2 * 16 * (64 + 64) * number
}

fn limited(slots: usize, max_slots: usize, pages: usize) -> EngineOptions {
    EngineOptions {
        max_slots,
        kv_bytes: Some(pages * page_bytes()),
        ..options(slots)
    }
}

/// Returns parameters with which every completion has exactly 40 tokens.
fn long() -> SamplingParams {
    SamplingParams {
        stop_token_ids: Vec::new(),
        ..params(40)
    }
}

fn submit_request(fixture: &mut EngineFixture) {
    for group in 0..4 {
        fixture.sample(group, &[0, 1, 2, 3], long());
    }
}

#[test]
pub(super) fn sequences_that_make_room_end_with_the_same_tokens_and_bits() {
    let decoder = decoder();
    let mut free = EngineFixture::new(&decoder, 16);
    submit_request(&mut free);
    let expected = free.completions();
    // A finished sequence needs three pages, so sixteen sequences need at least 48.
    for pages in [4, 9, 20] {
        let mut fixture = EngineFixture::with(&decoder, limited(16, 16, pages));
        submit_request(&mut fixture);
        let (mut max, mut set_back) = (0, false);
        let mut before = 0;
        while !fixture.engine.is_idle() {
            fixture.step();
            max = max.max(fixture.engine.kv_usage().held);
            let decoding = fixture.engine.kv_usage().sequences.len();
            let done = fixture.events.len();
            set_back |= decoding + done < before;
            before = decoding + done;
        }
        assert!(set_back, "{pages} pages: no sequence was preempted");
        // Four prompts stay cached, and the last sequence keeps running even above the limit.
        let allowed = pages.max(4 + 3) * page_bytes();
        assert!(max <= allowed, "{max} of {allowed} bytes were held");
        assert_eq!(fixture.completions(), expected, "{pages} pages");
    }
}

#[test]
pub(super) fn one_sequence_goes_on_whatever_it_takes() {
    let decoder = decoder();
    let mut free = EngineFixture::new(&decoder, 1);
    free.sample(1, &[0], long());
    let expected = free.completions();
    let mut fixture = EngineFixture::with(&decoder, limited(4, 4, 1));
    fixture.sample(1, &[0], long());
    assert_eq!(fixture.completions(), expected);
}

#[test]
pub(super) fn slots_grow_while_all_are_in_use_and_shrink_when_memory_is_tight() {
    let decoder = decoder();
    let mut fixture = EngineFixture::with(&decoder, limited(4, 16, 30));
    let gauges = fixture.engine.gauges();
    let slots = || gauges.slots.load(Ordering::Relaxed);
    assert_eq!(slots(), 4);
    submit_request(&mut fixture);
    let (mut widest, mut narrowed) = (0, false);
    while !fixture.engine.is_idle() {
        fixture.step();
        narrowed |= slots() < widest;
        widest = widest.max(slots());
    }
    assert!(widest > 4, "slots stayed at {widest}");
    assert!(narrowed, "slots never shrank");
    assert_eq!(fixture.completions().len(), 16);
    assert_eq!(
        gauges.kv_bytes.load(Ordering::Relaxed),
        0,
        "all KV cache memory is released"
    );
}
