//! Executes `tina control reload`, with the result of a stop and a resume.
//!
//! 1. The run keeps a copy of the edited programs. New processes load it and are tried, while the old ones
//!    go on scoring.
//! 2. If that works, the scheduler and the journal drop the open rounds, and the learner finishes its step.
//! 3. The programs are exchanged, and the journal forgets what the old ones have scored since that step.
//! 4. Once the old programs' last results have arrived and were ignored, the rounds open again.

use std::{
    error::Error,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future::OptionFuture;
use tina_base::{RoundId, Version, threads};
use tina_batch::Exploration;
use tina_config::{CONFIG_FILE, ConfigSource, ENVIRONMENT_REWARD, RunConfig, SettingChange};
use tina_data::Prompt;
use tina_environment::Environment;
use tina_proto::v1;
use tina_results::{Completion, Group};
use tina_run::{
    StopCause,
    adapters::AdapterChange,
    folder::{LOGS, RunFolder, is_sweep_member},
    journal::{JournalReader, JournalWrite},
};
use tina_scheduler::{Event, StopPolicy};
use tina_scoring::{
    Controls, ProgramSnapshot, ProgramWatch, PromptedCompletion, Scorer,
    advantage::AdvantageFunction,
};

use super::{EventLoop, TaskResult};
use crate::services::{ChangeRefusal, ChangeReply};

type LoadError = Box<dyn Error + Send + Sync>;

pub(super) struct Reloader {
    /// This is `None` unless a reload is under way.
    state: Option<Reload>,
    watch: ProgramWatch,
    /// This is the newest input since the run was last started.
    pub(super) advantage_input: Option<AdvantageInput>,
}

impl Reloader {
    pub(super) fn new(programs: &ProgramSnapshot) -> Self {
        Self {
            state: None,
            watch: ProgramWatch::new(programs),
            advantage_input: None,
        }
    }

    /// An operator who is waiting for the reload learns that it won't happen.
    pub(super) fn cancel(&mut self) {
        self.state = None;
    }
}

/// How far a reload has come.
enum Reload {
    Loading(StopCause, ChangeReply),
    AwaitingStep(Box<LoadedPrograms>),
    AwaitingOldResults,
}

/// The arguments of a call of the advantage function, with which an edited one is tried.
#[derive(Clone)]
pub(super) struct AdvantageInput {
    pub(super) step: u64,
    pub(super) groups: Vec<Group>,
    pub(super) prompts: Vec<Arc<Prompt>>,
}

/// The edited programs, which are running and have responded.
pub(in crate::driver) struct LoadedPrograms {
    snapshot: ProgramSnapshot,
    scorer: Scorer,
    controls: Controls,
    advantage_function: Option<AdvantageFunction>,
    environment: Option<Environment>,
    former_best_steps: Vec<u64>,
}

impl std::fmt::Debug for LoadedPrograms {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.snapshot.identity.fmt(out)
    }
}

/// A message from one of a reload's background tasks.
#[derive(Debug)]
pub(in crate::driver) enum ReloadProgress {
    Read(Result<Box<ProgramSnapshot>, LoadError>),
    Loaded(Result<Box<LoadedPrograms>, LoadError>),
    /// All tasks of the old programs have ended.
    Switched(Exploration),
}

impl EventLoop {
    pub(super) fn start_reload(&mut self, operator: StopCause, reply: ChangeReply) {
        if let Err(refusal) = self.check_reloadable() {
            let _ = reply.send(Err(refusal));
            return;
        }
        self.reporter
            .announce(format!("reload ordered by {operator}"));
        self.reloader.state = Some(Reload::Loading(operator, reply));

        let config = self.config.clone();
        let source = self.settings.choices.source.clone();
        let run_dir = PathBuf::from(&self.shared.spec.run_dir);
        let reading =
            threads::run_blocking(move || read_programs(&config, source.as_deref(), &run_dir));
        self.continue_after(async move {
            ReloadProgress::Read(reading.await.unwrap_or_else(|error| Err(error.into())))
        });
    }

