//! The tokenized dataset of a run.
//!
//! 1. The examples of every source are read, filtered and tokenized once, as [`PreparedPrompts`].
//! 2. A held-out set is split off for evaluation. It never overlaps with the training set, nor with
//!    what the adapter has been trained on before (`separation`).
//! 3. [`Dataset::prompts_of_step`] selects each step's prompts from only the seed and the step.
//!
//! A run keeps the result of the first step (`stored`) for as long as its inputs stay the same
//! (`preparation`).

pub(crate) mod finder;
mod groups;
mod held_out;
mod measurable;
pub(crate) mod preparation;
pub(crate) mod separation;
mod split;
pub(crate) mod stored;
mod suites;

use std::{
    collections::{HashMap, HashSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    ops::Range,
    sync::Arc,
};

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use tina_base::digest::{Sha256, hex};
use tina_config::{BadRows, RunConfig, Shares};
use tina_reward::CommaStyle;

use super::{
    batch_sizes::{BatchSizes, EarlierSteps},
    epochs::Epochs,
    mixture::{Mixture, MixtureHistory},
    reward_scope::RewardScope,
    sft_source::SftPrompts,
};
use crate::{
    DataError, DataReport, Example, ProgressCallback, PromptFrame, PromptRenderer, ReaderOptions,
    Separation, SourceReport,
    prompts::{
        packed::PackedPrompts,
        prepared::{PreparedPrompts, PromptIndex},
        prompt::Prompt,
    },
    sources::spec::Sources,
    stream_examples,
    suites::LoadedSuite,
};

/// An example's reference answer, as a dataset stores it.
#[derive(Clone, Copy)]
pub(crate) struct StoredReference<'a> {
    pub(crate) example_id: &'a str,
    pub(crate) text: &'a str,
    pub(crate) comma: CommaStyle,
    /// The example's row as JSON, or an empty string if the dataset doesn't keep rows.
    pub(crate) row: &'a str,
}

/// The training and held-out prompts of a run.
#[derive(Clone, Debug, Default)]
pub struct Dataset {
    prompts: Arc<PackedPrompts>,
    /// The source of each prompt, from which a resumed run repeats the split.
    unsplit: Arc<PromptIndex>,
    /// What a run stores of this dataset. Only [`Dataset::with_snapshot`] sets it.
    snapshot: Option<Arc<stored::ExampleSnapshot>>,
    /// The indices of the training prompts, grouped into pools that are sampled separately. There
    /// is a single pool by default, one per source if sources have weights, and one per label with
    /// `data.balance_labels`.
    train: Vec<Vec<u32>>,
    /// Decides which list in `train` supplies each training prompt, if there are several lists (one
    /// per source or class label).
    mixture: Option<Mixture>,
    /// This replaces `mixture` if it isn't empty, and ends with it.
    mixture_history: MixtureHistory,
    balances_labels: bool,
    held_out: Vec<u32>,
    separation: Arc<Separation>,
    frame: PromptFrame,
    /// The prompts that `separation` names.
    overlap: Vec<u32>,
    /// The [`Prompt::source`] of the prompts that have one.
    sources: HashMap<u32, Arc<str>>,
    /// The held-out prompts for which [`Prompt::is_benchmark`] is true.
    benchmarks: HashSet<u32>,
    /// These are no part of the digest, because they may change when a run is resumed.
    suites: Vec<LoadedSuite>,
    /// The prompts of the first steps, if SFT has a dataset of its own.
    sft: SftPrompts,
    /// The prompts of each step, if they were chosen with [`Dataset::set_batches`].
    batches: Vec<Vec<u32>>,
    /// For a dataset that is a subset of a larger one, maps each held-out prompt's index to its
    /// index in the larger dataset. The list is empty for other datasets.
    places: Vec<u32>,
    report: DataReport,
    seed: u64,
    shuffle: bool,
    batch_sizes: BatchSizes,
    pub(super) options: &'static ReaderOptions,
    /// Whether the rows are already tokenized, and so may hold SFT targets as labels.
    is_tokenized: bool,
    are_documents: bool,
    has_sft: bool,
}

impl Dataset {
    /// Loads and tokenizes the examples that the config specifies.
    pub fn load(config: &RunConfig, renderer: &PromptRenderer<'_>) -> Result<Self, DataError> {
        let separation = Separation::default();
        Self::read(
            config,
            renderer,
            &ReaderOptions::DEFAULT,
            &separation,
            &|_| {},
        )
    }

