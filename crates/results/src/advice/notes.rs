//! Diagnoses training problems, such as mode collapse or zero-advantage groups, and suggests fixes.
//! The terminal, `tina status` and the dashboard all show these notes.

use std::ops::RangeInclusive;

use tina_config::{Importance, RunConfig};
use tina_proto::v1::{CommonAnswer, EvalRecord, NoSignal, StepRecord};
use tina_reward::RewardKind;

pub use crate::advice::rescue::Audience;
use crate::{
    advice::{caveats, regression, rescue::Rescue},
    answers::NEARLY_ALL,
    measure::{Measure, format_rewards},
    summary::{comparable, since_last_change},
    unscored::{has_reward, scored_mean},
};

/// The maximum number of recent steps that the notes consider.
pub const LOOK_BACK: usize = 20;
/// Averages over fewer steps than this are too noisy to report.
const MIN_STEPS: usize = 3;
/// At this accuracy or above, the task counts as solved.
pub const SOLVED: f64 = 0.9;
/// At this accuracy or below, the examples count as too hard.
const TOO_HARD: f64 = 0.2;

/// The normal range of the policy change per step, measured as the mean absolute change in the
/// log-probs of a fixed token sequence, in nats. The default learning rate changes SmolLM2-135M by
/// about 0.1. The Tina paper's rate of 1e-6 changes it by 0.002, which leaves its behaviour the
/// same.
const USUAL_CHANGE: RangeInclusive<f64> = 0.003..=1.5;
/// The minimum number of prompts needed to report mode collapse. The minimum applies to the prompts
/// for which the repeated answers are incorrect, and also to the total number of prompts divided by
/// the number of repeated answers.
const MIN_COLLAPSE_PROMPTS: f64 = 4.0;
/// The maximum number of characters of a common answer that a note quotes.
const SHOWN: usize = 60;
/// The rest of a note after these words quotes a reward, and may differ from step to step.
pub const REASON_INTRO: &str = " The reason: ";

struct RecentHistory<'a> {
    /// The most recent RL steps. SFT steps are excluded.
    steps: &'a [StepRecord],
    evals: &'a [EvalRecord],
    config: Option<&'a RunConfig>,
    /// Suggests forks, which needs the config.
    rescue: Option<Rescue<'a>>,
}

/// Returns diagnostic messages about a run's training, the most serious first. `steps` has the most
/// recent steps, and only the last [`LOOK_BACK`] are used.
pub fn notes(
    steps: &[StepRecord],
    evals: &[EvalRecord],
    config: Option<&RunConfig>,
) -> Vec<String> {
    notes_for(Audience::Operator, steps, evals, config)
}

/// Like [`notes`], but only an operator is given commands.
pub fn notes_for(
    audience: Audience,
    steps: &[StepRecord],
    evals: &[EvalRecord],
    config: Option<&RunConfig>,
) -> Vec<String> {
    let steps = since_last_change(steps);
    let Some(newest) = steps.last() else {
        return Vec::new();
    };
    let evals = comparable(evals);
    let rescue = config.map(|config| Rescue {
        steps,
        evals,
        config,
        audience,
    });

    // Only the last fifth of the run counts, because earlier problems have already been reported.
    let lately = (newest.step as usize / 5).clamp(MIN_STEPS, LOOK_BACK);
    let steps = &steps[steps.len().saturating_sub(lately)..];
    let sampled = steps.iter().rposition(|step| !has_completions(step));
    let history = &RecentHistory {
        steps: &steps[sampled.map_or(0, |last| last + 1)..],
        evals,
        config,
        rescue,
    };
    let trained = evals.last().filter(|eval| eval.step > 0);
    // A collapsed policy also rambles and gives no signal, and the usual remedies for those don't help.
    let collapse = mode_collapse(history).or_else(|| reward_collapse(history));
    let truncation = match collapse {
        Some(_) => None,
        None => truncation(history),
    };
    let notes = [
        skipped_steps(steps),
        collapse.or_else(|| no_signal(history)),
        policy_change_note(history),
        truncation,
        unscored(history),
        regression::note(evals, rescue),
        evals
            .iter()
            .find(|eval| eval.step == 0)
            .and_then(caveats::unscored),
        trained.and_then(caveats::unscored),
        trained.and_then(|eval| caveats::truncated(eval, Measure::from_evals(evals))),
        logprob_mismatch(history),
    ];
    notes.into_iter().flatten().collect()
}

