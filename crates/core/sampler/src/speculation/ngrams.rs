//! A hash table of fixed size that maps n-grams to the token that usually follows them.
//!
//! Several n-grams end at each position, and they may predict different tokens. The table measures
//! how often each kind of n-gram is right, and follows the most reliable one.

use tina_model::kernels::{memory, scatter::mix};

/// The table takes 12 MiB. A new n-gram replaces whichever one has its place.
const ENTRIES: usize = 1 << 20;
const LONGEST_NGRAM: usize = 12;

/// Which completions an n-gram is looked up among.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DraftScope {
    /// The n-gram is looked up among one prompt and its completions.
    Prompt,
    /// The n-gram is looked up among all completions.
    All,
}

/// The scope and length of each n-gram that is looked up.
const NGRAMS: [(DraftScope, usize); 11] = [
    (DraftScope::Prompt, 1),
    (DraftScope::Prompt, 2),
    (DraftScope::Prompt, 3),
    (DraftScope::Prompt, 5),
    (DraftScope::Prompt, LONGEST_NGRAM),
    (DraftScope::All, 1),
    (DraftScope::All, 2),
    (DraftScope::All, 3),
    (DraftScope::All, 4),
    (DraftScope::All, 6),
    (DraftScope::All, LONGEST_NGRAM),
];

/// The number of an entry's latest predictions whose outcome it remembers.
const OUTCOMES: u32 = 5;
const HISTORIES: usize = 2 << OUTCOMES;
/// An entry changes its token after at most this many more misses than hits.
const MAX_VOTES: u8 = 4;
/// The number of intervals into which hit rates are divided to calibrate them.
const CALIBRATION_BINS: usize = 10;
/// A hit rate's initial guess counts as this many observations.
const PRIOR_WEIGHT: f32 = 4.0;
/// A hit rate follows about this many recent observations, because the policy changes in training.
const RATE_WINDOW: f32 = 500.0;

/// What the table needs to know about a sequence: its prompt and its last tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DraftContext {
    prompt_hash: u64,
    /// The newest token comes first.
    recent: [u32; LONGEST_NGRAM],
}

impl DraftContext {
    /// Returns the context of a completion's first token.
    pub fn new(prompt: &[u32]) -> Self {
        let mut context = Self::before(prompt);
        for &token in &prompt[prompt.len().saturating_sub(LONGEST_NGRAM)..] {
            context.push(token);
        }
        context
    }

    fn before(prompt: &[u32]) -> Self {
        Self {
            prompt_hash: prompt
                .iter()
                .fold(0, |hash, token| extend_hash(hash, *token)),
            recent: [u32::MAX; LONGEST_NGRAM],
        }
    }

    pub fn push(&mut self, token: u32) {
        self.recent.rotate_right(1);
        self.recent[0] = token;
    }

    /// Returns the hash of each of [`NGRAMS`].
    fn keys(&self) -> [u64; NGRAMS.len()] {
        let mut by_length = [0; LONGEST_NGRAM + 1];
        for (index, &token) in self.recent.iter().enumerate() {
            by_length[index + 1] = extend_hash(by_length[index], token);
        }
        NGRAMS.map(|(scope, length)| match scope {
            DraftScope::Prompt => mix(by_length[length] ^ self.prompt_hash),
            DraftScope::All => by_length[length],
        })
    }
}

fn extend_hash(hash: u64, token: u32) -> u64 {
    mix(hash.wrapping_add(u64::from(token) + 1))
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    /// The high half of the n-gram's hash. The low half is the entry's place.
    check: u32,
    token: u32,
    /// The lead of `token` over other tokens, as in the Boyer-Moore majority vote. It is 0 in an
    /// empty entry.
    votes: u8,
    /// The outcomes of the latest predictions, one bit each, after a leading 1. It is 0 if the n-gram
    /// has occurred only in a prompt.
    history: u8,
}

impl Entry {
    fn has_key(&self, key: u64) -> bool {
        self.check == check(key) && self.votes > 0
    }

    fn update(&mut self, token: u32) {
        let is_hit = self.token == token;
        let mut history = self.history.max(1) << 1 | u8::from(is_hit);
        if usize::from(history) >= HISTORIES {
            history = history % (1 << OUTCOMES) + (1 << OUTCOMES);
        }
        self.history = history;
        if is_hit {
            self.votes = (self.votes + 1).min(MAX_VOTES);
        } else if self.votes > 1 {
            self.votes -= 1;
        } else {
            self.token = token;
        }
    }
}

/// A moving average of how often a kind of prediction was right.
#[derive(Clone, Copy, Debug)]
struct HitRate {
    rate: f32,
    weight: f32,
}

impl HitRate {
    fn new(rate: f32) -> Self {
        Self {
            rate,
            weight: PRIOR_WEIGHT,
        }
    }

    /// Guesses that longer n-grams are more reliable, and that an entry goes on as it has done.
    fn guess(length: usize, history: usize) -> Self {
        let by_length = length as f32 / (length as f32 + 3.0);
        let history = history.max(1);
        let (hits, predictions) = (history.count_ones() - 1, history.ilog2());
        Self::new((hits as f32 + by_length) / (predictions as f32 + 1.0))
    }

