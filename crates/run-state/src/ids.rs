//! Identifiers of what a run samples and trains: policy versions, rounds, groups, samples.

use std::fmt;

use tina_proto::{v1, version::hex};

/// A policy version: the step that made it, and the digest of its adapter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// How many optimiser updates were applied before.
    pub step: u64,
    /// SHA-256 of the adapter's safetensors file.
    pub digest: [u8; 32],
}

impl Version {
    /// Returns `None` if the digest doesn't have 32 bytes.
    pub fn from_wire(version: &v1::PolicyVersion) -> Option<Self> {
        let digest = version.digest.as_slice().try_into().ok()?;
        Some(Self {
            step: version.step,
            digest,
        })
    }

    pub fn to_wire(self) -> v1::PolicyVersion {
        v1::PolicyVersion {
            step: self.step,
            digest: self.digest.to_vec(),
        }
    }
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
    /// The samples are the batch of a step.
    Train,
    /// The samples answer held-out problems, to evaluate a policy version.
    Eval,
}

/// One round of samples: the batch of a step, or an evaluation. Rounds are ordered as they come in
/// a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoundId {
    step: u64,
    purpose: Purpose,
}

impl RoundId {
    /// Every round has fewer groups than this.
    pub const GROUPS: u32 = 1 << GroupId::NUMBER_BITS;

    /// The batch of step `step`. Steps count from 1.
    pub fn train(step: u64) -> Self {
        let purpose = Purpose::Train;
        Self { step, purpose }
    }

    /// The evaluation after `step` steps.
    pub fn eval(step: u64) -> Self {
        let purpose = Purpose::Eval;
        Self { step, purpose }
    }

    /// The step that is sampled for, or after which the evaluation comes.
    pub fn step(self) -> u64 {
        self.step
    }

    pub fn purpose(self) -> Purpose {
        self.purpose
    }

    /// How many steps are done when this round is sampled at staleness 0.
    pub fn base_step(self) -> u64 {
        match self.purpose {
            Purpose::Train => self.step.saturating_sub(1),
            Purpose::Eval => self.step,
        }
    }

    /// The numbers of the first and the last group that the round can have, as the journal stores
    /// them.
    pub(crate) fn groups(self) -> [i64; 2] {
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

/// One group: the completions of one prompt. Groups are ordered as they come in a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    round: RoundId,
    number: u32,
    call: u8,
}

impl GroupId {
    const NUMBER_BITS: u32 = 24;
    /// The lowest bit of the call in messages.
    const CALL_BIT: u32 = 56;
    /// An episode has at most this many calls of the model at a time.
    pub const MAX_CALLS: u8 = 64;

    pub fn round(self) -> RoundId {
        self.round
    }

    pub fn number(self) -> u32 {
        self.number
    }

    /// Which of the calls that an episode makes at the same time a worker samples, counted from 1.
    /// 0 stands for whole samples.
    pub fn call(self) -> u8 {
        self.call
    }

    /// The same group, in messages about this call of its episodes.
    pub fn with_call(self, call: u8) -> Self {
        Self { call, ..self }
    }

    /// The group's number in messages and in the journal: the step, a bit that is set in an
    /// evaluation, and 24 bits for the number in the round. These numbers are in the order in which
    /// groups come in a run. The 8 highest bits have the call.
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
    /// The completion's place in the group.
    pub index: u32,
}

impl SampleId {
    /// The same sample, in messages about this call of its episode.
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