/// Whether completions were sampled for a step. This is false for SFT steps and for steps of the
/// Tinker API.
pub fn has_completions(step: &StepRecord) -> bool {
    !step.rewards.is_empty()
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

/// Averages a metric over the recent steps. Returns `None` if there are too few.
fn mean(history: &RecentHistory<'_>, of: impl Fn(&StepRecord) -> f64) -> Option<f64> {
    let count = history.steps.len();
    (count >= MIN_STEPS).then(|| history.steps.iter().map(of).sum::<f64>() / count as f64)
}

fn recent_steps_phrase(history: &RecentHistory<'_>) -> String {
    format!("in the last {} steps", history.steps.len())
}

fn has_environment(history: &RecentHistory<'_>) -> bool {
    history.config.is_some_and(RunConfig::has_environment)
}

fn skipped_steps(steps: &[StepRecord]) -> Option<String> {
    let skipped = steps.iter().filter_map(|step| step.learner.as_ref());
    let skipped = skipped.filter(|learner| learner.skipped).count();
    (skipped > 0).then(|| {
        format!(
            "{skipped} of the last {} steps left the policy unchanged, because their gradient was not finite. \
             Try a smaller learner.lr.",
            steps.len()
        )
    })
}

/// Reports mode collapse, where the model gives the same few answers to all prompts.
fn mode_collapse(history: &RecentHistory<'_>) -> Option<String> {
    let (answers, share) = few_answers(history.steps)?;
    let has_labels = history.evals.iter().any(|eval| !eval.labels.is_empty());
    let help = match history.rescue {
        Some(rescue) if has_labels && rescue.config.sft.steps == 0 => {
            let setting = format!("sft.steps={}", rescue.config.suggested_sft_steps());
            let fork = rescue.fork(0, setting);
            format!("Start again with SFT on the reference answers first: {fork}")
        }
        Some(rescue) => format!(
            "Go back to before the collapse, with a smaller learner.lr: {}",
            rescue.with_lower_rate()
        ),
        None => "Start again with a smaller learner.lr".to_owned(),
    };
    let shown = |answer: &&str| match answer.char_indices().nth(SHOWN) {
        _ if answer.is_empty() => "nothing".to_owned(),
        Some((end, _)) => format!("\"{} …\"", &answer[..end]),
        None => format!("\"{answer}\""),
    };
    let shown: Vec<String> = answers.iter().map(shown).collect();
    Some(format!(
        "{} of all completions say {}, regardless of the prompt (mode collapse). The model won't \
         explore other answers on its own. {help}",
        percent(share),
        shown.join(" or ")
    ))
}

fn reward_collapse(history: &RecentHistory<'_>) -> Option<String> {
    let rescue = history.rescue?;
    let fall = rescue.collapse()?;
    let [before, now] = format_rewards([fall.before, fall.now]);
    Some(format!(
        "The reward has collapsed, from {before} up to step {} to {now} in the latest steps. Unless the \
         examples have become harder, an update was too large. Go back with a smaller learner.lr: {}",
        fall.peak_step,
        rescue.with_lower_rate()
    ))
}

/// Finds the few answers that nearly all completions of the latest step give, even to prompts for
/// which they are incorrect. Also returns the fraction of completions that give them.
fn few_answers(steps: &[StepRecord]) -> Option<(Vec<&str>, f64)> {
    fn texts(common: &CommonAnswer) -> Vec<&str> {
        let others = common.others.iter().map(|answer| &**answer);
        [&*common.answer].into_iter().chain(others).collect()
    }
    let are_among = |some: &[&str], all: &[&str]| {
        let is_among = |one: &&str| all.iter().any(|other| other.eq_ignore_ascii_case(one));
        some.iter().all(is_among)
    };
    let (newest, older) = steps.split_last()?;
    let common = newest.common_answer.as_ref()?;
    let (answers, share) = (texts(common), common.share);
    if share < NEARLY_ALL {
        return None;
    }
    // If the previous step showed mode collapse to these answers, keep reporting it. By chance, the
    // latest step may contain only some of the answers, or few prompts for which they are
    // incorrect.
    if let Some((before, _)) = few_answers(older)
        && are_among(&answers, &before)
    {
        return Some((before, share));
    }
    let (mut prompts, mut said, mut right) = (0.0, 0.0, 0.0);
    let newest_first = steps.iter().rev();
    for common in newest_first.map_while(|step| step.common_answer.as_ref()) {
        let own = texts(common);
        if !are_among(&own, &answers) || !are_among(&answers, &own) {
            break;
        }
        let weight = f64::from(common.prompts);
        prompts += weight;
        said += weight * common.share;
        right += weight * common.right;
        let others = prompts - right;
        if others >= MIN_COLLAPSE_PROMPTS && prompts >= MIN_COLLAPSE_PROMPTS * answers.len() as f64
        {
            // The model has collapsed if it gives the repeated answers even to nearly all prompts
            // for which they are incorrect.
            let is_collapsed = said - right >= NEARLY_ALL * others && right < NEARLY_ALL * prompts;
            return is_collapsed.then_some((answers, share));
        }
    }
    None
}

/// Returns why the latest step had no learning signal and a message with the remedy, or `None` if
/// it had a signal. The last `streak` of `recent_steps` are the consecutive steps without a signal,
/// whose accuracy determines whether the task is solved.
pub fn no_signal_reason(
    recent_steps: &[StepRecord],
    streak: usize,
    evals: &[EvalRecord],
    config: &RunConfig,
) -> Option<(NoSignal, String)> {
    let steps = &recent_steps[recent_steps.len().saturating_sub(streak)..];
    let evals = comparable(evals);
    let history = &RecentHistory {
        steps,
        evals,
        config: Some(config),
        rescue: Some(Rescue {
            steps: since_last_change(recent_steps),
            evals,
            config,
            audience: Audience::Operator,
        }),
    };
    let reason = match steps.last()?.no_signal() {
        // Distillation provides a signal even if all rewards are equal.
        NoSignal::Alike | NoSignal::Solved if config.has_teacher() => return None,
        NoSignal::Alike | NoSignal::Solved if recent_accuracy(history) >= Some(SOLVED) => {
            NoSignal::Solved
        }
        NoSignal::Solved => NoSignal::Alike,
        reason => reason,
    };
    let text = reason_text(reason, history)?;
    let collapse = match reason {
        NoSignal::Alike | NoSignal::CutOff => reward_collapse(history),
        _ => None,
    };
    let cause = mode_collapse(history).or(collapse);
    Some((reason, cause.unwrap_or(text)))
}

fn reason_text(reason: NoSignal, history: &RecentHistory<'_>) -> Option<String> {
    let text = match reason {
        NoSignal::Unspecified => return None,
        NoSignal::CutOff => {
            "No learning signal: the completions were truncated (raise sampling.max_tokens), or \
             episodes reached the limits of [environment]."
        }
        NoSignal::NotJudged => {
            let advice = unscored_advice(history);
            return Some(format!(
                "No learning signal: the completions could not be scored. {advice}"
            ));
        }
        NoSignal::Alike => {
            "No learning signal: all completions of each prompt got the same reward (zero \
             advantage). Try easier examples, a higher algorithm.completions_per_prompt, or a \
             reward that gives partial credit."
        }
        NoSignal::Solved => {
            "Solved: nearly all completions were correct, so there was nothing left to learn."
        }
    };
    Some(text.to_owned())
}

/// Returns the recent training accuracy, or `None` if the rewards don't measure correctness.
fn recent_accuracy(history: &RecentHistory<'_>) -> Option<f64> {
    let measure = Measure::from_evals(history.evals);
    let is_solved = |step: &StepRecord| {
        step.no_signal() == NoSignal::Solved
            && (measure.has_accuracy() || has_top_reward(step, history))
    };
    if history.steps.iter().all(is_solved) {
        return Some(1.0);
    }
    let config = history.config?;
    if config.has_environment() {
        // Only evaluation records have the success rate of episodes.
        let last = history.evals.last()?;
        return measure.has_accuracy().then_some(last.accuracy);
    }
    let reward = config.reward.get(config.eval_reward())?;
    if !reward.kind.rule().measures_accuracy() {
        return None;
    }
    let scored = history.steps.iter();
    let scored = Vec::from_iter(scored.filter_map(|step| reward_mean(step, &reward.name)));
    (scored.len() >= MIN_STEPS).then(|| scored.iter().sum::<f64>() / scored.len() as f64)
}

/// Whether a step's mean of `eval.reward` is near the highest value in any evaluation.
fn has_top_reward(step: &StepRecord, history: &RecentHistory<'_>) -> bool {
    let measure = Measure::from_evals(history.evals);
    let name = history
        .config
        .and_then(|config| config.eval.reward.as_ref());
    let mean = name.and_then(|name| reward_mean(step, name));
    mean.is_some_and(|mean| mean > measure.floor() + SOLVED * measure.span())
}

/// Whether a mean reward is close to what a score of 1 from every reward gives.
fn is_highest(history: &RecentHistory<'_>, mean: f64) -> bool {
    let rewards = history.config.iter().flat_map(|config| &config.reward);
    let highest: f64 = rewards.map(|reward| reward.weight.max(0.0)).sum();
    // A reward that has exceeded 1 has another scale.
    let has_exceeded = Measure::from_evals(history.evals).range().highest > Some(1.0)
        || history.steps.iter().any(|step| step.reward_max > highest);
    !has_exceeded
        && history.steps.iter().all(has_reward)
        && highest > 0.0
        && (SOLVED * highest..=highest).contains(&mean)
}

fn no_signal(history: &RecentHistory<'_>) -> Option<String> {
    // Report truncated or unscored completions after a single step, because these problems persist.
    // Equal rewards, in contrast, can occur in one step by chance.
    if let reason @ (NoSignal::CutOff | NoSignal::NotJudged) = history.steps.last()?.no_signal() {
        return reason_text(reason, history);
    }
    if history.config.is_some_and(RunConfig::has_teacher) {
        return None;
    }
    // Groups that lack scores have no signal either, and `unscored` has the remedy for that.
    if mean(history, |step| step.unscored_share)? >= 0.5 {
        return None;
    }
    let share = mean(history, |step| step.groups_without_signal).filter(|share| *share >= 0.6)?;
    let what = if has_environment(history) {
        "episodes of a task"
    } else {
        "completions of a prompt"
    };
    let help = match recent_accuracy(history) {
        Some(right) if right >= SOLVED => format!(
            "Accuracy is {}, so there is little left to learn: use harder examples, or end the \
             run here.",
            percent(right)
        ),
        Some(right) if right > TOO_HARD => format!(
            "Accuracy is {}, so some examples are always solved and others never: \
             algorithm.max_resamples = 2 replaces such groups with new prompts (dynamic sampling).",
            percent(right)
        ),
        _ if mean(history, |step| step.reward_mean).is_some_and(|mean| is_highest(history, mean)) => {
            "Nearly every completion gets the highest reward, so there is little left to learn: use \
             harder examples or a stricter reward, or end the run here."
                .to_owned()
        }
        _ => "Try easier examples, a higher algorithm.completions_per_prompt, or a reward that \
            gives partial credit."
            .to_owned(),
    };
    let (share, lately) = (percent(share), recent_steps_phrase(history));
    Some(format!(
        "{share} of groups had no learning signal {lately}: all {what} got the same reward (zero \
         advantage). {help}"
    ))
}

/// Reports a learning rate that changes the policy unusually slowly or quickly.
fn policy_change_note(history: &RecentHistory<'_>) -> Option<String> {
    let lr = history.config.and_then(|config| config.learner.lr);
    // Ignore steps with a reduced learning rate, during warm-up and at the end of the decay.
    let is_full = |of_step: f64| lr.is_none_or(|lr| of_step == 0.0 || of_step >= lr / 2.0);
    let was_trained = |step: &&StepRecord| {
        let learner = step.learner.unwrap_or_default();
        learner.tokens_trained > 0 && !learner.skipped && is_full(learner.lr)
    };
    // With a KL penalty, steps whose advantages are all zero are trained too, but they hardly change
    // the policy at any learning rate. A teacher gives advantages even if all rewards are equal.
    let has_teacher = history.config.is_some_and(RunConfig::has_teacher);
    let has_signal = |step: &&StepRecord| has_teacher || step.no_signal() == NoSignal::Unspecified;

    let changes = history.steps.iter().filter(was_trained).filter(has_signal);
    let changes: Vec<f64> = changes.filter_map(|step| step.policy_change).collect();
    let change = changes.iter().sum::<f64>() / changes.len().max(1) as f64;
    if changes.len() < MIN_STEPS || USUAL_CHANGE.contains(&change) {
        return None;
    }
    let is_slow = change < *USUAL_CHANGE.start();
    let (how, what, advice) = if is_slow {
        let what = "small for a run of a few hundred steps";
        ("hardly changes", what, "Continue with a higher one")
    } else {
        let what = "large, and the model may lose abilities";
        ("changes too fast", what, "Go back with a lower one")
    };
    let newest = history.steps.last()?.step;
    let command = match (history.rescue, lr) {
        (Some(rescue), Some(lr)) if is_slow => {
            let setting = format!("learner.lr={:.0e}", 3.0 * lr);
            format!(": {}", rescue.fork(newest, setting))
        }
        (Some(rescue), Some(_)) => format!(": {}", rescue.with_lower_rate()),
        _ => ".".to_owned(),
    };

    let lr = lr.map(|lr| format!(" of {lr:e}")).unwrap_or_default();
    let lately = recent_steps_phrase(history);
    Some(format!(
        "The policy {how}: by {change:.4} nats per token and step {lately}. The learner.lr{lr} is \
         {what}. {advice}{command}"
    ))
}

fn truncation(history: &RecentHistory<'_>) -> Option<String> {
    // Truncation is harmless while there is a learning signal, because completions may just
    // continue after their answer.
    let learns = mean(history, |step| step.groups_without_signal)? < 0.5;
    let is_over = history.steps.last()?.truncated_share < 0.2;
    let share = mean(history, |step| step.truncated_share)?;
    if learns || is_over || share < 0.2 {
        return None;
    }
    let (share, lately) = (percent(share), recent_steps_phrase(history));
    if let Some(config) = history.config.filter(|config| config.has_environment()) {
        let (calls, tokens) = (config.environment.max_calls, config.environment.max_tokens);
        return Some(format!(
            "{share} of episodes were truncated {lately}: they reached environment.max_calls \
             ({calls}) or environment.max_tokens ({tokens})."
        ));
    }
    let limit = history
        .config
        .map(|config| format!(" of {} tokens", config.max_tokens()));
    let limit = limit.unwrap_or_default();
    Some(format!(
        "{share} of completions were truncated {lately}, possibly before their answer: the limit{limit} \
         (sampling.max_tokens) is too short for them."
    ))
}

fn unscored(history: &RecentHistory<'_>) -> Option<String> {
    let share = |step: &StepRecord| {
        let completions: u32 = step.workers.iter().map(|worker| worker.completions).sum();
        let most = step.rewards.iter().map(|reward| reward.not_judged).max();
        f64::from(most.unwrap_or(0)) / f64::from(completions.max(1))
    };
    let share = mean(history, share).filter(|share| *share >= 0.05)?;
    let (share, lately) = (percent(share.min(1.0)), recent_steps_phrase(history));
    let what = if has_environment(history) {
        "episodes"
    } else {
        "completions"
    };
    let advice = unscored_advice(history);
    Some(format!(
        "{share} of {what} could not be scored {lately}. {advice}"
    ))
}

/// Says where to look for the cause of the latest unscored completions, and quotes the recorded reason.
fn unscored_advice(history: &RecentHistory<'_>) -> String {
    let worst = history.steps.iter().rev().find_map(|step| {
        let failing = step.rewards.iter().filter(|reward| reward.not_judged > 0);
        failing.max_by_key(|reward| reward.not_judged)
    });
    let name = worst.map_or("", |reward| &reward.name);
    let rewards = history.config.map_or(&[][..], |config| &config.reward);
    let index = rewards.iter().position(|reward| reward.name == name);

    let mut advice = match index.map(|index| (index, &rewards[index].kind)) {
        Some((index, RewardKind::Python(_) | RewardKind::External(_))) => {
            format!("The output of the reward {name:?} is in logs/reward-{index}.log.")
        }
        Some((_, kind)) if kind.rule().verifier().is_some() => {
            "`tina data` shows the reference answers, and docs/rewards.md describes what each \
             reward accepts."
                .to_owned()
        }
        None if has_environment(history) => {
            "Each episode records the reason, and logs/environment.log has the program's output."
                .to_owned()
        }
        _ => "The dashboard shows the reason for each completion.".to_owned(),
    };
    if rewards.len() > 1 {
        advice += " If each reward scores only some rows, set its not_judged = \"zero\" or \"omit\", or \
                   its sources.";
    }

    // An exception may name local paths and addresses.
    let is_public = history.rescue.map(|rescue| rescue.audience) == Some(Audience::Public);
    let reason = worst.map_or("", |reward| &reward.unscored_reason);
    if !reason.is_empty() && !is_public {
        advice += REASON_INTRO;
        advice += reason;
    }
    advice
}

fn logprob_mismatch(history: &RecentHistory<'_>) -> Option<String> {
    let logprob_mismatch = mean(history, |step| {
        step.learner.unwrap_or_default().logprob_diff_mean
    });
    let logprob_mismatch = logprob_mismatch.filter(|logprob_mismatch| *logprob_mismatch >= 0.05)?;
    let staleness = mean(history, |step| {
        step.learner.unwrap_or_default().staleness_mean
    });
    let has_dropout = history
        .config
        .is_some_and(|config| config.lora.dropout > 0.0);
    let is_stale = staleness.is_some_and(|staleness| staleness > 0.0);
    let is_corrected = history
        .config
        .is_some_and(|config| config.algorithm.importance() != Importance::None);
    let cause = if is_stale && is_corrected {
        "training is off-policy, and importance sampling corrects for it. If the reward stalls or \
         falls, lower algorithm.max_staleness or learner.lr."
    } else if is_stale {
        "training is off-policy. Lower algorithm.max_staleness, or correct for it with importance \
         sampling (algorithm.importance, which a fork can change)."
    } else if has_dropout {
        "no sample is stale, but only the learner applies lora.dropout. Lower it. If the difference \
         stays, run `tina doctor` on each machine."
    } else {
        "no sample is stale, so they compute differently. Give them the same kind of device, and \
         run `tina doctor` on each machine."
    };
    Some(format!(
        "The log-probs of workers and learner differ by {logprob_mismatch:.2} nats per token {}: {cause}",
        recent_steps_phrase(history)
    ))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tina_proto::v1::{CommonAnswer, LabelRecord, RewardRecord, StepMetrics};

    use super::*;

    fn config(sets: &[&str]) -> RunConfig {
        let text = "[run]\nname = \"t\"\n[model]\nsource = \"hf:a/b\"\n[data]\nsource = \"arithmetic:add1\"\n\
                    [learner]\nlr = 3e-4\n[[reward]]\nkind = \"numeric\"\n";
        let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
        RunConfig::parse(text, "test", Path::new("/"), &sets, |_, _| ()).unwrap()
    }

    /// Creates a step with 8 prompts. `share` is the fraction of completions that give one of
    /// `answers`, and `right` is the fraction of prompts for which those answers are correct.
    fn step(answers: &str, share: f64, right: f64) -> StepRecord {
        let mut answers = answers.split('|').map(str::to_owned);
        StepRecord {
            step: 9,
            rewards: vec![RewardRecord::default()],
            common_answer: Some(CommonAnswer {
                answer: answers.next().unwrap(),
                others: answers.collect(),
                share,
                right,
                prompts: 8,
            }),
            ..Default::default()
        }
    }

    #[test]
    fn differing_log_probs_are_blamed_on_staleness_only_if_samples_were_stale() {
        let note = |staleness_mean, sets: &[&str]| {
            let step = StepRecord {
                learner: Some(StepMetrics {
                    logprob_diff_mean: 0.2,
                    staleness_mean,
                    ..StepMetrics::default()
                }),
                ..step("4", 0.1, 1.0)
            };
            let config = config(sets);
            logprob_mismatch(&RecentHistory {
                steps: &vec![step; MIN_STEPS],
                evals: &[],
                config: Some(&config),
                rescue: None,
            })
            .unwrap()
        };
        let stale = "algorithm.max_staleness=2";
        let corrected = note(1.5, &[stale]);
        assert!(corrected.contains("max_staleness") && !corrected.contains("algorithm.importance"));
        let uncorrected = note(1.5, &[stale, "algorithm.importance=none"]);
        assert!(
            uncorrected.contains("algorithm.importance"),
            "{uncorrected}"
        );
        let fresh = note(0.0, &["algorithm.max_staleness=2"]);
        assert!(
            fresh.contains("tina doctor") && !fresh.contains("max_staleness"),
            "{fresh}"
        );
        assert!(note(0.0, &["lora.dropout=0.1"]).contains("lora.dropout"));
    }

    #[test]
    fn a_failing_program_is_quoted_to_the_operator_only() {
        let config = config(&["reward=[{kind='python', path='r.py'}]"]);
        let step = StepRecord {
            no_signal: NoSignal::NotJudged.into(),
            rewards: vec![RewardRecord {
                name: "python".to_owned(),
                not_judged: 8,
                unscored_reason: "OSError: /home/me/grader is down".to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let steps = vec![step; MIN_STEPS];
        let text = |audience| notes_for(audience, &steps, &[], Some(&config)).concat();
        let own = text(Audience::Operator);
        assert!(
            own.contains("logs/reward-0.log. The reason: OSError"),
            "{own}"
        );
        assert!(!own.contains("tina data"), "{own}");
        assert!(!text(Audience::Public).contains("/home/me"));
    }

    #[test]
    fn one_answer_to_everything_is_a_collapse() {
        let note_for =
            |steps: &[StepRecord]| few_answers(steps).map(|(answers, _)| answers.concat());
        let is_reported = |steps: &[StepRecord]| note_for(steps).is_some();
        assert_eq!(note_for(&[step("Billing", 0.98, 0.25)]).unwrap(), "Billing");
        assert!(is_reported(&[step("12", 0.95, 0.0)]));
        // "no" is correct for 7 of 8 prompts, so it takes four steps to see enough prompts for
        // which it is incorrect.
        let common = step("no", 1.0, 0.875);
        assert!(!is_reported(&vec![common.clone(); 3]));
        assert!(is_reported(&vec![common; 4]));
        // No collapse is reported if the model gives other answers to some of the prompts for which
        // "no" is incorrect.
        assert!(!is_reported(&vec![step("no", 0.92, 0.875); 9]));
        // No collapse is reported if the most common answer changed between steps, or is no longer
        // frequent.
        assert!(!is_reported(&[
            step("yes", 1.0, 0.5),
            step("no", 1.0, 0.75)
        ]));
        assert!(!is_reported(&[step("no", 1.0, 0.5), step("no", 0.6, 0.5)]));
        assert!(!is_reported(&[]));
        for (answer, words) in [
            ("", "95 % of all completions say nothing, regardless"),
            (&*"word ".repeat(30), "say \"word word"),
        ] {
            let note = notes(&[step(answer, 0.95, 0.0)], &[], None).concat();
            assert!(note.contains(words), "{note}");
        }
    }

    #[test]
    fn a_few_answers_to_everything_are_a_collapse_where_others_are_asked_for() {
        let two = |right| step("Billing|Sales", 0.99, right);
        let three = |right| step("Billing|Sales|Tech", 1.0, right);
        let note_for = |steps: &[StepRecord]| notes(steps, &[], None).concat();
        let words = "99 % of all completions say \"Billing\" or \"Sales\", regardless of the \
            prompt";
        let note = note_for(&[two(0.5)]);
        assert!(note.starts_with(words), "{note}");
        // The collapse is still reported if the latest step has only one of the two answers, or has
        // no prompt for which they are incorrect.
        for newest in [step("sales", 0.99, 0.25), two(1.0)] {
            assert_eq!(note_for(&[two(0.5), newest]), note);
        }
        // One step has too few prompts to establish a collapse to three answers.
        assert_eq!(note_for(&[three(0.5)]), "");
        assert_ne!(note_for(&[three(0.5), three(0.5)]), "");
        // No collapse is reported if the repeated answers cover all or nearly all of the dataset's
        // labels.
        assert_eq!(note_for(&vec![two(1.0); 9]), "");
        assert_eq!(few_answers(&vec![three(0.95); 99]), None);
        // The collapse is reported even though "Sales" made up only half of the answers in the
        // previous step.
        let now = note_for(&[step("Sales", 0.5, 0.3), step("Sales", 0.99, 0.3)]);
        assert!(now.contains("say \"Sales\", regardless"), "{now}");
        // The collapse is no longer reported once the model gives other answers again.
        assert_eq!(note_for(&[two(0.5), three(0.9)]), "");
        assert_eq!(note_for(&[two(0.5), step("Sales", 0.5, 0.3)]), "");
    }

    #[test]
    fn the_advice_on_a_collapse_is_what_was_not_tried_yet() {
        let steps = [step("Billing", 0.99, 0.25)];
        let labelled = EvalRecord {
            labels: vec![LabelRecord::default()],
            ..Default::default()
        };
        let config = config(&[]);
        let [with, without] = [vec![labelled], Vec::new()].map(|evals| {
            let notes = notes(&steps, &evals, Some(&config));
            assert_eq!(notes.len(), 1, "{notes:?}");
            notes[0].clone()
        });
        assert!(
            with.starts_with("99 % of all completions say \"Billing\", regardless of the prompt"),
            "{with}"
        );
        assert!(
            with.ends_with("--from runs/t@0 --set sft.steps=20"),
            "{with}"
        );
        assert!(
            without.ends_with("tina up runs/t/config.toml --from runs/t@0 --set learner.lr=1e-4"),
            "{without}"
        );
    }

    #[test]
    fn a_task_is_solved_after_several_steps_of_high_accuracy() {
        let config = config(&[]);
        let step = |no_signal: NoSignal, right| StepRecord {
            no_signal: no_signal.into(),
            groups_without_signal: if no_signal == NoSignal::Unspecified {
                0.7
            } else {
                1.0
            },
            rewards: vec![RewardRecord {
                name: "numeric".to_owned(),
                mean: right,
                ..Default::default()
            }],
            ..Default::default()
        };
        let (solved, half) = (
            step(NoSignal::Solved, 1.0),
            step(NoSignal::Unspecified, 0.53),
        );
        let note_for = |steps: &[StepRecord]| notes(steps, &[], Some(&config)).concat();
        assert_eq!(note_for(std::slice::from_ref(&solved)), "");
        assert!(
            note_for(&vec![solved.clone(); 3])
                .contains("Accuracy is 100 %, so there is little left")
        );
        let some = note_for(&vec![half; 3]);
        assert!(
            some.contains("Accuracy is 53 %, so some examples are always solved"),
            "{some}"
        );

        let reason = |steps: &[StepRecord]| {
            no_signal_reason(steps, steps.len(), &[], &config)
                .unwrap()
                .0
        };
        let alike = step(NoSignal::Alike, 0.95);
        assert_eq!(
            reason(&[solved.clone(), solved.clone(), alike]),
            NoSignal::Solved
        );
        let wrong = step(NoSignal::Alike, 0.0);
        assert_eq!(reason(&[wrong.clone(), wrong, solved]), NoSignal::Alike);
    }

    #[test]
    fn an_unusual_policy_change_is_reported_for_rl_steps() {
        let step = |policy_change, tokens_trained| StepRecord {
            policy_change,
            learner: Some(StepMetrics {
                tokens_trained,
                ..Default::default()
            }),
            rewards: vec![RewardRecord::default()],
            ..Default::default()
        };
        let note_for = |steps: &[StepRecord]| notes(steps, &[], Some(&config(&[]))).concat();
        let slow = note_for(&vec![step(Some(0.001), 9); 3]);
        assert!(
            slow.contains("hardly changes") && slow.contains("learner.lr of 3e-4"),
            "{slow}"
        );
        assert!(note_for(&vec![step(Some(5.0), 9); 3]).contains("too fast"));
        assert_eq!(note_for(&vec![step(Some(0.1), 9); 3]), "");
        // Steps without a signal don't change the policy, and older journals don't record the
        // policy change.
        assert_eq!(
            note_for(&[step(Some(0.001), 9), step(Some(0.0), 0), step(None, 9)]),
            ""
        );
        for reason in [NoSignal::CutOff, NoSignal::Alike, NoSignal::Solved] {
            let only_kl_penalty = StepRecord {
                no_signal: reason.into(),
                ..step(Some(0.0), 9)
            };
            assert!(!note_for(&vec![only_kl_penalty; 3]).contains("learner.lr"));
        }
        // SFT steps say nothing about the RL learning rate.
        let examples = StepRecord {
            rewards: Vec::new(),
            ..step(Some(9.0), 9)
        };
        assert_eq!(note_for(&vec![examples; 3]), "");
    }
}
