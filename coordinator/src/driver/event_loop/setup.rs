//! Builds the event loop, and starts the components that the run's mode needs.

use std::{collections::VecDeque, mem::take, sync::Arc};

use tina_base::threads;
use tina_batch::{Exploration, ScoringInputs};
use tina_config::RunConfig;
use tina_data::{PromptFrame, SftSchedule};
use tina_model::TextModel;
use tina_prepare::TeacherError;
use tina_proto::v1;
use tina_remote_store::SnapshotWriter;
use tina_run::{
    TeacherPromptRule,
    folder::{FolderError, RunFolder},
    improvement::current_improvement,
    journal::{JournalReader, JournalWrite, ResumeState},
    settings_history::SettingsHistory,
};
use tina_run_store::{StoreUploader, UploadTask};
use tina_scheduler::{Scheduler, StopPolicy};
use tina_scoring::{
    Controls, ProgramSnapshot, Scorer, advantage::AdvantageFunction, failures::FailureTracker,
};
use tina_trackers::{TrackerTasks, Trackers};
use tokio::{
    sync::{mpsc::UnboundedSender, watch},
    time::Instant,
};

use super::{EventLoop, Scaling, TaskResult, reload::Reloader, update::LiveChanges};
use crate::{
    CoordinatorError, RunEvent,
    driver::{
        Evaluation, PreparedRun, RunMode, Training, caller::Caller, episodes::Episodes, launch,
        notes_to, plan, policies::Policies, prompts::Prompts, provenance, reporter::Reporter,
        roles::Roles, round_tasks::RoundTasks, scoring::Scoring, suites,
    },
    services::Shared,
};

/// The event loop's links to the gRPC services, to the user, to the local processes and to its background tasks.
pub(in crate::driver) struct Channels {
    pub(in crate::driver) shared: Arc<Shared>,
    pub(in crate::driver) status: watch::Sender<Arc<v1::RunStatus>>,
    pub(in crate::driver) events: UnboundedSender<RunEvent>,
    pub(in crate::driver) results: UnboundedSender<TaskResult>,
    pub(in crate::driver) scaling: Scaling,
}

/// The parts of the event loop that depend on the run's mode.
struct ModeParts {
    roles: Roles,
    policies: Policies,
    training: TrainingParts,
}

/// What only training needs. The defaults do nothing, so an evaluation runs the same loop with them.
#[derive(Default)]
struct TrainingParts {
    settings: SettingsHistory,
    changes: LiveChanges,
    sft_schedule: SftSchedule,
    teacher_prompts: Option<TeacherPromptRule>,
    caller: Option<Caller>,
    advantage_function: Option<AdvantageFunction>,
    exploration: Exploration,
    scoring_inputs: ScoringInputs,
    initial_model_digest: Option<String>,
    uploader: Option<StoreUploader>,
    trackers: Trackers,
    tracker_tasks: Option<TrackerTasks>,
    program_warnings: Vec<String>,
    input_warnings: Vec<String>,
}

impl ModeParts {
    async fn start(
        mode: RunMode,
        programs: &ProgramSnapshot,
        config: &Arc<RunConfig>,
        text: &TextModel,
        folder: &RunFolder,
        resumed: &ResumeState,
        channels: &Channels,
    ) -> Result<Self, CoordinatorError> {
        match mode {
            RunMode::Training(training) => {
                Self::for_training(*training, programs, config, text, folder, resumed, channels)
                    .await
            }
            RunMode::Evaluation(evaluation) => Ok(Self::for_evaluation(evaluation, channels)),
        }
    }

    async fn for_training(
        training: Training,
        programs: &ProgramSnapshot,
        config: &Arc<RunConfig>,
        text: &TextModel,
        folder: &RunFolder,
        resumed: &ResumeState,
        channels: &Channels,
    ) -> Result<Self, CoordinatorError> {
        let advantage_function =
            AdvantageFunction::load(config, programs, Some(folder.log("advantage"))).await?;
        let journal = &channels.shared.journal;
        let history = &training.history;
        let scoring_inputs = ScoringInputs {
            programs: programs.identity.clone(),
            rows_digest: training.record.origin.rows_digest.clone(),
        };
        let exploration = Exploration::restore(journal, &history.settings, &scoring_inputs).await?;

        let origin = &training.record.origin;
        let results = channels.results.clone();
        let adapters =
            provenance::open_adapters(config, text, &training, folder, journal, resumed, results)
                .await?;
        let events = channels.events.clone();
        let (trackers, tracker_tasks) =
            Trackers::start(config, folder.path(), journal, move |text| {
                let _ = events.send(crate::RunEvent::Note(text)); // There may be no subscriber.
            });

        let teacher_prompts =
            TeacherPromptRule::new(config, text, origin).map_err(TeacherError::from)?;
        let initial_adapter = origin.initial_adapter.as_ref();
        let input_warnings = provenance::warnings(config, &training);
        Ok(Self {
            roles: Roles::default(),
            policies: Policies::for_training(channels.shared.adapters.clone(), adapters, config),
            training: TrainingParts {
                advantage_function,
                exploration,
                scoring_inputs,
                settings: training.history.settings,
                changes: LiveChanges {
                    stop_after: training.stop_after,
                    forks: journal.read(JournalReader::forks).await?,
                    ..LiveChanges::default()
                },
                sft_schedule: training.sft_schedule,
                teacher_prompts,
                caller: training.caller,
                initial_model_digest: initial_adapter.and_then(|one| one.model_digest.clone()),
                uploader: training
                    .saver
                    .map(|saver| start_uploader(saver, folder, channels)),
                trackers,
                tracker_tasks,
                program_warnings: training.history.program_warnings,
                input_warnings,
            },
        })
    }