    fn continue_after(&self, task: impl Future<Output = ReloadProgress> + Send + 'static) {
        let results = self.results.clone();
        threads::spawn(async move {
            // A run that ends mustn't leave the new processes behind.
            tokio::select! {
                biased;
                () = results.closed() => {}
                progress = task => drop(results.send(TaskResult::Reload(progress))),
            }
        });
    }

    fn check_reloadable(&self) -> Result<(), ChangeRefusal> {
        if self.caller.is_some() {
            return Err(ChangeRefusal::RewardsOfScript);
        }
        if !self.config.has_programs() {
            return Err(ChangeRefusal::NoPrograms);
        }
        if is_sweep_member(Path::new(&self.shared.spec.run_dir)) {
            return Err(ChangeRefusal::SweepMember);
        }
        if self.reloader.state.is_some() {
            return Err(ChangeRefusal::Reloading);
        }
        Ok(())
    }

    fn load_programs(
        &self,
        snapshot: ProgramSnapshot,
    ) -> impl Future<Output = Result<Box<LoadedPrograms>, LoadError>> + use<> {
        let config = self.config.clone();
        let scorer = self.scoring.scorer.clone();
        let tokenizer = self.scoring.tokenizer.clone();
        let mut controls = self.scoring.controls.clone();
        let journal = self.shared.journal.clone();
        let run_dir = Path::new(&self.shared.spec.run_dir);
        let logs = run_dir.join(LOGS);
        let advantage_log = RunFolder::log_in(run_dir, "advantage");
        let advantage_input = self.reloader.advantage_input.clone();

        let prompt = self.prompts.dataset().train().next();
        let round = RoundId::train(self.scheduler.steps_done() + 1);
        let example = prompt.clone().and_then(|prompt| example(round, prompt));
        let environment = self.episodes.as_ref().zip(prompt).map(|(episodes, task)| {
            let params = self.prompts.params(round, Some(&task));
            let log = RunFolder::log_in(run_dir, ENVIRONMENT_REWARD);
            episodes.reload_environment(round, &task, params, log, &snapshot)
        });

        async move {
            let reloading =
                scorer.reload(&config, &snapshot, &logs, tokenizer, &mut controls, example);
            Ok(Box::new(LoadedPrograms {
                scorer: reloading.await?,
                controls,
                advantage_function: reload_advantages(
                    &config,
                    &snapshot,
                    advantage_log,
                    advantage_input,
                )
                .await?,
                environment: OptionFuture::from(environment.flatten())
                    .await
                    .transpose()?,
                former_best_steps: journal.read(JournalReader::former_best_steps).await?,
                snapshot,
            }))
        }
    }

    pub(super) fn continue_reload(&mut self, progress: ReloadProgress) {
        match (progress, self.reloader.state.take()) {
            (ReloadProgress::Read(read), reload) => {
                self.reloader.state = reload;
                match read {
                    Ok(snapshot) => {
                        let loading = self.load_programs(*snapshot);
                        self.continue_after(async { ReloadProgress::Loaded(loading.await) });
                    }
                    Err(error) => self.continue_reload(ReloadProgress::Loaded(Err(error))),
                }
            }
            (ReloadProgress::Loaded(loaded), Some(Reload::Loading(operator, reply))) => {
                let answer = self.hold_for(loaded, operator);
                self.reporter.report_now(&self.scheduler);
                match answer {
                    Ok(message) => self.answer_once_stored(message, reply, async { Ok(()) }),
                    Err(refusal) => drop(reply.send(Err(refusal))),
                }
            }
            (ReloadProgress::Switched(exploration), _) => {
                self.exploration = exploration;
                self.scheduler.release();
                self.handle(Event::Tick);
            }
            (ReloadProgress::Loaded(_), _) => {}
        }
    }

