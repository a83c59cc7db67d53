//! Shows how the user's rewards score the dataset's own answers.

use tina_config::RunConfig;
use tina_data::Dataset;
use tina_model::TextModel;
use tina_results::words::count;
use tina_scoring::{ReferenceCheck, ReferenceProblem, ReferenceScores};

use crate::{block_on, chain};

const QUOTED_CHARACTERS: usize = 100;

/// A reward that can't run is no error, because the dataset may be inspected on another machine than the run's.
pub(super) fn score(
    config: &RunConfig,
    model: &TextModel,
    data: &Dataset,
    most: usize,
) -> Option<ReferenceCheck> {
    let check = block_on(async {
        let check = ReferenceCheck::run(config, model, data, most).await;
        check.map_err(|error| chain(&error).into())
    });
    check.unwrap_or_else(|failure| {
        eprintln!("warning: the dataset's answers were not scored: {failure}");
        None
    })
}

pub(super) fn lines(check: &ReferenceCheck) -> Vec<String> {
    let answers = match &check.solution_field {
        Some(field) => format!(
            "{} in {field:?}",
            count(check.examples as u64, "worked answer")
        ),
        None => count(check.examples as u64, "reference answer"),
    };
    let mut lines = vec![format!("{answers}, scored as completions (--references):")];
    for scores in &check.rewards {
        lines.push(format!("  {}: {}", scores.reward, summary(scores)));
        lines.extend(scores.problems.iter().map(problem));
    }

    if check.rewards.iter().any(|scores| scores.correct == Some(0)) {
        lines.push(
            "no answer is correct. Either the reward has a bug, or it expects more than these answers have, such \
             as tags or code; `tina reward` scores completions that you write"
                .to_owned(),
        );
    }
    lines
}

fn summary(scores: &ReferenceScores) -> String {
    let all = scores.scored + scores.unscored;
    let mut parts = Vec::new();
    parts.extend(
        scores
            .correct
            .map(|correct| format!("{correct} of {all} correct")),
    );
    parts.extend(scores.mean.map(|mean| format!("mean {mean:.3}")));
    if scores.unscored > 0 {
        parts.push(format!("{} unscored", scores.unscored));
    }
    if all == 0 {
        return "applies to none of them".to_owned();
    }
    parts.join(", ")
}

fn problem(problem: &ReferenceProblem) -> String {
    let answer: String = problem.answer.chars().take(QUOTED_CHARACTERS).collect();
    let score = problem
        .score
        .map_or("no score".to_owned(), |score| score.to_string());
    let reason = problem
        .reason
        .as_ref()
        .map_or(String::new(), |reason| format!(" ({reason})"));
    format!(
        "    example {}, {answer:?}: {score}{reason}",
        problem.example
    )
}
