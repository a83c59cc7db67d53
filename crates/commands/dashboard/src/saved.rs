//! Saves a run's dashboard as one self-contained HTML file.

use std::{collections::HashSet, path::Path};

use itertools::Itertools as _;
use tina_run::{folder::JOURNAL_FILE, journal::JournalReader};

use crate::{
    DashboardError, Runs, api::SUITE_PREFIX, document, examples::example_results, training_prompts,
};

/// The size in bytes of the embedded API responses at which no more completions are added to the
/// HTML file.
const MAX_EMBEDDED_BYTES: usize = 8_000_000;
/// The part of that size which is reserved for the rows of the view Training prompts. They get no more,
/// because each of their groups needs its whole step to be read.
const PROMPT_GROUPS_BYTES: usize = 2_000_000;

/// Returns the standalone dashboard of the run in `folder`, with its metrics, config and examples.
/// Completions are included for the evaluations that the view Examples compares, for evenly spaced steps
/// from the first to the last, and for the rows of the view Training prompts.
pub fn save(folder: &Path) -> Result<String, DashboardError> {
    let reader = JournalReader::open(&folder.join(JOURNAL_FILE))?;
    let reader = reader.ok_or_else(|| DashboardError::NoRun(folder.to_owned()))?;
    let (done, evals) = (reader.steps_done()?, reader.evals()?);
    drop(reader);

    let runs = Runs::open(folder)?.for_sharing();
    let folders = runs.folders()?;
    let name = folders.first().map_or("", |(name, _)| name);
    let examples = example_results(&runs.find(name)?)?;
    let prompts = training_prompts::page(&runs.find(name)?, 0, "")?;
    let mut saved = EmbeddedResponses {
        run: name,
        runs: &runs,
        json: String::new(),
        paths: HashSet::new(),
        limit: MAX_EMBEDDED_BYTES - PROMPT_GROUPS_BYTES,
    };
    saved.add(&["runs"], &runs.respond(&["runs"])?)?;
    saved.add(&["run", name, "0"], &runs.only()?)?;
    saved.add(&["problems", name], &serde_json::to_string(&examples)?)?;
    let prompts_json = serde_json::to_string(&prompts)?;
    saved.add(&["prompts", name, "0", "q="], &prompts_json)?;

    let compared = examples.comparisons.iter();
    let compared = compared.flat_map(|one| [one.to, one.from]);
    let (first, last) = (evals.first(), evals.last());
    let evaluated = (last.map(|eval| eval.step).into_iter())
        .chain(compared)
        .chain(first.map(|eval| eval.step));
    let mut candidates: Vec<_> = evaluated.map(|step| ("eval", step.to_string())).collect();
    if done > 0 {
        for eighth in [8, 0, 4, 2, 6, 1, 3, 5, 7] {
            let step = (done * eighth / 8).max(1);
            candidates.push(("train", step.to_string()));
        }
    }
    let rounds: Vec<_> = candidates.into_iter().unique().collect();
    for (_, step) in rounds.iter().filter(|(purpose, _)| *purpose == "train") {
        let path = ["timeline", name, step];
        saved.add(&path, &runs.respond(&path)?)?;
    }
    for (purpose, step) in &rounds {
        saved.embed_for_run("batch", &[purpose, step])?;
    }
    if let Some(last) = evals.last() {
        for suite in &last.suites {
            let purpose = format!("{SUITE_PREFIX}{}", suite.name);
            saved.embed_for_run("batch", &[&purpose, &last.step.to_string()])?;
        }
    }
    saved.limit = MAX_EMBEDDED_BYTES.min(saved.json.len() + PROMPT_GROUPS_BYTES);
    for (step, group) in prompts.opened_groups().into_iter().unique() {
        let has_step = saved.paths.contains(&format!("batch/{name}/train/{step}"));
        if !has_step && !saved.embed_for_run("group", &[&step.to_string(), &group.to_string()])? {
            break;
        }
    }
    saved.limit = MAX_EMBEDDED_BYTES;
    // Per-token data takes the most space, so it is embedded only for the last and the first step.
    let steps = rounds.iter().filter(|(purpose, _)| *purpose == "train");
    for (purpose, step) in steps.take(2) {
        for group in 0.. {
            if !saved.embed_for_run("tokens", &[purpose, step, &group.to_string()])? {
                break;
            }
        }
    }
    Ok(document(Some(&format!("{{{}}}", saved.json))))
}

struct EmbeddedResponses<'a> {
    runs: &'a Runs,
    run: &'a str,
    /// The embedded API responses so far, as the members of a JSON object that maps each path to
    /// its response.
    json: String,
    paths: HashSet<String>,
    /// The size in bytes that `embed` may let `json` grow to.
    limit: usize,
}

impl EmbeddedResponses<'_> {
    fn embed_for_run(&mut self, what: &str, rest: &[&str]) -> Result<bool, DashboardError> {
        self.embed(&[&[what, self.run], rest].concat())
    }

    /// Embeds the API response for a path in the HTML file. Returns false if the response is empty,
    /// unavailable or over the size limit.
    fn embed(&mut self, path: &[&str]) -> Result<bool, DashboardError> {
        let answer = match self.runs.respond(path) {
            // Skip a response that needs a missing file. For example, a run may have no tokenizer
            // in its folder.
            Err(DashboardError::File { .. }) => return Ok(false),
            answer => answer?,
        };
        if answer == "[]" || self.json.len() + answer.len() > self.limit {
            return Ok(false);
        }
        self.add(path, &answer)?;
        Ok(true)
    }

    /// Embeds a response, whatever its size.
    fn add(&mut self, path: &[&str], answer: &str) -> Result<(), DashboardError> {
        let path = path.join("/");
        let comma = if self.json.is_empty() { "" } else { "," };
        self.json += &format!("{comma}\n{}:{answer}", serde_json::to_string(&path)?);
        self.paths.insert(path);
        Ok(())
    }
}
