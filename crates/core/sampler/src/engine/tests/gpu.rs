//! Tests the engine on an emulated GPU, which counts its launches or is short of memory.

use tina_gpu_emulator::{fail_allocation, launched, with_gpu, with_gpu_of};

use super::*;

/// The KV cache is freed when the last sequence finishes, and is allocated again for the next
/// batch.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn an_idle_engine_leaves_a_shared_gpu_to_the_learner() -> Result<(), String> {
    with_gpu_of(128, || {
        let decoder = decoder();
        let options = EngineOptions {
            shares_gpu: true,
            ..long(7)
        };
        let mut fixture = EngineFixture::with(&decoder, options);
        let mut step = || {
            let free = decoder.available_bytes().unwrap();
            (0..7).for_each(|group| fixture.sample_of(group, 150, &[0]));
            fixture.step();
            assert!(decoder.available_bytes().unwrap() < free);
            (fixture.completions(), decoder.available_bytes().unwrap())
        };
        // The first batch also allocates the buffers for forward passes.
        let first = step();
        assert_eq!(step(), first);
    })
}

/// The KV cache limit is 100 MB, but another program has taken all except about 2 MB. It frees that
/// memory later.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_sequences_make_do_with_the_memory_that_is_left_until_there_is_more() -> Result<(), String> {
    with_gpu_of(128, || {
        let decoder = decoder();
        let mut other = decoder.new_cache(1000, 800).unwrap();
        let mut pages = 0;
        while decoder.available_bytes().unwrap() > 8 << 20 {
            pages += 256;
            other.reserve(pages).unwrap();
        }
        let options = EngineOptions {
            kv_bytes: Some(100 << 20),
            ..long(10)
        };
        let mut fixture = EngineFixture::with(&decoder, options);
        // Each prompt needs 41 of the 256 available pages. The closure returns the peak number of
        // decoding sequences.
        let mut sample = |first: u64| {
            for group in first..first + 10 {
                fixture.sample_of(group, 650, &[0]);
            }
            let mut max = 0;
            while !fixture.engine.is_idle() {
                fixture.step();
                max = max.max(fixture.engine.kv_usage().sequences.len());
            }
            assert_eq!(fixture.completions().len(), 10);
            max
        };
        let few = sample(0);
        assert!(few <= 6, "{few}");
        assert_eq!(sample(10), few);
        drop(other);
        let more = sample(20);
        assert!(more > few, "{more}");
    })
}

/// Each allocation that sampling makes fails in turn: for pages, activations, the adapter, a
/// prompt's logits and the first tokens.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_sampling_recovers_from_any_failed_allocation() -> Result<(), String> {
    with_gpu_of(128, || {
        let sample = |successes: usize| {
            // A new decoder has none of its buffers yet.
            let mut fixture = EngineFixture::new(&decoder(), 4);
            fail_allocation(successes).unwrap();
            fixture.sample(1, &[0, 1], params(3));
            fixture.sample(2, &[0], params(3));
            let completions = fixture.completions();
            (completions, fail_allocation(usize::MAX).unwrap())
        };
        let (expected, _) = sample(usize::MAX);
        assert_eq!(expected.len(), 3);
        for successes in 0.. {
            let (completions, has_failed) = sample(successes);
            assert_eq!(completions, expected, "allocation {successes}");
            if !has_failed {
                assert!(successes > 10, "only {successes} allocations were made");
                break;
            }
        }
    })
}

pub(super) fn launches_of(kernel: &str) -> usize {
    let all = launched().unwrap();
    all.iter().filter(|(name, _)| name == kernel).count()
}

/// The completions end at different times, at a stop token, so later passes use only some rows of the
/// queued one. While a sample waits for a slot, nothing is queued.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn queued_passes_are_used_and_change_no_bit() -> Result<(), String> {
    with_gpu(|| {
        let decoder = decoder();
        let indices = [0, 1, 2, 3];
        let mut together = EngineFixture::new(&decoder, 4);
        together.sample(1, &indices, params(40));
        let found = together.completions();
        let lengths: Vec<usize> = found.values().map(|(tokens, _)| tokens.len()).collect();
        let longest = *lengths.iter().max().unwrap();
        assert!(
            longest > 17 && lengths.iter().any(|length| *length < longest),
            "{lengths:?}"
        );

        // The prefill gives each its first token. Only the last pass may be in vain.
        let passes = launches_of("embedding");
        assert!(
            (longest..=longest + 1).contains(&passes),
            "{passes} for {longest}"
        );
        let queued = launches_of("gather_tokens");
        assert!(queued + 3 >= passes, "{queued} of {passes}");

        let mut in_turn = EngineFixture::new(&decoder, 1);
        in_turn.sample(1, &indices, params(40));
        in_turn.sample(2, &[0], params(1));
        let mut expected = in_turn.completions();
        expected.remove(&(2, 0));
        assert_eq!(launches_of("gather_tokens"), queued);
        assert_eq!(found, expected);
    })
}

/// Another engine's passes overwrite the buffers that all passes of a model share.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_queued_pass_survives_the_passes_of_another_engine() -> Result<(), String> {
    with_gpu(|| {
        let decoder = decoder();
        let start = |group| {
            let mut fixture = EngineFixture::new(&decoder, 2);
            fixture.load(0.05 * group as f64);
            fixture.sample(group, &[0, 1], params(8));
            fixture
        };
        let expected = [1, 2].map(|group| start(group).completions());

        let mut both = [1, 2].map(start);
        for _ in 0..8 {
            both.iter_mut().for_each(EngineFixture::step);
        }
        assert_eq!(both.map(|mut fixture| fixture.completions()), expected);
    })
}

/// A queued pass gets its token masks afterwards, unless another engine has overwritten its logits.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn constrained_passes_are_queued_and_change_no_bit() -> Result<(), String> {
    with_gpu(|| {
        let decoder = decoder();
        let grammars = Arc::new(GrammarCompiler::new(&grammar::letters(&decoder)));
        let start = |slots| {
            let options = EngineOptions {
                grammars: Some(Arc::clone(&grammars)),
                draft_tokens: 0,
                ..options(slots)
            };
            let mut fixture = EngineFixture::with(&decoder, options);
            let constrained = SamplingParams {
                form: Grammar::to_wire(Some(Grammar::regex("([a-c][x-z]){2,5}").unwrap())),
                ..params(12)
            };
            fixture.sample(1, &[0, 1, 2], constrained);
            fixture.sample(2, &[0], params(1));
            fixture
        };
        // While a sample waits for a slot, nothing is queued.
        let expected = start(1).completions();
        assert_eq!(launches_of("gather_tokens"), 0);

        let before = launches_of("embedding");
        assert_eq!(start(4).completions(), expected);
        let longest = expected.values().map(|(tokens, _)| tokens.len()).max();
        let passes = launches_of("embedding") - before;
        assert!(Some(passes - 1) <= longest, "{passes} for {longest:?}");
        assert!(launches_of("gather_tokens") + 3 >= passes);

        let mut both = [4, 4].map(start);
        both[0].step();
        for _ in 0..12 {
            both.iter_mut().for_each(EngineFixture::step);
        }
        for mut fixture in both {
            assert_eq!(fixture.completions(), expected);
        }
    })
}
