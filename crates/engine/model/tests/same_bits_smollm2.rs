//! Checks batch invariance on the quickstart's model. The log-probs recorded while sampling 64
//! completions are bit-identical to those from training passes, single sequences, other batches and
//! a single-threaded process.
//!
//! The test is skipped with a message if the model can't be downloaded, unless `TINA_NO_SKIP` is
//! set.

use std::{collections::BTreeMap, env, fs, path::PathBuf, process::Command};

use tina_model::{
    Adapter, Decoder, Device, Distribution, ForwardOptions, LoadOptions, ModelError, ModelSource,
    PackedRows, SamplingScratch, SavePolicy, each_row, kernels::thread_pool, open,
};
use tina_test_support::skip;

/// The environment variable with the folder through which the test exchanges data with its
/// single-threaded child process.
const ONE_THREAD: &str = "TINA_TEST_ONE_THREAD";

/// The lengths of each prompt's eight completions, in tokens. Depending on the prompt, 0, 1 or 2
/// tokens are added to every length.
const LENGTHS: [usize; 8] = [47, 7, 15, 32, 18, 24, 2, 3];
const LONGEST: usize = 49;
const LONGEST_PROMPT: usize = 160;

/// Identifies a completion by its prompt's index and its index among that prompt's completions.
type Job = (usize, usize);

/// Tokens, and the bits of their log-probs.
type Completion = (Vec<u32>, Vec<u32>);

type Completions = BTreeMap<Job, Completion>;

struct Policy {
    decoder: Decoder,
    adapter: Adapter,
    prompts: Vec<Vec<u32>>,
}

impl Policy {
    fn load() -> Option<Self> {
        let source: ModelSource = "hf:HuggingFaceTB/SmolLM2-135M-Instruct".parse().unwrap();
        let model = match open(&source) {
            Ok(model) => model,
            Err(error @ ModelError::Hub(_)) => {
                skip(error);
                return None;
            }
            Err(error) => panic!("{error}"),
        };
        let options = LoadOptions::for_sampling(Device::Cpu);
        let decoder = Decoder::load(&model.text.config, &*model.weights, &options).unwrap();
        let encode = |text: &str| model.text.tokenizer.encode(text).unwrap();
        let story = "Anna has 12 apples and gives 5 of them to Ben, who had 3. ";
        let prompts: Vec<Vec<u32>> = [
            "What is 17 + 5?".to_owned(),
            "1".to_owned(),
            "<|im_start|>user\nWhat is 7 + 8?<|im_end|>\n<|im_start|>assistant\n".to_owned(),
            story.to_owned(),
            story.repeat(2) + "How many does Ben have now?",
            story.repeat(6),
            "def f(x):\n    return x**2  # sq\n".to_owned(),
            "Once upon a time".to_owned(),
        ]
        .iter()
        .map(|text| encode(text))
        .collect();
        assert!(
            prompts
                .iter()
                .all(|p| (1..=LONGEST_PROMPT).contains(&p.len()))
        );
        Some(Self {
            adapter: Adapter::random(16, decoder.config(), 7).unwrap(),
            decoder,
            prompts,
        })
    }

    /// Returns the sampling parameters for a prompt. The first six prompts use the full
    /// distribution, and the rest use temperature, top-p, top-k and min-p.
    fn distribution(&self, prompt: usize) -> Distribution {
        if prompt < 6 {
            return Distribution::FULL;
        }
        Distribution {
            temperature: 0.8,
            top_p: 0.95,
            top_k: 200,
            min_p: 0.001,
        }
    }

    fn length(&self, (prompt, completion): Job) -> usize {
        LENGTHS[completion] + prompt % 3
    }

    /// Samples the completions listed in `jobs` with continuous batching, with up to `slots`
    /// sequences running at once.
    fn sample(&self, jobs: &[Job], slots: usize) -> Completions {
        let decoder = &self.decoder;
        let mut cache = decoder.new_cache(slots, LONGEST_PROMPT + LONGEST).unwrap();
        let (mut scratch, mut logits) = (SamplingScratch::default(), Vec::new());
        let mut done = Completions::new();
        let mut waiting: Vec<Job> = jobs.iter().rev().copied().collect();
        let mut running: Vec<Option<(Job, Completion)>> = vec![None; slots];
        let prompts: Vec<&[u32]> = self.prompts.iter().map(Vec::as_slice).collect();
        let known = decoder
            .prefill(&mut cache, &prompts, Some(&self.adapter))
            .unwrap();
        loop {
            for (slot, place) in running.iter_mut().enumerate() {
                while place.is_none()
                    && let Some(job) = waiting.pop()
                {
                    let (kv, logits) = &known[job.0];
                    let mut completion = Completion::default();
                    self.sample_token(job, &mut completion, logits, &mut scratch);
                    cache.attach(slot, kv).unwrap();
                    *place = Some((job, completion));
                }
            }
            let step: Vec<(usize, u32)> = running
                .iter()
                .enumerate()
                .filter_map(|(slot, place)| Some((slot, *place.as_ref()?.1.0.last()?)))
                .collect();
            if step.is_empty() {
                return done;
            }
            decoder
                .decode(&mut cache, &step, Some(&self.adapter), &mut logits)
                .unwrap();
            let rows = logits.chunks_exact(decoder.config().vocab_size);
            let mut rows: Vec<_> = running.iter_mut().flatten().zip(rows).collect();
            each_row(&mut rows, |((job, completion), logits), scratch| {
                self.sample_token(*job, completion, logits, scratch);
            });
            for (slot, place) in running.iter_mut().enumerate() {
                let ended = |(job, c): &mut (Job, Completion)| c.0.len() >= self.length(*job);
                if let Some((job, completion)) = place.take_if(ended) {
                    cache.release(slot);
                    done.insert(job, completion);
                }
            }
        }
    }

