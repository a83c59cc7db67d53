//! Splits an evaluation into the held-out examples and the suites, and computes the metrics of each.

use std::{ops::Range, sync::Arc};

use tina_config::RunConfig;
use tina_data::{Prompt, suites::LoadedSuite};
use tina_proto::v1;
use tina_reply::ReplyFormat;
use tina_results::{measure::Measure, unscored::is_unscored_eval};
use tina_scheduler::EvalDone;

use super::eval_record;

/// `prompts` has the prompt of each group, and ends with those of `suites`.
pub fn eval_record_with_suites(
    done: &EvalDone,
    prompts: &[Arc<Prompt>],
    suites: &[LoadedSuite],
    config: &RunConfig,
    format: &ReplyFormat,
) -> v1::EvalRecord {
    let in_suites: usize = suites.iter().map(|suite| suite.prompts.len()).sum();
    let mut first = done.groups.len() - in_suites;
    let mut record = eval_record(&part(done, 0..first), prompts, config, format);
    let held_out_measure = Measure::from_evals([&record]);

    let mut without_task = config.clone();
    without_task.data.task = None;
    for suite in suites {
        let end = first + suite.prompts.len();
        let (config, measure) = if suite.is_benchmark() {
            (&without_task, Measure::default())
        } else {
            (config, held_out_measure)
        };
        let own = eval_record(&part(done, first..end), &suite.prompts, config, format);

        record.tokens += own.tokens;
        record.suites.push(v1::SuiteRecord {
            first_group: first as u32,
            ..suite_record(suite, own, measure)
        });
        first = end;
    }
    record
}

fn part(done: &EvalDone, groups: Range<usize>) -> EvalDone {
    EvalDone {
        groups: done.groups[groups].to_vec(),
        ..*done
    }
}

/// `measure` is what other examples have shown of the reward that scores this suite.
fn suite_record(suite: &LoadedSuite, own: v1::EvalRecord, measure: Measure) -> v1::SuiteRecord {
    let measure = measure.merge(Measure::from_evals([&own]));
    let is_scored = !is_unscored_eval(&own);
    let mut record = v1::SuiteRecord {
        name: suite.name.clone(),
        groups: suite.prompts.len() as u32,
        digest: suite.digest.clone(),
        problems: own.problems,
        samples: own.samples,
        graded: measure.is_graded(),
        completion_tokens_mean: own.completion_tokens_mean,
        truncated_share: own.truncated_share,
        not_judged: own.not_judged,
        metrics: own.metrics,
        ..v1::SuiteRecord::default()
    };

    if is_scored && measure.has_accuracy() {
        record.pass_at_k = own.pass_at_k;
    }
    if is_scored && !suite.is_benchmark() {
        record.reward = own.own_reward;
    }
    record
}
