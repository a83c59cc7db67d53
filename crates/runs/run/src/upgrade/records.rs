//! Upgrades the records of steps and evaluations. Earlier releases stored a 0 for what they hadn't
//! measured, and this is the only place that guesses which zeros were real.

use std::path::Path;

use tina_config::RunConfig;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1;
use tina_results::{
    advice::notes::reward_mean,
    measure::Measure,
    summary::{best_by, best_step, comparable},
};
use toml::{Table, Value};

use super::stored_step::StoredStep;
use crate::journal::{JournalError, JournalReader};

const OF_SCORES: [Metric; 4] = [
    Metric::RewardMean,
    Metric::RewardStd,
    Metric::RewardMin,
    Metric::RewardMax,
];

const OF_SAMPLING: [Metric; 8] = [
    Metric::UnscoredShare,
    Metric::GroupsWithoutSignal,
    Metric::CompletionTokensMean,
    Metric::TruncatedShare,
    Metric::SecondsSample,
    Metric::SecondsScore,
    Metric::StalenessMean,
    Metric::StalenessMax,
];

/// A 0 in these is real if the step has trained on sampled tokens.
const OF_RL_UPDATES: [Metric; 8] = [
    Metric::RatioMean,
    Metric::RatioMax,
    Metric::ClipFraction,
    Metric::EffectiveSampleShare,
    Metric::CorrectedFraction,
    Metric::LogprobDiffMean,
    Metric::LogprobDiffMax,
    Metric::Entropy,
];

/// A measurement of these is hardly ever 0.
const NEVER_ZERO: [Metric; 10] = [
    Metric::Kl,
    Metric::TeacherKl,
    Metric::CompletionsImitated,
    Metric::EntropyCoef,
    Metric::CompletionTokensMax,
    Metric::TokensPerSecond,
    Metric::SecondsSampleOwn,
    Metric::SamplingWithExtraWorker,
    Metric::SecondsCheckpoint,
    Metric::PeakRssBytes,
];

/// Reads the steps of a journal, which may have been started by one release and resumed by another.
pub(crate) fn steps(
    journal: &JournalReader,
    stored: Vec<StoredStep>,
) -> Result<Vec<StepRecord>, JournalError> {
    let mut verifier = None;
    if stored.iter().any(StoredStep::is_early) {
        verifier = accuracy_reward(&journal.config()?);
    }
    let upgraded = stored.into_iter().map(|one| step(one, verifier.as_deref()));
    Ok(upgraded.collect())
}

/// `verifier` is the name of the reward whose mean is the accuracy.
fn step(stored: StoredStep, verifier: Option<&str>) -> StepRecord {
    let is_early = stored.is_early();
    let mut record = stored.into_record();

    // Releases up to 0.3.0 stored these as 0 for a step that was skipped.
    for metric in [Metric::GradNorm, Metric::Loss] {
        if record.get(Metric::Skipped) == Some(1.0) && record.get(metric) == Some(0.0) {
            record.metrics.remove(metric);
        }
    }
    if !is_early {
        return record;
    }

    let mut unmeasured = Vec::new();
    if !record.has_completions() {
        unmeasured.extend(OF_SAMPLING);
    }
    if !record.has_completions() || looks_unscored(&record) {
        unmeasured.extend(OF_SCORES);
    }

    let is_zero = |metric: &Metric| record.get(*metric) == Some(0.0);
    unmeasured.extend(NEVER_ZERO.into_iter().filter(is_zero));
    if !record.has_completions() || is_zero(&Metric::TokensTrained) {
        unmeasured.extend(OF_RL_UPDATES.into_iter().filter(is_zero));
    }
    for metric in unmeasured {
        record.metrics.remove(metric);
    }

    if record.get(Metric::Accuracy).is_none() && !record.is_unscored() {
        let accuracy = verifier.and_then(|name| reward_mean(&record, name));
        record.metrics.set(Metric::Accuracy, accuracy);
    }
    record
}

