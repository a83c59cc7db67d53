//! Tests in-flight weight updates, which swap the adapter between two decoding steps.

use tina_model::{AllowedTokens, OperationCounter, SampleSpec, SamplingScratch};
use tina_proto::v1::VersionSpan;

use super::*;

pub(super) fn swapping(slots: usize, swap: AdapterSwap) -> EngineOptions {
    EngineOptions {
        swap,
        ..long(slots)
    }
}

/// Returns parameters with no stop token, so that sampling runs to the token limit.
pub(super) fn endless(tokens: u32) -> SamplingParams {
    SamplingParams {
        stop_token_ids: vec![],
        ..params(tokens)
    }
}

impl EngineFixture {
    /// Passes a new adapter to the engine, and returns its version.
    fn offer(&mut self, step: u64, shift: f64) -> PolicyVersion {
        let adapter = adapter(step, shift);
        let version = adapter.version().clone();
        self.engine.load_adapter(adapter);
        version
    }

    fn submit_request(&mut self, id: u64, version: &PolicyVersion, exact: bool, tokens: u32) {
        let request = Request {
            version: Some(version.clone()),
            exact,
            ..self.request(id, endless(tokens))
        };
        self.submit(request, &[0]);
    }

    fn holds(&self, version: &PolicyVersion) -> bool {
        self.engine.adapter.version() == version
    }

    /// Drains the events, and returns the completions and failures by group and index.
    fn outcomes(&mut self) -> BTreeMap<(u64, u32), Result<Completion, SampleError>> {
        let outcome = |event| match event {
            Event::Completed { completion: c, .. } => Some(((c.group_id, c.sample_index), Ok(c))),
            Event::Failed {
                request,
                indices,
                error,
            } => Some(((request.id, indices[0]), Err(error))),
            Event::Tokens { .. } => unreachable!("tokens are not reported"),
            Event::AdapterLoaded { .. } => None,
        };
        self.events.drain(..).filter_map(outcome).collect()
    }
}

fn spans(completion: &Completion) -> Vec<(u32, PolicyVersion)> {
    let span = |span: &VersionSpan| (span.start, span.version.clone().unwrap());
    completion.versions.iter().map(span).collect()
}

/// Recomputes a completion's tokens from index `from` on with teacher forcing, using the test
/// adapter built from `shift`. The random numbers are seeded by the policy version that the
/// completion started with.
fn forced(
    decoder: &Decoder,
    prompt: &[u32],
    completion: &Completion,
    from: usize,
    shift: f64,
) -> (Vec<u32>, Vec<u32>) {
    let adapter = adapter(1, shift);
    let first = completion.versions[0].version.as_ref().unwrap();
    let (key, digest) = (
        [completion.group_id as u8; 32],
        first.checked_digest().unwrap(),
    );
    let mut uniforms = Uniforms::new(options(1).seed, &key, completion.sample_index, &digest);
    let mut cache = decoder.new_cache(1, 800).unwrap();
    let mut drawn = Vec::new();
    for at in 0..completion.tokens.len() {
        let uniform = uniforms.next_uniform();
        if at < from {
            continue;
        }
        let whole = [prompt, &completion.tokens[..at]].concat();
        let known = decoder.prefill(&mut cache, &[&whole], adapter.weights());
        let draw = SampleSpec {
            distribution: Distribution::FULL,
            allowed: AllowedTokens::ALL,
            uniform,
        };
        let known = known.unwrap().remove(0).0;
        let next = decoder.first_tokens(&[(&known, draw.clone())]).unwrap()[0];
        let sampled = next.token(&draw, &mut SamplingScratch::default());
        drawn.push((sampled.token, sampled.logprob.to_bits()));
    }
    drawn.into_iter().unzip()
}

fn recorded(completion: &Completion, range: std::ops::Range<usize>) -> (Vec<u32>, Vec<u32>) {
    let bits = completion.logprobs[range.clone()].iter();
    let bits = bits.map(|logprob| logprob.to_bits()).collect();
    (completion.tokens[range].to_vec(), bits)
}