    fn record(&mut self, is_hit: bool) {
        self.weight = (self.weight + 1.0).min(RATE_WINDOW);
        self.rate += (f32::from(u8::from(is_hit)) - self.rate) / self.weight;
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Prediction {
    pub(super) token: u32,
    /// The estimated probability that the model samples this token.
    pub(super) acceptance: f64,
}

/// The entries that a context has for [`NGRAMS`].
type Matches = [Option<Entry>; NGRAMS.len()];

/// The token of the most reliable n-gram, and its place in [`NgramTable::calibration`].
struct Choice {
    token: u32,
    bin: usize,
    dissent: usize,
}

pub(super) struct NgramTable {
    entries: Vec<Entry>,
    /// The hit rate by kind of n-gram and by [`Entry::history`].
    hit_rates: [[HitRate; HISTORIES]; NGRAMS.len()],
    /// The hit rate of the chosen token, by its n-gram's hit rate and by how many n-grams disagree. A
    /// short n-gram is chosen only where the longer ones fail, and there it does worse than usual.
    calibration: [[HitRate; 3]; CALIBRATION_BINS],
}

impl std::fmt::Debug for NgramTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NgramTable").finish_non_exhaustive()
    }
}

impl NgramTable {
    pub(super) fn new() -> Self {
        let middle = |bin: usize| (bin as f32 + 0.5) / CALIBRATION_BINS as f32;
        Self {
            // Look-ups are random, so without huge pages each would also miss the TLB.
            entries: memory::filled(Entry::default(), ENTRIES),
            hit_rates: NGRAMS
                .map(|(_, length)| std::array::from_fn(|history| HitRate::guess(length, history))),
            calibration: std::array::from_fn(|bin| [HitRate::new(middle(bin)); 3]),
        }
    }

    pub(super) fn predict(&self, context: &DraftContext) -> Option<Prediction> {
        let choice = self.choose(&self.matches(context))?;
        Some(Prediction {
            token: choice.token,
            acceptance: f64::from(self.calibration[choice.bin][choice.dissent].rate),
        })
    }

    /// Updates the hit rates with the token that the model has sampled after `context`.
    pub(super) fn score(&mut self, context: &DraftContext, token: u32) {
        let matches = self.matches(context);
        if let Some(choice) = self.choose(&matches) {
            self.calibration[choice.bin][choice.dissent].record(choice.token == token);
        }
        for (rates, entry) in self.hit_rates.iter_mut().zip(matches) {
            if let Some(entry) = entry {
                rates[usize::from(entry.history)].record(entry.token == token);
            }
        }
    }

    /// Stores the token that the model has sampled after `context`, for lookups up to the `widest` scope.
    pub(super) fn learn(&mut self, context: &DraftContext, token: u32, widest: DraftScope) {
        for (key, (scope, _)) in context.keys().into_iter().zip(NGRAMS) {
            if scope == DraftScope::All && widest == DraftScope::Prompt {
                continue;
            }
            match self.find(key) {
                Some(_) => self.entries[place(key)].update(token),
                None => self.insert(key, token, 1),
            }
        }
    }

    pub(super) fn learn_prompt(&mut self, prompt: &[u32]) {
        let mut context = DraftContext::before(prompt);
        // An entry under the prompt's own hash marks it as known.
        if self.find(context.prompt_hash).is_some() {
            return;
        }
        for &token in prompt {
            for (key, (scope, _)) in context.keys().into_iter().zip(NGRAMS) {
                if scope == DraftScope::Prompt {
                    self.insert(key, token, 0);
                }
            }
            context.push(token);
        }
        self.insert(context.prompt_hash, 0, 0);
    }

    fn matches(&self, context: &DraftContext) -> Matches {
        // All entries are loaded before any is examined, so that their cache misses overlap.
        let keys = context.keys();
        let mut matches = [None; NGRAMS.len()];
        for (found, key) in matches.iter_mut().zip(keys) {
            *found = Some(self.entries[place(key)]);
        }
        for (found, key) in matches.iter_mut().zip(keys) {
            found.take_if(|entry| !entry.has_key(key));
        }
        matches
    }

    fn choose(&self, matches: &Matches) -> Option<Choice> {
        let rated = matches
            .iter()
            .zip(&self.hit_rates)
            .filter_map(|(entry, rates)| {
                entry.map(|entry| (entry.token, rates[usize::from(entry.history)].rate))
            });
        let (token, rate) = rated.max_by(|a, b| a.1.total_cmp(&b.1))?;
        let others = matches
            .iter()
            .flatten()
            .filter(|entry| entry.token != token);
        Some(Choice {
            token,
            bin: ((rate * CALIBRATION_BINS as f32) as usize).min(CALIBRATION_BINS - 1),
            dissent: others.count().div_ceil(2).min(2),
        })
    }

    fn find(&self, key: u64) -> Option<Entry> {
        let entry = self.entries[place(key)];
        entry.has_key(key).then_some(entry)
    }

    fn insert(&mut self, key: u64, token: u32, history: u8) {
        self.entries[place(key)] = Entry {
            check: check(key),
            token,
            votes: 1,
            history,
        };
    }
}

fn place(key: u64) -> usize {
    key as usize % ENTRIES
}

fn check(key: u64) -> u32 {
    (key >> 32) as u32
}
