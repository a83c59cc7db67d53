//! Resolves the sources in a config. Keys that a source doesn't set are inherited from `[data]`.

use std::sync::Arc;

use tina_config::{Answers, BadRows, RunConfig, SourceSection};
use tina_reward::Reward;

use crate::{
    DataError, Example, Filter, PromptTemplate, ReaderOptions, RowFormat, RowReward, Source,
    ToolReader,
    conversion::{row_reward::rewards_need_rows, teacher_template::teacher_needs_rows},
    read_examples,
};

/// The settings of one source, with defaults inherited from `[data]`.
#[derive(Clone, Debug)]
pub(crate) struct SourceSpec {
    pub(crate) source: Source,
    pub(crate) format: RowFormat,
    /// The prefix of example ids, if there are several sources.
    pub(crate) prefix: Option<String>,
    pub(crate) weight: Option<f64>,
    pub(crate) system: Option<String>,
    /// Maximum number of training examples, or 0 for no limit.
    pub(crate) limit: usize,
}

/// The settings of all training and evaluation datasets in a config.
pub(crate) struct Sources {
    /// The training sources.
    pub(crate) train: Vec<SourceSpec>,
    /// The separate held-out source, if there is one.
    pub(crate) held_out: Option<SourceSpec>,
    /// The separate source of the SFT steps, if there is one.
    pub(crate) sft: Option<SourceSpec>,
}

impl Sources {
    pub(crate) fn from_config(
        config: &RunConfig,
        options: &'static ReaderOptions,
    ) -> Result<Self, DataError> {
        let data = &config.data;
        let one = data
            .source
            .iter()
            .map(|source| default_source_section(source));
        let named = one.chain(data.sources.iter().cloned());
        let train = named.map(|own| {
            let spec = SourceSpec::new(config, options, &own)?;
            let prefix = data.source.is_none().then(|| spec.source.name().to_owned());
            SourceSpec { prefix, ..spec }.without_held_out_rows(config)
        });
        Ok(Self {
            train: train.collect::<Result<_, DataError>>()?,
            held_out: SourceSpec::for_held_out(config, options)?,
            sft: SourceSpec::for_sft(config, options)?,
        })
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &SourceSpec> {
        self.train.iter().chain(&self.held_out).chain(&self.sft)
    }
}

impl SourceSpec {
    /// Leaves out the rows of `data.source` that `data.held_out_filter` selects. Deduplication would
    /// drop them too, but it may be off.
    fn without_held_out_rows(mut self, config: &RunConfig) -> Result<Self, DataError> {
        let data = &config.data;
        if data.held_out_source.is_none() {
            self.format.held_out_filter = parse_filter(&data.held_out_filter)?;
        }
        if !self.format.held_out_filter.is_empty() && self.format.filter.is_empty() {
            self.format.filter_keys = Some("data.held_out_filter");
        }
        Ok(self)
    }

    fn for_held_out(
        config: &RunConfig,
        options: &'static ReaderOptions,
    ) -> Result<Option<Self>, DataError> {
        let Some(source) = config.held_out_source() else {
            return Ok(None);
        };
        let mut spec = Self::new(config, options, &default_source_section(source))?;
        spec.format.filter = parse_filter(&config.data.held_out_filter)?;
        spec.format.filter_keys = Some("data.held_out_filter");
        spec.format.is_held_out = true;
        spec.limit = 0;
        Ok(Some(spec))
    }