    /// Returns the answer for the operator. From here on, a resume would use the new code too.
    fn hold_for(
        &mut self,
        loaded: Result<Box<LoadedPrograms>, LoadError>,
        operator: StopCause,
    ) -> Result<String, ChangeRefusal> {
        let programs = loaded.map_err(|error| {
            // The other lines are the end of a log.
            let text = error.to_string();
            let reason = text.lines().next().unwrap_or_default();
            self.reporter.warn(format!(
                "the reload that {operator} ordered has failed, and the run keeps its code: {reason}"
            ));
            ChangeRefusal::NotLoaded(error)
        })?;
        self.check_changeable()?;

        let step = self.scheduler.step_counts().committed;
        let message = self.describe_reload(&programs, step);
        self.reloader.state = Some(Reload::AwaitingStep(programs));
        self.scheduler.hold();
        self.handle(Event::Tick);
        // The run may end before the switch, and a resume can't tell that a program's service has changed.
        self.write(JournalWrite::DiscardOpenSteps(step));
        self.switch_programs_if_due();
        Ok(message)
    }

    fn describe_reload(&self, programs: &LoadedPrograms, step: u64) -> String {
        let identity = &programs.snapshot.identity;
        let files = identity.changed_since(&self.scoring.inputs.programs);
        if files.is_empty() {
            return format!(
                "reloaded after step {step}. No code that the run uses has changed, so earlier \
                 evaluations still count. A reload doesn't read the dataset again"
            );
        }
        format!("reloaded after step {step}: {}", files.join(", "))
    }

    pub(super) fn switch_programs_if_due(&mut self) {
        let is_due = |reload: &mut Reload| {
            matches!(reload, Reload::AwaitingStep(_)) && self.scheduler.is_at_rest()
        };
        let Some(Reload::AwaitingStep(programs)) = self.reloader.state.take_if(is_due) else {
            return;
        };
        self.reloader.state = Some(Reload::AwaitingOldResults);

        let step = self.scheduler.steps_done();
        // The step that has just ended is shown before the reload.
        self.reporter.report_now(&self.scheduler);
        self.reporter
            .announce(self.describe_reload(&programs, step));
        self.record_reload(&programs, step);
        self.use_programs(*programs);
        self.list_changes();
        self.reporter.report_now(&self.scheduler);
        self.save_run();

        let old_tasks = self.tasks.cancel_all();
        let journal = self.shared.journal.clone();
        let settings = self.settings.clone();
        let inputs = self.scoring.inputs.clone();
        let results = self.results.clone();
        threads::spawn(async move {
            old_tasks.await;
            let restored = Exploration::restore(&journal, &settings, &inputs).await;
            let _ = results.send(match restored {
                Ok(exploration) => TaskResult::Reload(ReloadProgress::Switched(exploration)),
                Err(error) => TaskResult::Failed(error.into()),
            });
        });
    }

    /// Makes the writes of a resume. The digests come last, so that a crash doesn't hide the change.
    fn record_reload(&mut self, programs: &LoadedPrograms, step: u64) {
        let (identity, earlier) = (&programs.snapshot.identity, &self.scoring.inputs.programs);
        let is_edited = !identity.changed_since(earlier).is_empty();
        if identity.has_other_eval_program(earlier, &self.config) {
            self.supersede_evaluations(programs.former_best_steps.clone());
        }
        if !self.reporter.is_evaluated(step) {
            self.write(JournalWrite::ForgetEvaluationSamples(step));
        }
        self.write(JournalWrite::DiscardOpenSteps(step));
        self.prompts.roll_back(step);

        if is_edited {
            self.mark_change_after(step);
            // What the old rewards have decided, such as that the task is solved, no longer holds.
            self.reschedule();
            self.consult_stop_policy(StopPolicy::at_start);
        }

        let mut stage = self.stage_after(step);
        stage.digests.programs = identity.clone();
        stage.is_reloaded = true;
        self.settings.continue_with(stage);
        self.write(self.settings.journal_write());
        self.write(JournalWrite::ProgramDigests(identity.to_json()));
    }

    fn supersede_evaluations(&mut self, mut best_steps: Vec<u64>) {
        if !self.reporter.has_evaluations() {
            return;
        }
        best_steps.extend(self.reporter.best_step());
        self.write(JournalWrite::SupersedeEvaluations(best_steps));
        self.policies.change(AdapterChange::RetireBest);
        self.scheduler.supersede_evaluations();
        self.reporter.supersede_evaluations();
        self.reporter.warn(
            "evaluations now have another reward, so `best` and eval.patience only compare those from here on"
                .to_owned(),
        );
    }

