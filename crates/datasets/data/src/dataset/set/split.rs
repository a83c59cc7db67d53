//! Divides the prompts of a run into the held-out set, the SFT set and the training pools.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use tina_config::RunConfig;
use tina_reward::task::TaskName;

use super::{
    Dataset, groups::Groups, held_out::Candidates, measurable::Measurable, separation::Overlap,
};
use crate::{
    DataError, DataReport, PromptFrame, Separation, SourceReport,
    dataset::{
        batch_sizes::BatchSizes, epochs::order_by, mixture::Mixture, sft_source::SftPrompts,
    },
    prompts::{
        near_duplicates,
        packed::PackedPrompts,
        prepared::{PreparedPrompts, SourcePrompts},
    },
    sources::spec::{SourceSpec, distinct_names},
};

impl Dataset {
    /// Splits the prompts into the training set and the held-out set.
    pub(super) fn split(
        config: &RunConfig,
        specs: &[SourceSpec],
        prepared: PreparedPrompts,
        separation: &Separation,
        frame: PromptFrame,
    ) -> Result<Self, DataError> {
        let PreparedPrompts { packed, mut index } = prepared;
        let unsplit = Arc::new(index.clone());
        let mut report = DataReport {
            prompt_tokens: index.lengths,
            ..DataReport::default()
        };
        report.prompt_tokens.sort_unstable();
        let mut pools = into_pools(index.sources, &mut report.sources);

        let sources = name_sources(&pools, specs);
        check_usable(config, specs, &pools, &report)?;
        let near_keys = &index.near_keys;
        let overlap = Overlap::find(config, separation, &frame, &packed, near_keys);
        let groups = Groups::new(&index.group_keys);
        let candidates = Candidates {
            config,
            measurable: Measurable::new(config, &packed),
            overlap: &overlap,
            groups,
        };
        let held_out = candidates.take(index.held_out, &mut pools, &mut report)?;

        if let Some(groups) = groups {
            let sft = index.sft.as_mut();
            remove_groups(groups, &held_out, &mut pools, &mut report.sources, sft);
        }
        if separation.drops_near_duplicates(config) {
            near_duplicates::remove(near_keys, &held_out, &mut pools, &mut report.sources);
        }
        remove_suites(&overlap, &mut pools, &mut report.sources);
        let mut sft = SftPrompts::default();
        if let Some(mut source) = index.sft {
            source.report.in_suites = overlap.remove_suites(&mut source.prompts);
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
            separation: Arc::new(separation.clone()),
            frame,
            overlap: overlap.prompts,
            sources,
            sft,
            report,
            seed: config.run.seed,
            shuffle: config.data.shuffle,
            is_tokenized: config.data.tokenized,
            are_documents: config.data.task == Some(TaskName::Document),
            has_sft: config.has_sft(),
            balances_labels: config.data.balance_labels,
            batch_sizes: BatchSizes::constant(config.algorithm.prompts_per_step.into()),
            ..Self::default()
        })
    }
}

/// Returns the prompts of each source, and moves its report to `reports`.
fn into_pools(sources: Vec<SourcePrompts>, reports: &mut Vec<SourceReport>) -> Vec<Vec<u32>> {
    let mut pools = Vec::new();
    for source in sources {
        pools.push(source.prompts);
        reports.push(source.report);
    }
    pools
}

/// Removes the groups of the held-out prompts from all that is trained on, and counts what that costs.
fn remove_groups(
    groups: Groups<'_>,
    held_out: &[u32],
    pools: &mut [Vec<u32>],
    reports: &mut [SourceReport],
    sft: Option<&mut SourcePrompts>,
) {
    let held_out = groups.of_prompts(held_out.iter().copied());
    reports[0].held_out_groups = held_out.len();
    for (pool, report) in pools.iter_mut().zip(reports) {
        report.in_held_out_group = groups.remove(&held_out, pool);
    }
    if let Some(sft) = sft {
        sft.report.in_held_out_group = groups.remove(&held_out, &mut sft.prompts);
    }
}

/// Removes the prompts of evaluation suites from each pool, and counts them in its source's report.
fn remove_suites(overlap: &Overlap<'_>, pools: &mut [Vec<u32>], reports: &mut [SourceReport]) {
    for (pool, report) in pools.iter_mut().zip(reports) {
        report.in_suites = overlap.remove_suites(pool);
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
