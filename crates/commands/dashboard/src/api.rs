//! The dashboard's JSON API.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use itertools::Itertools as _;
use serde::Serialize;
use serde_json::{Value, json};
use tina_base::RoundId;
use tina_config::{AdapterName, RunConfig, differing_settings};
use tina_metrics::json;
use tina_model_files::Tokenizer;
use tina_proto::v1;
use tina_results::{
    advice::{
        bottleneck::bottleneck,
        notes::{Audience, LOOK_BACK},
    },
    answers::{labels_text, sources_text},
    measure::Measure,
    summary::best_step,
    task_metrics,
    unscored::is_unscored_eval,
};
use tina_run::{
    EndReason, RunLifecycle,
    attempt::journal_age,
    folder::{JOURNAL_FILE, LOCK, TOKENIZER_FILE},
    improvement::last_report,
    public,
};
use tokio::{sync::watch, time::Instant};

use crate::{
    DashboardError, comparison, completions, corrections, early_accuracy, examples, logs,
    markers::markers, metrics, notes, open_run::OpenRun, stages::stages, timeline,
    training_prompts, workers::WorkerHistories,
};

/// An open dashboard asks for its run within this time, even from a background tab, whose timers
/// are late (`POLL_INTERVAL_MS` in `web/page.js`).
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(4);

/// Where a path has `eval` for the held-out examples, this and a name stand for one of `eval.suites`.
pub(crate) const SUITE_PREFIX: &str = "suite:";

/// The path of the model's API, which the dashboard uses for chat and feedback.
#[derive(Clone, Copy, Debug, Serialize)]
pub enum ModelApi {
    /// The server has a single run, whose model API is at `v1`.
    #[serde(rename = "v1")]
    Own,
    /// Each run has its own model API, at `runs/{run}/v1`.
    #[serde(rename = "runs/{run}/v1")]
    ByRun,
}

/// The runs that a dashboard shows: a single run's folder, or all runs in a parent folder.
#[derive(Clone, Debug)]
pub struct Runs {
    folder: PathBuf,
    api: Option<ModelApi>,
    /// The adapter that the chat starts with.
    adapter: AdapterName,
    /// The latest status from the coordinator, if it runs in this process.
    now: Option<watch::Receiver<Arc<v1::RunStatus>>>,
    /// The tokenizer that was loaded last, and the id of its run.
    tokenizer: Arc<Mutex<Option<(String, Tokenizer)>>>,
    workers: Arc<WorkerHistories>,
    /// When a client last asked for a run.
    polled_at: watch::Sender<Option<Instant>>,
    audience: Audience,
}

/// A run in the list of a folder's runs.
#[derive(Debug, Default, Serialize)]
pub struct RunListEntry {
    pub name: String,
    pub state: Option<RunLifecycle>,
    pub end: Option<v1::RunEnd>,
    pub done: u64,
    pub planned: Option<u64>,
    /// The accuracy of the newest evaluation.
    pub accuracy: Option<f64>,
    /// The mean reward of the newest evaluation, if the run's reward is graded.
    pub reward: Option<f64>,
    /// The step after which that evaluation was made.
    pub evaluated_step: Option<u64>,
    pub is_in_sweep: bool,
    /// The seconds since the run last wrote to its database (the journal).
    pub age: f64,
    pub error: Option<String>,
    /// The run's values of the config keys in which the folder's runs differ.
    pub settings: BTreeMap<String, String>,
}

impl Runs {
    /// Renders the in-process coordinator's latest status as Prometheus metrics.
    pub(crate) fn metrics(&self) -> Option<String> {
        let now = self.now.as_ref()?;
        Some(metrics::text(&now.borrow()))
    }

    /// Opens the run in `folder`, or all runs in its subfolders.
    pub fn open(folder: &Path) -> Result<Self, DashboardError> {
        let runs = Self {
            folder: folder.to_owned(),
            api: None,
            adapter: AdapterName::DEFAULT,
            now: None,
            tokenizer: Arc::default(),
            workers: Arc::default(),
            polled_at: watch::Sender::default(),
            audience: Audience::Operator,
        };
        if runs.folders()?.is_empty() {
            return Err(DashboardError::NoRun(folder.to_owned()));
        }
        Ok(runs)
    }

    /// Shows only the runs' [public view](tina_run::public), with their examples and completions.
    pub(crate) fn for_sharing(self) -> Self {
        let audience = Audience::Public;
        Self { audience, ..self }
    }

    /// Subscribes to status updates from the coordinator in this process.
    #[must_use]
    pub fn with_status(self, now: watch::Receiver<Arc<v1::RunStatus>>) -> Self {
        let now = Some(now);
        Self { now, ..self }
    }

