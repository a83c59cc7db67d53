//! Diagnoses training problems, and suggests fixes. The terminal, `tina status` and the dashboard all
//! show these notes.
//!
//! A note states recorded facts, and names a cause only if they show it. A healthy run gets none.

use tina_config::RunConfig;
use tina_metrics::StepRecord;
use tina_proto::v1::{EvalRecord, NoSignal};

pub use crate::advice::rescue::Audience;
use crate::{
    advice::{
        caveats, flat_accuracy, history::History, mode_collapse, regression, rewards, signal,
        teacher, updates,
    },
    unscored::scored_mean,
};

/// The maximum number of steps that the notes consider.
pub const LOOK_BACK: usize = 500;
/// At this accuracy or above, the task counts as solved.
pub const SOLVED: f64 = 0.9;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    SkippedSteps,
    Unscored,
    RewardFell,
    OtherRewardFell,
    DeadReward,
    FlatAccuracy,
    ModeCollapse,
    EntropyCollapse,
    Truncated,
    LowTemperature,
    TooEasy,
    TooHard,
    EasyAndHard,
    EqualRewards,
    LowLearningRate,
    TeacherLikeStudent,
    LogprobMismatch,
    Regression,
    UnscoredEvaluation,
}

impl Cause {
    /// Returns the name in `RunStatus.note_causes`.
    pub fn name(self) -> &'static str {
        match self {
            Self::SkippedSteps => "skipped_steps",
            Self::Unscored => "unscored",
            Self::RewardFell => "reward_fell",
            Self::OtherRewardFell => "other_reward_fell",
            Self::DeadReward => "dead_reward",
            Self::FlatAccuracy => "flat_accuracy",
            Self::ModeCollapse => "mode_collapse",
            Self::EntropyCollapse => "entropy_collapse",
            Self::Truncated => "truncated",
            Self::LowTemperature => "low_temperature",
            Self::TooEasy => "too_easy",
            Self::TooHard => "too_hard",
            Self::EasyAndHard => "easy_and_hard",
            Self::EqualRewards => "equal_rewards",
            Self::LowLearningRate => "low_learning_rate",
            Self::TeacherLikeStudent => "teacher_like_student",
            Self::LogprobMismatch => "logprob_mismatch",
            Self::Regression => "regression",
            Self::UnscoredEvaluation => "unscored_evaluation",
        }
    }

    pub(super) fn note(self, text: String) -> Note {
        Note { cause: self, text }
    }
}

#[derive(Clone, Debug)]
pub struct Note {
    pub cause: Cause,
    pub text: String,
}

/// Returns the notes on a run's training, the most serious first. Only an operator is given commands.
pub fn diagnose(
    audience: Audience,
    steps: &[StepRecord],
    evals: &[EvalRecord],
    config: Option<&RunConfig>,
) -> Vec<Note> {
    let history = &History::new(audience, steps, evals, config);
    if history.steps.is_empty() {
        return Vec::new();
    }

    let mut notes = Vec::from_iter(updates::skipped_steps(history));
    notes.extend(rewards::unscored(history));
    let dead = rewards::dead(history);
    // A collapsed policy also rambles and gives no signal, and the usual remedies for those don't help.
    if let Some(collapse) = collapse(history) {
        notes.push(collapse);
    } else {
        // A dead reward says more than that the rewards are equal.
        let is_news = |note: &Note| note.cause != Cause::EqualRewards || dead.is_none();
        let stall = teacher::stopped_ending(history)
            .or_else(|| signal::note(history).filter(is_news))
            .or_else(|| teacher::like_student(history));
        notes.extend(stall.or_else(|| updates::low_learning_rate(history)));
        let worse = regression::note(history.evals, history.rescue);
        if let Some(text) = worse {
            notes.push(Cause::Regression.note(text));
        } else if dead.is_none() {
            notes.extend(flat_accuracy::note(history));
        }
    }
    notes.extend(dead);
    notes.extend(updates::logprob_mismatch(history));

    let baseline = history.evals.iter().find(|eval| eval.step == 0);
    let trained = history.evals.last().filter(|eval| eval.step > 0);
    let unscored = baseline
        .into_iter()
        .chain(trained)
        .filter_map(caveats::unscored);
    notes.extend(unscored.map(|text| Cause::UnscoredEvaluation.note(text)));
    notes
}

/// Nearly greedy sampling looks like mode collapse, so it is ruled out first.
fn collapse(history: &History<'_>) -> Option<Note> {
    rewards::fall(history)
        .or_else(|| signal::low_temperature(history))
        .or_else(|| mode_collapse::note(history))
}

/// Returns the texts of an operator's notes.
pub fn notes(
    steps: &[StepRecord],
    evals: &[EvalRecord],
    config: Option<&RunConfig>,
) -> Vec<String> {
    notes_for(Audience::Operator, steps, evals, config)
}

pub fn notes_for(
    audience: Audience,
    steps: &[StepRecord],
    evals: &[EvalRecord],
    config: Option<&RunConfig>,
) -> Vec<String> {
    let notes = diagnose(audience, steps, evals, config);
    notes.into_iter().map(|note| note.text).collect()
}

/// Whether a teacher or the user's advantage function trains a step whose rewards give no signal.
pub fn trains_despite(reason: NoSignal, config: &RunConfig) -> bool {
    let has_tokens_in_loss = match reason {
        NoSignal::Alike | NoSignal::Solved => true,
        NoSignal::CutOff => !config.algorithm.mask_truncated,
        NoSignal::NotJudged | NoSignal::Unspecified => false,
    };
    has_tokens_in_loss && config.learns_from_equal_rewards()
}

/// Returns why the latest step had no learning signal and a message with the remedy, or `None` if
/// it had a signal. The last `streak` of `steps` are the consecutive steps without a signal,
/// whose accuracy determines whether the task is solved.
pub fn no_signal_reason(
    steps: &[StepRecord],
    streak: usize,
    evals: &[EvalRecord],
    config: &RunConfig,
) -> Option<(NoSignal, String)> {
    let history = &History {
        recent: &steps[steps.len().saturating_sub(streak)..],
        ..History::new(Audience::Operator, steps, evals, Some(config))
    };
    let reason = match history.recent.last()?.no_signal {
        NoSignal::Unspecified => return None,
        reason if trains_despite(reason, config) => return None,
        NoSignal::Alike | NoSignal::Solved if signal::is_solved(history) => {
            let text =
                "Solved: nearly all completions were correct, so there was nothing left to learn.";
            return Some((NoSignal::Solved, text.to_owned()));
        }
        NoSignal::NotJudged => {
            let advice = rewards::unscored_advice(history);
            let text = format!("No learning signal: the completions could not be scored. {advice}");
            return Some((NoSignal::NotJudged, text));
        }
        NoSignal::Alike | NoSignal::Solved => NoSignal::Alike,
        NoSignal::CutOff => NoSignal::CutOff,
    };

    let note = collapse(history)
        .or_else(|| signal::truncation(history))
        .or_else(|| rewards::dead(history))
        .unwrap_or_else(|| signal::equal_rewards(history));
    let how = "--resume accepts an edited reward program. Other changes need a fork or a new run.";
    Some((reason, format!("{}\n{how}", note.text)))
}

/// The mean of the reward with this name in a step, unless it scored no completion.
pub fn reward_mean(step: &StepRecord, name: &str) -> Option<f64> {
    let found = step.rewards.iter().find(|record| record.name == name);
    found.and_then(scored_mean)
}

/// Formats a fraction as a percentage, such as `12 %`.
pub fn percent(share: f64) -> String {
    format!("{:.0} %", 100.0 * share)
}
