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

use crate::{DashboardError, open_run::OpenRun, stages::stages};

/// The outcomes of one evaluation, by the examples' places in [`ExampleResults::problems`].
type Evaluated = BTreeMap<usize, Vec<Outcome>>;

#[derive(Debug, Default, Serialize)]
pub(crate) struct ExampleResults {
    /// The training step of each evaluation since the examples or the reward last changed.
    steps: Vec<u64>,
    /// The first compares the first and the last evaluation. If the run has several stages, one for each follows.
    pub(crate) comparisons: Vec<StepComparison>,
    /// The worst and the best score that a completion can have, or has had if the reward is graded.
    range: [f64; 2],
    /// The examples, in the order in which they were first evaluated.
    problems: Vec<ExampleHistory>,
}

/// Two evaluations, compared on the examples that both include.
#[derive(Debug, Serialize)]
pub(crate) struct StepComparison {
    /// The stage that lies between them, if the run has several and this is about one.
    stage: Option<&'static str>,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The paired difference under the run's measure.
    change: Option<Estimate>,
    improved: usize,
    regressed: usize,
}

impl StepComparison {
    fn new(evaluations: &BTreeMap<u64, Evaluated>, from: u64, to: u64, measure: Measure) -> Self {
        let pairs = evaluations[&from].iter();
        let pairs =
            pairs.filter_map(|(at, old)| Some((evaluations[&to].get(at)?.clone(), old.clone())));
        let (new, old): (Vec<_>, Vec<_>) = pairs.unzip();
        let tallies = |side: &[Vec<Outcome>]| Vec::from_iter(side.iter().map(|own| tally(own)));
        let count_below = |one: &[Vec<Outcome>], other: &[Vec<Outcome>]| {
            let pairs = one.iter().zip(other);
            pairs
                .filter(|(one, other)| measure.is_below(measure.score(one), measure.score(other)))
                .count()
        };

        Self {
            stage: None,
            from,
            to,
            change: if measure.is_graded() {
                measure.reward_difference(&new, &old)
            } else {
                difference(&tallies(&new), &tallies(&old))
            },
            improved: count_below(&old, &new),
            regressed: count_below(&new, &old),
        }
    }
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
    let mut evaluations = BTreeMap::new();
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
        evaluations.insert(record.step, evaluated);
    }

    all.comparisons = comparisons(run, &evaluations, measure);
    Ok(all)
}

fn comparisons(
    run: &OpenRun,
    evaluations: &BTreeMap<u64, Evaluated>,
    measure: Measure,
) -> Vec<StepComparison> {
    let within = |from: u64, to: u64| {
        let mut steps = evaluations.range(from..=to).map(|(step, _)| *step);
        let (from, to) = (steps.next()?, steps.next_back()?);
        Some(StepComparison::new(evaluations, from, to, measure))
    };
    let last = evaluations.keys().next_back().copied().unwrap_or(0);
    let mut all = Vec::from_iter(within(0, last));

    let stages = stages(run, last);
    if stages.len() > 1 {
        for stage in stages {
            let own = within(stage.first_step - 1, stage.last_step);
            all.extend(own.map(|own| StepComparison {
                stage: Some(stage.name),
                ..own
            }));
        }
    }
    // Without an evaluation in the other stages, the first entry repeats one of them.
    if let [whole, stage] = &all[..]
        && (whole.from, whole.to) == (stage.from, stage.to)
    {
        all.remove(0);
    }
    all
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
