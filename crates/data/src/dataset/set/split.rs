//! Divides the prompts of a run into the held-out set, the SFT set and the training pools.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use tina_config::RunConfig;

use super::Dataset;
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
        let held_out = if let Some(source) = index.held_out {
            let (prompts, own) = held_out_of(config, source.prompts, source.report)?;
            report.held_out_source = Some(own);
            prompts
        } else {
            let wanted = config.data.held_out;
            if pools.iter().map(Vec::len).sum::<usize>() <= wanted {
                return Err(nothing_left(config, &report));
            }
            let seed = config.held_out_seed();
            hold_out(&mut pools, wanted, seed, &mut report.sources)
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

        let mixture = regroup(config, specs, &packed, &mut pools, &mut report.sources);
        if pools.iter().any(Vec::is_empty) {
            return Err(nothing_left(config, &report));
        }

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

fn nothing_left(config: &RunConfig, report: &DataReport) -> DataError {
    let sources: Vec<String> = report.sources.iter().map(ToString::to_string).collect();
    let mut message = format!("nothing is left to train on: {}", sources.join("; "));
    if report.held_out_source.is_none() {
        let wanted = config.data.held_out;
        message += &format!("; data.held_out keeps {wanted} examples for evaluation");
    }
    DataError::Other(message)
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
            "data.held_out_source: the dataset has no usable examples ({report})"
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