    /// The old processes end when their last task has.
    fn use_programs(&mut self, programs: LoadedPrograms) {
        self.reloader.watch = ProgramWatch::new(&programs.snapshot);
        self.scoring.inputs.programs = programs.snapshot.identity;
        self.scoring.advantage_function = programs.advantage_function;
        self.reporter.set_scorer(programs.scorer.clone());
        self.scoring.scorer = programs.scorer;
        if let (Some(episodes), Some(environment)) = (&mut self.episodes, programs.environment) {
            episodes.set_environment(environment);
        }

        self.follow_scorer();
        self.scoring.controls = programs.controls;
    }

    /// Looks for edited programs in the background.
    pub(super) fn watch_programs(&mut self, step: u64) {
        let watch = self.reloader.watch.clone();
        let results = self.results.clone();
        self.tasks.spawn(RoundId::train(step), async move {
            for warning in watch.take_warnings().await {
                let _ = results.send(TaskResult::ProgramEdited(warning));
            }
        });
    }

    pub(super) fn report_edited_program(&mut self, warning: String) {
        // The operator has already done what the warning advises.
        if self.reloader.state.is_none() {
            self.reporter.warn(warning);
        }
    }
}

/// Settings that decide scores have been edited, and the run would go on with the old ones.
#[derive(Debug, thiserror::Error)]
#[error(
    "a reload applies only code, but {file} has other settings: {}. Undo that edit, or apply it in a fork: \
     `tina up {file} --from {run}`",
    .changes.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
)]
struct EditedSettings {
    file: PathBuf,
    run: PathBuf,
    changes: Vec<SettingChange>,
}

/// If a file is edited after this, the watch reports it. This function blocks.
fn read_programs(
    config: &RunConfig,
    source: Option<&ConfigSource>,
    run_dir: &Path,
) -> Result<Box<ProgramSnapshot>, LoadError> {
    let mut edits = Vec::new();
    if let Some(source) = source {
        edits.push((source.path.clone(), source.scoring_edits()?));
    }
    let stored = run_dir.join(CONFIG_FILE);
    if let Ok(text) = fs::read_to_string(&stored) {
        let changes = SettingChange::of_scoring(config, &RunConfig::from_toml(&text)?);
        edits.push((stored, changes));
    }
    if let Some((file, changes)) = edits.into_iter().find(|(_, changes)| !changes.is_empty()) {
        let run = run_dir.to_owned();
        return Err(EditedSettings { file, run, changes }.into());
    }

    let mut snapshot = ProgramSnapshot::take(config);
    snapshot.keep_in(run_dir)?;
    Ok(Box::new(snapshot))
}

/// An error in the function's body only shows in a call, and would fail the run at its next step.
async fn reload_advantages(
    config: &RunConfig,
    snapshot: &ProgramSnapshot,
    log: PathBuf,
    input: Option<AdvantageInput>,
) -> Result<Option<AdvantageFunction>, LoadError> {
    let function = AdvantageFunction::load(config, snapshot, Some(log)).await?;
    if let (Some(function), Some(input)) = (&function, input) {
        function
            .apply(input.step, input.groups, input.prompts)
            .await?;
    }
    Ok(function)
}

/// Returns a completion of one token, for a program that has yet to score a real one.
fn example(round: RoundId, prompt: Arc<Prompt>) -> Option<PromptedCompletion> {
    let version = Version {
        step: 0,
        digest: [0; 32],
    };
    let completion = Completion::new(v1::Completion {
        group_id: round.group(0).to_wire(),
        tokens: vec![*prompt.tokens.last()?],
        logprobs: vec![0.0],
        finish_reason: v1::FinishReason::Stop.into(),
        versions: vec![v1::VersionSpan {
            start: 0,
            version: Some(version.into()),
        }],
        ..v1::Completion::default()
    });
    Some(PromptedCompletion {
        completion: Arc::new(completion.ok()?),
        prompt: Some(prompt),
    })
}
