//! Data-parallel forward and backward passes, in which several processes (ranks) split the
//! micro-batches.
//!
//! The trainer sees the other ranks as a [`RankPool`], which the learner implements over the
//! network.
//!
//! 1. The nodes of the reduction tree (`crate::tree`) are divided among this rank and the idle
//!    ones.
//! 2. This rank computes the micro-batches assigned to it, then waits for the other ranks.
//! 3. The nodes of ranks that were lost or timed out are reassigned until all sums have arrived.
//! 4. The sums are added in tree order, so the result is bit-identical for any number of ranks.
//!
//! A [`Computation`] without a backward pass takes the same path, and its sums are empty.
//!
//! This module is blocking, and does no networking itself. Sequences with explicit
//! [`targets`](crate::TrainingSequence::targets) are always computed locally.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use tina_base::digest::Digest;
use tina_model::{Adapter, Gradients, kernels::operations};
use tracing::{debug, warn};

use crate::{
    Progress, TrainError,
    tree::{fold_from, share},
};
pub use crate::{
    pass::{Pass, PassGroup, PassOutcome},
    tree::Node,
};

mod computation;
mod error;
mod f32_bytes;
mod job;

pub(crate) use computation::PassRunner;
pub use computation::{Computation, LossSettings, RankModel, TopKSettings};
pub use error::{JobError, MicroBatchError, ReplyError};
pub use job::{NodeSum, RankJob, RankReply};

/// How often a step that waits for ranks checks whether it was cancelled.
const CANCEL_CHECK: Duration = Duration::from_millis(100);

/// Identifies a rank's connection. A rank that reconnects gets a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RankId(pub u64);

/// What an adapter is used for. A rank keeps the latest adapter of each role, so a frozen one is sent
/// only once per connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AdapterRole {
    Policy,
    /// The reference model of the KL penalty.
    Reference,
    /// The teacher in distillation.
    Teacher,
}

/// An adapter that can be sent to the other ranks. Clones share the weights and the file.
#[derive(Clone, Debug)]
pub struct RankAdapter {
    pub role: AdapterRole,
    pub adapter: Adapter,
    /// The output of [`Adapter::to_safetensors`].
    pub file: Arc<Vec<u8>>,
    /// The file's SHA-256, if the adapter is a policy version, which a rank's worker may have.
    pub digest: Option<Digest>,
}

/// What happens to a rank during a step.
#[derive(Debug)]
pub enum RankEvent {
    Answered(RankId, RankReply),
    /// The job of some rank has advanced, possibly within a micro-batch.
    Progressed,
    /// The rank has disconnected, and its unfinished work is lost. The string is the reason.
    Lost(RankId, String),
}

/// The other data-parallel ranks, as a training step sees them.
pub trait RankPool: fmt::Debug + Send {
    /// Returns the ranks that are ready and have no job.
    fn idle(&mut self) -> Vec<RankId>;

    /// Sends a job to an idle rank, with the job's adapter unless the rank has that already. If
    /// sending fails, the rank is reported as lost.
    fn assign(&mut self, rank: RankId, adapter: Option<&RankAdapter>, job: &RankJob);

    /// Returns the next event from any rank, or `None` if none arrives within `wait`.
    fn next_event(&mut self, wait: Duration) -> Option<RankEvent>;

    /// Closes a rank's connection. Later events from that rank are ignored.
    fn dismiss(&mut self, rank: RankId, why: &str);

    /// After computing its own micro-batches, the local rank waits for the others for as long as that
    /// computation took, and then until they have made no progress for this time.
    fn rank_timeout(&self) -> Duration;
}

/// A shared handle to the other data-parallel ranks of a trainer.
pub type SharedRanks = Arc<Mutex<dyn RankPool>>;

type LockedRanks<'a> = MutexGuard<'a, dyn RankPool + 'static>;

/// The other ranks of a trainer, and the adapter that they need for their jobs.
pub(crate) struct Peers<'a> {
    pub(crate) ranks: &'a SharedRanks,
    pub(crate) adapter: Option<RankAdapter>,
}

/// The unfinished work of one rank.
struct Assignment {
    /// The nodes of the reduction tree whose gradient sums the rank has not sent yet.
    nodes: BTreeSet<Node>,
    /// The number of this rank's sequences that the progress counter already includes.
    counted: usize,
}

/// The state of a reduction: which rank computes which nodes of the reduction tree, and which partial
/// sums have arrived.
struct Reduction<'a> {
    runner: &'a PassRunner<'a>,
    passes: &'a [Pass],
    ranks: Option<LockedRanks<'a>>,
    /// The adapter that the other ranks need.
    adapter: Option<RankAdapter>,
    progress: &'a Progress,
    gradients: BTreeMap<Node, Gradients>,
    outcomes: Vec<Option<PassOutcome>>,
    /// The unfinished work of each rank.
    assigned: BTreeMap<RankId, Assignment>,
    /// Whether another rank has timed out. If so, the local rank computes all remaining
    /// micro-batches itself.
    alone: bool,
}

