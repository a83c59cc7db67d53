//! Collects each held-out example's results across a run's evaluations.

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;
use tina_base::{GroupId, RoundId};
use tina_proto::v1;
use tina_results::{
    measure::{self, Measure},
    outcome::Outcome,
    statistics::{Estimate, Tally, difference},
    suites::held_out_groups,
};
use tina_reward::calls::display_reference;

use crate::{DashboardError, api::OpenRun};

#[derive(Debug, Default, Serialize)]
pub(crate) struct ExampleResults {
    /// The training step of each evaluation since the examples or the reward last changed.
    steps: Vec<u64>,
    /// The change in accuracy from the first to the last evaluation, as a paired difference over
    /// the examples that both include.
    change: Option<Estimate>,
    /// The same for the mean reward, if the reward is graded.
    reward_change: Option<Estimate>,
    /// The worst and the best score that a completion can have, or has had if the reward is graded.
    range: [f64; 2],
    /// The examples, in the order in which they were first evaluated.
    problems: Vec<ExampleHistory>,
}

#[derive(Debug, Serialize)]
struct ExampleHistory {
    name: String,
    question: String,
    reference: String,
    /// The example's accuracy in each evaluation. Null means that the evaluation didn't include it.
    right: Vec<Option<f64>>,
    /// The same under the run's measure. Null also means that no completion was scored.
    scores: Vec<Option<f64>>,
}

pub(crate) fn example_results(run: &OpenRun) -> Result<ExampleResults, DashboardError> {
    let evals = run.reader.evals()?;
    let measure = Measure::for_run(&evals);
    let worst = if measure.is_graded() {
        measure.floor()
    } else {
        0.0
    };
    let mut all = ExampleResults {
        range: [worst, worst + measure.span()],
        ..ExampleResults::default()
    };

    let mut places = HashMap::<String, usize>::new();
    let (mut first, mut last) = (None, None);
    for record in measure::current(&evals) {
        let mut by_group = outcomes_by_group(run, record)?;
        let mut evaluated = BTreeMap::new();
        for (prompt, question) in
            run.prompts(RoundId::eval(record.step), held_out_groups(record))?
        {
            let Some(outcomes) = by_group.remove(&prompt.group) else {
                continue;
            };
            let at = *places.entry(prompt.example_id.clone()).or_insert_with(|| {
                all.problems.push(ExampleHistory {
                    name: prompt.example_id,
                    question,
                    reference: display_reference(&prompt.reference).into_owned(),
                    right: vec![None; all.steps.len()],
                    scores: vec![None; all.steps.len()],
                });
                all.problems.len() - 1
            });
            let is_scored = outcomes.iter().any(|one| one.reward.is_some());
            let history = &mut all.problems[at];
            history.right.push(Some(tally(&outcomes).accuracy()));
            history
                .scores
                .push(is_scored.then(|| measure.score(&outcomes)));
            evaluated.insert(at, outcomes);
        }
        all.steps.push(record.step);
        for history in &mut all.problems {
            history.right.resize(all.steps.len(), None);
            history.scores.resize(all.steps.len(), None);
        }
        match first {
            None => first = Some(evaluated),
            Some(_) => last = Some(evaluated),
        }
    }

    if let (Some(first), Some(mut last)) = (first, last) {
        let pairs = first
            .into_iter()
            .filter_map(|(at, old)| Some((last.remove(&at)?, old)));
        let (new, old): (Vec<_>, Vec<_>) = pairs.unzip();
        let tallies = |side: &[Vec<Outcome>]| Vec::from_iter(side.iter().map(|own| tally(own)));
        all.change = difference(&tallies(&new), &tallies(&old));
        if measure.is_graded() {
            all.reward_change = measure.reward_difference(&new, &old);
        }
    }
    Ok(all)
}

fn outcomes_by_group(
    run: &OpenRun,
    eval: &v1::EvalRecord,
) -> Result<HashMap<GroupId, Vec<Outcome>>, DashboardError> {
    let mut by_group = HashMap::<GroupId, Vec<Outcome>>::new();
    for completion in run
        .reader
        .eval_completions_of(eval.step, held_out_groups(eval))?
    {
        let outcome = completion.outcome(run.config.as_ref());
        by_group
            .entry(completion.sample.group)
            .or_default()
            .push(outcome);
    }
    Ok(by_group)
}

fn tally(outcomes: &[Outcome]) -> Tally {
    Tally::from_outcomes(outcomes.iter().map(|one| one.is_correct))
}