    /// Returns the settings of the SFT steps, if there are any and they have examples of their own.
    fn for_sft(
        config: &RunConfig,
        options: &'static ReaderOptions,
    ) -> Result<Option<Self>, DataError> {
        let sft = &config.sft;
        let Some(source) = config.sft_source() else {
            return Ok(None);
        };
        if !config.has_sft() {
            return Ok(None);
        }
        let mut own = SourceSection {
            question_field: sft.question_field.clone(),
            answer_field: sft.answer_field.clone(),
            reasoning_field: sft.reasoning_field.clone(),
            // The template of `[data]` would refer to other fields than the one that is named here.
            answer_template: sft.answer_field.as_ref().map(|_| "{answer}".to_owned()),
            filter: Some(sft.filter.clone()),
            answer: Some(Answers::Any),
            limit: Some(0),
            ..default_source_section(source)
        };
        let shares_data = sft.source.is_none();
        if shares_data {
            own.filter = Some([&config.data.filter[..], &sft.filter].concat());
            own.answer = None;
        }

        let mut spec = Self::new(config, options, &own)?;
        if shares_data {
            spec = spec.without_held_out_rows(config)?;
        }
        let has_both_filters = shares_data && !config.data.filter.is_empty();
        spec.format.filter_keys = Some(if has_both_filters {
            "data.filter or sft.filter"
        } else {
            "sft.filter"
        });
        // Another dataset may have nothing to do with the groups of `[data]`.
        spec.format.needs_group_field = false;
        // No reward scores these examples, so they need an answer only as their target.
        spec.format.rewards.clear();
        spec.format.needs_answer = has_answers_as_targets(config);
        spec.format.needs_answer_field = false;
        spec.prefix = Some("sft".to_owned());
        Ok(Some(spec))
    }

