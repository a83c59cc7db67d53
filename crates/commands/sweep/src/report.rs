//! Ranks a sweep's settings, finds what undermines the comparison, and writes the winner's config.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
};

use serde::Serialize;
use tina_base::atomic_file::replace_file;
use tina_results::{advice::caveats, measure::Measure, words};

use crate::{
    SweepError,
    changes::{changed_rewards, stored_config},
    comparison::{Difference, Scale, paired_difference, ranking},
    halving::{Progress, Rung, has_failed, mean_score, next_jobs},
    plan::{Member, Plan, Setting},
    results::{MemberResult, Results, example_scores},
};

const WINNER_FILE: &str = "winner.toml";

/// These keys affect a score, and can differ between runs without being varied, mostly through their
/// defaults.
const CONDITIONS: [&str; 5] = [
    "eval.samples",
    "eval.temperature",
    "eval.top_p",
    "eval.max_tokens",
    "model.dtype",
];

#[derive(Debug, Serialize)]
pub struct Report {
    pub folder: PathBuf,
    pub metric: Measure,
    pub examples: usize,
    /// The best comes first. Settings that were stopped earlier follow those that trained longer, and
    /// those that have failed come last.
    pub settings: Vec<SettingReport>,
    /// The config that repeats the best setting's first run, once the sweep is finished.
    pub winner_config: Option<PathBuf>,
    pub caveats: Vec<String>,
    /// Whether no run is left to train.
    #[serde(skip)]
    pub is_finished: bool,
}

#[derive(Debug, Serialize)]
pub struct SettingReport {
    pub label: String,
    pub values: BTreeMap<String, String>,
    /// Whether the scores are those after all steps.
    pub finished: bool,
    #[serde(skip)]
    pub has_failed: bool,
    /// Whether no completion behind the scores was scored.
    #[serde(skip)]
    pub is_unscored: bool,
    pub mean: Option<f64>,
    pub min: Option<f64>,
    pub max: Option<f64>,
    /// This setting minus the best one, after the same share of their steps.
    pub difference: Option<Difference>,
    pub minutes: f64,
    pub cost_usd: f64,
    pub runs: Vec<RunReport>,
}

#[derive(Debug, Serialize)]
pub struct RunReport {
    pub name: String,
    pub seed: u64,
    /// The step that `score` was measured after.
    pub step: Option<u64>,
    pub score: Option<f64>,
    pub error: Option<String>,
    #[serde(skip)]
    pub(crate) run_id: Option<String>,
    #[serde(skip)]
    pub(crate) steps_done: u64,
}

/// A setting with its members' results, and the last rung in which they have one.
#[derive(Clone, Copy)]
struct Standing<'a> {
    setting: &'a Setting,
    results: &'a [MemberResult],
    rung: Rung,
    mean: Option<f64>,
    has_failed: bool,
}

impl<'a> Standing<'a> {
    fn new(setting: &'a Setting, results: &'a [MemberResult], first: Rung) -> Self {
        let progress: Vec<Progress> = results.iter().map(|one| one.progress.clone()).collect();
        let mut rungs = (0..=first.0).map(Rung);
        let rung = rungs.find(|rung| mean_score(&progress, *rung).is_some());
        let rung = rung.unwrap_or(first);
        Self {
            setting,
            results,
            rung,
            mean: mean_score(&progress, rung),
            has_failed: has_failed(&progress),
        }
    }

    fn members(&self) -> impl Iterator<Item = (&'a Member, &'a MemberResult)> {
        self.setting.members.iter().zip(self.results)
    }

    /// Returns the examples' scores for each member that has a result in the rung.
    fn example_scores(&self, rung: Rung, measure: Measure) -> Result<Vec<Vec<f64>>, SweepError> {
        let evaluated = self.members().filter_map(|(member, result)| {
            Some(example_scores(
                member,
                result.progress.evaluated_step(rung)?,
                measure,
            ))
        });
        evaluated.collect()
    }