    fn sample_token(
        &self,
        job: Job,
        completion: &mut Completion,
        logits: &[f32],
        scratch: &mut SamplingScratch,
    ) {
        let place = [job.0, job.1, completion.0.len()];
        let dist = self.distribution(job.0);
        let sampled = dist.sample(logits, uniform(place), scratch);
        completion.0.push(sampled.token);
        completion.1.push(sampled.logprob.to_bits());
    }

    /// Computes the log-prob bits of these completions in one training pass with shared prompts.
    fn learn(&self, tokens: &BTreeMap<Job, Vec<u32>>, keep: SavePolicy) -> BTreeMap<Job, Vec<u32>> {
        let mut rows = PackedRows::new();
        let mut targets = Vec::new();
        for (prompt, ids) in self.prompts.iter().enumerate() {
            let group = tokens.range((prompt, 0)..(prompt + 1, 0));
            let (jobs, group): (Vec<Job>, Vec<&[u32]>) =
                group.map(|(job, tokens)| (*job, &tokens[..])).unzip();
            if !jobs.is_empty() {
                targets.extend(jobs.into_iter().zip(rows.push_group(ids, &group)));
            }
        }
        let options = ForwardOptions {
            save: keep,
            ..ForwardOptions::default()
        };
        let mut saved = self
            .decoder
            .forward(&rows, Some(&self.adapter), &options)
            .unwrap();
        targets
            .into_iter()
            .map(|(job, targets)| {
                let dist = self.distribution(job.0);
                let found = self.decoder.log_probs(&mut saved, &targets, &dist).unwrap();
                (job, found.iter().map(|t| t.logprob.to_bits()).collect())
            })
            .collect()
    }

    fn alone(&self, job: Job, tokens: &[u32], adapter: Option<&Adapter>) -> Vec<u32> {
        let prompt = &self.prompts[job.0];
        let whole = [prompt, tokens].concat();
        let dist = self.distribution(job.0);
        let found = self.decoder.sequence_log_probs(&whole, adapter, &dist);
        let found = found.unwrap().split_off(prompt.len() - 1);
        found.iter().map(|logprob| logprob.to_bits()).collect()
    }
}

/// Returns a pseudo-random number in [0, 1) that depends only on the prompt, completion and
/// position.
fn uniform(place: [usize; 3]) -> f64 {
    let mut x = 0x9e37_79b9_7f4a_7c15_u64;
    for part in place {
        x = (x ^ part as u64).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x ^= x >> 29;
    }
    (x >> 11) as f64 / (1_u64 << 53) as f64
}

fn tokens_of(completions: &Completions, jobs: impl Fn(&Job) -> bool) -> BTreeMap<Job, Vec<u32>> {
    let chosen = completions.iter().filter(|(job, _)| jobs(job));
    chosen.map(|(job, c)| (*job, c.0.clone())).collect()
}

/// Asserts that the log-prob bits equal the recorded ones, and returns how many were compared.
fn check(recorded: &Completions, found: &BTreeMap<Job, Vec<u32>>, what: &str) -> usize {
    assert!(!found.is_empty(), "{what}: nothing was computed");
    for (job, bits) in found {
        assert!(recorded[job].1 == *bits, "{what}: completion {job:?}");
    }
    found.values().map(Vec::len).sum()
}

/// The completions that the single-threaded child process samples, as (prompt, completion) indices.
const FEW: [Job; 6] = [(0, 4), (3, 1), (5, 2), (5, 4), (6, 2), (7, 6)];