    #[must_use]
    pub fn with_api(self, api: ModelApi) -> Self {
        let api = Some(api);
        Self { api, ..self }
    }

    #[must_use]
    pub fn with_adapter(self, adapter: AdapterName) -> Self {
        Self { adapter, ..self }
    }

    /// Gives open dashboards the time to read how a run has ended, before its server exits. They
    /// couldn't tell success from a crash otherwise. Returns at once if none is open.
    pub async fn wait_for_viewers(&self) {
        let polled_at = *self.polled_at.borrow();
        if polled_at.is_some_and(|time| time.elapsed() < 2 * MAX_POLL_INTERVAL) {
            tokio::time::sleep(MAX_POLL_INTERVAL).await;
        }
    }

    /// The folder of the run with this name.
    pub fn folder_of(&self, name: &str) -> Result<PathBuf, DashboardError> {
        let found = self.folders()?.into_iter().find(|(known, _)| known == name);
        let (_, folder) = found.ok_or_else(|| DashboardError::Unknown(format!("run {name}")))?;
        Ok(folder)
    }

    /// Returns the JSON response for a request path, given as its segments.
    pub fn respond(&self, path: &[&str]) -> Result<String, DashboardError> {
        let unknown = || DashboardError::Unknown(path.join("/"));
        let number = |text: &str| text.parse::<u64>().map_err(|_| unknown());
        let round = |purpose: &str, step: &str| match purpose {
            "train" => Ok(RoundId::train(number(step)?)),
            _ if purpose == "eval" || purpose.starts_with(SUITE_PREFIX) => {
                Ok(RoundId::eval(number(step)?))
            }
            _ => Err(unknown()),
        };
        Ok(match *path {
            ["runs"] => serde_json::to_string(&self.list()?),
            ["comparison"] => serde_json::to_string(&comparison::tables(self)?),
            ["run", run, after] => {
                self.polled_at.send_replace(Some(Instant::now()));
                serde_json::to_string(&self.run(run, number(after)?)?)
            }
            ["improvement", run] => serde_json::to_string(&last_report(&self.folder_of(run)?)),
            ["problems", run] => {
                serde_json::to_string(&examples::example_results(&self.find(run)?)?)
            }
            ["prompts", run, page, query] => {
                // Without the prefix, an empty search or `..` wouldn't survive as a part of a URL.
                let search = query.strip_prefix("q=").ok_or_else(unknown)?;
                let page = number(page)? as usize;
                serde_json::to_string(&training_prompts::page(&self.find(run)?, page, search)?)
            }
            ["batch", run, purpose, step] => {
                let round = round(purpose, step)?;
                let run = self.find(run)?;
                let tokenizer = || self.tokenizer(&run);
                let groups = run.groups(round, purpose.strip_prefix(SUITE_PREFIX))?;
                serde_json::to_string(&completions::batch(&run, round, groups, tokenizer)?)
            }
            ["group", run, step, group] => {
                let (round, group) = (round("train", step)?, number(group)? as u32);
                let run = self.find(run)?;
                let tokenizer = || self.tokenizer(&run);
                let groups = group..group.saturating_add(1);
                serde_json::to_string(&completions::batch(&run, round, groups, tokenizer)?)
            }
            ["tokens", run, purpose, step, group] => {
                let group = round(purpose, step)?.group(number(group)? as u32);
                let run = self.find(run)?;
                let tokenizer = self.tokenizer(&run)?;
                serde_json::to_string(&completions::tokens(&run, group, &tokenizer)?)
            }
            ["timeline", run, step] => {
                serde_json::to_string(&timeline::lanes(&self.find(run)?.reader, number(step)?)?)
            }
            ["log", run, file, offset] => {
                let run = self.find(run)?;
                let file = run.logs().into_iter().find(|log| log == file);
                let path = run.folder.join("logs").join(file.ok_or_else(unknown)?);
                serde_json::to_string(&logs::after(&path, number(offset)?)?)
            }
            _ => return Err(unknown()),
        }?)
    }

    /// Returns the first run's data as JSON, without its completions.
    pub fn only(&self) -> Result<String, DashboardError> {
        let folders = self.folders()?;
        self.respond(&["run", folders.first().map_or("", |(name, _)| name), "0"])
    }

