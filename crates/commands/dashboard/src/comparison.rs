//! The tables of the view Compare. A sweep has the table that `tina sweep` printed. The other runs get a row
//! for each experiment, with its seeds.

use std::{
    cmp::Ordering,
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use itertools::Itertools as _;
use serde::Serialize;
use tina_config::differing_settings;
use tina_metrics::Metric;
use tina_proto::v1::EvalRecord;
use tina_results::{
    measure::Measure,
    summary::{best_step, comparable, since_last_change},
    unscored::is_unscored_eval,
};
use tina_run::{
    experiment::{Experiment, SEED_KEY},
    sweep_table::SweepTable,
};

use crate::{DashboardError, Runs, open_run::OpenRun};

/// The number of last steps whose mean is a run's training reward.
const RECENT_STEPS: u64 = 10;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Comparison {
    sweeps: Vec<SweepResult>,
    experiments: Vec<ExperimentRow>,
    /// These say why runs of a sweep are among the experiments, or why a run is nowhere.
    remarks: Vec<String>,
}

#[derive(Debug, Serialize)]
struct SweepResult {
    name: String,
    title: String,
    head: Vec<String>,
    rows: Vec<SettingRow>,
    remarks: Vec<String>,
}

#[derive(Debug, Serialize)]
struct SettingRow {
    cells: Vec<String>,
    /// The names of the runs that have started.
    runs: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ExperimentRow {
    /// Each run has another seed.
    runs: Vec<String>,
    /// The values of the keys in which the runs of all rows differ.
    settings: BTreeMap<String, String>,
    /// Why this isn't part of an earlier row with the same settings.
    distinction: Option<String>,
    held_out: Option<OverSeeds>,
    best: Option<OverSeeds>,
    training_reward: Option<OverSeeds>,
}

/// The mean and the range of a result of each seed.
#[derive(Debug, Serialize)]
struct OverSeeds {
    mean: f64,
    min: f64,
    max: f64,
    seeds: usize,
    /// These are the earliest and the latest step that went into any of the results.
    first_step: u64,
    last_step: u64,
    is_accuracy: bool,
}

/// One seed's result, and the steps that it is of.
struct SeedResult {
    value: f64,
    first_step: u64,
    last_step: u64,
}

impl OverSeeds {
    fn new(results: &[SeedResult]) -> Option<Self> {
        let values = || results.iter().map(|one| one.value);
        Some(Self {
            min: values().reduce(f64::min)?,
            max: values().reduce(f64::max)?,
            mean: values().sum::<f64>() / results.len() as f64,
            seeds: results.len(),
            first_step: results.iter().map(|one| one.first_step).min()?,
            last_step: results.iter().map(|one| one.last_step).max()?,
            is_accuracy: false,
        })
    }
}

/// What is read of a run outside a sweep. Its journal isn't kept open, because a folder may have hundreds.
struct ComparedRun {
    name: String,
    seed: Option<u64>,
    settings: BTreeMap<String, String>,
    experiment: Experiment,
    evals: Vec<EvalRecord>,
    training_reward: Option<SeedResult>,
}

impl ComparedRun {
    fn read(run: &OpenRun) -> Result<Self, DashboardError> {
        let done = run.reader.steps_done()?;
        let mut steps = run.reader.steps(done.saturating_sub(RECENT_STEPS))?;
        // A change after the last step has affected none yet.
        if let Some(last) = steps.last_mut() {
            last.precedes_change = false;
        }
        let recent = since_last_change(&steps).iter();
        let recent = recent.filter_map(|one| Some((one.step, one.get(Metric::RewardMean)?)));
        let recent = recent.collect_vec();
        let training_reward = recent
            .first()
            .zip(recent.last())
            .map(|(first, last)| SeedResult {
                value: recent.iter().map(|(_, reward)| reward).sum::<f64>() / recent.len() as f64,
                first_step: first.0,
                last_step: last.0,
            });

        Ok(Self {
            name: run.name.clone(),
            seed: run.config.as_ref().map(|config| config.run.seed),
            settings: BTreeMap::new(),
            experiment: Experiment::read(&run.reader, &run.folder)?,
            evals: run.reader.evals()?,
            training_reward,
        })
    }

    /// Returns why the run isn't another seed of `seeds`, which have the same settings.
    fn distinction(&self, seeds: &[Self]) -> Option<String> {
        let first = &seeds[0];
        if self.seed.is_none() || first.seed.is_none() {
            return Some("a config can't be read".to_owned());
        }
        let differences = self.experiment.differences(&first.experiment);
        if !differences.is_empty() {
            let differences = differences.join(", ");
            return Some(format!("differs from {} in {differences}", first.name));
        }
        // A repetition would count twice in the mean, and make the seeds look more alike than they are.
        let repeated = seeds.iter().find(|one| one.seed == self.seed)?;
        Some(format!("repeats {} with the same seed", repeated.name))
    }
}

pub(crate) fn tables(runs: &Runs) -> Result<Comparison, DashboardError> {
    let mut comparison = Comparison::default();
    let mut folders = runs.folders()?;
    let sweeps = folders.iter().filter_map(|(_, run)| runs.sweep_of(run));
    let sweeps = sweeps.unique().map(Path::to_owned).collect_vec();
    for sweep in sweeps {
        let whole = sweep.canonicalize().unwrap_or_else(|_| sweep.clone());
        let name = whole.file_name().unwrap_or_default().to_string_lossy();
        match SweepTable::read(&sweep) {
            Ok(table) => {
                let result = sweep_result(runs, &name, &sweep, table, &mut folders);
                comparison.sweeps.push(result);
            }
            Err(error) => {
                let problem = match error.kind() {
                    ErrorKind::NotFound => "has no stored result".to_owned(),
                    _ => format!("has a result that can't be read ({error})"),
                };
                comparison.remarks.push(format!(
                    "The sweep {name} {problem}. Repeat its `tina sweep` command, which trains only what is missing."
                ));
            }
        }
    }

    let (mut others, mut configs) = (Vec::new(), Vec::new());
    for (name, folder) in folders {
        let read = runs
            .open_run(&name, folder)
            .and_then(|run| Ok((ComparedRun::read(&run)?, run.config)));
        match read {
            Ok((run, config)) => {
                configs.extend(config.map(|config| (others.len(), config)));
                others.push(run);
            }
            Err(error) => comparison
                .remarks
                .push(format!("{name} is left out: {error}")),
        }
    }
    let settings = differing_settings(&configs.iter().map(|(_, config)| config).collect_vec());
    for ((at, _), mut settings) in configs.iter().zip(settings) {
        settings.remove(SEED_KEY);
        others[*at].settings = settings;
    }
    comparison.experiments = experiment_rows(others);
    Ok(comparison)
}

/// Takes the table's runs out of `folders`.
fn sweep_result(
    runs: &Runs,
    name: &str,
    sweep: &Path,
    table: SweepTable,
    folders: &mut Vec<(String, PathBuf)>,
) -> SweepResult {
    let (mut rows, mut outdated) = (Vec::new(), Vec::new());
    for row in table.rows {
        let mut names = Vec::new();
        for member in row.members {
            let own = sweep.join(&member.name);
            let found = folders.extract_if(.., |(_, folder)| *folder == own).next();
            let run = found.and_then(|(name, folder)| runs.open_run(&name, folder).ok());
            let run_id = run.as_ref().and_then(|run| run.reader.run_id().ok());
            let done = run.as_ref().and_then(|run| run.reader.steps_done().ok());
            if run_id != member.run_id || done.unwrap_or(0) != member.steps_done {
                outdated.push(member.name);
            }
            names.extend(run.map(|run| run.name));
        }
        rows.push(SettingRow {
            cells: row.cells.into(),
            runs: names,
        });
    }

    let mut remarks = table.remarks;
    if !outdated.is_empty() {
        let outdated = outdated.join(", ");
        let remark = format!(
            "This table is older than the present state of {outdated}. `tina sweep` updates it whenever a run ends."
        );
        remarks.insert(0, remark);
    }
    SweepResult {
        name: name.to_owned(),
        title: table.title,
        head: table.head.into(),
        rows,
        remarks,
    }
}

fn experiment_rows(runs: Vec<ComparedRun>) -> Vec<ExperimentRow> {
    let mut experiments: Vec<(Vec<ComparedRun>, Option<String>)> = Vec::new();
    'runs: for run in runs {
        let mut distinction = None;
        for (seeds, _) in &mut experiments {
            if seeds[0].settings != run.settings {
                continue;
            }
            let Some(reason) = run.distinction(seeds) else {
                seeds.push(run);
                continue 'runs;
            };
            distinction.get_or_insert(reason);
        }
        experiments.push((vec![run], distinction));
    }

    experiments.sort_by(|(one, _), (other, _)| by_values(&one[0].settings, &other[0].settings));
    let rows = experiments.into_iter();
    rows.map(|(seeds, distinction)| experiment_row(seeds, distinction))
        .collect()
}

/// Orders settings by their values, and numbers by their size.
fn by_values(one: &BTreeMap<String, String>, other: &BTreeMap<String, String>) -> Ordering {
    let number = |value: &str| value.parse().unwrap_or(f64::INFINITY);
    let mut orders = one.values().zip(other.values()).map(|(own, theirs)| {
        let by_size = number(own).total_cmp(&number(theirs));
        by_size.then_with(|| own.cmp(theirs))
    });
    let first = orders.find(|order| order.is_ne());
    first.unwrap_or_else(|| one.len().cmp(&other.len()))
}

fn experiment_row(seeds: Vec<ComparedRun>, distinction: Option<String>) -> ExperimentRow {
    let measure = Measure::from_evals(seeds.iter().flat_map(|run| comparable(&run.evals)));
    let evaluated = |step_of: fn(&[EvalRecord]) -> Option<u64>| {
        let results = seeds.iter().filter_map(|run| {
            let (evals, step) = (comparable(&run.evals), step_of(&run.evals)?);
            let eval = evals.iter().find(|eval| eval.step == step)?;
            (step > 0 && !is_unscored_eval(eval)).then(|| SeedResult {
                value: measure.estimate(eval).mean,
                first_step: step,
                last_step: step,
            })
        });
        Some(OverSeeds {
            is_accuracy: !measure.is_graded(),
            ..OverSeeds::new(&results.collect_vec())?
        })
    };

    let held_out = evaluated(|evals| Some(evals.last()?.step));
    let best = evaluated(best_step);
    let settings = seeds[0].settings.clone();
    let runs = seeds.iter().map(|run| run.name.clone()).collect();
    let rewards = seeds.into_iter().filter_map(|run| run.training_reward);
    ExperimentRow {
        runs,
        settings,
        distinction,
        held_out,
        best,
        training_reward: OverSeeds::new(&rewards.collect_vec()),
    }
}