    fn new(
        config: &RunConfig,
        options: &'static ReaderOptions,
        own: &SourceSection,
    ) -> Result<Self, DataError> {
        let data = &config.data;
        let template = or(&own.prompt_template, &data.prompt_template);
        let answer_template = or(&own.answer_template, &data.answer_template);
        let context_fields = own.context_fields.as_ref().or(data.context_fields.as_ref());
        let system = own.system_prompt.as_ref().or(data.system_prompt.as_ref());
        let source: Source = own.source.parse()?;
        // Rewards for single datasets also score the held-out source, which isn't part of the
        // mixture.
        let is_mixed = data.sources.contains(own);
        let applies = |reward: &&Reward| !is_mixed || reward_applies(reward, &source);
        let rewards = config.reward.iter().filter(applies);
        let question_field = or(&own.question_field, &data.question_field);
        let repairs = options
            .repairs(&data.repairs)
            .for_task(data.task, question_field);
        Ok(Self {
            format: RowFormat {
                question_field: question_field.clone(),
                // A source that names its own question field doesn't inherit several.
                question_fields: match own.question_field {
                    Some(_) => Vec::new(),
                    None => data.question_fields.clone(),
                },
                answer_field: or(&own.answer_field, &data.answer_field).clone(),
                // A source that names its own answer field doesn't inherit several.
                answer_fields: match own.answer_field {
                    Some(_) => Vec::new(),
                    None => data.answer_fields.clone(),
                },
                reasoning_field: reasoning_field(config, own),
                task: data.task,
                merges_rows: data.deduplicate,
                context_fields: context_fields.cloned(),
                constraint_field: data.constraint_field.clone(),
                signature_from: data.signature_from.clone(),
                tools: ToolReader::from_config(config)?,
                options,
                repairs: repairs.with_encoding(data.encoding.as_deref())?,
                is_chat: data.chat,
                needs_answer: needs_answers(config) || !options.optional_answers,
                needs_answer_field: names_optional_answers(config, own),
                rewards: rewards
                    .map(|reward| RowReward::new(config, reward, options))
                    .collect(),
                template: PromptTemplate::parse(template)
                    .map_err(|error| DataError::invalid("data.prompt_template", error))?,
                answer_template: PromptTemplate::parse(answer_template)
                    .map_err(|error| DataError::invalid("data.answer_template", error))?,
                filter: parse_filter(or(&own.filter, &data.filter))?,
                group_field: data.held_out_by.clone(),
                needs_group_field: true,
                answers: *or(&own.answer, &data.answer),
                keep_row: needs_rows(config),
                is_task: config.has_environment(),
                is_tokenized: data.tokenized,
                ..RowFormat::default()
            },
            source,
            prefix: None,
            weight: own.weight,
            system: system.cloned(),
            limit: *or(&own.limit, &data.limit),
        })
    }
}

fn parse_filter(conditions: &[String]) -> Result<Vec<Filter>, DataError> {
    conditions.iter().map(|text| Filter::parse(text)).collect()
}

/// Whether anything reads an example's row after its prompt has been rendered.
fn needs_rows(config: &RunConfig) -> bool {
    rewards_need_rows(config)
        || teacher_needs_rows(config)
        || config.has_environment()
        || config.sft.solution_field.is_some()
}

/// Whether a source names its own answer field in a run that accepts rows without an answer. A wrong name
/// would silently make all its rows bare prompts. An inherited name may be meant for other sources.
fn names_optional_answers(config: &RunConfig, own: &SourceSection) -> bool {
    let name = own.answer_field.as_deref();
    name.is_some_and(|name| !["answer", ""].contains(&name)) && !config.can_measure("")
}

/// A trace belongs to one answer, so a source with its own answer field doesn't inherit it.
fn reasoning_field(config: &RunConfig, own: &SourceSection) -> Option<String> {
    if own.reasoning_field.is_some() || own.answer_field.is_some() {
        return own.reasoning_field.clone();
    }
    config.data.reasoning_field.clone()
}

/// Returns a short name for each source. Files of the same name get their folder's name in front,
/// and sources that are still alike get their number.
pub(crate) fn distinct_names(specs: &[SourceSpec]) -> Vec<Arc<str>> {
    let is_repeated =
        |names: &[String], at: usize| names.iter().filter(|name| **name == names[at]).count() > 1;
    let short: Vec<String> = specs
        .iter()
        .map(|spec| spec.source.name().to_owned())
        .collect();
    let mut longer = short.clone();
    for (at, spec) in specs.iter().enumerate() {
        if is_repeated(&short, at)
            && let Some(folder) = spec.source.to_string().rsplit(['/', ':']).nth(1)
        {
            // A run adds the commit to the name of a repository on the Hub.
            let folder = folder.split('@').next().unwrap_or(folder);
            longer[at] = format!("{folder}/{}", short[at]);
        }
    }
    let name = |at: usize| {
        if is_repeated(&longer, at) {
            format!("{} (data.sources.{at})", short[at]).into()
        } else {
            longer[at].as_str().into()
        }
    };
    (0..specs.len()).map(name).collect()
}

/// Reads a dataset for evaluation in the same way as the config's own, but without its filters.
pub(crate) fn read_for_evaluation(
    config: &RunConfig,
    source: &str,
    options: &'static ReaderOptions,
) -> Result<Vec<Example>, DataError> {
    let mut spec = SourceSpec::new(config, options, &default_source_section(source))?;
    spec.format.filter.clear();
    spec.format.group_field = None;
    spec.format.is_held_out = true;
    // Even pure distillation can't measure a row without an answer.
    spec.format.needs_answer |= config.is_pure_distillation() && config.eval_verifier().is_some();
    Ok(read_examples(&spec.source, &spec.format, BadRows::Fail)?.examples)
}

/// Returns the source's own value, or else the value from `[data]`.
pub(crate) fn or<'a, T>(own: &'a Option<T>, data: &'a T) -> &'a T {
    own.as_ref().unwrap_or(data)
}

/// Returns whether SFT or a `[data]` option needs reference answers.
fn needs_answers(config: &RunConfig) -> bool {
    has_answers_as_targets(config) && config.sft_source().is_none()
        || config.data.answer != Answers::Any
        || config.data.balance_labels
}

/// Returns whether the run has SFT steps that train on reference answers.
fn has_answers_as_targets(config: &RunConfig) -> bool {
    let has_other_targets = config.sft.solution_field.is_some() || config.data.tokenized;
    config.is_offline_sft_step(1) && !has_other_targets
}

/// Creates a source section that inherits every setting from `[data]`.
fn default_source_section(source: &str) -> SourceSection {
    SourceSection {
        source: source.to_owned(),
        weight: None,
        question_field: None,
        answer_field: None,
        reasoning_field: None,
        context_fields: None,
        prompt_template: None,
        answer_template: None,
        system_prompt: None,
        filter: None,
        answer: None,
        limit: None,
    }
}

/// Whether a reward applies to the examples of a dataset in `data.sources`.
pub(crate) fn reward_applies(reward: &Reward, source: &Source) -> bool {
    let names = reward.sources.as_ref();
    names.is_none_or(|names| names.iter().any(|name| is_named(source, name)))
}

pub(crate) fn is_named(source: &Source, name: &str) -> bool {
    let as_source = name.parse::<Source>();
    name == source.name() || as_source.is_ok_and(|named| named.name() == source.name())
}