    /// Returns the name and folder of each run. The runs of a sweep are named `SWEEP/RUN`.
    pub(crate) fn folders(&self) -> Result<Vec<(String, PathBuf)>, DashboardError> {
        if is_run(&self.folder) {
            // The path may be `.`, so its name comes from the absolute path.
            let whole = self.folder.canonicalize();
            let name = whole.as_ref().unwrap_or(&self.folder).file_name();
            let name = name.unwrap_or_default().to_string_lossy().into_owned();
            return Ok(vec![(name, self.folder.clone())]);
        }
        let entries = subfolders(&self.folder).map_err(|source| DashboardError::File {
            path: self.folder.clone(),
            source,
        })?;

        let mut runs = Vec::new();
        for (name, folder) in entries {
            if is_run(&folder) {
                runs.push((name, folder));
            } else if folder.join(LOCK).exists() {
                // A sweep locks its folder. Caches with journals, such as that of pass rates, don't.
                let members = subfolders(&folder).unwrap_or_default().into_iter();
                let members = members.filter(|(_, member)| is_run(member));
                runs.extend(members.map(|(member, path)| (format!("{name}/{member}"), path)));
            }
        }
        runs.sort();
        Ok(runs)
    }

    pub(crate) fn find(&self, name: &str) -> Result<OpenRun, DashboardError> {
        self.open_run(name, self.folder_of(name)?)
    }

    pub(crate) fn open_run(&self, name: &str, folder: PathBuf) -> Result<OpenRun, DashboardError> {
        OpenRun::open(name.to_owned(), folder, self.audience)
    }

    /// Returns the folder of the sweep that a run belongs to, if the whole sweep is shown.
    pub(crate) fn sweep_of<'a>(&self, run_dir: &'a Path) -> Option<&'a Path> {
        let parent = run_dir.parent()?;
        (run_dir != self.folder && parent.join(LOCK).exists()).then_some(parent)
    }

    pub fn list(&self) -> Result<Vec<RunListEntry>, DashboardError> {
        let read = |name: &str, folder: PathBuf| -> Result<_, DashboardError> {
            let run = self.open_run(name, folder)?;
            let done = run.reader.steps_done()?;
            let end = run.end()?;
            let newest = run
                .reader
                .evals()?
                .pop()
                .filter(|eval| !is_unscored_eval(eval));
            let entry = RunListEntry {
                state: Some(lifecycle(end.as_ref())),
                end: end.as_ref().map(EndReason::to_wire),
                done,
                planned: run.planned(),
                accuracy: newest.as_ref().map(|eval| eval.accuracy),
                evaluated_step: newest.as_ref().map(|eval| eval.step),
                reward: newest.and_then(|eval| Some(eval.reward?.mean)),
                ..RunListEntry::default()
            };
            Ok((entry, run.config))
        };
        let (mut entries, mut configs) = (Vec::new(), Vec::new());
        for (name, folder) in self.folders()? {
            let age = journal_age(&folder).as_secs_f64();
            let is_in_sweep = self.sweep_of(&folder).is_some();
            let (mut entry, mut config) = (RunListEntry::default(), None);
            match read(&name, folder) {
                Ok(found) => (entry, config) = found,
                Err(error) => entry.error = Some(error.to_string()),
            }
            configs.extend(config.map(|config| (entries.len(), config)));
            entries.push(RunListEntry {
                name,
                is_in_sweep,
                age,
                ..entry
            });
        }
        let settings = differing_settings(&configs.iter().map(|(_, config)| config).collect_vec());
        for ((at, _), settings) in configs.iter().zip(settings) {
            entries[*at].settings = settings;
        }
        Ok(entries)
    }

    /// Returns a run's data without completions. Only the steps after step number `after` are
    /// included. The turning point needs all steps, so it is included only if `after` is 0.
    fn run(&self, name: &str, after: u64) -> Result<Value, DashboardError> {
        let run = self.find(name)?;
        let (reader, config) = (&run.reader, run.config.as_ref());
        let done = reader.steps_done()?;
        let end = run.end()?;
        let mut steps = reader.steps(after.min(done.saturating_sub(LOOK_BACK as u64)))?;
        let evals = reader.evals()?;
        let counters = reader.counters()?;
        let notes = run.notes(end.as_ref(), done, &steps, &evals);
        let bottleneck = config.and_then(|config| bottleneck(&steps, config));
        let now = self.live_status(&run)?;
        let forks = reader.forks()?;
        let changes = public::changes(reader, &run.folder)?;
        let stages = stages(&run, done);
        let events = now.as_ref().map_or(&[][..], |now| &now.events);
        let worker_changes = self.workers.changes(&run, &steps, &forks, events)?;
        let markers = markers(&stages, &forks, &changes, &worker_changes);

        let forks = forks.into_iter().map(public::fork).collect_vec();
        let mut about = json!({"config": run.keys(), "logs": run.logs(), "forks": forks});
        if after == 0 {
            about["turn"] = notes::transition(&steps, config).into();
        }
        if self.audience == Audience::Public {
            steps = steps.into_iter().map(public::step).collect();
        }
        let (measure, best) = (Measure::for_run(&evals), best_step(&evals));
        steps.retain(|step| step.step > after);
        early_accuracy::fill(&mut steps);

        let mut answer = json!({
            "name": run.name,
            "run_id": reader.run_id()?,
            "state": lifecycle(end.as_ref()),
            "end": end.as_ref().map(EndReason::to_wire),
            "done": done,
            "planned": run.planned(),
            "seconds": counters.elapsed_seconds,
            "cost_usd": config.map_or(0.0, |config| counters.cost_usd(config)),
            "learner_wait_seconds": counters.learner_wait_seconds,
            "rollout_wait_seconds": counters.rollout_wait_seconds,
            "phases": counters.phases,
            "bottleneck": bottleneck,
            "steps": Value::from_iter(steps.iter().map(json::step)),
            "evals": Value::from_iter(evals.iter().map(json::eval)),
            "changes": changes,
            "stages": stages,
            "worker_changes": worker_changes,
            "markers": markers,
            "best": best,
            "measure": measure,
            "has_accuracy": measure.has_accuracy(),
            "is_pure_distillation": config.is_some_and(|config| config.is_pure_distillation()),
            "has_environment": config.is_some_and(RunConfig::has_environment),
            "notes": notes,
            "now": now,
            "about": about,
        });
        if let Some(latest) = evals.last() {
            add_details(&mut answer, latest, measure);
        }
        if let Some(api) = self.api {
            answer["api"] = json!(api);
            answer["adapter"] = self.adapter.to_string().into();
            corrections::add_state(&mut answer, &run, lifecycle(end.as_ref()));
        }
        Ok(answer)
    }

    /// Returns the status of the run's coordinator, if that is in this process.
    fn live_status(&self, run: &OpenRun) -> Result<Option<v1::RunStatus>, DashboardError> {
        let run_id = run.reader.run_id()?;
        let now = self.now.as_ref().map(|now| now.borrow().clone());
        let now = now.filter(|now| run.is_described_by(now, &run_id));
        Ok(now.map(|now| v1::RunStatus {
            tail: Vec::new(),
            evals: Vec::new(),
            ..v1::RunStatus::clone(&now)
        }))
    }

    fn tokenizer(&self, run: &OpenRun) -> Result<Tokenizer, DashboardError> {
        let lock = self.tokenizer.lock();
        let mut kept = lock.unwrap_or_else(|lock| lock.into_inner());
        // A run that overwrites another one has the same folder, but may have another tokenizer.
        let run_id = run.reader.run_id()?;
        if let Some((kept_for, tokenizer)) = &*kept
            && *kept_for == run_id
        {
            return Ok(tokenizer.clone());
        }
        let path = run.folder.join(TOKENIZER_FILE);
        let json = fs::read(&path).map_err(|source| DashboardError::File { path, source })?;
        let mut tokenizer = Tokenizer::from_json(&json)?;
        tokenizer.set_reply_format(run.reply_format());
        *kept = Some((run_id, tokenizer.clone()));
        Ok(tokenizer)
    }
}