    fn report(&self, difference: Option<Difference>) -> SettingReport {
        let run = |(member, result): (&Member, &MemberResult)| {
            let step = result.progress.evaluated_step(self.rung);
            RunReport {
                name: member.name().to_owned(),
                seed: member.config().run.seed,
                step,
                score: step.map(|step| result.progress.scores[&step]),
                error: result.error.as_ref().map(ToString::to_string),
                run_id: result.run_id.clone(),
                steps_done: result.progress.steps_done,
            }
        };
        let runs: Vec<RunReport> = self.members().map(run).collect();
        let scores = || runs.iter().filter_map(|run| run.score);

        let is_unscored = |result: &MemberResult| {
            let step = result.progress.evaluated_step(self.rung);
            step.is_some_and(|step| result.is_unscored(step))
        };
        SettingReport {
            is_unscored: self.results.iter().all(is_unscored),
            label: self.setting.label.clone(),
            values: self.setting.values.iter().cloned().collect(),
            finished: self.mean.is_some() && self.rung == Rung(0),
            has_failed: self.has_failed,
            mean: self.mean,
            min: scores().reduce(f64::min),
            max: scores().reduce(f64::max),
            difference,
            minutes: self.results.iter().map(|one| one.seconds / 60.0).sum(),
            cost_usd: self.results.iter().map(|one| one.cost_usd).sum(),
            runs,
        }
    }

    /// Returns what undermines the setting's score, such as truncated completions. Its seeds tend to be
    /// alike in that, so only the first one with caveats is quoted.
    fn caveat(&self) -> Option<String> {
        for (member, result) in self.members() {
            let steps = Vec::from_iter(result.progress.evaluated_step(self.rung));
            let own = caveats::of_steps(&result.evals, &steps);
            if !own.is_empty() {
                return Some(format!("{}: {}", member.name(), own.join(" ")));
            }
        }
        None
    }
}

impl Report {
    pub(crate) fn new(plan: &Plan, results: &Results<'_>) -> Result<Self, SweepError> {
        let settings = plan.settings.iter().zip(&results.members);
        let mut standings: Vec<Standing<'_>> = settings
            .map(|(setting, results)| Standing::new(setting, results, plan.first_rung))
            .collect();
        let measure = results.measure;
        let rounding_error = measure.rounding_error();
        let means = standings
            .iter()
            .map(|one| one.mean.unwrap_or(f64::NEG_INFINITY));
        let order = ranking(&means.collect::<Vec<_>>(), rounding_error);
        standings = order.into_iter().map(|index| standings[index]).collect();
        standings.sort_by_key(|standing| (standing.has_failed, standing.rung));

        let scale = if measure.is_graded() {
            Scale::Reward { rounding_error }
        } else {
            Scale::Accuracy
        };
        let best = &standings[0];
        let mut settings = vec![best.report(None)];
        for other in &standings[1..] {
            let scores = other.example_scores(other.rung, measure)?;
            let best_scores = best.example_scores(other.rung, measure)?;
            settings.push(other.report(paired_difference(&scores, &best_scores, scale)));
        }

        let mut report = Self {
            folder: plan.folder.clone(),
            metric: measure,
            examples: best.setting.members[0].config().eval_examples(),
            settings,
            winner_config: None,
            caveats: Vec::new(),
            is_finished: next_jobs(&results.progress(), plan.first_rung).is_empty(),
        };
        report.caveats = report.own_caveats();
        report.caveats.extend(changed_reward_caveats(plan)?);
        report.caveats.extend(unequal_conditions(plan));
        report.caveats.extend(settings_without_effect(&standings));
        report
            .caveats
            .extend(standings.iter().filter_map(Standing::caveat));
        Ok(report)
    }

    /// Writes the winner's config, or removes that of an earlier table if there is no winner.
    pub(crate) fn update_winner_config(&mut self, plan: &Plan) -> Result<(), SweepError> {
        let best = &self.settings[0];
        let first = best.runs.iter().find(|run| run.score.is_some());
        let winner = first.and_then(|run| plan.members().find(|member| member.name() == run.name));
        match winner {
            Some(member) if self.is_finished && best.finished => {
                self.winner_config = Some(write_winner(plan, member)?);
            }
            _ => remove_winner(plan)?,
        }
        Ok(())
    }

    /// Lets the dashboard show the results so far. A failure must not stop the training.
    pub(crate) fn save_interim(plan: &Plan, results: &Results<'_>, note: &dyn Fn(String)) {
        match Self::new(plan, results) {
            Ok(report) => report.save_table(note),
            Err(error) => note(format!("the results so far can't be ranked: {error}")),
        }
    }

    pub(crate) fn save_table(&self, note: &dyn Fn(String)) {
        if let Err(error) = self.public_table().write(&self.folder) {
            note(format!(
                "the table can't be saved for the dashboard: {error}"
            ));
        }
    }

