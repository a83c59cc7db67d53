//! The jobs and replies that data-parallel ranks exchange. Both ends run the same release, so these
//! types are serialized directly.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tina_grammar::GrammarCompiler;
use tina_model::{Adapter, Decoder, Dropout};

use super::join;
use crate::{
    Loss, SequenceLimits, TrainError,
    memory::{TrainingBuffers, step_limit},
    pass::{Pass, PassComputer, PassOutcome},
    sequence::are_log_probs,
    tree::{Node, fold},
};

/// The micro-batches that one rank computes for a gradient.
#[derive(Debug, Serialize, Deserialize)]
pub struct RankJob {
    /// Seed of LoRA dropout.
    pub dropout_seed: Option<u64>,
    /// The nodes of the reduction tree whose gradient sums the rank must return.
    pub nodes: Vec<Node>,
    /// The micro-batches that `nodes` cover, keyed by their index in the whole batch.
    pub passes: BTreeMap<usize, Pass>,
    /// The total number of micro-batches over which the gradient is accumulated, on all ranks.
    pub all_passes: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum RankReply {
    /// The rank has finished the micro-batch with this index.
    Passed(usize),
    /// The gradient sum for one of the reduction tree nodes that the job asked for.
    Sum(NodeSum),
}

/// The gradient summed over the micro-batches of one node of the reduction tree.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeSum {
    pub node: Node,
    /// The log-probs and statistics of each micro-batch that the node covers.
    pub outcomes: Vec<PassOutcome>,
    /// The gradient's values in f32, little-endian.
    #[serde(with = "serde_bytes")]
    pub gradient: Vec<u8>,
}

impl RankJob {
    /// Validates a job that was received from rank 0.
    pub fn check(&self, limits: &SequenceLimits) -> Result<(), String> {
        let root = Node::root(self.all_passes).ok_or("the job has no micro-batches")?;
        for node in &self.nodes {
            let is_complete = || node.passes().all(|pass| self.passes.contains_key(&pass));
            if !node.is_below(root) || !is_complete() {
                return Err(format!(
                    "the job's reduction tree node {node:?} is incomplete, or invalid for {} micro-batches",
                    self.all_passes
                ));
            }
        }
        for (number, pass) in &self.passes {
            let checked = pass.check(limits);
            checked.map_err(|problem| format!("micro-batch {number}: {problem}"))?;
        }
        Ok(())
    }

    /// Computes a [validated](Self::check) job on a rank other than rank 0. The callback sends each
    /// reply, and an error from it stops the computation.
    pub fn compute(
        &self,
        decoder: &Decoder,
        adapter: &Adapter,
        loss: &Loss,
        memory: Option<usize>,
        grammars: Option<&GrammarCompiler>,
        mut send_reply: impl FnMut(RankReply) -> Result<(), TrainError>,
    ) -> Result<(), TrainError> {
        let _buffers = TrainingBuffers(decoder);
        let p = adapter.config().dropout;
        let computer = PassComputer {
            decoder,
            adapter,
            loss,
            memory: step_limit(decoder, memory),
            dropout: self.dropout_seed.map(|seed| Dropout { p, seed }),
            // Only SFT filters gradients, and rank 0 computes its steps alone.
            gradient_filter: 0.0,
            max_rows: self.passes.values().map(Pass::rows).max().unwrap_or(0),
            passes: self.all_passes,
            grammars,
        };
        for &node in &self.nodes {
            let mut outcomes = Vec::new();
            let sum = fold(
                node,
                &mut |pass| {
                    let (gradients, outcome) = computer.run(&self.passes[&pass])?;
                    outcomes.push(outcome.without_timings());
                    send_reply(RankReply::Passed(pass))?;
                    Ok(gradients)
                },
                &mut join,
            )?;
            let values = sum.to_values()?;
            let bytes: Vec<[u8; 4]> = values.into_iter().map(f32::to_le_bytes).collect();
            send_reply(RankReply::Sum(NodeSum {
                node,
                outcomes,
                gradient: bytes.into_flattened(),
            }))?;
        }
        Ok(())
    }
}

impl Pass {
    /// Validates a micro-batch that was received from another process.
    fn check(&self, limits: &SequenceLimits) -> Result<(), String> {
        if self.groups.is_empty() || !self.has_only_completions() {
            return Err(
                "the micro-batch is empty, or has sequences that are not plain completions"
                    .to_owned(),
            );
        }
        let distribution = self.distribution().check();
        distribution.map_err(|error| error.to_string())?;
        for group in &self.groups {
            let first = group.sequences.first().ok_or("it has an empty group")?;
            limits.check_prompt(&first.prompt)?;
            for sequence in &group.sequences {
                if sequence.prompt != first.prompt {
                    return Err("a group has several prompts".to_owned());
                }
                sequence.check()?;
                let trained = sequence.target_count();
                limits.check_completion(
                    sequence.prompt.len(),
                    &sequence.tokens,
                    &sequence.logprobs,
                    trained,
                )?;
            }
        }
        Ok(())
    }
}

impl NodeSum {
    /// Decodes the gradient. Fails if its length isn't `parameters`, or if the reported log-probs
    /// don't match `passes`, the micro-batches that the rank was assigned.
    pub fn values(
        &self,
        passes: &[Pass],
        parameters: usize,
        loss: &Loss,
    ) -> Result<Vec<f32>, String> {
        let mut pairs = self.outcomes.iter().zip(passes);
        if self.outcomes.len() != passes.len()
            || !pairs.all(|(outcome, pass)| outcome.matches_pass(pass, loss))
        {
            return Err("the results don't match the assigned micro-batches".to_owned());
        }
        let (values, rest) = self.gradient.as_chunks::<4>();
        if values.len() != parameters || !rest.is_empty() {
            let found = self.gradient.len();
            return Err(format!(
                "received {found} bytes for a gradient of {parameters} values"
            ));
        }
        Ok(values.iter().map(|v| f32::from_le_bytes(*v)).collect())
    }
}

impl PassOutcome {
    /// Clears the timings, because the metrics only report the time that rank 0 spent.
    fn without_timings(self) -> Self {
        Self {
            seconds_forward: 0.0,
            seconds_backward: 0.0,
            ..self
        }
    }

    /// Returns whether this outcome has the log-probs that computing `pass` with `loss` would
    /// produce.
    fn matches_pass(&self, pass: &Pass, loss: &Loss) -> bool {
        let targets = pass.target_count();
        let is_whole = |values: &[f32]| values.len() == targets && are_log_probs(values);
        let has_base = loss.kl.in_loss()
            && pass
                .sequences()
                .any(|sequence| sequence.base_logprobs.is_none());
        self.stats.tokens == targets as u64
            && is_whole(&self.logprobs)
            && self.base_logprobs.is_some() == has_base
            && self.base_logprobs.as_deref().is_none_or(is_whole)
    }
}

#[cfg(test)]
mod tests;
