//! Divides the prompts of a run into the held-out set, the SFT set and the training pools.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use tina_config::RunConfig;

use super::{Dataset, measurable::Measurable};
use crate::{
    DataError, DataReport, SourceReport,
    dataset::{
        batch_sizes::BatchSizes, epochs::order_by, mixture::Mixture, sft_source::SftPrompts,
    },
    prompts::{near_duplicates, packed::PackedPrompts, prepared::PreparedPrompts},
    sources::spec::{SourceSpec, distinct_names},
};

impl Dataset {
    /// Splits the prompts into the training set and the held-out set.
    pub(super) fn split(
        config: &RunConfig,
        specs: &[SourceSpec],
        prepared: PreparedPrompts,
    ) -> Result<Self, DataError> {
        let PreparedPrompts { packed, index } = prepared;
        let unsplit = Arc::new(index.clone());
        let mut report = DataReport {
            prompt_tokens: index.lengths,
            ..DataReport::default()
        };
        report.prompt_tokens.sort_unstable();
        let mut pools = Vec::new();
        for source in index.sources {
            pools.push(source.prompts);
            report.sources.push(source.report);
        }

        let sources = name_sources(&pools, specs);
        check_usable(config, specs, &pools, &report)?;
        let measurable = Measurable::new(config, &packed);
        let held_out = if let Some(mut source) = index.held_out {
            measurable.restrict_source(&mut source.prompts)?;
            let (prompts, own) = held_out_of(config, source.prompts, source.report)?;
            report.held_out_source = Some(own);
            prompts
        } else {
            let wanted = measurable.held_out_count(&pools)?;
            if pools.iter().map(Vec::len).sum::<usize>() <= wanted {
                return Err(all_held_out(config, &pools, &report));
            }
            let seed = config.held_out_seed();
            hold_out(&mut pools, &measurable, wanted, seed, &mut report.sources)
        };

        let near_keys = &index.near_keys;
        near_duplicates::remove(
            config,
            near_keys,
            &held_out,
            &mut pools,
            &mut report.sources,
        );
        let mut sft = SftPrompts::default();
        if let Some(mut source) = index.sft {
            sft = SftPrompts::new(config, &mut source, near_keys, &held_out)?;
            report.sft_source = Some(source.report);
        }

        check_usable(config, specs, &pools, &report)?;
        let mixture = regroup(config, specs, &packed, &mut pools, &mut report.sources);

        Ok(Self {
            prompts: Arc::new(packed),
            unsplit,
            train: pools,
            mixture,
            held_out,
            sources,
            sft,
            report,
            seed: config.run.seed,
            shuffle: config.data.shuffle,
            is_tokenized: config.data.tokenized,
            balances_labels: config.data.balance_labels,
            batch_sizes: BatchSizes::constant(config.algorithm.prompts_per_step.into()),
            ..Self::default()
        })
    }
}

/// Fails if no source has an example left, or if one has none although its weight asks for some.
fn check_usable(
    config: &RunConfig,
    specs: &[SourceSpec],
    pools: &[Vec<u32>],
    report: &DataReport,
) -> Result<(), DataError> {
    let sources = pools.iter().zip(&report.sources);
    let empty: Vec<String> = sources
        .filter(|(pool, _)| pool.is_empty())
        .map(|(_, source)| source.losses(config))
        .collect();
    let causes = empty.join(". ");
    if empty.len() == pools.len() {
        return Err(DataError::Other(format!(
            "nothing is left to train on: {causes}"
        )));
    }

    let has_weights = specs.iter().all(|spec| spec.weight.is_some());
    if !empty.is_empty() && has_weights && !config.data.balance_labels {
        return Err(DataError::Other(format!(
            "a source with a weight has no examples left: {causes}. Or remove it from data.sources"
        )));
    }
    Ok(())
}

/// Returns the error for a dataset that has no more examples than `data.held_out`.
fn all_held_out(config: &RunConfig, pools: &[Vec<u32>], report: &DataReport) -> DataError {
    let usable: usize = pools.iter().map(Vec::len).sum();
    let rows: usize = report.sources.iter().map(|source| source.rows).sum();
    let wanted = config.data.held_out;
    let sources: Vec<String> = report
        .sources
        .iter()
        .map(|source| source.losses(config))
        .collect();
    let sources = sources.join(". ");

    // If the rows would have been enough, what dropped them is the cause.
    DataError::Other(if rows > wanted {
        format!(
            "nothing is left to train on: {sources}. That leaves {usable}, too few to hold out {wanted}"
        )
    } else {
        format!(
            "nothing is left to train on: {sources}; data.held_out keeps {wanted} examples for evaluation, so \
             set it below {usable}"
        )
    })
}

