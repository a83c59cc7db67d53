//! Converts the examples of all sources to prompts, and removes duplicates, overlap with the
//! held-out source, and prompts that are too short or too long.

use std::{
    collections::{HashMap, HashSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    ops::RangeInclusive,
};

use rayon::prelude::*;
use tina_config::{BadRows, RunConfig};
use tina_reply::ThinkBlock;
use tina_reward::task::TaskName;

use super::{
    cache, near_duplicates,
    packed::PackedPrompts,
    prepared::{PreparedPrompts, PromptIndex, SourcePrompts},
    prompt::extract_marked_thought,
    solution::solution_in_row,
};
use crate::{
    DataError, Example, ProgressCallback, Prompt, PromptRenderer, ReadProgress, SourceReport,
    conversion::row_reward::rewards_need_rows,
    sources::{
        spec::{SourceSpec, Sources},
        stream::stream_examples,
    },
};

/// Maximum number of oversized prompts, and of oversized answers, that are reported individually.
/// All of them are counted.
const MAX_REPORTED: usize = 5;
/// The minimum number of prompts for a tokenized dataset to be cached. Smaller datasets load
/// quickly anyway.
const MIN_CACHED_PROMPTS: usize = 50_000;

impl PreparedPrompts {
    /// Loads all sources, or reuses the cached prompts of an earlier command with the same files,
    /// config and model. Progress is reported through `note`.
    pub(crate) fn read(
        config: &RunConfig,
        sources: &Sources,
        renderer: &PromptRenderer<'_>,
        note: &ProgressCallback<'_>,
    ) -> Result<Self, DataError> {
        let file = cache::CacheFile::for_sources(config, sources, renderer)?;
        if let Some(prepared) = file.as_ref().and_then(cache::CacheFile::read) {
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
        let train = train.collect::<Result<_, _>>()?;
        let mut sft = None;
        if let Some(spec) = &sources.sft {
            // RL may train on the prompts of SFT again, so these aren't duplicates.
            prompt_filter.prompts.clear();
            prompt_filter.variants.clear();
            prompt_filter.questions.clear();
            if config.sft.source.is_none() {
                prompt_filter
                    .solution_field
                    .clone_from(&config.sft.solution_field);
            }
            sft = Some(prompt_filter.read(spec, 0)?);
        }
        let prepared = Self {
            packed: prompt_filter.packed,
            index: PromptIndex {
                sources: train,
                held_out,
                sft,
                lengths: prompt_filter.lengths,
                near_keys: prompt_filter.near_keys,
                group_keys: prompt_filter.group_keys,
            },
        };
        if prepared.index.lengths.len() >= MIN_CACHED_PROMPTS
            && let Some(file) = file
        {
            file.write(&prepared);
        }
        Ok(prepared)
    }
}

/// A 128-bit hash of a text. It is only compared within one load and never stored.
type TextHash = [u64; 2];

/// The hashes of an example that deduplication compares.
struct DedupKeys {
    prompt: TextHash,
    question: TextHash,
    answer: u64,
    /// The hash of all that training reads: the reference answer, the mask, and the row if rewards get it.
    scored: u64,
    near: u64,
}

/// The first example with some prompt.
#[derive(Clone, Copy)]
struct FirstExample {
    answer: u64,
    scored: u64,
    near: u64,
}

/// Deduplicates, renders and length-filters examples, one source at a time.
struct PromptFilter<'a, 'm> {
    renderer: &'a PromptRenderer<'m>,
    note: &'a ProgressCallback<'a>,
    bad_rows: BadRows,
    deduplicate: bool,
    /// The allowed prompt length in tokens.
    bounds: RangeInclusive<usize>,
    /// The allowed length of a reference answer in tokens, or 0 for any length.
    max_target_tokens: usize,
    /// While the rows of `sft.filter` are read, the field whose text that limit applies to as well.
    solution_field: Option<String>,
    /// Hashes of the prompts and questions in the held-out source.
    held_out: HashSet<TextHash>,
    prompts: HashMap<TextHash, FirstExample>,
    /// The later examples of a prompt that rewards score otherwise, by [`DedupKeys::scored`].
    variants: HashSet<(TextHash, u64)>,
    /// Maps the hash of each question (the text before the prompt template is applied) to the
    /// source index and the reference answer's hash at its first occurrence.
    questions: HashMap<TextHash, (usize, u64)>,
    /// Whether a reward gets an example's whole row.
    scores_rows: bool,
    /// The token length of every rendered prompt.
    lengths: Vec<u32>,
    packed: PackedPrompts,
    near_keys: Vec<u64>,
    group_keys: Vec<u64>,
}

impl<'a, 'm> PromptFilter<'a, 'm> {
    fn new(
        config: &RunConfig,
        renderer: &'a PromptRenderer<'m>,
        note: &'a ProgressCallback<'a>,
    ) -> Self {
        let longest = match config.data.max_prompt_tokens {
            // Environment tasks are never sent to the model directly, so they have no length limit.
            _ if config.has_environment() => usize::MAX,
            0 => renderer.context(),
            limit => limit as usize,
        };
        Self {
            renderer,
            note,
            bad_rows: config.data.bad_rows,
            deduplicate: config.data.deduplicate,
            bounds: config.data.min_prompt_tokens as usize..=longest,
            max_target_tokens: config.data.max_target_tokens as usize,
            solution_field: None,
            scores_rows: rewards_need_rows(config),
            held_out: HashSet::new(),
            prompts: HashMap::new(),
            variants: HashSet::new(),
            questions: HashMap::new(),
            lengths: Vec::new(),
            packed: PackedPrompts::default(),
            near_keys: Vec::new(),
            group_keys: Vec::new(),
        }
    }

    /// Returns a filter for the training sources, after the held-out source has been read. The new
    /// filter drops every prompt and question that has been seen so far.
    fn next(self) -> Self {
        let seen = self.prompts.into_keys().chain(self.questions.into_keys());
        Self {
            held_out: seen.collect(),
            prompts: HashMap::new(),
            variants: HashSet::new(),
            questions: HashMap::new(),
            lengths: Vec::new(),
            ..self
        }
    }

    /// Reads the source with index `number`. Usable prompts are kept in order, and the others are
    /// counted in the report.
    fn read(&mut self, spec: &SourceSpec, number: usize) -> Result<SourcePrompts, DataError> {
        let bad_rows = self.bad_rows;
        let (mut prompts, mut progress) = (Vec::new(), ReadProgress::new(&spec.source, self.note));
        let mut take = |examples: Vec<Example>, report: &mut SourceReport| {
            prompts.extend(self.take(spec, number, &examples, report)?);
            progress.add(examples.len());
            // Freeing a batch takes long enough to leave the other cores idle.
            examples.into_par_iter().for_each(drop);
            Ok(())
        };
        let read = stream_examples(&spec.source, &spec.format, bad_rows, &mut take)?;
        Ok(SourcePrompts {
            prompts,
            report: read.report,
        })
    }

    /// Filters and stores a batch of examples, and returns the indices of the stored prompts.
    fn take(
        &mut self,
        spec: &SourceSpec,
        number: usize,
        examples: &[Example],
        report: &mut SourceReport,
    ) -> Result<Vec<u32>, DataError> {
        let mut distinct = self.distinct(spec, number, examples, report);
        if self.max_target_tokens > 0 {
            let (renderer, limit) = (self.renderer, self.max_target_tokens);
            let field = self.solution_field.as_deref();
            let solution = |example: &Example| solution_in_row(example.row.as_deref()?, field?);
            let fits = |(example, _): &(&Example, u64)| {
                renderer.target_fits(example, limit)
                    && solution(example).is_none_or(|text| renderer.text_fits(&text, limit))
            };
            let too_long: Vec<(&Example, u64)>;
            (distinct, too_long) = distinct.into_par_iter().partition(fits);
            for (example, _) in too_long {
                report.target_too_long += 1;
                if report.target_too_long <= MAX_REPORTED {
                    (self.note)(format!(
                        "skipped: the answer of example {} of {} has {} bytes, more than the {limit} tokens of \
                         data.max_target_tokens",
                        example.id,
                        spec.source,
                        solution(example)
                            .map_or(0, |text| text.len())
                            .max(example.whole_reply().len())
                    ));
                }
            }
        }
        self.render(spec, distinct, report)
    }

    /// Returns the examples that repeat no earlier one, each with the hash that it shares with its
    /// near-duplicates.
    fn distinct<'e>(
        &mut self,
        spec: &SourceSpec,
        number: usize,
        examples: &'e [Example],
        report: &mut SourceReport,
    ) -> Vec<(&'e Example, u64)> {
        // The prompt of a document is only its first word, which many documents share.
        let is_document = spec.format.task == Some(TaskName::Document);
        let scores_rows = self.scores_rows;
        let keys = examples.par_iter().map(|example| {
            let scored_row = if scores_rows {
                example.row.as_deref()
            } else {
                None
            };
            DedupKeys::new(example, is_document, scored_row)
        });
        let keys: Vec<DedupKeys> = keys.collect();
        let mut distinct = Vec::with_capacity(examples.len());
        for (example, keys) in examples.iter().zip(&keys) {
            if !self.deduplicate {
                distinct.push((example, keys.near));
            } else if self.held_out.contains(&keys.prompt) || self.held_out.contains(&keys.question)
            {
                report.in_held_out += 1;
            } else if let Some(answer) = self.earlier_duplicate(keys, number) {
                if spec.format.options.scored_variants && self.add_variant(keys) {
                    distinct.push((example, keys.near));
                } else {
                    report.repeated += 1;
                }
                report.conflicting += usize::from(answer != keys.answer);
            } else {
                let DedupKeys {
                    answer,
                    scored,
                    near,
                    ..
                } = *keys;
                self.prompts.insert(
                    keys.prompt,
                    FirstExample {
                        answer,
                        scored,
                        near,
                    },
                );
                let first = (number, keys.answer);
                self.questions.entry(keys.question).or_insert(first);
                distinct.push((example, keys.near));
            }
        }
        distinct
    }

    /// Renders and stores the examples whose prompts have an allowed length.
    fn render(
        &mut self,
        spec: &SourceSpec,
        distinct: Vec<(&Example, u64)>,
        report: &mut SourceReport,
    ) -> Result<Vec<u32>, DataError> {
        let longest = *self.bounds.end();
        let (renderer, system) = (self.renderer, spec.system.as_deref());
        let render = |(example, _): &(&Example, u64)| {
            if example.tokens.is_none() && renderer.exceeds_tokens(&example.prompt, longest) {
                return Ok(None);
            }
            renderer.render_as(example, system).map(Some)
        };
        let rendered: Result<Vec<Option<Prompt>>, DataError> =
            distinct.par_iter().map(render).collect();
        // Any other model learns the markers as text, as the datasets' own models did.
        let converts_markers = spec.format.options.thought_markers
            && spec.format.needs_answer
            && renderer.has_think_tags();

        let mut prompts = Vec::with_capacity(distinct.len());
        for (prompt, (example, near_key)) in rendered?.into_iter().zip(distinct) {
            let Some(mut prompt) = prompt else {
                report.too_long += 1;
                if report.too_long <= MAX_REPORTED {
                    (self.note)(format!(
                        "skipped: example {} of {} has {} bytes, far more than the prompt limit of {longest} tokens",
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
                if converts_markers && extract_marked_thought(&mut prompt) {
                    warn_if_prompted_for_markers(&prompt, report);
                }
                prompts.push(self.packed.push(&prompt));
                self.near_keys.push(near_key);
                if spec.format.group_field.is_some() {
                    self.group_keys.push(group_key(example).unwrap_or(near_key));
                }
            }
        }
        Ok(prompts)
    }

    /// If this example duplicates an earlier one, returns the hash of the earlier example's
    /// reference answer. Duplicates are dropped because one copy could end up in the held-out set.
    /// Within a source, whole prompts are compared, since the prompt template may add other fields.
    /// Across sources, the text before templating is compared, since the sources' templates may
    /// differ.
    fn earlier_duplicate(&self, keys: &DedupKeys, number: usize) -> Option<u64> {
        let same = self.questions.get(&keys.question);
        let elsewhere = same.filter(|(source, _)| *source != number);
        let here = self.prompts.get(&keys.prompt).map(|first| first.answer);
        here.or(elsewhere.map(|(_, answer)| *answer))
    }

    /// Records an example whose prompt has occurred, and returns whether rewards tell it apart from the
    /// earlier ones. It must be their near-duplicate, so that none is trained on if one is held out.
    fn add_variant(&mut self, keys: &DedupKeys) -> bool {
        let first = self.prompts.get(&keys.prompt);
        first.is_some_and(|first| first.near == keys.near && first.scored != keys.scored)
            && self.variants.insert((keys.prompt, keys.scored))
    }
}

fn group_key(example: &Example) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    example.group.as_ref()?.hash(&mut hasher);
    Some(hasher.finish())
}

fn warn_if_prompted_for_markers(prompt: &Prompt, report: &mut SourceReport) {
    const WARNING: &str = "the prompts ask for <|begin_of_thought|>, but the thoughts are trained on \
                           in the model's own think tags, so it learns to disregard that instruction";
    let is_new = !report.warnings.iter().any(|warning| warning == WARNING);
    if is_new && prompt.text.contains(ThinkBlock::THOUGHT_MARKER) {
        report.warnings.push(WARNING.to_owned());
    }
}

impl DedupKeys {
    fn new(example: &Example, is_document: bool, scored_row: Option<&str>) -> Self {
        let key = |text: &str| {
            [0_u8, 1].map(|salt| {
                let mut hasher = DefaultHasher::new();
                salt.hash(&mut hasher);
                example.tool_chat.hash(&mut hasher);
                example.template_variables.hash(&mut hasher);
                for turn in &example.earlier {
                    turn.text().hash(&mut hasher);
                }
                text.hash(&mut hasher);
                hasher.finish()
            })
        };
        let question = key(&example.question);
        let mut answer = DefaultHasher::new();
        example.answer.text().hash(&mut answer);
        let mut scored = answer.clone();
        scored_row.hash(&mut scored);
        // The keys of the prompt lack the mask, so that no variant of a held-out row is trained on.
        example.reply_mask.hash(&mut scored);
        Self {
            prompt: if is_document || example.prompt == example.question {
                question
            } else {
                key(&example.prompt)
            },
            question,
            answer: answer.finish(),
            scored: scored.finish(),
            near: near_duplicates::key(example),
        }
    }
}