/// Returns the gradient summed over the micro-batches `passes`, and each micro-batch's log-probs and
/// statistics. The gradient is empty if no backward pass ran. The result is bit-identical with or
/// without the other ranks in `peers`, even if they fail.
pub(crate) fn compute(
    runner: &PassRunner<'_>,
    passes: &[Pass],
    peers: Option<Peers<'_>>,
    progress: &Progress,
) -> Result<(Gradients, Vec<PassOutcome>), TrainError> {
    let Some(root) = Node::root(passes.len()) else {
        return Ok((Gradients::default(), Vec::new()));
    };

    let mut gathering = Reduction {
        runner,
        passes,
        ranks: None,
        adapter: None,
        progress,
        gradients: BTreeMap::new(),
        outcomes: vec![None; passes.len()],
        assigned: BTreeMap::new(),
        alone: false,
    };
    if let Some(Peers { ranks, adapter }) = peers
        && !passes.iter().any(Pass::has_explicit_targets)
    {
        gathering.ranks = Some(ranks.lock().unwrap_or_else(PoisonError::into_inner));
        gathering.adapter = adapter;
    }

    let gathered = gathering.gather(root);
    // If the step ends early, other ranks must stop working on it.
    gathering.dismiss_all("the step was cancelled");
    gathered?;

    let sum = fold_from(
        root,
        &mut |node| gathering.gradients.remove(&node),
        &mut |pass| Err(TrainError::MissingMicroBatch(pass)),
        &mut join,
    )?;

    let mut outcomes = Vec::with_capacity(passes.len());
    for (pass, outcome) in gathering.outcomes.into_iter().enumerate() {
        outcomes.push(outcome.ok_or(TrainError::MissingMicroBatch(pass))?);
    }
    Ok((sum, outcomes))
}

fn count_sequences(passes: &[Pass]) -> usize {
    passes.iter().map(|pass| pass.sequences().count()).sum()
}

impl Pass {
    fn has_explicit_targets(&self) -> bool {
        self.sequences().any(|sequence| sequence.targets.is_some())
    }
}

fn join(mut a: Gradients, b: Gradients) -> Result<Gradients, TrainError> {
    a.add(b)?;
    Ok(a)
}

