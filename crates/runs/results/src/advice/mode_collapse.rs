//! Notices that the model gives the same few answers to all prompts.

use tina_config::RunConfig;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::CommonAnswer;

use crate::{
    advice::{
        decline,
        history::History,
        notes::{Cause, Note, percent},
    },
    answers::NEARLY_ALL,
};

/// The minimum number of prompts needed to report mode collapse. The minimum applies to the prompts
/// for which the repeated answers are incorrect, and also to the total number of prompts divided by
/// the number of repeated answers.
const MIN_COLLAPSE_PROMPTS: f64 = 4.0;
/// The maximum number of characters of a common answer that a note quotes.
const SHOWN: usize = 60;
/// SFT refuses a target beyond the token limit. This is enough for a label in a box.
const LABEL_TARGET_TOKENS: u32 = 32;

pub(super) fn note(history: &History<'_>) -> Option<Note> {
    let (answers, share) = few_answers(history.recent)?;
    // Completions that are cut off after the same opening have given no answer yet.
    let newest = history.recent.last()?;
    let is_cut_off = newest.get(Metric::TruncatedShare) >= Some(NEARLY_ALL);
    if is_cut_off && is_initial(history) && newest.get(Metric::Accuracy) <= Some(0.0) {
        return None;
    }

    let shown: Vec<String> = answers.into_iter().map(quoted).collect();
    Some(Cause::ModeCollapse.note(format!(
        "{} of all completions say {}, regardless of the prompt (mode collapse). {}",
        percent(share),
        shown.join(" or "),
        remedy(history)
    )))
}

/// Whether the policy had as few answers before its first RL update.
fn is_initial(history: &History<'_>) -> bool {
    let schedule = history
        .config
        .map(RunConfig::stage_schedule)
        .unwrap_or_default();
    let first_step = schedule.rl_start_version() + 1;
    let first = history.steps.iter().find(|step| step.step == first_step);
    let [first, newest] = [first, history.steps.last()].map(|step| step?.common_answer.as_ref());
    first.zip(newest).is_some_and(|(first, newest)| {
        first.share >= NEARLY_ALL && first.others.len() <= newest.others.len()
    })
}

fn remedy(history: &History<'_>) -> String {
    let has_labels = history.evals.iter().any(|eval| !eval.labels.is_empty());
    match history.rescue {
        Some(rescue)
            if has_labels
                && !rescue.config.has_sft()
                && rescue.config.eval_verifier().is_some() =>
        {
            let mut setting = format!("sft.steps={}", rescue.config.suggested_sft_steps());
            let limit = history.steps.last().map_or(0, |step| step.max_tokens_limit);
            let needed = limit.min(LABEL_TARGET_TOKENS);
            if rescue.config.max_tokens() < needed {
                setting += &format!(" --set sampling.max_tokens={needed}");
            }
            format!(
                "Start again with SFT on the reference answers first: {}",
                rescue.fork(0, setting)
            )
        }
        _ if is_initial(history) => {
            "The model did that before RL, so check the prompts with `tina data`, \
            or use more SFT or a larger model."
                .to_owned()
        }
        Some(rescue) => decline::explain(rescue, rescue.before_collapse()),
        None => "Compare the latest completions with earlier ones in the dashboard.".to_owned(),
    }
}

fn quoted(answer: &str) -> String {
    if answer.is_empty() {
        return "nothing".to_owned();
    }
    let answer = answer.replace(char::is_control, " ");
    match answer.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("\"{} …\"", &answer[..end]),
        None => format!("\"{answer}\""),
    }
}

/// Finds the few answers that nearly all completions of the latest step give, even to prompts for
/// which they are incorrect. Also returns the fraction of completions that give them.
pub(super) fn few_answers(steps: &[StepRecord]) -> Option<(Vec<&str>, f64)> {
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
