//! Chooses the held-out prompts.

use std::collections::HashSet;

use tina_config::RunConfig;

use super::{groups::Groups, measurable::Measurable, separation::Overlap};
use crate::{
    DataError, DataReport, SourceReport, dataset::epochs::order_by,
    prompts::prepared::SourcePrompts,
};

/// A prompt may be held out if it can be measured, and the adapter hasn't been trained on it.
pub(super) struct Candidates<'a> {
    pub(super) config: &'a RunConfig,
    pub(super) measurable: Measurable<'a>,
    pub(super) overlap: &'a Overlap<'a>,
    pub(super) groups: Option<Groups<'a>>,
}

impl Candidates<'_> {
    /// Selects from the held-out `source` if there is one, and otherwise from the training prompts.
    pub(super) fn take(
        &self,
        source: Option<SourcePrompts>,
        pools: &mut [Vec<u32>],
        report: &mut DataReport,
    ) -> Result<Vec<u32>, DataError> {
        match source {
            Some(source) => self.take_from_source(source, report),
            None => self.take_from_pools(pools, report),
        }
    }

    /// Selects up to `data.held_out` prompts of `data.held_out_source`.
    fn take_from_source(
        &self,
        mut source: SourcePrompts,
        report: &mut DataReport,
    ) -> Result<Vec<u32>, DataError> {
        self.measurable.restrict_source(&mut source.prompts)?;
        if source.prompts.is_empty() && self.config.data.held_out > 0 {
            let key = match self.config.data.held_out_source {
                Some(_) => "data.held_out_source",
                None => "data.held_out_filter",
            };
            return Err(DataError::Other(format!(
                "{key}: the dataset has no usable examples ({})",
                source.report.losses(self.config)
            )));
        }

        let wanted = self.config.data.held_out.min(source.prompts.len());
        let candidates = self.in_random_order(&source.prompts);
        let held_out = first_of(candidates, wanted, &mut source.report)?;
        source.report.held_out = held_out.len();
        report.held_out_source = Some(source.report);
        Ok(held_out)
    }

    /// Moves uniformly sampled prompts out of the lists of training prompts, of which each source has one.
    fn take_from_pools(
        &self,
        pools: &mut [Vec<u32>],
        report: &mut DataReport,
    ) -> Result<Vec<u32>, DataError> {
        let wanted = self.measurable.held_out_count(pools)?;
        let mut all = pools.concat();
        if all.len() <= wanted {
            return Err(all_held_out(self.config, pools, report));
        }
        all.retain(|prompt| self.measurable.contains(*prompt));
        let mut candidates = self.in_random_order(&all);
        if let Some(groups) = self.groups {
            groups.keep_whole(&mut candidates, wanted, &all, self.config.held_out_seed());
        }
        let held_out = first_of(candidates, wanted, &mut report.sources[0])?;

        let drawn: HashSet<&u32> = held_out.iter().collect();
        for (pool, report) in pools.iter_mut().zip(&mut report.sources) {
            let before = pool.len();
            pool.retain(|prompt| !drawn.contains(prompt));
            report.held_out = before - pool.len();
        }
        Ok(held_out)
    }

    /// Leaves out what has been trained on. The order doesn't depend on that, so a fork holds out what
    /// its parent did.
    fn in_random_order(&self, prompts: &[u32]) -> Vec<u32> {
        let order = order_by("held out", self.config.held_out_seed(), 0, prompts.len());
        let shuffled = order.into_iter().map(|at| prompts[at]);
        let was_trained = |prompt: u32| self.overlap.was_trained(prompt);
        let mut untrained: Vec<u32> = shuffled.filter(|prompt| !was_trained(*prompt)).collect();
        if let Some(groups) = self.groups {
            groups.remove(&groups.with_any(was_trained), &mut untrained);
        }
        untrained
    }
}

fn first_of(
    mut candidates: Vec<u32>,
    wanted: usize,
    report: &mut SourceReport,
) -> Result<Vec<u32>, DataError> {
    candidates.truncate(wanted);
    if candidates.is_empty() && wanted > 0 {
        return Err(DataError::Other(
            "no example can be held out, because the adapter that the run starts from has been \
             trained on all of them; set data.held_out_source to a dataset with other examples, or \
             data.held_out = 0 to train without evaluations"
                .to_owned(),
        ));
    }
    if candidates.len() < wanted {
        report.warnings.push(format!(
            "{} examples are held out instead of {wanted}, because the adapter that the run starts \
             from has been trained on the others",
            candidates.len()
        ));
    }
    Ok(candidates)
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
