//! Finds broken tests before training: those that the reference solution fails, and those that an
//! empty solution passes.

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use tina_config::RunConfig;
use tina_data::{Dataset, Prompt, RewardScope, rows::Row};
use tina_reply::ParsedReply;
use tina_reward::code::{code_blocks, reference_solution};
use tina_sandbox::Until;

use crate::{programs::ProgramFailed, scoring::CodeScorer};

/// The most examples that are checked, which takes about a minute on two cores.
const MAX_EXAMPLES: usize = 1_000;
/// The number of examples that wait for a slot of the sandbox.
const PENDING_EXAMPLES: usize = 256;

#[derive(Clone, Debug, Default, Serialize)]
pub struct TestCheck {
    pub examples: usize,
    /// The number of these examples that have a reference solution.
    pub with_solution: usize,
    pub problems: Vec<BrokenTests>,
}

#[derive(Clone, Debug, Serialize)]
pub struct BrokenTests {
    pub example: String,
    pub problem: String,
}

/// Checks the held-out examples and the first training examples. Returns `None` if no reward runs code.
pub(super) async fn check_tests(
    config: &RunConfig,
    data: &Dataset,
) -> Result<Option<TestCheck>, ProgramFailed> {
    let mut check = None;
    for reward in &config.reward {
        let Some(scorer) = CodeScorer::for_reward(reward) else {
            continue;
        };
        let scope = RewardScope::new(config, reward);
        let mut prompts = Vec::new();
        for prompt in data.held_out(MAX_EXAMPLES).into_iter().chain(data.train()) {
            if prompts.len() < MAX_EXAMPLES
                && scope.contains(&prompt.id, prompt.row.as_deref().unwrap_or_default())
            {
                prompts.push(check_example(&scorer, prompt));
            }
        }
        let results: Vec<TestCheck> = stream::iter(prompts)
            .buffered(PENDING_EXAMPLES)
            .try_collect()
            .await?;
        let all: &mut TestCheck = check.get_or_insert_default();
        for one in results {
            all.examples += one.examples;
            all.with_solution += one.with_solution;
            all.problems.extend(one.problems);
        }
    }
    Ok(check)
}

async fn check_example(
    scorer: &CodeScorer,
    prompt: std::sync::Arc<Prompt>,
) -> Result<TestCheck, ProgramFailed> {
    let row: Row =
        serde_json::from_str(prompt.row.as_deref().unwrap_or_default()).unwrap_or_default();
    let solution = reference_solution(&row);
    let mut problem = match scorer.run(&[], &row, Until::LastTest).await? {
        Err(reason) => Some(reason),
        Ok(empty) if empty.passed > 0 => Some(format!(
            "an empty solution passes {} of its tests",
            empty.passed
        )),
        Ok(_) => None,
    };
    if let (None, Some(solution)) = (&problem, &solution) {
        let blocks = if solution.contains("```") {
            code_blocks(&ParsedReply::without_prompt(solution))
        } else {
            vec![solution.clone()]
        };
        let results = scorer.run(&blocks, &row, Until::FirstFailure).await?;
        let failure = results.map_or_else(Some, |results| results.first_failure);
        problem = failure.map(|failure| format!("the reference solution fails: {failure}"));
    }
    let example = prompt.id.clone();
    Ok(TestCheck {
        examples: 1,
        with_solution: usize::from(solution.is_some()),
        problems: Vec::from_iter(problem.map(|problem| BrokenTests { example, problem })),
    })
}
