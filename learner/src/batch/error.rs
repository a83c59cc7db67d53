//! The reasons why the learner refuses a batch.

use tina_model::kernels::distribution::OutOfRange;
use tina_proto::v1::PolicyVersion;
use tina_trainer::SequenceError;

/// Why a batch is refused. The learner reports this to the coordinator, and doesn't train on it.
#[derive(Debug, thiserror::Error)]
pub enum BatchError {
    #[error(
        "the step starts from version {}, but this learner is at {}",
        requested.short(),
        current.short()
    )]
    OtherVersion {
        requested: PolicyVersion,
        current: PolicyVersion,
    },
    #[error(
        "tokens of the batch were sampled by version {}, which this learner (now at {}) \
         never produced",
        version.short(),
        current.short()
    )]
    UnknownVersion {
        version: PolicyVersion,
        current: PolicyVersion,
    },
    #[error("EndStep is for step {found}; the batch is for step {expected}")]
    OtherStep { found: u64, expected: u64 },
    #[error("{found} groups were received; BeginStep announced {expected}")]
    GroupCount { found: usize, expected: u32 },
    #[error("group {group}: its sampling parameters are missing")]
    NoParams { group: u64 },
    #[error("group {group}: {source}")]
    Distribution { group: u64, source: OutOfRange },
    #[error("group {group}: a completion is missing")]
    NoCompletion { group: u64 },
    #[error("group {group}, sample {index}: {source}")]
    Sample {
        group: u64,
        index: u32,
        source: InvalidSample,
    },
}

/// What is wrong with one completion or episode.
#[derive(Debug, thiserror::Error)]
pub enum InvalidSample {
    #[error("its reward is {0}")]
    Reward(f64),
    #[error("no version is given for its first token")]
    NoVersion,
    #[error(
        "sampled by version {} from token {start} on, which was not announced; this learner \
         is at {}",
        version.short(),
        current.short()
    )]
    UnannouncedVersion {
        version: PolicyVersion,
        start: u32,
        current: PolicyVersion,
    },
    #[error("the episode has too few tokens for its turns")]
    TooFewTokens,
    #[error(
        "{0} tokens belong to no conversation: the episode has more sampled tokens than its turns account for"
    )]
    SurplusTokens(usize),
    #[error("its {0} advantages are neither one nor one for each token")]
    AdvantageCount(usize),
    #[error(transparent)]
    Sequence(#[from] SequenceError),
}
