//! Explains why most groups have zero advantage: they are all correct, all wrong, truncated or identical.

use tina_config::RunConfig;
use tina_metrics::Metric;
use tina_proto::v1::NoSignal;

use crate::{
    Comparison,
    advice::{
        entropy_collapse,
        history::{History, mean_over},
        mode_collapse::few_answers,
        notes::{Cause, Note, SOLVED, percent, reward_mean},
        rewards::has_never_paid,
    },
    answers::NEARLY_ALL,
    measure::{Measure, format_rewards},
};

/// Runs that learn well often have no signal in half of their groups.
const MIN_WITHOUT_SIGNAL: f64 = 0.6;
/// Many runs start with mostly wrong groups, and learn from the others.
const MIN_WITHOUT_SIGNAL_IF_HARD: f64 = 0.8;
/// One kind of group is the cause if it is this many times as frequent as the other.
const DOMINANCE: f64 = 3.0;
/// At a higher temperature, identical completions are the model's own doing.
const LOW_TEMPERATURE: f64 = 0.5;
/// If more completions are truncated, the others are too few to show whether finishing helps.
const ALL_TRUNCATED: f64 = 0.97;

pub(super) const TOO_HARD_ADVICE: &str = "Check that a correct completion gets its reward (`tina reward`). If it does, \
    start with SFT, or use easier examples or a larger model.";

pub(super) fn note(history: &History<'_>) -> Option<Note> {
    // Groups that lack scores have no signal either, and another note has the remedy for that.
    if !history.has_enough_groups() || history.mean(Metric::UnscoredShare)? >= 0.5 {
        return None;
    }
    if let Some(note) = truncation(history) {
        return Some(note);
    }
    if history.config.is_some_and(RunConfig::has_teacher) {
        return None;
    }

    let note = equal_rewards(history);
    let threshold = match note.cause {
        Cause::TooHard => MIN_WITHOUT_SIGNAL_IF_HARD,
        _ => MIN_WITHOUT_SIGNAL,
    };
    (history.mean(Metric::GroupsWithoutSignal)? >= threshold).then_some(note)
}

/// Whether the recent steps have left nothing to learn.
pub(super) fn is_solved(history: &History<'_>) -> bool {
    let is_perfect = history
        .recent
        .iter()
        .all(|step| step.no_signal == NoSignal::Solved);
    (is_perfect || history.mean(Metric::Accuracy) >= Some(SOLVED))
        && !may_measure_only_a_format(history)
}

/// Whether the reward that defines "correct" is only one of several, of which another never pays.
fn may_measure_only_a_format(history: &History<'_>) -> bool {
    history.config.is_some_and(|config| {
        config.doubtful_eval_reward().is_some()
            && config
                .reward
                .iter()
                .any(|reward| has_never_paid(history.recent, reward))
    })
}

/// Returns the highest value that a graded `eval.reward` has had, if its recent mean is close to it.
fn reached_top(history: &History<'_>) -> Option<String> {
    let measure = Measure::from_step(history.recent.last()?);
    let name = history.rescue?.task_reward()?;
    let mean = history.mean_of(|step| reward_mean(step, &name))?;
    let [highest] = format_rewards([measure.range().highest?]);
    measure
        .is_below(measure.floor() + SOLVED * measure.span(), mean)
        .then_some(highest)
}

/// Explains the groups without a signal. The examples are only blamed if the policy still explores.
pub(super) fn equal_rewards(history: &History<'_>) -> Note {
    let note = by_correctness(history);
    if note.cause == Cause::TooEasy {
        return note;
    }
    entropy_collapse::note(history).unwrap_or(note)
}

/// Says what the groups without a signal have in common.
fn by_correctness(history: &History<'_>) -> Note {
    let share = history.mean(Metric::GroupsWithoutSignal).unwrap_or(0.0);
    let comparison = history.config.map(Comparison::new);
    let cause = match comparison {
        Some(Comparison::UnlessEquallyCorrect(_)) => "did the task equally well",
        _ => "got the same reward",
    };
    let symptom = format!(
        "{} of groups had no learning signal {}, because all their {} {cause}.",
        percent(share),
        history.lately(),
        history.rollouts()
    );
    let correct = history.mean(Metric::GroupsAllCorrect).unwrap_or(0.0);
    let wrong = history.mean(Metric::GroupsAllWrong).unwrap_or(0.0);
    // The latest step knows the most about the reward's scale.
    let has_accuracy = history
        .recent
        .last()
        .is_some_and(|step| step.get(Metric::Accuracy).is_some());
    if !has_accuracy && let Some(highest) = reached_top(history) {
        return Cause::TooEasy.note(format!(
            "{symptom} Nearly all got about {highest}, the highest score so far. If that is the best one, \
             use harder examples or a stricter reward."
        ));
    }

    let is_doubtful = correct > wrong && may_measure_only_a_format(history);
    if !has_accuracy || is_doubtful || correct + wrong < share / 2.0 {
        let [mean] = format_rewards([history.mean(Metric::RewardMean).unwrap_or(0.0)]);
        return Cause::EqualRewards.note(format!(
            "{symptom} The mean reward was {mean}. Read some groups in the dashboard, and check that \
             the reward tells better {} from worse ones.",
            history.rollouts()
        ));
    }

    // Dynamic sampling would replace the groups that get the largest entropy bonus.
    let can_resample = history.config.is_some_and(|config| {
        config.algorithm.max_resamples == 0
            && config.algorithm.entropy_bonus == 0.0
            && !config.scores_whole_steps()
            && !config.has_rival_rewards()
    });
    let skip = if can_resample {
        "replace such groups by dynamic sampling (algorithm.max_resamples)"
    } else {
        "remove such examples from the dataset"
    };
    let (cause, advice) = if correct >= SOLVED {
        let advice = "If the reward is strict enough, there is little left to learn: use harder examples, or end the run.";
        (Cause::TooEasy, advice.to_owned())
    } else if correct >= DOMINANCE * wrong {
        (Cause::TooEasy, format!("Use harder examples, or {skip}."))
    } else if wrong >= DOMINANCE * correct {
        // `tina reward` can't score an episode.
        let advice = if history.has_environment() {
            "Read some episodes in the dashboard, and use easier tasks or a larger model."
        } else {
            TOO_HARD_ADVICE
        };
        (Cause::TooHard, advice.to_owned())
    } else {
        (
            Cause::EasyAndHard,
            format!("Raise algorithm.completions_per_prompt, or {skip}."),
        )
    };
    let [correct, wrong] = [correct, wrong].map(percent);
    cause.note(format!(
        "{symptom} {correct} of groups were all correct, and {wrong} all wrong. {advice}"
    ))
}

