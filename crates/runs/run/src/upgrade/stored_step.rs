//! A step's record as the journal stores it. In earlier releases most metrics couldn't be unset: a 0 was
//! left out of the bytes, and an unmeasured metric held a placeholder.

use prost::{DecodeError, Message as _};
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1;

/// The metrics whose fields couldn't be unset.
const ALWAYS_SET: [Metric; 52] = [
    Metric::RewardMean,
    Metric::RewardStd,
    Metric::RewardMin,
    Metric::RewardMax,
    Metric::UnscoredShare,
    Metric::GroupsWithoutSignal,
    Metric::CompletionTokensMean,
    Metric::TruncatedShare,
    Metric::SecondsSample,
    Metric::SecondsScore,
    Metric::StalenessMean,
    Metric::StalenessMax,
    Metric::RatioMean,
    Metric::RatioMax,
    Metric::ClipFraction,
    Metric::EffectiveSampleShare,
    Metric::CorrectedFraction,
    Metric::LogprobDiffMean,
    Metric::LogprobDiffMax,
    Metric::Entropy,
    Metric::Kl,
    Metric::TeacherKl,
    Metric::Loss,
    Metric::CompletionsImitated,
    Metric::EntropyCoef,
    Metric::CompletionTokensMax,
    Metric::TokensPerSecond,
    Metric::SecondsSampleOwn,
    Metric::SamplingWithExtraWorker,
    Metric::SecondsCheckpoint,
    Metric::PeakRssBytes,
    Metric::TokensSampled,
    Metric::GroupsResampled,
    Metric::GroupsOutdated,
    Metric::SecondsLearn,
    Metric::SecondsSync,
    Metric::SecondsTotal,
    Metric::SecondsCoordinator,
    Metric::SecondsLearnerWait,
    Metric::SecondsRolloutWait,
    Metric::CostUsd,
    Metric::GradNorm,
    Metric::Lr,
    Metric::Skipped,
    Metric::TokensTrained,
    Metric::TokensForwarded,
    Metric::CompletionsTrained,
    Metric::SecondsForward,
    Metric::SecondsBackward,
    Metric::SecondsOptimizer,
    Metric::SecondsPublish,
    Metric::LearnerSeconds,
];

/// These fields follow those of the record, which reserves their numbers.
#[derive(prost::Message)]
struct Format {
    /// The metrics that hold a placeholder.
    #[prost(string, repeated, tag = "50")]
    unmeasured: Vec<String>,
    /// Whether a metric is set exactly if it was measured.
    #[prost(bool, tag = "62")]
    has_presence: bool,
}

/// A record keeps its format when it is edited and stored again.
pub(crate) struct StoredStep {
    pub(crate) message: v1::StepRecord,
    format: Format,
}

impl StoredStep {
    pub(crate) fn new(record: StepRecord) -> Self {
        Self {
            message: record.into(),
            format: Format {
                unmeasured: Vec::new(),
                has_presence: true,
            },
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self {
            message: v1::StepRecord::decode(bytes)?,
            format: Format::decode(bytes)?,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [self.message.encode_to_vec(), self.format.encode_to_vec()].concat()
    }

    /// Whether the record doesn't say which of its zeros were measured.
    pub(super) fn is_early(&self) -> bool {
        let says_so = self.format.has_presence || !self.format.unmeasured.is_empty();
        !says_so && self.message.reward_range.is_none()
    }

    pub(super) fn into_record(self) -> StepRecord {
        let mut record = StepRecord::from(self.message);
        if self.format.has_presence {
            return record;
        }

        for metric in ALWAYS_SET {
            record.metrics.set(metric, record.amount(metric));
        }
        let names = self.format.unmeasured.iter();
        for metric in names.filter_map(|name| Metric::from_name(name)) {
            record.metrics.remove(metric);
        }
        record
    }
}

#[cfg(test)]
pub(super) mod tests {
    use tina_metrics::Metrics;

    use super::*;

    pub(in super::super) fn without_presence(
        message: v1::StepRecord,
        unmeasured: &[Metric],
    ) -> StoredStep {
        let unmeasured = unmeasured.iter().map(|metric| metric.name().to_owned());
        let format = Format {
            unmeasured: unmeasured.collect(),
            has_presence: false,
        };
        StoredStep { message, format }
    }

    fn edited_and_read(stored: &StoredStep) -> StepRecord {
        let mut stored = StoredStep::decode(&stored.encode()).unwrap();
        stored.message.precedes_change = true;
        let stored = StoredStep::decode(&stored.encode()).unwrap();
        assert!(!stored.is_early());
        stored.into_record()
    }

    #[test]
    fn a_new_record_has_only_what_was_measured() {
        for metrics in [Metrics::default(), Metrics::from([(Metric::Kl, 0.0)])] {
            let stored = StoredStep::new(StepRecord {
                metrics: metrics.clone(),
                ..StepRecord::default()
            });
            assert_eq!(edited_and_read(&stored).metrics, metrics);
        }
    }

    #[test]
    fn placeholders_are_dropped_and_omitted_zeros_restored() {
        let message = v1::StepRecord {
            learner: Some(v1::StepMetrics {
                ratio_mean: Some(1.0),
                loss: Some(2.5),
                ..Default::default()
            }),
            ..Default::default()
        };
        let record = edited_and_read(&without_presence(message, &[Metric::RatioMean, Metric::Kl]));
        for (metric, expected) in [
            (Metric::Loss, Some(2.5)),
            (Metric::CostUsd, Some(0.0)),
            (Metric::RatioMean, None),
            (Metric::Kl, None),
            (Metric::Accuracy, None),
        ] {
            assert_eq!(record.get(metric), expected, "{metric:?}");
        }
    }
}
