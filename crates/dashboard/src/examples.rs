//! Collects each held-out example's results across a run's evaluations.

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;
use tina_reward::calls::display_reference;
use tina_run_state::{
    GroupId, RoundId,
    statistics::{Estimate, Tally, difference},
};

use crate::{DashboardError, api::OpenRun};

#[derive(Debug, Default, Serialize)]
pub(crate) struct ExampleResults {
    /// The training step of each evaluation.
    steps: Vec<u64>,
    /// The change in accuracy from the first to the last evaluation, as a paired difference over
    /// the examples that both include.
    change: Option<Estimate>,
    /// The examples, in the order in which they were first evaluated.
    problems: Vec<ExampleHistory>,
}

#[derive(Debug, Serialize)]
struct ExampleHistory {
    name: String,
    question: String,
    #[serde(rename = "gold")]
    reference: String,
    /// The example's accuracy in each evaluation. Null means that the evaluation didn't include it.
    right: Vec<Option<f64>>,
}

pub(crate) fn example_results(run: &OpenRun) -> Result<ExampleResults, DashboardError> {
    let mut all = ExampleResults::default();
    let mut places = HashMap::<String, usize>::new();
    let mut tallies = Vec::new();
    for record in run.reader.evals()? {
        let prompts = run.prompts(RoundId::eval(record.step))?;
        let mut counts = HashMap::<GroupId, Tally>::new();
        for answer in run.reader.eval_completions(record.step)? {
            let tally = counts.entry(answer.sample.group).or_default();
            tally.samples += 1;
            tally.correct += u32::from(answer.correct);
        }
        let mut evaluated = BTreeMap::new();
        for (prompt, question) in prompts {
            let Some(tally) = counts.get(&prompt.group) else {
                continue;
            };
            let at = *places.entry(prompt.example_id.clone()).or_insert_with(|| {
                all.problems.push(ExampleHistory {
                    name: prompt.example_id,
                    question,
                    reference: display_reference(&prompt.reference).into_owned(),
                    right: vec![None; all.steps.len()],
                });
                all.problems.len() - 1
            });
            all.problems[at].right.push(Some(tally.accuracy()));
            evaluated.insert(at, *tally);
        }
        all.steps.push(record.step);
        let missing = |problem: &mut ExampleHistory| problem.right.resize(all.steps.len(), None);
        all.problems.iter_mut().for_each(missing);
        tallies.push(evaluated);
    }
    if let [first, .., last] = &tallies[..] {
        let pair = |(at, old): (&usize, &Tally)| Some((*last.get(at)?, *old));
        let (new, old): (Vec<Tally>, Vec<Tally>) = first.iter().filter_map(pair).unzip();
        all.change = difference(&new, &old);
    }
    Ok(all)
}
