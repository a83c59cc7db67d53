use super::*;

fn limit(slots: usize, max_slots: usize, kv_bytes: Option<usize>) -> SlotLimit {
    SlotLimit {
        slots,
        max_slots,
        kv_bytes,
    }
}

fn request(id: u64) -> Arc<Request> {
    Arc::new(Request {
        id,
        ..Request::default()
    })
}

/// Builds a scheduler with `samples` running samples.
fn running(samples: u32) -> BatchScheduler {
    let slots = samples.max(1) as usize;
    let mut scheduler =
        BatchScheduler::new(limit(slots, slots, Some(1000)), SchedulingMode::Throughput);
    let indices: Vec<u32> = (0..samples).collect();
    scheduler.add(&request(1), &indices).unwrap();
    scheduler.fill_slots();
    scheduler
}

/// Returns the request id and completion index in each batch slot.
fn placed(scheduler: &BatchScheduler) -> Vec<Option<(u64, u32)>> {
    let name = |sample: &QueuedSample| (sample.request.id, sample.index);
    let slots = scheduler.slots().iter();
    slots.map(|sample| sample.as_ref().map(name)).collect()
}

fn cached(slot: usize, uncached: usize) -> CachedSequence {
    CachedSequence {
        slot,
        uncached,
        ..CachedSequence::default()
    }
}

#[test]
fn samples_get_slots_in_order_of_arrival() {
    let mut scheduler = BatchScheduler::new(limit(2, 3, None), SchedulingMode::Throughput);
    scheduler.add(&request(1), &[0, 1]).unwrap();
    scheduler.add(&request(2), &[0, 1]).unwrap();
    scheduler.fill_slots();
    assert_eq!(placed(&scheduler), [Some((1, 0)), Some((1, 1)), None]);
    scheduler.finish(0);
    scheduler.fill_slots();
    assert_eq!(placed(&scheduler), [Some((2, 0)), Some((1, 1)), None]);
    assert_eq!((scheduler.running(), scheduler.waiting()), (2, 1));
}

#[test]
fn cancelled_samples_free_their_slots() {
    let mut scheduler = BatchScheduler::new(limit(2, 2, None), SchedulingMode::Throughput);
    scheduler.add(&request(1), &[0, 1, 2]).unwrap();
    scheduler.add(&request(2), &[0]).unwrap();
    scheduler.fill_slots();
    assert_eq!(scheduler.cancel(1, &[1, 2]), [1]);
    assert_eq!((scheduler.running(), scheduler.waiting()), (1, 1));
    assert_eq!(scheduler.cancel(1, &[]), [0]);
    assert!(!scheduler.has_request(1) && scheduler.has_request(2));
    assert!(scheduler.cancel(7, &[]).is_empty());
}

#[test]
fn a_full_queue_says_so_and_takes_nothing() {
    let mut scheduler = running(0);
    let many: Vec<u32> = (0..MAX_WAITING as u32).collect();
    scheduler.add(&request(1), &many).unwrap();
    let full = QueueFull {
        waiting: MAX_WAITING,
    };
    assert_eq!(scheduler.add(&request(2), &[0]), Err(full));
    assert!(!scheduler.has_request(2));
}

#[test]
fn where_nothing_decodes_chunks_are_as_large_as_they_get() {
    let batch = running(5).schedule(&[], &[100, 700, 40]);
    assert_eq!(batch.prompts, [(0, 100), (1, PREFILL_ROWS - 100)]);
    assert!(batch.sequences.is_empty());
    assert_eq!(running(0).schedule(&[], &[]), PassPlan::default());
}

#[test]
fn every_sequence_decodes_beside_a_chunk_however_much_waits() {
    let decoding: Vec<_> = (0..60).map(|slot| cached(slot, 1)).collect();
    let all: Vec<_> = (0..60).map(|slot| (slot, 1)).collect();
    let batch = running(64).schedule(&decoding, &[100_000, 50]);
    assert_eq!(batch.sequences, all);
    assert_eq!(batch.prompts, [(0, MIN_PROMPT_ROWS)]);
    // If few sequences decode and many wait, the prefill chunk grows.
    let batch = running(64).schedule(&decoding[..4], &[100_000, 50]);
    assert_eq!(batch.sequences, all[..4]);
    assert_eq!(batch.prompts, [(0, PREFILL_ROWS * 60 / 64)]);
}