pub(super) fn low_temperature(history: &History<'_>) -> Option<Note> {
    let rescue = history.rescue?;
    let temperature = rescue.config.sampling.temperature;
    let identical = history.mean(Metric::GroupsIdentical)?;
    if temperature >= LOW_TEMPERATURE
        || is_solved(history)
        || rescue.config.learns_from_equal_rewards()
    {
        return None;
    }

    let is_frequent = identical >= MIN_WITHOUT_SIGNAL && history.has_enough_groups();
    (is_frequent || identical > 0.0 && few_answers(history.recent).is_some()).then(|| {
        Cause::LowTemperature.note(format!(
            "{} of groups had identical {} {}, which gives no learning signal. Sample with a higher \
             temperature than {temperature}: {}",
            percent(identical), history.rollouts(), history.lately(),
            rescue.fork(history.before_recent(), "sampling.temperature=1.0")
        ))
    })
}

pub(super) fn truncation(history: &History<'_>) -> Option<Note> {
    let share = history.mean(Metric::TruncatedShare)?;
    // If truncation has only just begun, the policy may be diverging, which the next steps will show.
    let older = &history.recent[..(history.recent.len() / 2).max(1)];
    let before = mean_over(older, Metric::TruncatedShare)?;
    if before < share / 2.0 {
        return None;
    }

    let harm = truncation_harm(history, share)?;
    Some(Cause::Truncated.note(format!(
        "{} of {} were truncated {}, {harm}. {}",
        percent(share),
        history.rollouts(),
        history.lately(),
        truncation_remedy(history)
    )))
}

/// A completion may just go on after its answer, or be wrong anyway, so truncation alone is no problem.
fn truncation_harm(history: &History<'_>, share: f64) -> Option<String> {
    let is_cut_off = history
        .recent
        .iter()
        .all(|step| step.no_signal == NoSignal::CutOff);
    let is_masked = history
        .config
        .is_some_and(|config| config.algorithm.mask_truncated);
    if is_masked && (is_cut_off || share >= NEARLY_ALL) {
        return Some("and algorithm.mask_truncated leaves them out of the loss".to_owned());
    }

    let accuracy = history.mean(Metric::Accuracy);
    let Some((accuracy, wrong)) = accuracy.zip(history.mean(Metric::GroupsAllWrong)) else {
        return is_cut_off.then(|| "and no group had a learning signal".to_owned());
    };
    if share >= ALL_TRUNCATED && wrong >= NEARLY_ALL {
        return Some(format!("and {} of groups were all wrong", percent(wrong)));
    }
    if share < 0.5 || wrong < 0.5 {
        return None;
    }

    let correct_untruncated = history.mean_of(|step| {
        let untruncated = 1.0 - step.get(Metric::TruncatedShare)?;
        Some(step.get(Metric::AccuracyUntruncated).unwrap_or(0.0) * untruncated)
    })?;
    let of_untruncated = correct_untruncated / (1.0 - share).max(1.0 - ALL_TRUNCATED);
    let of_truncated = ((accuracy - correct_untruncated) / share).max(0.0);
    (of_untruncated >= of_truncated + 0.3).then(|| {
        format!(
            "and {} of those were correct, against {} of the others",
            percent(of_truncated),
            percent(of_untruncated)
        )
    })
}

fn truncation_remedy(history: &History<'_>) -> String {
    if history.has_environment() {
        return "Raise environment.max_calls or environment.max_tokens.".to_owned();
    }
    let limit = history
        .recent
        .last()
        .map_or(0, |step| step.max_tokens_limit);
    let (Some(rescue), 1..) = (history.rescue, limit) else {
        return "Raise sampling.max_tokens, or ask for shorter answers.".to_owned();
    };

    let present = rescue.config.max_tokens();
    if limit <= present {
        return "The model's context is full, so shorten the prompts, or ask for shorter answers."
            .to_owned();
    }
    let setting = format!("sampling.max_tokens={}", limit.min(2 * present));
    format!(
        "Ask for shorter answers, or raise the limit of {present}: {}",
        rescue.fork(history.before_recent(), setting)
    )
}
