//! The dashboard's JSON API.

use std::{
    collections::BTreeMap,
    fs, io,
    ops::Range,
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
use tina_reply::ReplyFormat;
use tina_results::{
    advice::{
        bottleneck::bottleneck,
        notes::{Audience, LOOK_BACK, notes_for},
    },
    answers::{labels_text, sources_text},
    measure::Measure,
    questions,
    suites::{held_out_groups, suite_groups},
    summary::best_step,
    task_metrics,
    unscored::is_unscored_eval,
};
use tina_run::open::{Origin, find_adapter, parse_stored_config};
use tina_run::{
    EndReason, RunLifecycle,
    attempt::{end_reason, journal_age},
    corrections::count_corrections,
    folder::{
        ADAPTERS, CONFIG_FILE, DATASET_SUMMARY_FILE, JOURNAL_FILE, LOCK, TOKENIZER_FILE, end_of_log,
    },
    improvement::{ImproveProgress, current_improvement},
    journal::{JournalReader, PromptRow},
    messages, public,
};
use tokio::{sync::watch, time::Instant};

use crate::{
    DashboardError, completions, early_accuracy, episode::task_text, examples, metrics, notes,
    timeline, training_prompts,
};

/// How many bytes of a log are shown, counted from its end.
const LOG_TAIL_BYTES: u64 = 200_000;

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
    /// The seconds since the run last wrote to its database (the journal).
    pub age: f64,
    pub error: Option<String>,
    /// The run's values of the config keys in which the folder's runs differ.
    pub settings: BTreeMap<String, String>,
}

/// An open run folder, with its config and its journal (the database of steps and completions).
pub(crate) struct OpenRun {
    pub(crate) folder: PathBuf,
    pub(crate) name: String,
    pub(crate) reader: JournalReader,
    /// The run's config, or `None` if its file is gone or comes from another version of this
    /// program.
    pub(crate) config: Option<RunConfig>,
    pub(crate) audience: Audience,
}

