//! Finds broken tests before training. Every run looks for those that can't run. `tina try` also
//! finds those that the reference solution fails, and those that an empty solution passes.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use tina_config::RunConfig;
use tina_data::{Dataset, Prompt, RewardScope, rows::Row};
use tina_reply::ParsedReply;
use tina_reward::code::{Cases, Tests, code_blocks, reference_solution};

use crate::{
    SandboxUnavailable,
    code::CodeScorer,
    sandbox::{ExecutionError, Until},
};

/// The most examples that are checked, which takes about a minute on two cores.
const MAX_EXAMPLES: usize = 1_000;
/// The number of examples that wait for a slot of the sandbox.
const PENDING_EXAMPLES: usize = 256;
/// At the start of a run, reading the rows and running their tests may each take this long.
const QUICK_READING: Duration = Duration::from_secs(2);
const QUICK_RUNNING: Duration = Duration::from_secs(8);
/// The check goes on for up to this long while every test turns out to be broken. Otherwise a busy
/// machine would start a run that can score nothing.
const MAX_RUNNING: Duration = Duration::from_secs(60);
const QUICK_EXAMPLES: usize = 200;
const SHOWN_PROBLEMS: usize = 3;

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

/// Why the tests of a dataset keep a command from starting. The message names the config key.
#[derive(Debug, thiserror::Error)]
pub enum TestCheckError {
    #[error("reward: {0}")]
    Sandbox(#[from] SandboxUnavailable),
    /// The run's only reward can score none of the sampled examples.
    #[error("reward: {}", .0.warning())]
    NothingRuns(TestCheck),
}

impl TestCheck {
    /// Reports tests that can't run, usually within seconds for a dataset of any size.
    ///
    /// # Errors
    /// Fails if the run's only reward can score none of the sampled examples.
    pub async fn before_training(
        config: &RunConfig,
        data: &Dataset,
        note: impl Fn(String),
    ) -> Result<(), TestCheckError> {
        for reward in &config.reward {
            let Some(scorer) = CodeScorer::for_reward(reward) else {
                continue;
            };
            let scope = RewardScope::new(config, reward);
            let prompts = data.held_out(MAX_EXAMPLES).into_iter().chain(data.train());
            let sample = varied_sample(&scorer, prompts, &scope);
            let sampled = sample.len();
            let check = find_unrunnable(&scorer, sample).await?;
            if check.problems.is_empty() {
                continue;
            }

            // Tests that can't run end first, so those that were still running are probably fine.
            let scores_nothing = check.problems.len() == sampled && config.reward.len() == 1;
            if scores_nothing && !config.is_sft_only() {
                return Err(TestCheckError::NothingRuns(check));
            }
            note(check.warning());
        }
        Ok(())
    }