fn looks_unscored(record: &StepRecord) -> bool {
    // The fraction of unscored completions came with the counts of scored ones.
    if record.rewards.iter().any(|reward| reward.scored.is_some()) {
        return record.get(Metric::UnscoredShare) >= Some(1.0);
    }
    record.no_signal == v1::NoSignal::NotJudged && record.get(Metric::RewardMean) == Some(0.0)
}

/// Returns the name of a fingerprint's `eval.reward`, if that is a verifier.
fn accuracy_reward(fingerprint: &str) -> Option<String> {
    let stored: Table = fingerprint.parse().ok()?;
    let rewards = stored.get("reward")?.as_array()?;
    let name = stored.get("eval").and_then(|eval| eval.get("reward"));
    let named = rewards.iter().find(|reward| reward.get("name") == name);
    let reward = named.or(rewards.first())?;

    // A fingerprint isn't a whole config, so its reward is read as that of a minimal one.
    let minimal = "run.name = 'r'\nmodel.source = 'm'\ndata.source = 'd.jsonl'";
    let mut table: Table = minimal.parse().ok()?;
    table.insert("reward".to_owned(), Value::Array(vec![reward.clone()]));
    let config = RunConfig::parse(&table.to_string(), "", Path::new("/"), &[], |_, _| ()).ok()?;
    let reward = config.reward.into_iter().next()?;
    let is_verifier = reward.kind.rule().measures_accuracy();
    is_verifier.then_some(reward.name)
}

fn is_early_evaluation(stored: &v1::EvalRecord) -> bool {
    stored.reward_range.is_none()
}

/// Of the rewards of an early evaluation, only the mean is known. It wasn't stored if all rewards were
/// 0 or 1, when it equals the accuracy.
pub(crate) fn evaluation(record: &mut v1::EvalRecord) {
    if !is_early_evaluation(record) {
        return;
    }

    let completions = record.problems.saturating_mul(record.samples.max(1));
    let has_result = record.accuracy != 0.0 || record.reward.is_some();
    if record.not_judged >= completions.max(1) && !has_result {
        record.unscored_share = 1.0;
    }

    let reward = record.reward.unwrap_or(v1::MeanReward {
        mean: record.accuracy,
        low: record.accuracy_low,
        high: record.accuracy_high,
    });
    record.own_reward = Some(reward);
    record.reward_range = Some(v1::RewardRange {
        graded: record.reward.is_some(),
        lowest: Some(reward.mean),
        highest: Some(reward.mean),
        lowest_correct: (record.accuracy > 0.0).then_some(1.0),
        states_correctness: false,
    });
}

/// Returns the best step among the superseded evaluations, which earlier releases didn't record.
pub(crate) fn former_best_step(evals: &[v1::EvalRecord]) -> Option<u64> {
    let superseded = &evals[..evals.len() - comparable(evals).len()];
    best_by(Measure::from_evals(superseded), superseded.iter())
}

impl JournalReader {
    /// Whether an evaluation that is still compared shows a penalty without negating it. Those that predate
    /// [`Measure`] do.
    pub fn has_unnegated_penalties(&self) -> Result<bool, JournalError> {
        let stored = self.stored_evals()?;
        Ok(comparable(&stored).iter().any(is_early_evaluation))
    }

    /// Whether `step` may have been chosen as `best`. Earlier releases chose the highest lower bound.
    pub fn is_selected(&self, step: u64) -> Result<bool, JournalError> {
        let stored = self.stored_evals()?;
        let early = comparable(&stored)
            .iter()
            .filter(|eval| eval.step > 0 && is_early_evaluation(eval));
        let early_best = early.max_by(|one, other| lower_bound(one).total_cmp(&lower_bound(other)));
        if early_best.is_some_and(|eval| eval.step == step) {
            return Ok(true);
        }
        Ok(best_step(&self.evals()?) == Some(step))
    }
}

fn lower_bound(eval: &v1::EvalRecord) -> f64 {
    eval.reward.map_or(eval.accuracy_low, |reward| reward.low)
}

