//! From the problems of all sources to their prompts, without what was asked before and what is too short or too long.

use std::{
    collections::{HashMap, HashSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use rayon::prelude::*;
use serde::{Deserialize, Serialize};

use super::{
    DataError, Example, Prompt, PromptRenderer, SourceReport, cache,
    packed::Packed,
    spec::{SourceSpec, Sources},
    stream::stream_problems,
};
use tina_config::{BadRows, RunConfig};

/// Between two words on how far the reading is.
const NOTE_EVERY: Duration = Duration::from_secs(5);
/// Prompts far beyond the limit that are named; all are counted.
const NAMED: usize = 5;
/// Problems from which on prompts are cached: fewer are read in a moment.
const MANY: usize = 50_000;

/// Is told how far the reading is, and what was skipped.
pub(super) type Note<'a> = dyn Fn(String) + Sync + 'a;

/// Prompts, and what became of the rows of each source.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Prepared {
    pub(super) packed: Packed,
    /// The sources to train on.
    pub(super) sources: Vec<Usable>,
    /// The source of the held-out problems, where it is one of its own.
    pub(super) held_out: Option<Usable>,
    /// Tokens of every prompt that was made of the sources to train on.
    pub(super) lengths: Vec<u32>,
}

impl Prepared {
    /// Reads every source, unless an earlier command with the same files, config and model has kept its prompts. `note`
    /// is told how far that is.
    pub(super) fn read(
        config: &RunConfig,
        sources: &Sources,
        renderer: &PromptRenderer<'_>,
        note: &Note<'_>,
    ) -> Result<Self, DataError> {
        let file = cache::File::of(config, sources, renderer)?;
        if let Some(prepared) = file.as_ref().and_then(cache::File::read) {
            return Ok(prepared);
        }
        let mut prompt_filter = PromptFilter::new(config, renderer, note);
        let mut held_out = None;
        if let Some(spec) = &sources.held_out {
            held_out = Some(prompt_filter.read(spec, 0)?);
            prompt_filter = prompt_filter.next();
        }
        let train = sources.train.iter().enumerate();
        let train = train.map(|(number, spec)| prompt_filter.read(spec, number));
        let prepared = Self {
            sources: train.collect::<Result<_, _>>()?,
            held_out,
            packed: prompt_filter.packed,
            lengths: prompt_filter.lengths,
        };
        if let Some(file) = file.filter(|_| prepared.lengths.len() >= MANY) {
            file.write(&prepared);
        }
        Ok(prepared)
    }
}

/// Stands for a text: two hashes of it. They are compared within one reading only and never stored.
type Key = [u64; 2];

/// What a problem asks.
struct DedupKeys {
    prompt: Key,
    question: Key,
    answer: u64,
}

/// Takes in the problems of one source after the other.
struct PromptFilter<'a, 'm> {
    renderer: &'a PromptRenderer<'m>,
    note: &'a Note<'a>,
    bad_rows: BadRows,
    /// Bounds of a prompt's length, in tokens.
    bounds: RangeInclusive<usize>,
    /// Prompts and questions that are kept for evaluation.
    held_out: HashSet<Key>,
    /// The answer of the first problem with each prompt.
    prompts: HashMap<Key, u64>,
    /// Source and answer of the first problem with each question.
    questions: HashMap<Key, (usize, u64)>,
    /// Tokens of every prompt that was made.
    lengths: Vec<u32>,
    packed: Packed,
}

/// The prompts of a source, by their numbers, and what became of its rows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Usable {
    pub(super) prompts: Vec<u32>,
    pub(super) report: SourceReport,
}

impl<'a, 'm> PromptFilter<'a, 'm> {
    fn new(config: &RunConfig, renderer: &'a PromptRenderer<'m>, note: &'a Note<'a>) -> Self {
        let longest = match config.data.max_prompt_tokens {
            // The model never reads the tasks themselves.
            _ if config.has_environment() => usize::MAX,
            0 => renderer.context(),
            limit => limit as usize,
        };
        Self {
            renderer,
            note,
            bad_rows: config.data.bad_rows,
            bounds: config.data.min_prompt_tokens as usize..=longest,
            held_out: HashSet::new(),
            prompts: HashMap::new(),
            questions: HashMap::new(),
            lengths: Vec::new(),
            packed: Packed::default(),
        }
    }

    /// A sieve that leaves out whatever this one has seen.
    fn next(self) -> Self {
        let seen = self.prompts.into_keys().chain(self.questions.into_keys());
        Self {
            held_out: seen.collect(),
            prompts: HashMap::new(),
            questions: HashMap::new(),
            lengths: Vec::new(),
            ..self
        }
    }

