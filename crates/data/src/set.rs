//! The prompts of a run.
//!
//! 1. The problems of every source are read, filtered and tokenized, once: [`Prepared`].
//! 2. Some are held out for evaluation; no training prompt is among them.
//! 3. [`Dataset::prompts_of_step`] draws each step's prompts, by the seed and the step alone.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use rand::{
    Rng as _, SeedableRng as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use rand_chacha::ChaCha8Rng;
use tina_proto::version::{Sha256, hex};
use tina_reward::{Comma, ReferenceAnswer};

use super::{
    DataError, DataReport, Example, PromptRenderer, ReaderVersion, SourceReport,
    mixture::Mixture,
    packed::Packed,
    prompt_filter::{Note, Prepared},
    read_problems,
    spec::{SourceSpec, Sources},
};
use tina_config::{BadRows, RunConfig, Shares};

/// A problem as the model is asked it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prompt {
    /// Name of the problem in its source; before it, where there are several sources, theirs.
    pub id: String,
    /// The whole text that the model continues, chat template applied.
    pub text: String,
    /// The text's tokens: what the sampler sees, and the learner trains on.
    pub tokens: Vec<u32>,
    pub reference: ReferenceAnswer,
    /// The form that completions must have. It is empty if the problem names none.
    pub grammar: String,
    /// The problem's whole row as JSON, where a program scores.
    pub row: Option<Arc<str>>,
}

/// The prompts of a run.
#[derive(Clone, Debug, Default)]
pub struct Dataset {
    prompts: Arc<Packed>,
    /// What training draws from, by number: one list where every problem comes once an epoch, else one for each
    /// source that has a weight, or for each label (`data.balance_labels`).
    train: Vec<Vec<u32>>,
    /// Which of the lists each prompt is drawn from, where there are several.
    mixture: Option<Mixture>,
    held_out: Vec<u32>,
    /// Of a part of another set: the place that each held-out prompt has there. Empty: it is the whole.
    places: Vec<u32>,
    report: DataReport,
    seed: u64,
    shuffle: bool,
    prompts_per_step: usize,
    version: ReaderVersion,
}

impl Dataset {
    /// Reads the problems that the config names, and tokenizes each once.
    pub fn load(config: &RunConfig, renderer: &PromptRenderer<'_>) -> Result<Self, DataError> {
        Self::read(config, renderer, ReaderVersion::Current, &|_| {})
    }

    /// Loads the problems with this version of the reader, and tells `note` of the progress.
    pub fn read(
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        version: ReaderVersion,
        note: &Note<'_>,
    ) -> Result<Self, DataError> {
        let sources = Sources::of(config, version)?;
        let prepared = Prepared::read(config, &sources, renderer, note)?;
        let data = Self::split(config, &sources.train, prepared)?;
        Ok(Self { version, ..data })
    }

    /// Splits prompts into those to train on and those held out.
    fn split(
        config: &RunConfig,
        specs: &[SourceSpec],
        prepared: Prepared,
    ) -> Result<Self, DataError> {
        let (seed, wanted) = (config.run.seed, config.data.held_out);
        let sources = prepared.sources.into_iter();
        let (mut pools, sources): (Vec<Vec<u32>>, Vec<SourceReport>) = sources
            .map(|usable| (usable.prompts, usable.report))
            .unzip();
        let mut report = DataReport {
            sources,
            held_out_source: None,
            prompt_tokens: prepared.lengths,
        };
        report.prompt_tokens.sort_unstable();
        let mut held_out = Vec::new();
        let has_own = prepared.held_out.is_some();
        if let Some(source) = prepared.held_out {
            let (prompts, own) = held_out_of(config, source.prompts, source.report)?;
            (held_out, report.held_out_source) = (prompts, Some(own));
        }
        let nothing_left = |report: &DataReport| {
            let sources: Vec<String> = report.sources.iter().map(ToString::to_string).collect();
            let kept = match has_own {
                true => String::new(),
                false => format!("; data.held_out keeps {wanted} problems for evaluation"),
            };
            DataError::Other(format!(
                "nothing is left to train on: {}{kept}",
                sources.join("; ")
            ))
        };
        if !has_own {
            if pools.iter().map(Vec::len).sum::<usize>() <= wanted {
                return Err(nothing_left(&report));
            }
            held_out = hold_out(&mut pools, wanted, seed, &mut report.sources);
        }
        for (at, (pool, spec)) in pools.iter_mut().zip(specs).enumerate() {
            limit(config, pool, spec.limit, at, &mut report.sources[at]);
        }
        let mut mixture = mixture(specs, &mut report.sources);
        if mixture.is_none() {
            pools = vec![pools.concat()];
        }
        if config.data.balance_labels {
            pools = by_label(&pools.concat(), &prepared.packed);
            mixture = Some(Mixture::new(&vec![1.0; pools.len()]));
        }
        if pools.iter().any(Vec::is_empty) {
            return Err(nothing_left(&report));
        }
        Ok(Self {
            prompts: Arc::new(prepared.packed),
            train: pools,
            mixture,
            held_out,
            report,
            seed,
            shuffle: config.data.shuffle,
            prompts_per_step: config.algorithm.prompts_per_step as usize,
            ..Self::default()
        })
    }