    /// Loads the dataset with the given options, and reports progress through the callback `note`.
    pub fn read(
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        options: &'static ReaderOptions,
        separation: &Separation,
        note: &ProgressCallback<'_>,
    ) -> Result<Self, DataError> {
        let sources = Sources::from_config(config, options)?;
        let prepared = PreparedPrompts::read(config, &sources, renderer, note)?;
        let frame = renderer.frame(config);
        let data = Self::split(config, &sources.train, prepared, separation, frame)?;
        check_reward_filters(config, &data)?;
        Ok(Self { options, ..data })
    }

    /// Filters the training set by difficulty. `rates` holds the initial pass rate for each
    /// prompt of [`Dataset::train`]. Fails if too few prompts remain for one step, or if a weighted
    /// source becomes empty.
    pub fn keep_pass_rates(
        &mut self,
        rates: &[f64],
        Shares([from, to]): Shares,
    ) -> Result<(), DataError> {
        let mut all = rates.iter();
        for report in &mut self.report.sources {
            let own: Vec<&f64> = all.by_ref().take(report.train).collect();
            report.too_hard = own.iter().filter(|rate| ***rate < from).count();
            report.too_easy = own.iter().filter(|rate| ***rate > to).count();
            report.train -= report.too_hard + report.too_easy;
        }
        let mut all = rates.iter();
        for pool in &mut self.train {
            pool.retain(|_| all.next().is_some_and(|rate| (from..=to).contains(rate)));
        }
        let prompts_per_step = self.batch_sizes.current as usize;
        if self.train_len() < prompts_per_step || self.train.iter().any(Vec::is_empty) {
            return Err(DataError::Other(format!(
                "data.pass_rate: too few examples are left; a step needs {}, and every source needs at least \
                 one: widen the range, or add more examples ({})",
                prompts_per_step,
                self.report.counts()
            )));
        }
        Ok(())
    }