impl Reduction<'_> {
    /// Repeatedly assigns micro-batches to ranks and waits for them, until all partial sums under
    /// the tree node `root` are available.
    fn gather(&mut self, root: Node) -> Result<(), TrainError> {
        let costs: Vec<usize> = self.passes.iter().map(Pass::rows).collect();
        let mut missing = vec![root];
        while !missing.is_empty() {
            let idle = match &mut self.ranks {
                Some(ranks) if !self.alone => ranks.idle(),
                _ => Vec::new(),
            };
            let mut shares = share(&missing, &costs, 1 + idle.len()).into_iter();
            let own = shares.next().unwrap_or_default();
            let mut assigned: Vec<Node> = own.clone();
            for (rank, nodes) in idle.into_iter().zip(shares) {
                assigned.extend(&nodes);
                self.assign(rank, nodes);
            }

            let started = Instant::now();
            for node in own {
                let sum = self
                    .runner
                    .sum(node, &mut |runner, pass| self.compute_locally(runner, pass))?;
                self.gradients.insert(node, sum);
            }
            self.wait(started.elapsed())?;

            assigned.retain(|node| !self.gradients.contains_key(node));
            missing = assigned;
            if !missing.is_empty() {
                let passes: usize = missing.iter().map(|node| node.passes().len()).sum();
                warn!(passes, "ranks were lost: recomputing their micro-batches");
            }
        }
        Ok(())
    }

    /// Computes one micro-batch on this rank, and records its outcome.
    fn compute_locally(
        &mut self,
        runner: &PassRunner<'_>,
        pass: usize,
    ) -> Result<Gradients, TrainError> {
        if self.progress.is_cancelled() {
            return Err(TrainError::Cancelled);
        }
        let (gradients, outcome) = runner.run(&self.passes[pass])?;
        self.progress.add(self.passes[pass].sequences().count());
        self.outcomes[pass] = Some(outcome);
        Ok(gradients)
    }

    fn assign(&mut self, rank: RankId, nodes: Vec<Node>) {
        if nodes.is_empty() {
            return;
        }
        let Some(ranks) = &mut self.ranks else {
            return;
        };
        let numbers = nodes.iter().flat_map(|node| node.passes());
        let job = RankJob {
            computation: self.runner.computation,
            passes: numbers.map(|n| (n, self.passes[n].clone())).collect(),
            nodes,
            all_passes: self.passes.len(),
        };
        ranks.assign(rank, self.adapter.as_ref(), &job);
        let assignment = Assignment {
            nodes: job.nodes.into_iter().collect(),
            counted: 0,
        };
        self.assigned.insert(rank, assignment);
    }

    /// Waits until every other rank has either sent its gradient sums or been lost. `local_time` is
    /// how long the local rank took for its own micro-batches.
    fn wait(&mut self, local_time: Duration) -> Result<(), TrainError> {
        let began = Instant::now();
        // The timeout starts this long after `began`.
        let mut timeout_start = local_time;
        while !self.assigned.is_empty() {
            // This wait has a deadline of its own, so the coordinator must not take it for a hang of
            // the learner, or of a worker that is paused for the update.
            operations::record();
            if self.progress.is_cancelled() {
                return Err(TrainError::Cancelled);
            }

            let Some(ranks) = &mut self.ranks else {
                return Ok(());
            };
            let allowed = timeout_start.saturating_add(ranks.rank_timeout());
            let left = allowed.saturating_sub(began.elapsed());
            if left.is_zero() {
                let late = self.assigned.len();
                warn!(
                    late,
                    seconds = allowed.as_secs_f64(),
                    "ranks timed out; recomputing their micro-batches"
                );
                self.alone = true;
                self.dismiss_all(
                    "the rank was too late with its share of a step, and reported no progress; if it is only slow, raise learner.rank_timeout_s",
                );
                return Ok(());
            }

            let Some(event) = ranks.next_event(left.min(CANCEL_CHECK)) else {
                continue;
            };
            match event {
                RankEvent::Progressed => timeout_start = local_time.max(began.elapsed()),
                RankEvent::Answered(rank, answer) => self.handle_reply(rank, answer)?,
                RankEvent::Lost(rank, why) => {
                    let had_work = self.forget(rank);
                    if had_work {
                        warn!(why, "a rank was lost in the middle of a step");
                    }
                }
            }
        }

        if self.ranks.is_some() {
            let waited_seconds = began.elapsed().as_secs_f64();
            let own_seconds = local_time.as_secs_f64();
            debug!(
                own_seconds,
                waited_seconds, "all ranks have sent their results"
            );
        }
        Ok(())
    }

    /// Handles a reply. A rank whose reply doesn't match its job is disconnected.
    fn handle_reply(&mut self, rank: RankId, answer: RankReply) -> Result<(), TrainError> {
        let Some(Assignment { nodes, counted }) = self.assigned.get_mut(&rank) else {
            return Ok(());
        };

        let sum = match answer {
            RankReply::Passed(pass) => {
                let done = self.passes.get(pass..=pass).map_or(0, count_sequences);
                *counted += done;
                self.progress.add(done);
                return Ok(());
            }
            RankReply::Sum(sum) => sum,
            // The pool answers this itself, because this rank may be busy for a long time.
            RankReply::LacksAdapter => return Ok(()),
        };

        let passes = sum.node.passes();
        let found = if nodes.remove(&sum.node) {
            let parameters = self.runner.gradient_count();
            let computation = &self.runner.computation;
            sum.values(&self.passes[passes.clone()], parameters, computation)
        } else {
            Err(ReplyError::NotRequested)
        };
        let values = match found {
            Ok(values) => values,
            Err(error) => {
                self.dismiss(rank, &error.to_string());
                return Ok(());
            }
        };

        *counted = counted.saturating_sub(count_sequences(&self.passes[passes.clone()]));
        if nodes.is_empty() {
            self.assigned.remove(&rank);
        }

        let gradients = self.runner.gradients_from_values(values)?;
        self.gradients.insert(sum.node, gradients);
        let places = &mut self.outcomes[passes];
        for (place, outcome) in places.iter_mut().zip(sum.outcomes) {
            *place = Some(outcome);
        }
        Ok(())
    }

    /// Removes a rank's assignment, and returns whether it had one.
    fn forget(&mut self, rank: RankId) -> bool {
        let lost = self.assigned.remove(&rank);
        if let Some(assignment) = &lost {
            self.progress.take_back(assignment.counted);
        }
        lost.is_some()
    }

    fn dismiss(&mut self, rank: RankId, why: &str) {
        self.forget(rank);
        if let Some(ranks) = &mut self.ranks {
            ranks.dismiss(rank, why);
        }
    }

    fn dismiss_all(&mut self, why: &str) {
        let ranks: Vec<RankId> = self.assigned.keys().copied().collect();
        ranks.into_iter().for_each(|rank| self.dismiss(rank, why));
    }
}