#[test]
pub(super) fn an_adapter_is_taken_between_two_steps_and_each_token_says_which_sampled_it() {
    let decoder = decoder();
    for swap in [AdapterSwap::Keep, AdapterSwap::Recompute] {
        let mut fixture = EngineFixture::with(&decoder, swapping(4, swap));
        let old = fixture.version.clone();
        // Start two samples of one group and one of another, three steps apart.
        fixture.sample(1, &[0], endless(40));
        (0..3).for_each(|_| fixture.step());
        fixture.sample(2, &[0], endless(40));
        (0..3).for_each(|_| fixture.step());
        fixture.sample(1, &[1], endless(40));
        (0..3).for_each(|_| fixture.step());
        let at: Vec<usize> = (fixture.engine.sequences.iter().flatten())
            .map(|sequence| sequence.uncached(0).len())
            .collect();
        assert_eq!(at.len(), 3);
        let new = fixture.offer(2, -0.2);
        fixture.step();
        assert!(fixture.holds(&new), "{swap:?}");
        fixture.finish();
        let prompts = [1, 2].map(|group| fixture.request(group, params(1)).prompt);
        let outcomes = fixture.outcomes();
        for (name, at) in [(1, 0), (2, 0), (1, 1)].into_iter().zip(at) {
            let completion = outcomes[&name].as_ref().unwrap();
            let expected = [(0, old.clone()), (at as u32, new.clone())];
            assert_eq!(spans(completion), expected, "{swap:?} {name:?}");
            let prompt = &prompts[name.0 as usize - 1];
            let end = completion.tokens.len();
            let before = forced(&decoder, prompt, completion, 0, 0.05);
            let before = (before.0[..at].to_vec(), before.1[..at].to_vec());
            assert_eq!(recorded(completion, 0..at), before);
            let after = forced(&decoder, prompt, completion, at, -0.2);
            let equal = recorded(completion, at..end) == after;
            assert_eq!(equal, swap == AdapterSwap::Recompute, "{swap:?} {name:?}");
        }
    }
}

/// Decoding pauses during the swap, so recomputing the KV cache must be left to the following steps.
#[test]
fn the_swap_itself_runs_no_kernel() {
    let decoder = decoder();
    for swap in [AdapterSwap::Keep, AdapterSwap::Recompute] {
        let mut fixture = EngineFixture::with(&decoder, swapping(4, swap));
        fixture.sample(1, &[0], endless(40));
        (0..3).for_each(|_| fixture.step());
        let next = adapter(2, -0.2);
        let new = next.version().clone();

        let operations = OperationCounter::default();
        operations.count(|| fixture.engine.load_adapter(next));
        assert!(fixture.holds(&new), "{swap:?}");
        assert_eq!(operations.total(), 0, "{swap:?}");
    }
}

#[test]
pub(super) fn caches_are_computed_anew_in_chunks_beside_what_begins_meanwhile() {
    let decoder = decoder();
    let mut fixture = EngineFixture::with(&decoder, swapping(8, AdapterSwap::Recompute));
    for (group, tokens) in [(1, 700), (2, 300), (3, 5)] {
        fixture.sample_of(group, tokens, &[0, 1]);
    }
    (0..12).for_each(|_| fixture.step());
    let begun = fixture.engine.sequences.iter().flatten().count();
    let new = fixture.offer(2, -0.2);
    fixture.step();
    fixture.submit_request(4, &new, false, 10);
    fixture.finish();
    let outcomes = fixture.outcomes();
    assert_eq!(outcomes.len(), 7);
    let mut swapped = 0;
    for ((group, _), completion) in &outcomes {
        let completion = completion.as_ref().unwrap();
        let spans = spans(completion);
        if spans.last().unwrap().1 != new {
            continue; // The completion finished before the swap.
        }
        let prompt: Vec<u32> = match group {
            4 => fixture.request(4, params(1)).prompt,
            _ => {
                let tokens = [700, 300, 5][*group as usize - 1];
                prompt_of(*group, tokens)
            }
        };
        let at = spans.last().unwrap().0 as usize;
        let after = forced(&decoder, &prompt, completion, at, -0.2);
        assert_eq!(recorded(completion, at..completion.tokens.len()), after);
        swapped += usize::from(spans.len() == 2);
    }
    assert!(
        begun >= 2 && swapped >= 2,
        "{begun} begun, {swapped} swapped"
    );
}

#[test]
pub(super) fn what_begins_after_a_swap_begins_with_a_prompt_of_the_new_adapter() {
    let decoder = decoder();
    for swap in [AdapterSwap::Keep, AdapterSwap::Recompute] {
        let mut fresh = EngineFixture::with(&decoder, swapping(4, swap));
        let new = fresh.offer(2, -0.2);
        fresh.step();
        fresh.outcomes();
        fresh.version = new.clone();
        fresh.sample(1, &[1], endless(20));
        fresh.finish();
        let expected = fresh.outcomes().remove(&(1, 1)).unwrap().unwrap();

        let mut fixture = EngineFixture::with(&decoder, swapping(2, swap));
        fixture.sample(1, &[0], endless(20));
        fixture.sample(2, &[0], endless(20));
        // This completion requests the old policy version, but only starts running after the new
        // adapter is loaded.
        fixture.sample(1, &[1], endless(20));
        (0..4).for_each(|_| fixture.step());
        fixture.offer(2, -0.2);
        fixture.finish();
        let found = fixture.outcomes().remove(&(1, 1)).unwrap().unwrap();
        assert_eq!(spans(&found), [(0, new.clone())]);
        assert_eq!(found.tokens, expected.tokens, "{swap:?}");
        assert_eq!(found.logprobs, expected.logprobs, "{swap:?}");
    }
}

