//! Notices a reward that fell, that never paid, or that can't score.

use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::NoSignal;
use tina_reward::{Reward, RewardKind};

use crate::{
    advice::{
        decline,
        history::{History, MIN_STEPS},
        notes::{Cause, Note, percent, reward_mean},
        rescue::{Audience, Rescue},
        signal,
        trend::{Curve, Fall},
    },
    measure::format_rewards,
};

/// After this many groups without a payment, it is unlikely that more than one in sixteen would get one.
const MIN_DEAD_GROUPS: f64 = 48.0;
const MIN_UNSCORED_SHARE: f64 = 0.05;
/// A suggested weight is this fraction of the present one.
const WEIGHT_FACTOR: f64 = 0.1;

pub(super) fn fall(history: &History<'_>) -> Option<Note> {
    let rescue = history.rescue?;
    let task = rescue.task_reward();
    let fall_of = |name: &str| Curve::from_reward(history.steps, name).fall();
    let explain = |fall: &Fall| decline::explain(rescue, fall.policy);

    if let Some(task) = &task
        && let Some(fall) = fall_of(task)
    {
        let remedy = rival_advice(rescue, &fall).unwrap_or_else(|| explain(&fall));
        return Some(fall_note(&format!("The reward {task:?}"), &fall, &remedy));
    }

    // A graded reward may fall as the price of solving the task, as a length reward often does.
    let is_loss = |fall: &Fall| !rescue.task_curve().has_risen_after(fall.step);
    let total = Curve::from_total(history.steps, rescue.config);
    for reward in rescue
        .config
        .reward
        .iter()
        .filter(|reward| reward.weight > 0.0)
    {
        if let Some(fall) = fall_of(&reward.name)
            && !total.has_risen_after(fall.step)
            && (is_loss(&fall) || is_binary(history.steps, &reward.name))
        {
            let subject = format!("The reward {:?}", reward.name);
            let note = fall_note(&subject, &fall, &explain(&fall));
            // With a cause of its own, this doesn't silence a later fall of the task's reward.
            return Some(Cause::OtherRewardFell.note(note.text));
        }
    }

    // A missing score may count as 0 in the sum, which is no fault of the policy.
    if unscored(history).is_some() {
        return None;
    }
    let fall = total.fall().filter(is_loss)?;
    Some(fall_note("The total reward", &fall, &explain(&fall)))
}

fn is_binary(steps: &[StepRecord], name: &str) -> bool {
    let mut records = steps.iter().flat_map(|step| &step.rewards);
    !records.any(|reward| reward.graded && reward.name == name)
}

fn fall_note(subject: &str, fall: &Fall, remedy: &str) -> Note {
    let [before, now] = format_rewards([fall.before, fall.now]);
    let step = fall.step;
    Cause::RewardFell.note(format!(
        "{subject} fell from {before} up to step {step} to {now} in the latest steps. {remedy}"
    ))
}

/// Names the reward or penalty that improved the most while the task's reward fell.
fn rival_advice(rescue: Rescue<'_>, fall: &Fall) -> Option<String> {
    let mut advice = None;
    let mut largest_gain = 0.0;
    for (index, reward) in rescue.config.reward.iter().enumerate() {
        let curve = Curve::from_reward(rescue.steps, &reward.name);
        let Some([before, after]) = curve.shift_after(fall.step) else {
            continue;
        };
        let gain = reward.weight * (after - before);
        // A reward that rose and then fell too is a victim of the same collapse.
        if gain <= largest_gain || after > before && curve.fall().is_some() {
            continue;
        }

        largest_gain = gain;
        let remedy = if Some(index) == rescue.config.eval_reward_index() {
            "Read the completions with the highest rewards, and make it stricter.".to_owned()
        } else {
            let setting = format!(
                "reward.{index}.weight={:.0e}",
                WEIGHT_FACTOR * reward.weight
            );
            format!(
                "Go back with less weight on it: {}",
                rescue.fork(fall.policy, setting)
            )
        };
        let moved = if after > before { "rose" } else { "fell" };
        let [before, after] = format_rewards([before, after]);
        advice = Some(format!(
            "Meanwhile {:?} {moved} from {before} to {after}, so the model may optimise it at the task's expense \
             (reward hacking). {remedy}",
            reward.name
        ));
    }
    advice
}

/// Whether a reward that is meant to pay has only returned 0.
pub(super) fn has_never_paid(steps: &[StepRecord], reward: &Reward) -> bool {
    let is_penalty = matches!(
        reward.kind,
        RewardKind::RepetitionPenalty(_) | RewardKind::SoftOverlong(_)
    );
    reward.weight > 0.0
        && !is_penalty
        && !reward.kind.rule().is_relative()
        && Curve::from_reward(steps, &reward.name).is_always_zero()
}