#[cfg(test)]
mod tests {
    use tina_results::{measure::restate, unscored::is_unscored_eval};

    use super::{super::stored_step::tests::without_presence, *};

    fn early_step(tokens_trained: u64) -> StoredStep {
        without_presence(message(tokens_trained), &[])
    }

    fn message(tokens_trained: u64) -> v1::StepRecord {
        v1::StepRecord {
            reward_mean: Some(0.75),
            rewards: vec![v1::RewardRecord {
                name: "sum".to_owned(),
                mean: 0.75,
                ..Default::default()
            }],
            learner: Some(v1::StepMetrics {
                tokens_trained: Some(tokens_trained),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn a_zero_is_real_only_if_there_was_something_to_measure() {
        let [trained, idle] = [9, 0].map(|tokens| step(early_step(tokens), None));
        assert_eq!(trained.get(Metric::ClipFraction), Some(0.0));
        assert_eq!(trained.get(Metric::Kl), None);
        assert_eq!(idle.get(Metric::ClipFraction), None);
        assert_eq!(idle.get(Metric::TruncatedShare), Some(0.0));

        let unscored = v1::StepRecord {
            reward_mean: None,
            no_signal: v1::NoSignal::NotJudged.into(),
            ..message(0)
        };
        assert!(step(without_presence(unscored, &[]), None).is_unscored());
        assert!(!idle.is_unscored());
    }

    #[test]
    fn nothing_is_guessed_about_a_step_that_lists_its_unmeasured_metrics() {
        let stored = without_presence(message(9), &[Metric::Entropy]);
        let record = step(stored, Some("sum"));
        assert_eq!(record.get(Metric::Kl), Some(0.0));
        assert_eq!(record.get(Metric::Entropy), None);
        assert_eq!(record.get(Metric::Accuracy), None);
    }

    #[test]
    fn the_mean_of_a_verifier_is_the_accuracy() {
        let fingerprint = |evaluated: &str| {
            format!(
                "eval.reward = '{evaluated}'\n\
                 reward = [{{kind = 'format', name = 'tags'}}, {{kind = 'numeric', name = 'sum'}}]"
            )
        };
        assert_eq!(accuracy_reward(&fingerprint("tags")), None);

        let verifier = accuracy_reward(&fingerprint("sum"));
        let record = step(early_step(9), verifier.as_deref());
        assert_eq!(record.get(Metric::Accuracy), Some(0.75));
    }

    fn early_evaluation(accuracy: f64, mean: Option<f64>) -> v1::EvalRecord {
        let mut record = v1::EvalRecord {
            accuracy,
            reward: mean.map(|mean| v1::MeanReward {
                mean,
                low: mean,
                high: mean,
            }),
            ..Default::default()
        };
        evaluation(&mut record);
        record
    }

    #[test]
    fn evaluations_get_the_reward_that_they_left_out() {
        let mut evals = [
            early_evaluation(0.0, None),
            early_evaluation(0.9, Some(0.969)),
            early_evaluation(1.0, None),
        ];
        restate(&mut evals);
        let means = evals.each_ref().map(|eval| eval.reward.unwrap().mean);
        assert_eq!(means, [0.0, 0.969, 1.0]);
        assert_eq!(Measure::for_run(&evals).leaders(&evals), [&evals[2]]);

        // A reward that was graded before a change says nothing about the one after it.
        let mut evals = [
            early_evaluation(0.9, Some(0.969)),
            early_evaluation(1.0, None),
        ];
        evals[0].superseded = true;
        restate(&mut evals);
        assert!(evals[1].reward.is_none() && !Measure::for_run(&evals).is_graded());
    }

    #[test]
    fn an_evaluation_is_unscored_only_if_all_its_completions_were() {
        for (not_judged, is_unscored) in [(7, false), (8, true)] {
            let mut record = v1::EvalRecord {
                problems: 4,
                samples: 2,
                not_judged,
                ..Default::default()
            };
            evaluation(&mut record);
            assert_eq!(is_unscored_eval(&record), is_unscored);
        }
    }
}
