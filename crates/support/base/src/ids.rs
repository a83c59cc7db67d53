//! Identifiers for policy versions, rounds, groups and samples.

use std::fmt;

use crate::digest::{Digest, hex};

/// A policy version, identified by its training step and the digest of its adapter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The number of training steps that produced this version.
    pub step: u64,
    /// SHA-256 of the adapter's safetensors file.
    pub digest: Digest,
}

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.step, hex(&self.digest[..6]))
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Purpose {
    /// The samples form the training batch of a step.
    Train,
    /// The samples evaluate a policy version on held-out examples.
    Eval,
}

/// Identifies a round of sampling, which is a training batch or an evaluation. Rounds sort in the
/// order in which they occur in a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoundId {
    step: u64,
    purpose: Purpose,
}

impl RoundId {
    /// The exclusive upper bound on the number of groups in one training step or evaluation.
    pub const GROUPS: u32 = 1 << GroupId::NUMBER_BITS;

    /// Returns the id of the sampling round that produces the training batch of `step`. Steps count
    /// from 1.
    pub fn train(step: u64) -> Self {
        let purpose = Purpose::Train;
        Self { step, purpose }
    }

    /// Returns the id of the evaluation that follows `step` training steps.
    pub fn eval(step: u64) -> Self {
        let purpose = Purpose::Eval;
        Self { step, purpose }
    }

    /// Returns the training step that the samples are for. For an evaluation, returns the number of
    /// steps completed before it.
    pub fn step(self) -> u64 {
        self.step
    }

    pub fn purpose(self) -> Purpose {
        self.purpose
    }

    /// Returns the step of the policy version that on-policy sampling uses: `step-1` for a training
    /// batch, and `step` for an evaluation.
    pub fn base_step(self) -> u64 {
        match self.purpose {
            Purpose::Train => self.step.saturating_sub(1),
            Purpose::Eval => self.step,
        }
    }

    /// Returns the first and last possible group ids of this training step or evaluation, as stored
    /// in the run's database.
    pub fn groups(self) -> [i64; 2] {
        [0, Self::GROUPS - 1].map(|number| self.group(number).to_wire() as i64)
    }

    pub fn group(self, number: u32) -> GroupId {
        GroupId {
            round: self,
            number,
            call: 0,
        }
    }
}

impl fmt::Debug for RoundId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.purpose {
            Purpose::Train => write!(out, "step {}", self.step),
            Purpose::Eval => write!(out, "evaluation after step {}", self.step),
        }
    }
}

/// Identifies a group, which is the completions of one prompt. Groups sort in the order in which
/// they occur in a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    round: RoundId,
    number: u32,
    call: u8,
}

impl GroupId {
    const NUMBER_BITS: u32 = 24;
    /// The bit position at which an encoded group id stores the number of an episode's model call.
    const CALL_BIT: u32 = 56;
    /// The maximum number of concurrent model calls in an episode.
    pub const MAX_CALLS: u8 = 64;

    pub fn round(self) -> RoundId {
        self.round
    }

    pub fn number(self) -> u32 {
        self.number
    }

    /// Returns the number that distinguishes the concurrent model calls of a multi-turn episode,
    /// counting from 1. The number is 0 if the id refers to a whole completion or episode.
    pub fn call(self) -> u8 {
        self.call
    }

    /// Returns a copy of this id that refers to the episode's model call number `call`.
    pub fn with_call(self, call: u8) -> Self {
        Self { call, ..self }
    }

    /// Encodes the id for messages and the journal. From the highest bits down, it has the call
    /// number (8 bits), the step, an evaluation flag, and the group number (24 bits). Encoded ids
    /// sort in the order in which groups occur in a run.
    pub fn to_wire(self) -> u64 {
        let purpose = u64::from(self.round.purpose == Purpose::Eval);
        let round = (self.round.step << 1 | purpose) << Self::NUMBER_BITS;
        u64::from(self.call) << Self::CALL_BIT | round | u64::from(self.number)
    }

    pub fn from_wire(id: u64) -> Self {
        let round = (id & ((1 << Self::CALL_BIT) - 1)) >> Self::NUMBER_BITS;
        let round = match round & 1 {
            0 => RoundId::train(round >> 1),
            _ => RoundId::eval(round >> 1),
        };
        let group = round.group(id as u32 & (RoundId::GROUPS - 1));
        group.with_call((id >> Self::CALL_BIT) as u8)
    }
}

impl fmt::Debug for GroupId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "group {} ({:?})", self.number, self.round)
    }
}

/// Identifies one completion in a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SampleId {
    pub group: GroupId,
    /// The completion's index in its group.
    pub index: u32,
}

impl SampleId {
    /// Returns a copy of this id that refers to the episode's model call number `call`.
    pub fn with_call(self, call: u8) -> Self {
        let group = self.group.with_call(call);
        Self { group, ..self }
    }
}

impl fmt::Debug for SampleId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "sample {} of {:?}", self.index, self.group)
    }
}