/// Turns `pools`, which has one list per source, into the lists that training samples from. Returns
/// the mixture that chooses among them, if it has to.
fn regroup(
    config: &RunConfig,
    specs: &[SourceSpec],
    packed: &PackedPrompts,
    pools: &mut Vec<Vec<u32>>,
    reports: &mut [SourceReport],
) -> Option<Mixture> {
    for (at, (pool, spec)) in pools.iter_mut().zip(specs).enumerate() {
        limit(config, pool, spec.limit, at, &mut reports[at]);
    }
    let weighted = mixture(specs, reports);
    if config.data.balance_labels {
        *pools = by_label(&pools.concat(), packed);
        return Some(Mixture::new(&vec![1.0; pools.len()]));
    }
    if weighted.is_none() {
        *pools = vec![pools.concat()];
    }
    weighted
}

/// Selects up to `data.held_out` prompts from a separate held-out source, and updates the source's
/// report.
fn held_out_of(
    config: &RunConfig,
    prompts: Vec<u32>,
    mut report: SourceReport,
) -> Result<(Vec<u32>, SourceReport), DataError> {
    if prompts.is_empty() && config.data.held_out > 0 {
        return Err(DataError::Other(format!(
            "data.held_out_source: the dataset has no usable examples ({})",
            report.losses(config)
        )));
    }
    let wanted = config.data.held_out.min(prompts.len());
    let order = order_by("held out", config.held_out_seed(), 0, prompts.len());
    let chosen = order[..wanted].iter().map(|&at| prompts[at]);
    report.held_out = wanted;
    Ok((chosen.collect(), report))
}

/// Reduces `pool`, the prompts of the source with index `at`, to `limit` prompts. This keeps a
/// random sample if `data.shuffle` is set, and otherwise the first prompts. A limit of 0 means no
/// limit.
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

/// Groups prompts by their reference answer, ignoring case.
fn by_label(prompts: &[u32], packed: &PackedPrompts) -> Vec<Vec<u32>> {
    let mut lists = BTreeMap::<String, Vec<u32>>::new();
    for prompt in prompts {
        let label = packed.reference(*prompt).trim().to_lowercase();
        lists.entry(label).or_default().push(*prompt);
    }
    lists.into_values().collect()
}

/// If the sources have weights, builds the weighted mixture and records in each source's report the
/// fraction of prompts that it supplies.
fn mixture(sources: &[SourceSpec], reports: &mut [SourceReport]) -> Option<Mixture> {
    let weights: Option<Vec<f64>> = sources.iter().map(|source| source.weight).collect();
    let weights = weights?;
    let sum: f64 = weights.iter().sum();
    for (report, weight) in reports.iter_mut().zip(&weights) {
        report.share = Some(weight / sum);
    }
    Some(Mixture::new(&weights))
}

/// Removes `wanted` uniformly sampled prompts from the lists of training prompts, and returns them
/// as the held-out set.
fn hold_out(
    pools: &mut [Vec<u32>],
    measurable: &Measurable<'_>,
    wanted: usize,
    seed: u64,
    reports: &mut [SourceReport],
) -> Vec<u32> {
    let all: Vec<(usize, u32)> = pools
        .iter()
        .enumerate()
        .flat_map(|(pool, prompts)| prompts.iter().map(move |prompt| (pool, *prompt)))
        .filter(|(_, prompt)| measurable.contains(*prompt))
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

/// Maps each prompt to the name of its source, if there are several.
fn name_sources(pools: &[Vec<u32>], specs: &[SourceSpec]) -> HashMap<u32, Arc<str>> {
    if specs.len() < 2 {
        return HashMap::new();
    }
    let mut sources = HashMap::new();
    for (pool, name) in pools.iter().zip(distinct_names(specs)) {
        sources.extend(pool.iter().map(|prompt| (*prompt, name.clone())));
    }
    sources
}