impl OpenRun {
    /// A damaged record of the run's inputs mustn't hide its completions, so that gives the default.
    pub(crate) fn reply_format(&self) -> ReplyFormat {
        let origin = Origin::read(&self.reader).ok().flatten();
        origin
            .map(|origin| origin.reply_format())
            .unwrap_or_default()
    }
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
            ["run", run, after] => {
                self.polled_at.send_replace(Some(Instant::now()));
                let mut answer = self.run(run, number(after)?)?;
                if let Some(api) = self.api {
                    answer["api"] = json!(api);
                    let folder = self.folder_of(run)?;
                    answer["adapter"] = self.adapter.to_string().into();
                    answer["links"] = json!(linked_adapters(&folder));
                    answer["corrections"] = count_corrections(&folder).into();
                    answer["improving"] = ImproveProgress::read(&folder).into();
                    answer["improvement"] = current_improvement(&folder.join(ADAPTERS)).into();
                }
                serde_json::to_string(&answer)
            }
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
            ["tokens", run, purpose, step, group] => {
                let group = round(purpose, step)?.group(number(group)? as u32);
                let run = self.find(run)?;
                let tokenizer = self.tokenizer(&run)?;
                serde_json::to_string(&completions::tokens(&run, group, &tokenizer)?)
            }
            ["timeline", run, step] => {
                serde_json::to_string(&timeline::lanes(&self.find(run)?.reader, number(step)?)?)
            }
            ["log", run, file] => {
                let run = self.find(run)?;
                let file = run.logs().into_iter().find(|log| log == file);
                let path = run.folder.join("logs").join(file.ok_or_else(unknown)?);
                serde_json::to_string(&end_of(&path)?)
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

    fn find(&self, name: &str) -> Result<OpenRun, DashboardError> {
        OpenRun::open(name.to_owned(), self.folder_of(name)?, self.audience)
    }

    pub fn list(&self) -> Result<Vec<RunListEntry>, DashboardError> {
        let read = |name: &str, folder: PathBuf| -> Result<_, DashboardError> {
            let run = OpenRun::open(name.to_owned(), folder, self.audience)?;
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
                reward: newest.and_then(|eval| Some(eval.reward?.mean)),
                ..RunListEntry::default()
            };
            Ok((entry, run.config))
        };
        let (mut entries, mut configs) = (Vec::new(), Vec::new());
        for (name, folder) in self.folders()? {
            let age = journal_age(&folder).as_secs_f64();
            let (mut entry, mut config) = (RunListEntry::default(), None);
            match read(&name, folder) {
                Ok(found) => (entry, config) = found,
                Err(error) => entry.error = Some(error.to_string()),
            }
            configs.extend(config.map(|config| (entries.len(), config)));
            entries.push(RunListEntry { name, age, ..entry });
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
        let forks = reader.forks()?.into_iter().map(public::fork).collect_vec();
        let changes = public::changes(reader, &run.folder)?;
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
        let run_id = reader.run_id()?;
        let now = self.now.as_ref().map(|now| now.borrow().clone());
        let now = now.filter(|now| run.is_described_by(now, &run_id));
        let now = now.map(|now| v1::RunStatus {
            tail: Vec::new(),
            evals: Vec::new(),
            ..v1::RunStatus::clone(&now)
        });
        let mut answer = json!({
            "name": run.name,
            "run_id": run_id,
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
            "best": best,
            "measure": measure,
            "has_accuracy": measure.has_accuracy(),
            "is_pure_distillation": config.is_some_and(|config| config.is_pure_distillation()),
            "notes": notes,
            "now": now,
            "about": about,
        });
        if let Some(latest) = evals.last() {
            add_details(&mut answer, latest, measure);
        }
        Ok(answer)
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

/// Says what `best` and `latest` stand for, such as `step 5`.
fn linked_adapters(folder: &Path) -> BTreeMap<&'static str, String> {
    let mut links = BTreeMap::new();
    for link in ["best", "latest"] {
        let Ok(adapter) = find_adapter(link, folder) else {
            continue;
        };
        let name = adapter.folder.file_name().unwrap_or_default();
        let meaning = match adapter.step {
            Some(step) => format!("step {step}"),
            None => name.to_string_lossy().into_owned(),
        };
        links.insert(link, meaning);
    }
    links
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

impl OpenRun {
    fn open(name: String, folder: PathBuf, audience: Audience) -> Result<Self, DashboardError> {
        let reader = JournalReader::open(&folder.join(JOURNAL_FILE))?;
        let config = fs::read_to_string(folder.join(CONFIG_FILE)).ok();
        Ok(Self {
            name,
            reader: reader.ok_or_else(|| DashboardError::NoRun(folder.clone()))?,
            config: config.and_then(|text| parse_stored_config(&text, &folder).ok()),
            folder,
            audience,
        })
    }

    /// Returns the numbers of a step's groups, of an evaluation's held-out ones, or of one suite's.
    fn groups(&self, round: RoundId, suite: Option<&str>) -> Result<Range<u32>, DashboardError> {
        let mut evals = self.reader.evals()?.into_iter();
        let eval = evals
            .find(|eval| RoundId::eval(eval.step) == round)
            .unwrap_or_default();
        let Some(name) = suite else {
            return Ok(held_out_groups(&eval));
        };
        let found = eval.suites.iter().find(|suite| suite.name == name);
        Ok(found.map(suite_groups).unwrap_or_default())
    }

    /// Returns the prompts of one training step or evaluation (a round). Each prompt is paired with
    /// a short form that omits the text common to all the prompts. An environment's task is
    /// formatted with one line per field.
    pub(crate) fn prompts(
        &self,
        round: RoundId,
        groups: Range<u32>,
    ) -> Result<Vec<(PromptRow, String)>, DashboardError> {
        let mut prompts = self.reader.prompts(round)?;
        prompts.retain(|prompt| groups.contains(&prompt.group.number()));
        if self.config.as_ref().is_some_and(RunConfig::has_environment) {
            for prompt in &mut prompts {
                prompt.text = task_text(&prompt.text);
            }
        }
        let questions = questions(&prompts.iter().map(|prompt| &*prompt.text).collect_vec());
        Ok(prompts.into_iter().zip(questions).collect())
    }

    /// Returns the notes for the dashboard's header: how the run ended, diagnostics and warnings.
    fn notes(
        &self,
        end: Option<&EndReason>,
        done: u64,
        steps: &[tina_metrics::StepRecord],
        evals: &[v1::EvalRecord],
    ) -> Vec<String> {
        let (config, audience) = (self.config.as_ref(), self.audience);
        let last_log_line = match audience {
            Audience::Operator => self.last_log_line(),
            Audience::Public => None,
        };
        let end = end.and_then(|end| notes::early_end(end, done, self.planned(), last_log_line));
        let no_config = config.is_none().then(|| {
            "The run's config.toml is missing or can't be read: prices, planned steps and rewards are unknown.".into()
        });
        let mut notes: Vec<String> = end.into_iter().chain(no_config).collect();
        notes.extend(notes_for(audience, steps, evals, config));

        let warnings = messages::warnings(&self.folder);
        if audience == Audience::Operator {
            notes.extend(warnings.iter().map(|warning| format!("Warning {warning}")));
        } else if !warnings.is_empty() {
            notes.push(public::warnings_note());
        }

        // Filtering the training set by pass rate shifts every training curve, so the dashboard
        // shows a note about it.
        if config.is_some_and(|config| config.data.pass_rate.is_some()) {
            let problems = fs::read_to_string(self.folder.join(DATASET_SUMMARY_FILE));
            if let Ok(mut text) = problems {
                // The lines after the counts name files.
                if audience == Audience::Public {
                    text.truncate(text.find('\n').unwrap_or(text.len()));
                }
                notes.push(format!("Dataset: {text}."));
            }
        }
        notes
    }

    fn planned(&self) -> Option<u64> {
        let steps = self.config.as_ref().map(|config| config.run.steps);
        steps.filter(|steps| *steps > 0)
    }

    /// Returns why the run ended, or `None` while it is in progress.
    fn end(&self) -> Result<Option<EndReason>, DashboardError> {
        let end = end_reason(&self.folder, &self.reader, self.config.as_ref())?;
        Ok(match self.audience {
            Audience::Operator => end,
            Audience::Public => end.as_ref().map(public::end),
        })
    }

    /// Whether a coordinator's status is that of this folder. A copy has the same id.
    fn is_described_by(&self, status: &v1::RunStatus, run_id: &str) -> bool {
        let folder = self.folder.canonicalize();
        status.run_id == run_id && folder.is_ok_and(|folder| folder == Path::new(&status.run_dir))
    }

    /// Every audience gets the public values, because a reader's token must not reveal API keys.
    fn keys(&self) -> Vec<Value> {
        let keys = self.config.iter().flat_map(RunConfig::public_keys);
        keys.map(|key| {
            json!({"key": key.key, "value": key.value, "default": key.default, "changed": key.changed})
        })
        .collect()
    }

    fn logs(&self) -> Vec<String> {
        let entries = fs::read_dir(self.folder.join("logs")).into_iter().flatten();
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let logs = names.filter(|name| name.ends_with(".log"));
        logs.sorted().collect()
    }

    /// Returns the last line of the coordinator's log, unless its level is too low to explain why
    /// the run ended.
    fn last_log_line(&self) -> Option<String> {
        let text = end_of(&self.folder.join("logs/coordinator.log")).ok()?;
        // An INFO or DEBUG line doesn't explain why the run ended.
        let is_usual = |line: &&str| line.contains(" INFO ") || line.contains(" DEBUG ");
        text.lines()
            .rfind(|line| !line.trim().is_empty())
            .filter(|line| !is_usual(line))
            .map(str::to_owned)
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

fn end_of(path: &Path) -> Result<String, DashboardError> {
    end_of_log(path, LOG_TAIL_BYTES).map_err(|source| DashboardError::File {
        path: path.to_owned(),
        source,
    })
}