    /// Leaves out of training what the base model solves too seldom or too often. `rates`: the share of its right
    /// completions for each prompt of [`Dataset::train`].
    /// It is an error if fewer are left than a step asks for, or none of a source that has a weight.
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
        if self.train_len() < self.prompts_per_step || self.train.iter().any(Vec::is_empty) {
            return Err(DataError::Other(format!(
                "data.pass_rate: too few problems are left; a step asks {}, and every source needs one: widen the \
                 range, or bring more problems ({})",
                self.prompts_per_step,
                self.report.counts()
            )));
        }
        Ok(())
    }

    /// Prompts to evaluate on, and nothing to train on.
    pub fn to_evaluate(prompts: &[Prompt]) -> Self {
        let mut packed = Packed::default();
        let held_out = prompts.iter().map(|prompt| packed.push(prompt)).collect();
        Self::over(Arc::new(packed), held_out)
    }

    /// What this one trains on, to evaluate on.
    pub fn train_to_evaluate(&self) -> Self {
        Self::over(self.prompts.clone(), self.train.concat())
    }

    /// Splits [`Self::train_to_evaluate`] into the `count` prompts that training asks first, in this order, and all
    /// others.
    pub fn split_to_evaluate(&self, count: usize) -> (Self, Self) {
        let whole = self.train.concat();
        let place = |(number, place): (&u32, u32)| (key(&self.prompts.tokens(*number)), place);
        let places: HashMap<u64, u32> = whole.iter().zip(0..).map(place).collect();
        // Prompts repeat where sources have weights. Those of a source that is hardly ever drawn aren't waited for.
        let scheduled = (1..).flat_map(|step| self.prompts_of_step(step));
        let mut first = Vec::new();
        for prompt in scheduled.take(8 * count) {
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

    fn over(prompts: Arc<Packed>, held_out: Vec<u32>) -> Self {
        Self {
            prompts,
            held_out,
            ..Self::default()
        }
    }

    /// The prompts of a step, in order; steps count from 1. Training goes through all problems (of
    /// each source by itself, where sources have weights), then again in a new order; a step may
    /// span two such rounds. The prompts are a function of the seed and the step alone.
    pub fn prompts_of_step(&self, step: u64) -> Vec<Arc<Prompt>> {
        let first = step
            .saturating_sub(1)
            .saturating_mul(self.prompts_per_step as u64);
        let mut orders: Vec<(Option<u64>, Vec<usize>)> = vec![(None, Vec::new()); self.train.len()];
        (first..first.saturating_add(self.prompts_per_step as u64))
            .map(|position| {
                let (pool, nth) = match &self.mixture {
                    Some(mixture) => mixture.draw(position),
                    None => (0, position),
                };
                let size = self.train[pool].len() as u64;
                let (round, order) = (nth / size, &mut orders[pool]);
                if order.0 != Some(round) {
                    *order = (Some(round), self.order(pool, round));
                }
                self.prompts
                    .get(self.train[pool][order.1[(nth % size) as usize]])
            })
            .collect()
    }

    /// The prompt of a group that takes the place of one without spread: drawn from all training
    /// prompts, the sources in their shares, by the seed, the step and the group's number in it. It
    /// is no part of the order in which training goes through the problems.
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
        Some(self.prompts.get(*drawn))
    }

    /// The order in which a list is gone through for the nth time.
    fn order(&self, pool: usize, round: u64) -> Vec<usize> {
        let size = self.train[pool].len();
        match (self.shuffle, pool) {
            (false, _) => (0..size).collect(),
            (true, 0) => order_by("epoch", self.seed, round, size),
            (true, pool) => order_by(&format!("epoch of source {pool} "), self.seed, round, size),
        }
    }

    /// The first `count` prompts that training never sees, in a fixed order.
    pub fn held_out(&self, count: usize) -> Vec<Arc<Prompt>> {
        let first = self.held_out.iter().take(count);
        first.map(|number| self.prompts.get(*number)).collect()
    }

    /// The problems of the first `count` held-out prompts, each with its system message. A set keeps only prompts, so the
    /// config's sources are read again.
    pub fn held_out_problems(
        &self,
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        count: usize,
    ) -> Result<Vec<(Example, Option<String>)>, DataError> {
        let prompts = self.held_out(count);
        let ids: HashSet<&str> = prompts.iter().map(|prompt| &*prompt.id).collect();
        let mut by_text = HashMap::new();
        for spec in Sources::of(config, self.version)?.all() {
            let prefix = spec
                .prefix
                .as_ref()
                .map_or(String::new(), |name| format!("{name}/"));
            for example in read_problems(&spec.source, &spec.format, BadRows::Skip)?.problems {
                if ids.contains(&*format!("{prefix}{}", example.id)) {
                    let text = renderer.render_as(&example, spec.system.as_deref())?.text;
                    by_text
                        .entry(text)
                        .or_insert((example, spec.system.clone()));
                }
            }
        }
        let found: Option<_> = prompts
            .iter()
            .map(|prompt| by_text.remove(&prompt.text))
            .collect();
        let changed = "their files have changed while they were read; try again";
        found.ok_or_else(|| DataError::source("the held-out problems", changed))
    }

    /// The place of a held-out prompt in the set that this one is a part of.
    pub fn place(&self, number: u32) -> u32 {
        self.places.get(number as usize).copied().unwrap_or(number)
    }

    pub fn held_out_len(&self) -> usize {
        self.held_out.len()
    }

    /// Every prompt that training goes through, source by source.
    pub fn train(&self) -> impl Iterator<Item = Arc<Prompt>> {
        let all = self.train.iter().flatten();
        all.map(|number| self.prompts.get(*number))
    }

    /// Problem and gold answer of every prompt to train on, then of those held out if they are asked for.
    pub(super) fn references(
        &self,
        with_held_out: bool,
    ) -> impl Iterator<Item = (&str, &str, Comma)> {
        let held_out = self.held_out.iter().filter(move |_| with_held_out);
        let all = self.train.iter().flatten().chain(held_out);
        let prompts = &self.prompts;
        all.map(|at| (prompts.id(*at), prompts.reference(*at), prompts.comma(*at)))
    }

    /// Prompts that training goes through: the size of an epoch, whatever the sources' weights.
    pub fn train_len(&self) -> usize {
        self.train.iter().map(Vec::len).sum()
    }

    pub fn report(&self) -> &DataReport {
        &self.report
    }

    /// Tokens of the longest prompt.
    pub fn longest_prompt(&self) -> usize {
        let all = self.train.iter().flatten().chain(&self.held_out);
        let lengths = all.map(|number| self.prompts.length(*number));
        lengths.max().unwrap_or(0)
    }

    /// Changes when any prompt, gold answer or their order does: SHA-256, in hex.
    pub fn digest(&self) -> String {
        let mut hash = Sha256::default();
        let mut bytes = b"tina problems ".to_vec();
        for part in self.train.iter().chain([&self.held_out]) {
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

    /// One line for a person: how many problems there are, and what was left out.
    pub fn summary(&self) -> String {
        self.report.summary()
    }
}

/// The held-out prompts, from a source of their own, and what became of its rows. There are `data.held_out` of them, or
/// all that the source has.
fn held_out_of(
    config: &RunConfig,
    prompts: Vec<u32>,
    mut report: SourceReport,
) -> Result<(Vec<u32>, SourceReport), DataError> {
    if prompts.is_empty() && config.data.held_out > 0 {
        return Err(DataError::Other(format!(
            "data.held_out_source: none of its problems can be asked ({report})"
        )));
    }
    let wanted = config.data.held_out.min(prompts.len());
    let order = order_by("held out", config.run.seed, 0, prompts.len());
    let chosen = order[..wanted].iter().map(|&at| prompts[at]);
    report.held_out = wanted;
    Ok((chosen.collect(), report))
}

/// Cuts the prompts of source `at` down to its limit; 0: it has none.
fn limit(
    config: &RunConfig,
    pool: &mut Vec<u32>,
    limit: usize,
    at: usize,
    report: &mut SourceReport,
) {
    if limit > 0 && pool.len() > limit {
        report.over_limit = pool.len() - limit;
        if config.data.shuffle {
            let mut order = order_by("limit", config.run.seed, at as u64, pool.len());
            order.truncate(limit);
            order.sort_unstable();
            *pool = order.into_iter().map(|at| pool[at]).collect();
        } else {
            pool.truncate(limit);
        }
    }
    report.train = pool.len();
}

/// Stands for a prompt: a hash of its tokens, which is compared within one set only.
fn key(tokens: &[u32]) -> u64 {
    let mut hasher = DefaultHasher::new();
    tokens.hash(&mut hasher);
    hasher.finish()
}

/// Prompts in a list for each right answer, whose letters may be written large or small.
fn by_label(prompts: &[u32], packed: &Packed) -> Vec<Vec<u32>> {
    let mut lists = BTreeMap::<String, Vec<u32>>::new();
    for prompt in prompts {
        let label = packed.reference(*prompt).trim().to_lowercase();
        lists.entry(label).or_default().push(*prompt);
    }
    lists.into_values().collect()
}

/// From which source each prompt is drawn, where the sources have weights.
fn mixture(sources: &[SourceSpec], reports: &mut [SourceReport]) -> Option<Mixture> {
    let weights: Option<Vec<f64>> = sources.iter().map(|source| source.weight).collect();
    let weights = weights?;
    let sum: f64 = weights.iter().sum();
    for (report, weight) in reports.iter_mut().zip(&weights) {
        report.share = Some(weight / sum);
    }
    Some(Mixture::new(&weights))
}

/// Takes `wanted` prompts out of the lists, drawn from all of them alike.
fn hold_out(
    pools: &mut [Vec<u32>],
    wanted: usize,
    seed: u64,
    reports: &mut [SourceReport],
) -> Vec<u32> {
    let all: Vec<(usize, u32)> = pools
        .iter()
        .enumerate()
        .flat_map(|(pool, prompts)| prompts.iter().map(move |prompt| (pool, *prompt)))
        .collect();
    let order = order_by("held out", seed, 0, all.len());
    let mut held_out = Vec::with_capacity(wanted);
    for &at in &order[..wanted] {
        let (pool, prompt) = all[at];
        reports[pool].held_out += 1;
        held_out.push(prompt);
    }
    let drawn: HashSet<&u32> = held_out.iter().collect();
    for pool in pools {
        pool.retain(|prompt| !drawn.contains(prompt));
    }
    held_out
}

/// `0..size` in an order that follows from the run's seed, for one purpose.
fn order_by(purpose: &str, seed: u64, number: u64, size: usize) -> Vec<usize> {
    let mut hash = Sha256::default();
    hash.update(b"tina data ");
    hash.update(purpose.as_bytes());
    hash.update(seed.to_le_bytes());
    hash.update(number.to_le_bytes());
    let mut order: Vec<usize> = (0..size).collect();
    order.shuffle(&mut ChaCha8Rng::from_seed(hash.finish()));
    order
}