#[test]
fn for_a_low_latency_a_short_prompt_is_computed_beside_a_long_one() {
    let scheduler = BatchScheduler::new(limit(64, 64, None), SchedulingMode::LowLatency);
    // With no sequence decoding, the long prompt gets the part of the prefill chunk that the short
    // prompt doesn't need.
    let batch = scheduler.schedule(&[], &[3000, 20]);
    assert_eq!(batch.prompts, [(0, MIN_PROMPT_ROWS - 20), (1, 20)]);
    // While a sequence decodes, the prefill chunks stay small, however long the prompts are.
    let batch = scheduler.schedule(&[cached(0, 1)], &[3000, 0, 100, 4000]);
    assert_eq!(batch.sequences, [(0, 1)]);
    assert_eq!(batch.prompts, [(0, 32), (2, 32), (3, 32)]);
    // Many prompts enlarge the chunk, up to its maximum size.
    let batch = scheduler.schedule(&[cached(0, 1)], &[700; 60]);
    let rows: usize = batch.prompts.iter().map(|(_, rows)| rows).sum();
    assert_eq!((batch.prompts.len(), rows), (60, PREFILL_ROWS));
}

#[test]
fn preempted_sequences_come_before_prompts_and_share_their_chunk() {
    let sequences = [(0, 70), (1, 1), (2, 1), (3, 500), (4, 20)].map(|(s, n)| cached(s, n));
    let batch = running(5).schedule(&sequences, &[30]);
    let chunk = PREFILL_ROWS * 3 / 5;
    assert_eq!(batch.sequences, [(0, 70), (3, chunk - 70), (1, 1), (2, 1)]);
    assert!(batch.prompts.is_empty());
    let batch = running(2).schedule(&sequences[..2], &[30]);
    assert_eq!(batch.sequences, [(0, 70), (1, 1)]);
    assert_eq!(batch.prompts, [(0, 30)]);
}

#[test]
fn the_sequence_with_the_fewest_tokens_is_preempted_and_the_last_never() {
    let sequence = |slot, sampled| CachedSequence {
        slot,
        sampled,
        uncached: 1,
        pages: 1,
    };
    let scheduler = running(3);
    let mut kv = KvUsage {
        held: 970,
        page: 10,
        sequences: vec![sequence(0, 9), sequence(1, 4), sequence(2, 4)],
    };
    assert_eq!(scheduler.preempt(&kv), None, "the next pass just fits");
    kv.held += 1;
    assert_eq!(scheduler.preempt(&kv), Some(1));
    kv.sequences.truncate(1);
    kv.held = 5000;
    assert_eq!(scheduler.preempt(&kv), None);
}

#[test]
fn slots_that_are_all_in_use_become_more_while_there_is_memory() {
    let mut limit = limit(8, 12, Some(1000));
    limit.adjust(100, 7, 0);
    assert_eq!(limit.slots, 8, "one is free");
    limit.adjust(100, 8, 0);
    assert_eq!(limit.slots, 10);
    limit.adjust(599, 8, 2);
    assert_eq!(limit.slots, 12);
    limit.adjust(0, 12, 9);
    assert_eq!(limit.slots, 12, "the maximum");
    limit.adjust(601, 12, 9);
    assert_eq!(limit.slots, 12);
}

#[test]
fn slots_shrink_to_what_runs_when_memory_is_tight_and_come_back() {
    let mut limit = limit(8, 16, Some(1000));
    limit.adjust(900, 6, 4);
    assert_eq!(limit.slots, 8, "slots only shrink above 90% memory use");
    limit.adjust(901, 6, 4);
    assert_eq!(limit.slots, 6);
    limit.adjust(950, 0, 4);
    assert_eq!(limit.slots, 1, "at least one slot remains");
    limit.adjust(300, 1, 4);
    assert_eq!(limit.slots, 2);
}

#[test]
fn admission_reserves_a_tenth_of_the_kv_cache_for_running_sequences() {
    let scheduler = running(3);
    let mut kv = KvUsage {
        held: 800,
        page: 10,
        sequences: vec![],
    };
    assert!(scheduler.may_start(&kv, 10) && !scheduler.may_start(&kv, 11));
    kv.sequences = vec![CachedSequence {
        pages: 1,
        ..CachedSequence::default()
    }];
    assert!(scheduler.may_start(&kv, 9) && !scheduler.may_start(&kv, 10));
}

#[test]
fn without_a_memory_limit_slots_stay() {
    let mut limit = limit(3, 3, None);
    assert!(limit.admits(usize::MAX) && !limit.is_exceeded(usize::MAX));
    limit.adjust(usize::MAX, 3, 9);
    limit.adjust(0, 3, 9);
    assert_eq!(limit.slots, 3);
}