/// Names the rewards that never paid while another one hides that.
pub(super) fn dead(history: &History<'_>) -> Option<Note> {
    let rescue = history.rescue?;
    let is_hidden = history
        .steps
        .iter()
        .filter_map(|step| step.get(Metric::RewardMean))
        .any(|mean| mean != 0.0);
    if !is_hidden || history.recent.len() < MIN_STEPS {
        return None;
    }

    let curve = |name: &str| Curve::from_reward(history.steps, name);
    let mut names = Vec::from_iter(
        rescue
            .task_reward()
            .filter(|task| curve(task).is_always_zero()),
    );
    for reward in &rescue.config.reward {
        if has_never_paid(history.steps, reward) && !names.contains(&reward.name) {
            names.push(reward.name.clone());
        }
    }
    // If nothing else gives a signal either, there is no reason to wait for more groups.
    let is_stalled =
        history.mean(Metric::GroupsWithoutSignal) == Some(1.0) && history.has_enough_groups();
    let needed = if is_stalled { 1.0 } else { MIN_DEAD_GROUPS };
    names.retain(|name| curve(name).groups() >= needed);
    // A step without the reward's spread has a mean, but isn't part of the curve.
    names.retain(|name| {
        let mut means = history
            .steps
            .iter()
            .filter_map(|step| reward_mean(step, name));
        means.all(|mean| mean == 0.0)
    });
    let subject = match &names[..] {
        [] => return None,
        [name] => format!("The reward {name:?} has"),
        names => format!("The rewards {names:?} have"),
    };

    let first = history
        .steps
        .iter()
        .find(|step| step.has_completions())?
        .step;
    // A program may be a penalty, even if it was taken for `eval.reward`.
    let is_verifier =
        |reward: &Reward| names.contains(&reward.name) && reward.kind.rule().measures_accuracy();
    let advice = if rescue.config.reward.iter().any(is_verifier) {
        signal::TOO_HARD_ADVICE
    } else {
        "That is fine for a penalty. Otherwise, check that a good completion gets it (`tina reward`), \
         and show what it needs in the prompt or by SFT."
    };
    Some(Cause::DeadReward.note(format!(
        "{subject} been 0 for every completion since step {first}, which teaches nothing at any weight. {advice}")))
}

pub(super) fn unscored(history: &History<'_>) -> Option<Note> {
    // If a whole step is lost, that is no chance.
    let is_outage = history.recent.last()?.no_signal == NoSignal::NotJudged;
    let share = history.mean_of(|step| Some(worst_unscored_share(step)))?;
    let is_frequent = history.recent.len() >= MIN_STEPS && share >= MIN_UNSCORED_SHARE;
    (is_frequent || is_outage && share > 0.0).then(|| {
        Cause::Unscored.note(format!(
            "{} of {} could not be scored {}. {}",
            percent(share),
            history.rollouts(),
            history.lately(),
            unscored_advice(history)
        ))
    })
}

/// Returns the fraction of a step's completions that its least reliable reward left unscored.
fn worst_unscored_share(step: &StepRecord) -> f64 {
    let batch: u32 = step.workers.iter().map(|worker| worker.completions).sum();
    let seen = step
        .rewards
        .iter()
        .map(|reward| reward.not_judged + reward.scored.unwrap_or(0));
    let most = step.rewards.iter().map(|reward| reward.not_judged).max();
    f64::from(most.unwrap_or(0)) / f64::from(seen.fold(batch.max(1), u32::max))
}

/// Says where to look for the cause of the latest unscored completions, and quotes the recorded reason.
pub(super) fn unscored_advice(history: &History<'_>) -> String {
    let worst = history.recent.iter().rev().find_map(|step| {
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
            "`tina data` shows the reference answers, and docs/reward-reference.md describes what \
             each reward accepts."
                .to_owned()
        }
        None if history.has_environment() => {
            "Each episode records the reason, and logs/environment.log has the program's output."
                .to_owned()
        }
        _ => "The dashboard shows the reason for each completion.".to_owned(),
    };
    if rewards.len() > 1 {
        advice += " If each reward scores only some rows, set its unscored = \"zero\" or \"omit\", or \
                   its sources.";
    }

    // An exception may name local paths and addresses.
    let is_public = history.rescue.map(|rescue| rescue.audience) == Some(Audience::Public);
    let reason = worst.map_or("", |reward| &reward.unscored_reason);
    if !reason.is_empty() && !is_public {
        advice += " The reason: ";
        advice += reason;
    }
    advice
}