    /// Fixes the training examples of the first steps. Each batch lists the ids of its examples.
    pub fn set_batches(&mut self, batches: &[Vec<u32>]) -> Result<(), DataError> {
        let train = self.train.iter().flatten();
        let by_id: HashMap<&str, u32> = train.map(|at| (self.prompts.id(*at), *at)).collect();
        let find = |id: &u32| {
            let missing = || DataError::Other(format!("a batch has the unknown example {id}"));
            by_id.get(&*id.to_string()).copied().ok_or_else(missing)
        };
        let found = batches.iter().map(|batch| batch.iter().map(find).collect());
        self.batches = found.collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Makes the dataset continue after steps with other batch sizes or weights, as a fork has. They
    /// are given in order.
    pub fn continue_after(&mut self, earlier: Vec<EarlierSteps>) {
        self.batch_sizes.earlier = earlier;
        self.mixture_history = MixtureHistory::default();
        // The pools of `data.balance_labels` aren't sources, and their weights never change.
        let (Some(current), false) = (&self.mixture, self.balances_labels) else {
            return;
        };

        let mut position = 0;
        for steps in &self.batch_sizes.earlier {
            let sources = steps.weights.len().min(self.train.len());
            let mixture = Mixture::new(&steps.weights[..sources]);
            self.mixture_history.push(position, mixture);
            position = self
                .batch_sizes
                .position_after(self.sft.schedule.sft_steps, steps.last_step);
        }
        self.mixture_history.push(position, current.clone());
    }

    /// Returns how many more prompts of `[data]` a fork's inherited steps have used than they would
    /// have with its own batch size.
    pub fn surplus_prompts(&self) -> i64 {
        self.batch_sizes.surplus(self.sft.schedule.sft_steps)
    }

    /// Creates an evaluation-only dataset from these prompts.
    pub fn to_evaluate(prompts: &[Prompt]) -> Self {
        let mut packed = PackedPrompts::default();
        let held_out: Vec<u32> = prompts.iter().map(|prompt| packed.push(prompt)).collect();
        let source = |(number, prompt): (&u32, &Prompt)| Some((*number, prompt.source.clone()?));
        let benchmarks = held_out
            .iter()
            .zip(prompts)
            .filter(|(_, prompt)| prompt.is_benchmark);
        Self {
            benchmarks: benchmarks.map(|(number, _)| *number).collect(),
            sources: held_out.iter().zip(prompts).filter_map(source).collect(),
            ..Self::over(Arc::new(packed), held_out)
        }
    }

    /// Returns this evaluation-only dataset with other versions of its prompts. Each keeps its place,
    /// so an unchanged prompt is sampled with the same random numbers.
    pub fn with_prompts(&self, prompts: &[Prompt]) -> Self {
        Self {
            places: self.places.clone(),
            ..Self::to_evaluate(prompts)
        }
    }

    /// Returns a dataset whose held-out set is this dataset's training set, so that the model can
    /// be evaluated on the training prompts.
    pub fn train_to_evaluate(&self) -> Self {
        Self::over(self.prompts.clone(), self.train.concat())
    }

    /// Splits the training prompts into two evaluation-only datasets, like that of
    /// [`Self::train_to_evaluate`]. One has the first `count` distinct prompts that training will
    /// use, and the other has the remaining prompts.
    pub fn split_to_evaluate(&self, count: usize) -> (Self, Self) {
        let whole = self.train.concat();
        let place = |(number, place): (&u32, u32)| (key(&self.prompts.tokens(*number)), place);
        let places: HashMap<u64, u32> = whole.iter().zip(0..).map(place).collect();
        // In a weighted mixture, prompts repeat before all have been seen. Limit the number of
        // prompts examined, because a source with a tiny weight could take very long to appear.
        let mut first = Vec::new();
        for prompt in self.train_in_order().take(8 * count) {
            if let Some(place) = places
                .get(&key(&prompt.tokens))
                .filter(|at| !first.contains(*at))
            {
                first.push(*place);
            }
            if first.len() == count.min(whole.len()) {
                break;
            }
        }
        let others = (0..whole.len() as u32).filter(|place| !first.contains(place));
        let others = others.collect();
        let part = |places: Vec<u32>| Self {
            held_out: places.iter().map(|place| whole[*place as usize]).collect(),
            places,
            ..Self::over(self.prompts.clone(), Vec::new())
        };
        (part(first), part(others))
    }

    fn over(prompts: Arc<PackedPrompts>, held_out: Vec<u32>) -> Self {
        Self {
            prompts,
            held_out,
            ..Self::default()
        }
    }

    /// Returns the prompts of a step. Steps count from 1, and the result depends only on the seed
    /// and the step. Each epoch visits every example once in a new order, and a step may span two
    /// epochs. Weighted sources each have their own epochs.
    pub fn prompts_of_step(&self, step: u64) -> Vec<Arc<Prompt>> {
        let step = step.max(1);
        if let Some(batch) = self.batches.get(step as usize - 1) {
            return batch.iter().map(|at| self.prompts.get(*at)).collect();
        }
        if self.sft.schedule.stage(step).is_rl() {
            return self.train_batch(
                self.batch_sizes
                    .positions(self.sft.schedule.sft_steps, step),
            );
        }
        let numbers = self.sft.batch(self.batch_sizes.positions(0, step));
        numbers.into_iter().map(|at| self.prompts.get(at)).collect()
    }

    /// Iterates endlessly over the prompts of `[data]`, in the order in which the run trains on them.
    pub fn train_in_order(&self) -> impl Iterator<Item = Arc<Prompt>> {
        let sizes = BatchSizes::constant(self.batch_sizes.current);
        (1..).flat_map(move |step| self.train_batch(sizes.positions(0, step)))
    }

    /// Returns the prompts of `[data]` at these positions in the order of training.
    fn train_batch(&self, positions: Range<u64>) -> Vec<Arc<Prompt>> {
        let mut pools: Vec<Epochs<'_>> = (0..self.train.len()).map(|at| self.epochs(at)).collect();
        let mut prompts = Vec::new();
        for position in positions {
            let (pool, nth) = match &self.mixture {
                Some(mixture) => {
                    (self.mixture_history.draw(position)).unwrap_or_else(|| mixture.draw(position))
                }
                None => (0, position),
            };
            prompts.push(self.prompt(pools[pool].prompt_at(nth)));
        }
        prompts
    }

    fn epochs(&self, pool: usize) -> Epochs<'_> {
        let purpose = match pool {
            0 => "epoch".to_owned(),
            _ => format!("epoch of source {pool} "),
        };
        Epochs::new(
            &self.train[pool],
            &purpose,
            self.shuffle.then_some(self.seed),
        )
    }