fn of_one_thread(job: &Job) -> bool {
    matches!(job.0, 5 | 7)
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_recorded_log_probs_are_those_of_every_other_way_to_the_last_bit() {
    let Some(policy) = Policy::load() else {
        return;
    };
    let jobs: Vec<Job> = (0..8).flat_map(|p| (0..8).map(move |c| (p, c))).collect();
    let recorded = policy.sample(&jobs, jobs.len());
    assert_eq!(recorded.len(), 64);
    assert!(
        recorded
            .iter()
            .all(|(job, c)| c.0.len() == policy.length(*job))
    );
    let tokens: usize = recorded.values().map(|c| c.0.len()).sum();

    // Compare with training passes that are packed as a learner packs them.
    for (pass, keep) in [
        SavePolicy::Nothing,
        SavePolicy::INPUTS,
        SavePolicy::Nothing,
        SavePolicy::Nothing,
    ]
    .into_iter()
    .enumerate()
    {
        let of_pass = tokens_of(&recorded, |job| job.0 / 2 == pass);
        check(
            &recorded,
            &policy.learn(&of_pass, keep),
            "a pass of two groups",
        );
    }
    // The pass that saves all activations uses fewer sequences to limit memory, and mixes other
    // groups.
    let short = tokens_of(&recorded, |job| job.0 % 3 == 1 && policy.length(*job) < 70);
    let kept = policy.learn(&short, SavePolicy::ALL);
    check(&recorded, &kept, "a pass that keeps its activations");

    let alone = tokens_of(&recorded, |job| matches!(job.1, 0 | 6));
    let alone: BTreeMap<Job, Vec<u32>> = alone
        .iter()
        .map(|(job, tokens)| (*job, policy.alone(*job, tokens, Some(&policy.adapter))))
        .collect();
    check(&recorded, &alone, "a sequence by itself");
    let job = (2, 2);
    let without = policy.alone(job, &recorded[&job].0, None);
    assert_ne!(without, recorded[&job].1, "the adapter matters");

    // Sample some completions again, with a different batch composition, batch size and order.
    let some: Vec<Job> = [7, 0, 5, 3, 6]
        .into_iter()
        .flat_map(|p| [(p, 2), (p, 6), (p, 4), (p, 1)])
        .collect();
    for (job, completion) in policy.sample(&some, 5) {
        assert!(recorded[&job] == completion, "5 slots: completion {job:?}");
    }

    let learned = with_one_thread(&recorded);
    println!(
        "{}, {} threads: {tokens} tokens, {learned} of them with one thread",
        policy.decoder.numerics(),
        thread_pool::threads()
    );
}

/// Repeats sampling and the training forward pass in a single-threaded process. Returns the number
/// of training log-probs that were compared.
fn with_one_thread(recorded: &Completions) -> usize {
    let folder = tempfile::tempdir().unwrap();
    let tokens: Vec<(Job, Vec<u32>)> = tokens_of(recorded, of_one_thread).into_iter().collect();
    let write = serde_json::to_vec(&tokens).unwrap();
    fs::write(folder.path().join("tokens"), write).unwrap();
    let child = Command::new(env::current_exe().unwrap())
        .args([
            "--exact",
            "same_bits_smollm2::child_process_with_one_thread",
            "--ignored",
            "--nocapture",
        ])
        .env(ONE_THREAD, folder.path())
        .env("RAYON_NUM_THREADS", "1")
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&child.stderr);
    assert!(child.status.success(), "one thread: {stderr}");
    let read = |name: &str| fs::read(folder.path().join(name)).unwrap();
    let sampled: Vec<(Job, Completion)> = serde_json::from_slice(&read("sampled")).unwrap();
    assert_eq!(sampled.len(), FEW.len());
    for (job, completion) in sampled {
        assert!(
            recorded[&job] == completion,
            "sampled by one thread: {job:?}"
        );
    }
    let learned: Vec<(Job, Vec<u32>)> = serde_json::from_slice(&read("learned")).unwrap();
    check(recorded, &learned.into_iter().collect(), "one thread")
}

/// The entry point of the child process that [`with_one_thread`] starts. It is not a test by
/// itself.
#[test]
#[ignore = "run by `with_one_thread`, in a process of its own"]
fn child_process_with_one_thread() {
    let folder = PathBuf::from(env::var_os(ONE_THREAD).expect("the parent test names a folder"));
    assert_eq!(thread_pool::threads(), 1);
    let policy = Policy::load().unwrap();
    let write = |name: &str, json: Vec<u8>| fs::write(folder.join(name), json).unwrap();
    let sampled: Vec<(Job, Completion)> = policy.sample(&FEW, 3).into_iter().collect();
    write("sampled", serde_json::to_vec(&sampled).unwrap());
    let tokens: Vec<(Job, Vec<u32>)> =
        serde_json::from_slice(&fs::read(folder.join("tokens")).unwrap()).unwrap();
    let tokens = tokens.into_iter().collect();
    let learned = policy.learn(&tokens, SavePolicy::Nothing);
    let learned: Vec<(Job, Vec<u32>)> = learned.into_iter().collect();
    write("learned", serde_json::to_vec(&learned).unwrap());
}
