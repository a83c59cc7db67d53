//! Collects each training prompt's results over a run, and serves them in pages.

use std::{cmp::Reverse, collections::HashMap};

use itertools::Itertools as _;
use serde::Serialize;
use tina_config::RunConfig;
use tina_results::{questions, statistics::Tally};
use tina_reward::calls::display_reference;

use crate::{DashboardError, episode::task_text, open_run::OpenRun, trend::Trend};

const PAGE_SIZE: usize = 50;
/// Steps are read in parts, so that a prompt's text is in memory once, and not once for each epoch.
const STEPS_PER_READ: u64 = 100;
const MAX_QUESTION_BYTES: usize = 2000;

#[derive(Serialize)]
pub(crate) struct TrainingPrompts {
    last_step: u64,
    /// The number of prompts, whether they match the search or not.
    total: usize,
    /// The number of those that were sampled more than once, without which they can't change.
    repeated: usize,
    page_size: usize,
    trends: Vec<TrendPage>,
}

#[derive(Serialize)]
struct TrendPage {
    trend: Trend,
    /// The number of matching prompts on all pages.
    count: usize,
    prompts: Vec<PromptHistory>,
}

#[derive(Serialize)]
struct PromptHistory {
    name: String,
    question: String,
    reference: String,
    groups: Vec<SampledGroup>,
}

#[derive(Serialize)]
struct SampledGroup {
    step: u64,
    number: u32,
    scored: u32,
    correct: u32,
    reward: f64,
}

impl TrainingPrompts {
    /// Returns the step and the number of each group that a row opens. The top rows of all lists come first.
    pub(crate) fn opened_groups(&self) -> Vec<(u64, u32)> {
        let mut groups = Vec::new();
        for place in 0..PAGE_SIZE {
            for prompt in self.trends.iter().filter_map(|one| one.prompts.get(place)) {
                let ends = prompt
                    .groups
                    .first()
                    .into_iter()
                    .chain(prompt.groups.last());
                groups.extend(ends.map(|group| (group.step, group.number)));
            }
        }
        groups
    }
}

impl PromptHistory {
    fn trend(&self) -> Trend {
        let tallies = self.groups.iter().map(|group| Tally {
            samples: group.scored,
            correct: group.correct,
        });
        Trend::from_groups(&tallies.collect_vec())
    }

    fn contains(&self, lowercase: &str) -> bool {
        let texts = [&self.name, &self.question, &self.reference];
        texts
            .iter()
            .any(|text| text.to_lowercase().contains(lowercase))
    }
}

/// Returns one page of each trend's prompts that contain `search`. The most often sampled come first.
pub(crate) fn page(
    run: &OpenRun,
    page: usize,
    search: &str,
) -> Result<TrainingPrompts, DashboardError> {
    let last_step = run.reader.steps_done()?;
    let mut prompts = histories(run, last_step)?;
    let total = prompts.len();
    let repeated = prompts.iter().filter(|one| one.groups.len() > 1).count();

    // A sample of the whole run shows what the template is, even if the page has a single prompt.
    let sample = prompts.iter().step_by(total / PAGE_SIZE + 1);
    let sample = sample.map(|one| one.question.clone()).collect_vec();
    if !search.is_empty() {
        let search = search.to_lowercase();
        prompts.retain(|one| one.contains(&search));
    }

    let mut trends = Vec::new();
    for trend in Trend::ALL {
        let own = prompts
            .extract_if(.., |one| one.trend() == trend)
            .collect_vec();
        let count = own.len();
        let shown = own
            .into_iter()
            .skip(page.saturating_mul(PAGE_SIZE))
            .take(PAGE_SIZE);
        let mut shown = shown.collect_vec();
        shorten(&mut shown, &sample);
        trends.push(TrendPage {
            trend,
            count,
            prompts: shown,
        });
    }
    Ok(TrainingPrompts {
        last_step,
        total,
        repeated,
        page_size: PAGE_SIZE,
        trends,
    })
}

/// Each question is still the whole prompt.
fn histories(run: &OpenRun, last_step: u64) -> Result<Vec<PromptHistory>, DashboardError> {
    // An id may be a line number, which stands for another example in another file or after a fork.
    let mut by_example = HashMap::<[String; 3], Vec<SampledGroup>>::new();
    for first in (1..=last_step).step_by(STEPS_PER_READ as usize) {
        let last = last_step.min(first + STEPS_PER_READ - 1);
        for result in run.reader.group_results(first..=last)? {
            let example = [result.example_id, result.prompt, result.reference];
            by_example.entry(example).or_default().push(SampledGroup {
                step: result.group.round().step(),
                number: result.group.number(),
                scored: result.tally.samples,
                correct: result.tally.correct,
                reward: result.mean_reward,
            });
        }
    }

    let are_tasks = run.config.as_ref().is_some_and(RunConfig::has_environment);
    let mut prompts = Vec::new();
    for ([name, text, reference], groups) in by_example {
        // The bare prompts of pure distillation would all be listed as never solved.
        if run
            .config
            .as_ref()
            .is_some_and(|config| !config.can_measure(&reference))
        {
            continue;
        }
        let question = if are_tasks { task_text(&text) } else { text };
        prompts.push(PromptHistory {
            name,
            question,
            reference,
            groups,
        });
    }
    prompts.sort_by_key(|one| {
        (
            Reverse(one.groups.len()),
            one.groups[0].step,
            one.groups[0].number,
        )
    });
    Ok(prompts)
}

/// Removes the text that the prompts have in common with each other and with `others`.
fn shorten(prompts: &mut [PromptHistory], others: &[String]) {
    let texts = prompts.iter().map(|one| &one.question).chain(others);
    let short = questions(&texts.map(String::as_str).collect_vec());
    for (prompt, mut question) in prompts.iter_mut().zip(short) {
        if question.len() > MAX_QUESTION_BYTES {
            question.truncate(question.floor_char_boundary(MAX_QUESTION_BYTES));
            question += " …";
        }
        prompt.question = question;
        prompt.reference = display_reference(&prompt.reference).into_owned();
    }
}
