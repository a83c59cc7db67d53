//! The jobs and replies that data-parallel ranks exchange. Both ends run the same release, so these
//! types are serialized directly.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Computation, JobError, MicroBatchError, PassRunner, RankModel, ReplyError};
use crate::{
    SequenceLimits, TrainError, TrainingSequence,
    pass::{Pass, PassOutcome},
    sequence::are_log_probs,
    tree::Node,
};

/// One rank's share of the micro-batches, and what to compute for them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RankJob {
    pub computation: Computation,
    /// The nodes of the reduction tree whose gradient sums the rank must return.
    pub nodes: Vec<Node>,
    /// The micro-batches that `nodes` cover, keyed by their index in the whole batch.
    pub passes: BTreeMap<usize, Pass>,
    /// The total number of micro-batches on all ranks.
    pub all_passes: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum RankReply {
    /// The rank has finished the micro-batch with this index.
    Passed(usize),
    /// The gradient sum for one of the reduction tree nodes that the job asked for.
    Sum(NodeSum),
    /// The job named its adapter by a digest that the rank doesn't know, and must be sent again.
    LacksAdapter,
}

/// The gradient summed over the micro-batches of one node of the reduction tree.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeSum {
    pub node: Node,
    /// The log-probs and statistics of each micro-batch that the node covers.
    pub outcomes: Vec<PassOutcome>,
    /// The gradient is empty if the job has no backward pass.
    #[serde(with = "super::f32_bytes")]
    pub gradient: Vec<f32>,
}

impl RankJob {
    /// Validates a job that was received from rank 0.
    pub fn check(&self, limits: &SequenceLimits) -> Result<(), JobError> {
        self.computation.check()?;
        let root = Node::root(self.all_passes).ok_or(JobError::Empty)?;
        for node in &self.nodes {
            let is_complete = || node.passes().all(|pass| self.passes.contains_key(&pass));
            if !node.is_below(root) || !is_complete() {
                return Err(JobError::Node {
                    node: *node,
                    passes: self.all_passes,
                });
            }
        }

        for (&number, pass) in &self.passes {
            let checked = pass.check(limits);
            checked.map_err(|source| JobError::MicroBatch { number, source })?;
        }
        Ok(())
    }

    /// Computes a [validated](Self::check) job on a rank other than rank 0. The callback sends each
    /// reply, and an error from it stops the computation.
    pub fn compute(
        &self,
        model: RankModel<'_>,
        send_reply: &mut dyn FnMut(RankReply) -> Result<(), TrainError>,
    ) -> Result<(), TrainError> {
        let own_passes = self.passes.values();
        let runner = PassRunner::new(self.computation, model, own_passes, self.all_passes);

        for &node in &self.nodes {
            let mut outcomes = Vec::new();
            let sum = runner.sum(node, &mut |runner, pass| {
                let (gradients, outcome) = runner.run(&self.passes[&pass])?;
                outcomes.push(outcome.without_timings());
                send_reply(RankReply::Passed(pass))?;
                Ok(gradients)
            })?;

            send_reply(RankReply::Sum(NodeSum {
                node,
                outcomes,
                gradient: sum.to_values()?,
            }))?;
        }
        Ok(())
    }
}

impl Pass {
    /// Validates a micro-batch that was received from another process.
    fn check(&self, limits: &SequenceLimits) -> Result<(), MicroBatchError> {
        if self.groups.is_empty() || self.has_explicit_targets() {
            return Err(MicroBatchError::Unsupported);
        }
        self.distribution().check()?;

        for group in &self.groups {
            let first = group.sequences.first().ok_or(MicroBatchError::EmptyGroup)?;
            limits.check_prompt(&first.prompt)?;
            if group.shared != first.prompt.len() {
                return Err(MicroBatchError::SharedPrefix);
            }
            for sequence in &group.sequences {
                if sequence.prompt != first.prompt {
                    return Err(MicroBatchError::SeveralPrompts);
                }
                check_sequence(sequence, limits)?;
            }
        }
        Ok(())
    }
}

fn check_sequence(
    sequence: &TrainingSequence,
    limits: &SequenceLimits,
) -> Result<(), MicroBatchError> {
    sequence.check()?;
    limits.check_completion_tokens(sequence.prompt.len(), &sequence.tokens)?;

    // Any of the lists may be missing. An SFT example, for instance, was never sampled.
    let lists = [
        Some(&sequence.logprobs),
        sequence.start_logprobs.as_ref(),
        sequence.base_logprobs.as_ref(),
    ];
    if !lists.into_iter().flatten().all(|list| are_log_probs(list)) {
        return Err(MicroBatchError::LogProb);
    }
    Ok(())
}

/// Counts the tokens that enter [`LossStats`](crate::loss::LossStats).
fn count_weighted_tokens(sequence: &TrainingSequence) -> usize {
    let tokens = 0..sequence.target_count();
    tokens.filter(|at| sequence.weight.at(*at) != 0.0).count()
}

impl NodeSum {
    /// Returns the gradient. Fails if its length isn't `parameters`, or if the reported log-probs
    /// don't match `passes`, the micro-batches that the rank was assigned.
    pub fn values(
        &self,
        passes: &[Pass],
        parameters: usize,
        computation: &Computation,
    ) -> Result<&[f32], ReplyError> {
        let mut pairs = self.outcomes.iter().zip(passes);
        if self.outcomes.len() != passes.len()
            || !pairs.all(|(outcome, pass)| outcome.matches_pass(pass, computation))
        {
            return Err(ReplyError::OtherMicroBatches);
        }
        if self.gradient.len() != parameters {
            let bytes = size_of_val(self.gradient.as_slice());
            return Err(ReplyError::GradientSize { bytes, parameters });
        }
        Ok(&self.gradient)
    }
}

impl PassOutcome {
    /// Clears the timings and their FLOPs, because the metrics only report those of rank 0.
    fn without_timings(self) -> Self {
        Self {
            seconds_forward: 0.0,
            seconds_backward: 0.0,
            flops: 0.0,
            ..self
        }
    }

    /// Returns whether this outcome has the log-probs and the token count that `computation` gives
    /// for `pass`.
    fn matches_pass(&self, pass: &Pass, computation: &Computation) -> bool {
        let targets = pass.target_count();
        let is_whole = |values: &[f32]| values.len() == targets && are_log_probs(values);
        let loss = computation.loss();
        let has_base = loss.is_some_and(|loss| loss.kl.in_loss())
            && pass
                .sequences()
                .any(|sequence| sequence.base_logprobs.is_none());
        let tokens_in_loss: usize = match loss {
            Some(_) => pass.sequences().map(count_weighted_tokens).sum(),
            None => 0,
        };
        let has_top_k = match (computation, &self.top_k) {
            (Computation::TopK(settings), Some(top_k)) => {
                top_k.k == settings.k
                    && top_k.has_positions(targets)
                    && are_log_probs(&top_k.logprobs)
            }
            (Computation::TopK(_), None) => false,
            (_, top_k) => top_k.is_none(),
        };
        self.stats.tokens == tokens_in_loss as u64
            && has_top_k
            && is_whole(&self.logprobs)
            && self.base_logprobs.is_some() == has_base
            && self.base_logprobs.as_deref().is_none_or(is_whole)
    }
}

#[cfg(test)]
mod tests;