    fn for_evaluation(evaluation: Evaluation, channels: &Channels) -> Self {
        let memory = channels.shared.adapters.clone();
        Self {
            roles: Roles::new(evaluation.keep_workers),
            policies: Policies::for_evaluation(memory, evaluation.policies),
            training: TrainingParts::default(),
        }
    }
}

/// A training run has already read its programs, to compare them with its history.
async fn keep_programs(
    prepared: &PreparedRun,
    folder: &RunFolder,
) -> Result<ProgramSnapshot, CoordinatorError> {
    let read = prepared.training().map(|one| one.history.programs.clone());
    let (config, run_dir) = (prepared.config.clone(), folder.path().to_owned());
    let keeping = threads::run_blocking(move || {
        let mut snapshot = read.unwrap_or_else(|| ProgramSnapshot::take(&config));
        snapshot.keep_in(&run_dir)?;
        Ok::<_, FolderError>(snapshot)
    });
    Ok(keeping.await??)
}

fn start_uploader(saver: SnapshotWriter, folder: &RunFolder, channels: &Channels) -> StoreUploader {
    let results = channels.results.clone();
    StoreUploader::start(UploadTask {
        saver,
        folder: folder.path().into(),
        run_id: channels.shared.spec.run_id.clone(),
        journal: channels.shared.journal.clone(),
        notify: Box::new(notes_to(&channels.events)),
        on_takeover: Box::new(move |error| drop(results.send(TaskResult::Failed(error.into())))),
    })
}

impl EventLoop {
    pub(in crate::driver) async fn new(
        prepared: PreparedRun,
        folder: &RunFolder,
        mut resumed: ResumeState,
        channels: Channels,
        started: Instant,
    ) -> Result<Self, CoordinatorError> {
        let programs = keep_programs(&prepared, folder).await?;
        let episodes =
            Episodes::in_environment(&prepared, &programs, folder, channels.results.clone())
                .await?;
        let plan = plan::plan(&prepared, folder, &resumed);
        let local_workers = launch::local_workers(&prepared);
        let done = resumed.tail.last().map_or(0, |record| record.step);
        let suite_prompts = prepared.data.suites_len();
        let suite_warnings = suites::warnings(&prepared.data, &resumed);
        let config = prepared.config;
        let text = prepared.text;
        let room = text
            .config
            .max_positions
            .saturating_sub(prepared.data.longest_prompt());
        let starting = ModeParts::start(
            prepared.mode,
            &programs,
            &config,
            &text,
            folder,
            &resumed,
            &channels,
        );
        let parts = starting.await?;

        let training = parts.training;
        let journal = channels.shared.journal.clone();
        let write = move |prompts| journal.write(JournalWrite::Prompts(prompts));
        let caller_rewards = training.caller.as_ref().map(Caller::for_rewards);
        let scorer =
            Scorer::start_with_code(&config, &programs, Some(&folder.logs()), caller_rewards);
        let mut event_loop = Self {
            scheduler: Scheduler::new(plan, take(&mut resumed.restored)),
            stop_policy: StopPolicy::new(config.clone(), &resumed.without_signal),
            settings: training.settings,
            changes: training.changes,
            pending: VecDeque::new(),
            roles: parts.roles,
            scaling: channels.scaling,
            policies: parts.policies,
            initial_model_digest: training.initial_model_digest,
            frame: PromptFrame::new(&config, &text),
            improvement: current_improvement(&folder.adapters()).map(|name| (name, done)),
            prompts: Prompts::new(&config, prepared.data, &text.stop_token_ids, write),
            sft_schedule: training.sft_schedule,
            teacher_prompts: training.teacher_prompts,
            episodes,
            caller: training.caller,
            scoring: Scoring {
                scorer: scorer.clone(),
                advantage_function: training.advantage_function,
                inputs: training.scoring_inputs,
                tokenizer: Arc::new(text.tokenizer),
                failures: FailureTracker::default(),
                controls: Controls::default(),
                unscored: Vec::new(),
            },
            exploration: training.exploration,
            reloader: Reloader::new(&programs),
            stalls: Default::default(),
            in_training: None,
            max_tokens_limit: u32::try_from(room).unwrap_or(u32::MAX),
            evaluation: None,
            uploader: training.uploader,
            tracker_tasks: training.tracker_tasks,
            reporter: Reporter::new(
                config.clone(),
                channels.shared.clone(),
                channels.status,
                channels.events,
                training.trackers,
                resumed,
                started,
                scorer,
                suite_prompts,
            ),
            config,
            shared: channels.shared,
            tasks: RoundTasks::default(),
            results: channels.results,
            is_save_requested: false,
            is_interrupted: false,
        };

        if let Some(workers) = local_workers {
            event_loop.scheduler.supervise(workers);
        }
        event_loop.warn_all(training.program_warnings);
        event_loop.write(JournalWrite::ProgramDigests(programs.identity.to_json()));
        event_loop.warn_all(training.input_warnings);
        event_loop.warn_all(suite_warnings);
        event_loop.list_changes();
        event_loop.listen_to_caller();
        event_loop.start_caller_episodes();
        Ok(event_loop)
    }

    fn warn_all(&mut self, warnings: Vec<String>) {
        for warning in warnings {
            self.reporter.warn(warning);
        }
    }
}