    /// Reads source `number`: keeps its prompts that can be used, in its order, and counts the rest.
    fn read(&mut self, spec: &SourceSpec, number: usize) -> Result<Usable, DataError> {
        let bad_rows = self.bad_rows;
        let (mut prompts, mut seen, mut noted) = (Vec::new(), 0, Instant::now());
        let mut take = |examples: Vec<Example>, report: &mut SourceReport| {
            seen += examples.len();
            prompts.extend(self.take(spec, number, &examples, report)?);
            if noted.elapsed() >= NOTE_EVERY {
                (self.note)(format!("reading {}: {seen} problems so far", spec.source));
                noted = Instant::now();
            }
            Ok(())
        };
        let read = stream_problems(&spec.source, &spec.format, bad_rows, &mut take)?;
        Ok(Usable {
            prompts,
            report: read.report,
        })
    }

    /// The numbers of the prompts of these problems that can be used.
    fn take(
        &mut self,
        spec: &SourceSpec,
        number: usize,
        examples: &[Example],
        report: &mut SourceReport,
    ) -> Result<Vec<u32>, DataError> {
        let keys: Vec<DedupKeys> = examples.par_iter().map(DedupKeys::of).collect();
        let mut distinct: Vec<&Example> = Vec::with_capacity(examples.len());
        for (example, keys) in examples.iter().zip(&keys) {
            if self.held_out.contains(&keys.prompt) || self.held_out.contains(&keys.question) {
                report.in_held_out += 1;
            } else if let Some(answer) = self.before(keys, number) {
                report.repeated += 1;
                report.conflicting += usize::from(answer != keys.answer);
            } else {
                self.prompts.insert(keys.prompt, keys.answer);
                let first = (number, keys.answer);
                self.questions.entry(keys.question).or_insert(first);
                distinct.push(example);
            }
        }
        let longest = *self.bounds.end();
        let (renderer, system) = (self.renderer, spec.system.as_deref());
        let render = |example: &&Example| match renderer.is_beyond(&example.prompt, longest) {
            true => Ok(None),
            false => renderer.render_as(example, system).map(Some),
        };
        let rendered: Result<Vec<Option<Prompt>>, DataError> =
            distinct.par_iter().map(render).collect();
        let mut prompts = Vec::with_capacity(distinct.len());
        for (prompt, example) in rendered?.into_iter().zip(distinct) {
            let Some(mut prompt) = prompt else {
                report.too_long += 1;
                if report.too_long <= NAMED {
                    (self.note)(format!(
                        "skipped: problem {} of {} has {} bytes, far more than the {longest} tokens that a prompt may have",
                        example.id,
                        spec.source,
                        example.prompt.len()
                    ));
                }
                continue;
            };
            let length = prompt.tokens.len();
            self.lengths.push(u32::try_from(length).unwrap_or(u32::MAX));
            if length < *self.bounds.start() {
                report.too_short += 1;
            } else if length > longest {
                report.too_long += 1;
            } else {
                if let Some(prefix) = &spec.prefix {
                    prompt.id = format!("{prefix}/{}", prompt.id);
                }
                prompts.push(self.packed.push(&prompt));
            }
        }
        Ok(prompts)
    }

    /// The answer of a problem before this one that is the same: one asked twice could be both
    /// trained on and held out. Within a source the whole prompt is compared, since a template may
    /// add more to the question; between sources the question is, since templates differ.
    fn before(&self, keys: &DedupKeys, number: usize) -> Option<u64> {
        let same = self.questions.get(&keys.question);
        let elsewhere = same.filter(|(source, _)| *source != number);
        let here = self.prompts.get(&keys.prompt).copied();
        here.or(elsewhere.map(|(_, answer)| *answer))
    }
}

impl DedupKeys {
    fn of(example: &Example) -> Self {
        let key = |text: &str| {
            [0_u8, 1].map(|salt| {
                let mut hasher = DefaultHasher::new();
                salt.hash(&mut hasher);
                example.tool_chat.hash(&mut hasher);
                for turn in &example.earlier {
                    turn.content.hash(&mut hasher);
                }
                text.hash(&mut hasher);
                hasher.finish()
            })
        };
        let question = key(&example.question);
        let mut answer = DefaultHasher::new();
        example.answer.text().hash(&mut answer);
        Self {
            prompt: match example.prompt == example.question {
                true => question,
                false => key(&example.prompt),
            },
            question,
            answer: answer.finish(),
        }
    }
}