    fn warning(&self) -> String {
        let mut text = format!(
            "the tests of {} of the {} examples that were checked can't run, so their completions \
             would be unscored; fix or remove them (`tina try` checks more)",
            self.problems.len(),
            self.examples
        );
        for broken in self.problems.iter().take(SHOWN_PROBLEMS) {
            text += &format!("\n  example {}: {}", broken.example, broken.problem);
        }
        text
    }
}

/// Returns the examples to check. Tests mostly fail to run for lack of a package, so the first
/// example with each set of imports comes before all others.
fn varied_sample(
    scorer: &CodeScorer,
    prompts: impl Iterator<Item = Arc<Prompt>>,
    scope: &RewardScope,
) -> Vec<Arc<Prompt>> {
    let started = Instant::now();
    let mut seen = HashSet::new();
    let mut unusual = Vec::new();
    let mut others = Vec::new();
    for prompt in prompts.take_while(|_| started.elapsed() < QUICK_READING) {
        if !scope.contains(&prompt.id, prompt.row.as_deref().unwrap_or_default()) {
            continue;
        }
        let tests = scorer.read_tests(&row_of(&prompt));
        if seen.insert(tests.map(|tests| imported_packages(&tests))) {
            unusual.push(prompt);
        } else if others.len() < QUICK_EXAMPLES {
            others.push(prompt);
        }
    }

    unusual.extend(others);
    unusual.truncate(QUICK_EXAMPLES);
    unusual
}

fn imported_packages(tests: &Tests) -> BTreeSet<String> {
    let Cases::Code(code) = &tests.cases else {
        return BTreeSet::new();
    };
    let mut packages = BTreeSet::new();
    for line in code
        .iter()
        .chain(&tests.setup)
        .flat_map(|text| text.lines())
    {
        let mut words = line.trim_start().split([' ', '.', ',']);
        if let Some("import" | "from") = words.next() {
            packages.extend(words.next().map(str::to_owned));
        }
    }
    packages
}

async fn find_unrunnable(
    scorer: &CodeScorer,
    sample: Vec<Arc<Prompt>>,
) -> Result<TestCheck, SandboxUnavailable> {
    let checks = stream::iter(sample).map(|prompt| check_runnable(scorer, prompt));
    let mut checks = checks.buffer_unordered(PENDING_EXAMPLES);
    let started = Instant::now();
    let mut deadline = started + QUICK_RUNNING;

    let mut check = TestCheck::default();
    while let Ok(Some(problem)) = tokio::time::timeout_at(deadline.into(), checks.next()).await {
        check.examples += 1;
        check.problems.extend(problem?);
        deadline = if check.problems.len() == check.examples {
            (Instant::now() + QUICK_RUNNING).min(started + MAX_RUNNING)
        } else {
            started + QUICK_RUNNING
        };
    }
    check
        .problems
        .sort_by(|one, other| one.example.cmp(&other.example));
    Ok(check)
}

/// A reference solution reaches more of the tests than an empty one, so it is used if there is one.
async fn check_runnable(
    scorer: &CodeScorer,
    prompt: Arc<Prompt>,
) -> Result<Option<BrokenTests>, SandboxUnavailable> {
    let row = row_of(&prompt);
    let problem = match scorer.read_tests(&row).map(|tests| tests.cases) {
        Err(problem) => problem,
        Ok(Cases::Stdin(_) | Cases::Calls(_)) => return Ok(None),
        Ok(Cases::Code(_)) => {
            let blocks = reference_blocks(&row).unwrap_or_default();
            match scorer.run(&blocks, &row, Until::LastTest).await? {
                Err(ExecutionError::Tests(problem)) => problem,
                _ => return Ok(None),
            }
        }
    };
    let example = prompt.id.clone();
    let problem = problem.to_string();
    Ok(Some(BrokenTests { example, problem }))
}

fn row_of(prompt: &Prompt) -> Row {
    serde_json::from_str(prompt.row.as_deref().unwrap_or_default()).unwrap_or_default()
}

fn reference_blocks(row: &Row) -> Option<Vec<String>> {
    let solution = reference_solution(row)?;
    if solution.contains("```") {
        return Some(code_blocks(&ParsedReply::without_prompt(&solution)));
    }
    Some(vec![solution])
}

/// Checks the held-out examples and the first training examples. Returns `None` if no reward runs code.
pub async fn check_tests(
    config: &RunConfig,
    data: &Dataset,
) -> Result<Option<TestCheck>, TestCheckError> {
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
    prompt: Arc<Prompt>,
) -> Result<TestCheck, SandboxUnavailable> {
    let row = row_of(&prompt);
    let solution = reference_blocks(&row);
    let mut problem = match scorer.run(&[], &row, Until::LastTest).await? {
        Err(error) => Some(error.to_string()),
        Ok(empty) if empty.passed > 0 => Some(format!(
            "an empty solution passes {} of its tests",
            empty.passed
        )),
        Ok(_) => None,
    };
    if let (None, Some(blocks)) = (&problem, &solution) {
        let results = scorer.run(blocks, &row, Until::FirstFailure).await?;
        let failure = match results {
            Ok(results) => results.first_failure,
            Err(error) => Some(error.to_string()),
        };
        problem = failure.map(|failure| format!("the reference solution fails: {failure}"));
    }
    let example = prompt.id.clone();
    Ok(TestCheck {
        examples: 1,
        with_solution: usize::from(solution.is_some()),
        problems: Vec::from_iter(problem.map(|problem| BrokenTests { example, problem })),
    })
}