#[test]
pub(super) fn exact_samples_end_under_their_version_and_a_new_adapter_waits_for_them() {
    let decoder = decoder();
    let mut fixture = EngineFixture::with(&decoder, swapping(3, AdapterSwap::Keep));
    let old = fixture.version.clone();
    fixture.submit_request(1, &old, true, 12);
    fixture.submit_request(2, &old, false, 30);
    fixture.step();
    let new = fixture.offer(2, -0.2);
    // While the new adapter is pending, requests for the old version are still accepted.
    fixture.submit_request(3, &old, true, 20);
    while fixture.engine.scheduler.has_request(1) || fixture.engine.scheduler.has_request(3) {
        assert!(fixture.holds(&old));
        fixture.step();
    }
    fixture.step();
    assert!(fixture.holds(&new));
    fixture.finish();
    let outcomes = fixture.outcomes();
    let of = |group| spans(outcomes[&(group, 0)].as_ref().unwrap());
    assert_eq!(
        (of(1), of(3)),
        (vec![(0, old.clone())], vec![(0, old.clone())])
    );
    let mixed = of(2);
    assert_eq!((&mixed[0].1, &mixed[1].1, mixed.len()), (&old, &new, 2));
}

#[test]
pub(super) fn a_cancelled_exact_sample_holds_no_adapter_up() {
    let decoder = decoder();
    let mut fixture = EngineFixture::with(&decoder, swapping(2, AdapterSwap::Recompute));
    let old = fixture.version.clone();
    fixture.submit_request(1, &old, true, 50);
    fixture.submit_request(2, &old, false, 20);
    fixture.step();
    let new = fixture.offer(2, -0.2);
    fixture.step();
    assert!(fixture.holds(&old));
    fixture.engine.cancel(1, &[]);
    fixture.step();
    assert!(fixture.holds(&new));
    // Cancelling a sequence while its KV cache is being recomputed leaks nothing.
    fixture.engine.cancel(2, &[0]);
    assert!(fixture.engine.is_idle() && fixture.engine.prompts.is_empty());
}

#[test]
pub(super) fn an_older_version_will_do_unless_it_must_be_exact_and_a_newer_one_is_refused() {
    let decoder = decoder();
    for swap in [AdapterSwap::Drain, AdapterSwap::Keep] {
        let mut fixture = EngineFixture::with(&decoder, swapping(4, swap));
        let old = fixture.version.clone();
        let new = fixture.offer(5, -0.2);
        fixture.step();
        fixture.submit_request(1, &old, false, 5);
        fixture.submit_request(2, &old, true, 5);
        fixture.submit_request(3, &PolicyVersion::from_bytes(6, b"to come"), false, 5);
        fixture.submit_request(4, &new, true, 5);
        fixture.finish();
        let outcomes = fixture.outcomes();
        let taken = outcomes[&(1, 0)].as_ref();
        assert_eq!(taken.is_ok(), swap == AdapterSwap::Keep);
        if let Ok(completion) = taken {
            assert_eq!(spans(completion), [(0, new.clone())]);
        }
        for group in [2, 3] {
            let error = outcomes[&(group, 0)].as_ref().unwrap_err().to_string();
            assert!(error.contains(&new.short().to_string()), "{error}");
        }
        assert_eq!(spans(outcomes[&(4, 0)].as_ref().unwrap()), [(0, new)]);
    }
}

#[test]
pub(super) fn an_adapter_under_another_name_changes_nothing_but_the_name() {
    let decoder = decoder();
    let mut fixture = EngineFixture::with(&decoder, swapping(4, AdapterSwap::Keep));
    let old = fixture.version.clone();
    let renamed = PolicyVersion {
        step: 3,
        ..old.clone()
    };
    fixture.submit_request(1, &old, false, 5);
    fixture.step();
    fixture.engine.rename_adapter(renamed.clone());
    let earlier = PolicyVersion::from_bytes(2, b"gone by");
    fixture.submit_request(2, &earlier, false, 5);
    fixture.finish();
    let outcomes = fixture.outcomes();
    let of = |group| spans(outcomes[&(group, 0)].as_ref().unwrap());
    assert_eq!((of(1), of(2)), (vec![(0, old)], vec![(0, renamed)]));
}
