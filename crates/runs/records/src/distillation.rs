//! Adapts a step's record to pure distillation, whose rewards only measure.

use std::sync::Arc;

use tina_config::RunConfig;
use tina_data::Prompt;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::NoSignal;
use tina_results::{Completion, Group, answers::common_answer};

use crate::step::{StepContext, add_correctness, scored_completions};

/// The weighted sum of the rewards is 0 by construction, and no groups are compared.
const MEANINGLESS: [Metric; 8] = [
    Metric::RewardMean,
    Metric::RewardStd,
    Metric::RewardMin,
    Metric::RewardMax,
    Metric::GroupsWithoutSignal,
    Metric::GroupsAllCorrect,
    Metric::GroupsAllWrong,
    Metric::GroupsIdentical,
];

/// `prompts` has the prompt of each group.
pub(super) fn restate(
    record: &mut StepRecord,
    prompts: &[Arc<Prompt>],
    groups: &[Group],
    context: &StepContext<'_>,
) {
    let config = context.config;
    record.no_signal = no_teacher_signal(groups, config);
    record.sources.clear();

    let examples = || prompts.iter().zip(groups);
    let measured: Vec<Group> = examples()
        .filter(|(prompt, _)| config.can_measure(prompt.reference.text()))
        .map(|(_, group)| group.clone())
        .collect();
    add_correctness(record, &measured, context);
    for metric in MEANINGLESS {
        record.metrics.remove(metric);
    }

    // Without references, a few correct labels would look like mode collapse.
    let answered = examples().filter(|(prompt, _)| !prompt.reference.text().is_empty());
    let answered = answered.map(|(prompt, group)| (&*prompt.text, &prompt.reference, &**group));
    record.common_answer = common_answer(answered);

    let bare = examples().filter(|(prompt, _)| prompt.reference.text().is_empty());
    excuse_verifiers(
        record,
        bare.map(|(_, group)| group.len() as u32).sum(),
        config,
    );
}

/// Every completion in the loss gives a signal, whatever its reward is.
fn no_teacher_signal(groups: &[Group], config: &RunConfig) -> NoSignal {
    let is_masked = |one: &Arc<Completion>| config.algorithm.mask_truncated && one.is_truncated();
    if groups.is_empty() || !scored_completions(groups).all(is_masked) {
        NoSignal::Unspecified
    } else if scored_completions(groups).next().is_none() {
        NoSignal::NotJudged
    } else {
        NoSignal::CutOff
    }
}

/// A verifier hasn't failed on the completions of bare prompts, so they don't count as unscored.
fn excuse_verifiers(record: &mut StepRecord, bare_completions: u32, config: &RunConfig) {
    for reward in &config.reward {
        if reward.kind.rule().verifier().is_none() || config.requires_references(reward) {
            continue;
        }
        let mut records = record.rewards.iter_mut();
        if let Some(own) = records.find(|own| own.name == reward.name) {
            own.not_judged = own.not_judged.saturating_sub(bare_completions);
            if own.not_judged == 0 {
                own.unscored_reason.clear();
            }
        }
    }
}