/// Adds an evaluation's accuracy per label and per dataset, and the metrics of its task.
fn add_details(answer: &mut Value, eval: &v1::EvalRecord, measure: Measure) {
    if measure.has_accuracy() && !is_unscored_eval(eval) {
        if let Some(labels) = labels_text(&eval.labels) {
            answer["labels"] = labels.into();
        }
        if let Some(sources) = sources_text(&eval.sources) {
            answer["sources"] = sources.into();
        }
    }
    if !eval.metrics.is_empty() {
        answer["metrics"] = task_metrics::fields(&eval.metrics).join(", ").into();
        let title =
            |metric: &v1::TaskMetric| json!([metric.name, task_metrics::title(&metric.name)]);
        answer["metric_titles"] = task_metrics::overall(&eval.metrics).map(title).collect();
    }
}

/// Returns the subfolders with their names. Hidden ones are Tina's own, such as a run that is being
/// restored.
fn subfolders(folder: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && entry.path().is_dir() {
            found.push((name, entry.path()));
        }
    }
    Ok(found)
}

fn is_run(folder: &Path) -> bool {
    folder.join(JOURNAL_FILE).exists()
}

fn lifecycle(end: Option<&EndReason>) -> RunLifecycle {
    end.map_or(RunLifecycle::Running, EndReason::state)
}