    /// Samples a replacement prompt for a group whose rewards have zero variance (dynamic
    /// sampling). The choice respects the source weights, and depends only on the seed, the step
    /// and the group's number. It doesn't affect the epoch order.
    pub fn replacement(&self, step: u64, number: u32) -> Option<Arc<Prompt>> {
        let mut hash = Sha256::default();
        hash.update(b"tina data replacement ");
        hash.update(self.seed.to_le_bytes());
        hash.update(step.to_le_bytes());
        hash.update(number.to_le_bytes());
        let mut rng = ChaCha8Rng::from_seed(hash.finish());
        let pool = match &self.mixture {
            Some(mixture) => mixture.draw(rng.random_range(0..u64::from(u32::MAX))).0,
            None => 0,
        };
        let drawn = self.train.get(pool)?.choose(&mut rng)?;
        Some(self.prompt(*drawn))
    }

    /// Returns the first `count` held-out prompts, in a fixed order.
    pub fn held_out(&self, count: usize) -> Vec<Arc<Prompt>> {
        let numbers = self.held_out.iter().take(count);
        numbers.map(|number| self.prompt(*number)).collect()
    }

    fn prompt(&self, number: u32) -> Arc<Prompt> {
        let mut shared = self.prompts.get(number);
        let prompt = Arc::make_mut(&mut shared);
        prompt.source = self.sources.get(&number).cloned();
        prompt.is_benchmark = self.benchmarks.contains(&number);
        shared
    }

    /// Returns the examples and system messages of these prompts. This reads the sources again,
    /// because the dataset stores only rendered prompts.
    pub fn examples_of(
        &self,
        prompts: &[Arc<Prompt>],
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
    ) -> Result<Vec<(Example, Option<String>)>, DataError> {
        let ids: HashSet<&str> = prompts.iter().map(|prompt| &*prompt.id).collect();
        let has_id = |id: &str| ids.contains(id);
        if let Some(found) = self.find_examples(prompts, config, renderer, has_id)? {
            return Ok(found);
        }
        // An id may be a line number, which changes when rows are added. Then every row is rendered.
        let found = self.find_examples(prompts, config, renderer, |_| true)?;
        let changed = "some of them are no longer in the dataset; restore its files";
        found.ok_or_else(|| DataError::source("the held-out examples", changed))
    }