    fn own_caveats(&self) -> Vec<String> {
        let mut caveats = Vec::new();
        if !self.is_finished {
            caveats.push("The sweep is unfinished, so it has no winner yet.".to_owned());
        }
        let best = &self.settings[0];
        if best.finished
            && best
                .runs
                .iter()
                .any(|run| run.error.is_some() && run.score.is_none())
        {
            caveats.push(
                "The best setting's mean leaves out its failed runs, so it may be too high."
                    .to_owned(),
            );
        }

        let scored = self
            .settings
            .iter()
            .filter(|setting| setting.mean.is_some());
        let count = scored.clone().count();
        if count < 2 {
            return caveats;
        }
        caveats.push(format!(
            "The best setting was selected among {count} by its result on these examples, so that result is \
             optimistic. Confirm it on a test set."
        ));
        if scored.clone().any(|setting| setting.scores().len() == 1) {
            caveats.push(
                "With one seed, an interval leaves out the variation between seeds. Add --vary run.seed=1,2,3."
                    .to_owned(),
            );
        }
        let is_stopped = |setting: &SettingReport| !setting.finished && !setting.has_failed;
        if self.is_finished && scored.clone().any(is_stopped) {
            caveats.push(
                "A setting that was stopped early is compared with the best one at that step, and might have \
                 caught up. The same sweep without halving continues it."
                    .to_owned(),
            );
        }
        caveats
    }

    /// Returns the number of runs that have failed.
    pub fn failures(&self) -> usize {
        let runs = self.settings.iter().flat_map(|setting| &setting.runs);
        runs.filter(|run| run.error.is_some()).count()
    }
}

impl SettingReport {
    /// Returns the scores of the runs that have one.
    pub fn scores(&self) -> Vec<f64> {
        self.runs.iter().filter_map(|run| run.score).collect()
    }
}

fn changed_reward_caveats(plan: &Plan) -> Result<Vec<String>, SweepError> {
    let mut members_by_change: BTreeMap<String, u64> = BTreeMap::new();
    for member in plan.members() {
        for change in changed_rewards(member)? {
            *members_by_change.entry(change).or_default() += 1;
        }
    }
    let caveat = |(change, count)| {
        format!(
            "{change} has changed since it scored {}, so the results may not be comparable. \
             To train all runs anew, give the sweep another --name.",
            words::count(count, "run")
        )
    };
    Ok(members_by_change.into_iter().map(caveat).collect())
}

/// Names the [`CONDITIONS`] in which the runs differ although the table doesn't show them.
fn unequal_conditions(plan: &Plan) -> Vec<String> {
    let mut values_by_key: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for config in plan.members().map(Member::config) {
        for key in config.keys() {
            let has_no_effect = key.key == "eval.top_p" && config.eval.temperature == 0.0;
            if CONDITIONS.contains(&&*key.key) && !has_no_effect {
                values_by_key.entry(key.key).or_default().insert(key.value);
            }
        }
    }
    for (varied, _) in &plan.settings[0].values {
        values_by_key.remove(varied);
    }
    values_by_key.retain(|_, values| values.len() > 1);

    let caveat = |(key, values): (String, BTreeSet<String>)| {
        format!(
            "The runs also differ in {key} ({}), which affects their scores.",
            Vec::from_iter(values).join(", ")
        )
    };
    values_by_key.into_iter().map(caveat).collect()
}

/// Names the settings whose first seed has trained the same adapter as that of a better one.
fn settings_without_effect(standings: &[Standing<'_>]) -> Vec<String> {
    let mut label_by_adapter = BTreeMap::new();
    let mut caveats = Vec::new();
    for standing in standings {
        let Some(adapter) = standing.results[0].adapter else {
            continue;
        };
        let label = &standing.setting.label;
        let first = *label_by_adapter.entry(adapter).or_insert(label);
        if first != label {
            caveats.push(format!("{label} has trained the same adapter as {first}."));
        }
    }
    caveats
}

/// Writes the member's config, as that of a run of its own beside the sweep.
fn write_winner(plan: &Plan, member: &Member) -> Result<PathBuf, SweepError> {
    let mut config = member.config().clone();
    if config.data.epochs.is_some() {
        // The number of steps was unknown when the sweep started.
        config = stored_config(&config)?;
    }
    let name = plan
        .folder
        .file_name()
        .unwrap_or_default()
        .to_string_lossy();
    config.run.name = format!("{name}-winner");
    config.run.dir = plan
        .folder
        .parent()
        .unwrap_or(&plan.folder)
        .display()
        .to_string();
    let path = plan.folder.join(WINNER_FILE);
    let text = format!(
        "# This repeats the run {}.\n\n{}",
        member.name(),
        config.to_toml()
    );
    replace_file(&path, text).map_err(SweepError::in_file(&path))?;
    Ok(path)
}

fn remove_winner(plan: &Plan) -> Result<(), SweepError> {
    let path = plan.folder.join(WINNER_FILE);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(SweepError::in_file(&path)(error))
        }
        _ => Ok(()),
    }
}
