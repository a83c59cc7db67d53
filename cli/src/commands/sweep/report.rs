//! The result of a sweep, as a table and as JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
};

use serde::Serialize;
use tina_results::{
    advice::caveats,
    measure::{Measure, reward_decimals},
};
use tina_run::atomic::replace_file;
use tina_sweep::{
    comparison::{Difference, Scale, mean, paired_difference, ranking},
    halving::{Progress, Rung, has_failed, mean_score, next_jobs},
};

use super::{
    changes::{changed_rewards, stored_config},
    plan::{Member, Plan, Setting},
    results::{MemberResult, Results, example_scores},
};
use crate::{Failure, run, words};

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

#[derive(Serialize)]
pub(super) struct Report {
    folder: PathBuf,
    metric: Measure,
    examples: usize,
    /// The best comes first. Settings that were stopped earlier follow those that trained longer, and
    /// those that have failed come last.
    settings: Vec<SettingReport>,
    /// The config that repeats the best setting's first run, once the sweep is finished.
    winner_config: Option<PathBuf>,
    caveats: Vec<String>,
    /// Whether no run is left to train.
    #[serde(skip)]
    is_finished: bool,
}

#[derive(Serialize)]
struct SettingReport {
    label: String,
    values: BTreeMap<String, String>,
    /// Whether the scores are those after all steps.
    finished: bool,
    #[serde(skip)]
    has_failed: bool,
    /// Whether no completion behind the scores was scored.
    #[serde(skip)]
    is_unscored: bool,
    mean: Option<f64>,
    min: Option<f64>,
    max: Option<f64>,
    /// This setting minus the best one, after the same share of their steps.
    difference: Option<Difference>,
    minutes: f64,
    cost_usd: f64,
    runs: Vec<RunReport>,
}

#[derive(Serialize)]
struct RunReport {
    name: String,
    seed: u64,
    /// The step that `score` was measured after.
    step: Option<u64>,
    score: Option<f64>,
    error: Option<String>,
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
    fn example_scores(&self, rung: Rung, measure: Measure) -> Result<Vec<Vec<f64>>, Failure> {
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
                error: result.error.clone(),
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
    /// Also writes the winner's config, or removes that of an earlier table if there is no winner.
    pub(super) fn new(plan: &Plan, results: &Results<'_>) -> Result<Self, Failure> {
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

        let is_finished = next_jobs(&results.progress(), plan.first_rung).is_empty();
        let winner = best
            .members()
            .find(|(_, one)| one.progress.evaluated_step(Rung(0)).is_some());
        let winner_config = match winner {
            Some((member, _)) if is_finished => Some(write_winner(plan, member)?),
            _ => {
                remove_winner(plan)?;
                None
            }
        };

        let mut report = Self {
            folder: plan.folder.clone(),
            metric: measure,
            examples: best.setting.members[0].config().eval_examples(),
            settings,
            winner_config,
            caveats: Vec::new(),
            is_finished,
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

    pub(super) fn text(&self) -> String {
        let (name, unit) = if self.metric.is_graded() {
            ("Mean reward", "")
        } else {
            ("Accuracy", " in %")
        };
        let mut lines = vec![format!(
            "{name} on {} held-out examples{unit}:",
            self.examples
        )];
        let head = [
            "SETTING",
            "SEEDS",
            "STEPS",
            "MEAN",
            "RANGE",
            "TO THE BEST (95 %)",
            "MINUTES",
            "COST",
        ];
        let mut rows = vec![head.map(str::to_owned)];
        rows.extend(self.settings.iter().map(|setting| setting.row(self.metric)));
        if self.settings[0].mean.is_some() && !self.settings[0].has_failed {
            let label = if self.is_finished {
                "best"
            } else {
                "best so far"
            };
            rows[1][5] = label.to_owned();
        }
        lines.extend(words::columns(&rows));
        lines.push(String::new());
        let runs = self.settings.iter().flat_map(|setting| &setting.runs);
        lines.extend(
            runs.filter_map(|run| Some(format!("{} failed: {}", run.name, run.error.as_ref()?))),
        );
        lines.extend(self.caveats.iter().cloned());
        if let Some(config) = &self.winner_config {
            let path = run::shortest(config).display().to_string();
            let (label, tina) = (&self.settings[0].label, run::program());
            lines.push(format!(
                "To repeat the best setting, {label}:\n  {tina} up {}",
                words::argument(&path)
            ));
        }
        lines.join("\n") + "\n"
    }
}

impl SettingReport {
    fn scores(&self) -> Vec<f64> {
        self.runs.iter().filter_map(|run| run.score).collect()
    }

    fn row(&self, measure: Measure) -> [String; 8] {
        let (factor, digits) = if measure.is_graded() {
            (1.0, reward_decimals([measure.floor(), measure.span()]))
        } else {
            (100.0, 1)
        };
        let plain = |value: f64| format!("{:.digits$}", factor * value);
        let signed = |value: f64| format!("{:+.digits$}", factor * value);
        let (scored, all) = (self.scores().len(), self.runs.len());
        let steps: Vec<f64> = self
            .runs
            .iter()
            .filter_map(|run| Some(run.step? as f64))
            .collect();
        let difference = self.difference.map(|one| {
            let noise = if one.within_noise {
                ", within noise"
            } else {
                ""
            };
            format!(
                "{} ({} to {}){noise}",
                signed(one.value),
                signed(one.low),
                signed(one.high)
            )
        });
        let range = match (self.min, self.max) {
            (Some(min), Some(max)) if scored > 1 => {
                Some(format!("{} to {}", plain(min), plain(max)))
            }
            _ => None,
        };
        let cells = [
            Some(self.label.clone()),
            Some(if scored == all {
                all.to_string()
            } else {
                format!("{scored} of {all}")
            }),
            (scored > 0).then(|| format!("{:.0}", mean(&steps))),
            if self.is_unscored {
                Some("unscored".to_owned())
            } else {
                self.mean.map(plain)
            },
            range,
            if self.has_failed {
                Some("failed".to_owned())
            } else {
                difference
            },
            Some(format!("{:.1}", self.minutes)),
            (self.cost_usd > 0.0).then(|| words::cost("", self.cost_usd)),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }
}

fn changed_reward_caveats(plan: &Plan) -> Result<Vec<String>, Failure> {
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
fn write_winner(plan: &Plan, member: &Member) -> Result<PathBuf, Failure> {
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
    replace_file(&path, text).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(path)
}

fn remove_winner(plan: &Plan) -> Result<(), Failure> {
    let path = plan.folder.join(WINNER_FILE);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("{}: {error}", path.display()).into())
        }
        _ => Ok(()),
    }
}