    /// Looks for `prompts` among the examples whose id is a candidate. Returns `None` if one is missing.
    #[allow(
        clippy::type_complexity,
        reason = "each example with its system message"
    )]
    fn find_examples(
        &self,
        prompts: &[Arc<Prompt>],
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        is_candidate: impl Fn(&str) -> bool,
    ) -> Result<Option<Vec<(Example, Option<String>)>>, DataError> {
        let mut by_text: HashMap<&str, Option<(Example, Option<String>)>> =
            prompts.iter().map(|prompt| (&*prompt.text, None)).collect();
        for spec in Sources::from_config(config, self.options)?.all() {
            let prefix = spec
                .prefix
                .as_ref()
                .map_or(String::new(), |name| format!("{name}/"));
            let mut keep = |examples: Vec<Example>, _: &mut SourceReport| {
                for example in examples {
                    if is_candidate(&format!("{prefix}{}", example.id))
                        && let Ok(prompt) = renderer.render_as(&example, spec.system.as_deref())
                        && let Some(found) = by_text.get_mut(&*prompt.text)
                    {
                        found.get_or_insert((example, spec.system.clone()));
                    }
                }
                Ok(())
            };
            stream_examples(&spec.source, &spec.format, BadRows::Skip, &mut keep)?;
        }
        let example_of = |prompt: &Arc<Prompt>| {
            let (mut example, system) = by_text.get(&*prompt.text)?.clone()?;
            // The row's answer may have been edited since the prompt was stored.
            example.answer = prompt.reference.clone();
            example.row.clone_from(&prompt.row);
            Some((example, system))
        };
        Ok(prompts.iter().map(example_of).collect())
    }

    /// Maps the index of a held-out prompt in this subset to its index in the full dataset. If this
    /// dataset isn't a subset, the index is returned unchanged.
    pub fn place(&self, number: u32) -> u32 {
        self.places.get(number as usize).copied().unwrap_or(number)
    }

    pub fn held_out_len(&self) -> usize {
        self.held_out.len()
    }

    /// Iterates over all training prompts. They are grouped by source if sources have weights, or
    /// by label if labels are balanced.
    pub fn train(&self) -> impl Iterator<Item = Arc<Prompt>> {
        let all = self.train.iter().flatten();
        all.map(|number| self.prompt(*number))
    }

    /// Iterates over the reference answers of the training prompts, and then of the held-out
    /// prompts if `with_held_out` is true.
    pub(crate) fn references(
        &self,
        with_held_out: bool,
    ) -> impl Iterator<Item = StoredReference<'_>> {
        let held_out = if with_held_out {
            &self.held_out[..]
        } else {
            &[]
        };
        let all = self.train.iter().flatten().chain(held_out);
        let prompts = &self.prompts;
        all.map(|at| StoredReference {
            example_id: prompts.id(*at),
            text: prompts.reference(*at),
            comma: prompts.comma(*at),
            row: prompts.row(*at),
        })
    }

    /// Returns the number of training prompts, which is the size of an epoch regardless of source
    /// weights.
    pub fn train_len(&self) -> usize {
        self.train.iter().map(Vec::len).sum()
    }

    pub fn separation(&self) -> &Separation {
        &self.separation
    }

    pub fn report(&self) -> &DataReport {
        &self.report
    }

    /// Iterates over the indices of the prompts that are trained on or held out.
    fn used(&self) -> impl Iterator<Item = &u32> {
        let train = self.train.iter().flatten();
        train.chain(&self.held_out).chain(&self.sft.prompts)
    }

    /// Returns the length of the longest prompt in tokens.
    pub fn longest_prompt(&self) -> usize {
        let lengths = self.used().map(|number| self.prompts.length(*number));
        lengths.max().unwrap_or(0)
    }

    /// Returns a hex SHA-256 digest of all prompts and reference answers, in order.
    pub fn digest(&self) -> String {
        let mut hash = Sha256::default();
        let mut bytes = b"tina problems ".to_vec();
        let sft = self.sft.schedule.has_sft().then_some(&self.sft.prompts);
        for part in self.train.iter().chain([&self.held_out]).chain(sft) {
            bytes.extend((part.len() as u64).to_le_bytes());
            for number in part {
                let (tokens, reference) = (
                    self.prompts.tokens(*number),
                    self.prompts.reference(*number),
                );
                bytes.extend((tokens.len() as u64).to_le_bytes());
                bytes.extend(tokens.iter().flat_map(|token| token.to_le_bytes()));
                bytes.extend((reference.len() as u64).to_le_bytes());
                bytes.extend(reference.as_bytes());
                // Other options may give the same text, but SFT then changes its whitespace.
                if self.has_sft
                    && self.options.whole_rows
                    && (self.are_documents || reference.trim() != reference)
                {
                    bytes.push(b' ');
                }
                if let Some(traces) = self.prompts.traces(*number) {
                    traces.write_for_digest(&mut bytes);
                }
                if self.is_tokenized {
                    bytes.extend(self.prompts.row(*number).as_bytes());
                }
                if bytes.len() >= 1 << 16 {
                    hash.update(&bytes);
                    bytes.clear();
                }
            }
        }
        bytes.extend(self.places.iter().flat_map(|place| place.to_le_bytes()));
        hash.update(&bytes);
        hex(&hash.finish())
    }

    /// Returns a hex SHA-256 digest of the rows that are kept for rewards, which [`Self::digest`] omits.
    pub fn rows_digest(&self) -> String {
        let mut hash = Sha256::default();
        for example in self.references(true) {
            hash.update(example.row);
        }
        hex(&hash.finish())
    }

    /// Formats the example counts and the dropped rows for display.
    pub fn summary(&self) -> String {
        self.report.summary()
    }
}

/// Hashes a prompt's tokens. The hash may differ between builds, so it must only be used to compare
/// prompts within one loaded dataset.
fn key(tokens: &[u32]) -> u64 {
    let mut hasher = DefaultHasher::new();
    tokens.hash(&mut hasher);
    hasher.finish()
}

/// Fails if a reward's filter matches no example, which is most likely a misspelling.
fn check_reward_filters(config: &RunConfig, data: &Dataset) -> Result<(), DataError> {
    for (at, reward) in config.reward.iter().enumerate() {
        let scope = RewardScope::new(config, reward);
        let mut examples = data.references(true);
        if !reward.filter.is_empty()
            && !examples.any(|example| scope.contains(example.example_id, example.row))
        {
            return Err(DataError::Other(format!(
                "reward.{at}.filter: no example has {}; correct the condition, or remove the reward",
                reward.filter.join(" and ")
            )));
        }
    }
    Ok(())
}
