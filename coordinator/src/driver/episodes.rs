//! Starts multi-turn episodes, in the environment or in the run's caller, and forwards their model
//! calls to rollout workers.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use serde_json::Value;
use tina_base::{
    GroupId, Purpose, RoundId, SampleId,
    threads::{self, run_blocking},
};
use tina_config::{ENVIRONMENT_REWARD, RunConfig};
use tina_data::Prompt;
use tina_environment::{
    ChatFormat, Environment, EnvironmentError, EpisodeSpec, FinishedEpisode, ModelCall,
};
use tina_model::{ModelError, Tokenizer};
use tina_proto::v1;
use tina_results::{Completion, InvalidCompletion, RewardValue, outcome::is_correct};
use tina_reward::RewardScore;
use tina_run::{folder::RunFolder, sampling::sampling_params};
use tina_scheduler::{Assignment, Event, call_ids, episode_of};
use tina_scoring::{ProgramSnapshot, programs::ProgramFiles};
use tokio::{
    sync::mpsc::{self, UnboundedReceiver, UnboundedSender},
    task::JoinError,
};
use tokio_util::sync::CancellationToken;

use super::{
    CoordinatorError, PreparedRun, RunEvent,
    caller::{CallerEpisodes, Rollout},
    event_loop::TaskResult,
    prompts,
    reporter::Reporter,
    round_tasks::RoundTasks,
};

const COMMAND_KEY: &str = "environment.command";

/// Why an episode hasn't become a completion. It ends the run, or a reload.
#[derive(Debug, thiserror::Error)]
pub(super) enum EpisodeError {
    #[error(transparent)]
    Environment(#[from] EnvironmentError),
    #[error(transparent)]
    Decode(#[from] ModelError),
    #[error("an episode produced an invalid completion {0}")]
    InvalidCompletion(#[from] InvalidCompletion),
    #[error("the environment fails before its first model call: {reason}{end_of_log}")]
    Trial { reason: String, end_of_log: String },
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Who writes the prompts of an episode and scores it.
enum Player {
    Environment(Arc<Environment>),
    /// The queue of [`CallerEpisodes`].
    Caller(UnboundedSender<Rollout>),
}

/// The episodes that are currently running.
pub(super) struct Episodes {
    config: Arc<RunConfig>,
    player: Player,
    /// Model calls that are waiting for a completion, by call id.
    calls: BTreeMap<SampleId, ModelCall>,
    /// A counter that is incremented whenever all episodes are aborted. Results of episodes that
    /// started under an earlier value are discarded.
    generation: u64,
    /// Whether the user has been warned about an episode that could not be scored. Only the first
    /// such episode causes a warning.
    reported_unscored: bool,
    results: UnboundedSender<TaskResult>,
}

impl Episodes {
    /// Starts the config's environment, if it has one.
    pub(super) async fn in_environment(
        prepared: &PreparedRun,
        snapshot: &ProgramSnapshot,
        folder: &RunFolder,
        results: UnboundedSender<TaskResult>,
    ) -> Result<Option<Self>, CoordinatorError> {
        let config = &prepared.config;
        if !config.has_environment() {
            return Ok(None);
        }

        let format = ChatFormat {
            text: prepared.text.clone(),
            sampling: sampling_params(config, &prepared.text.stop_token_ids),
            system: config.data.system_prompt.clone(),
            tools: Vec::new(),
            reasoning: config.reasoning_mode(),
            checked: Default::default(),
        };
        let (calls, incoming) = mpsc::unbounded_channel();
        threads::spawn(forward_calls(incoming, results.clone()));

        let section = &config.environment;
        let longest = section.max_tokens as usize;
        let log = Some(folder.log(ENVIRONMENT_REWARD));
        let files = ProgramFiles::new(config, snapshot, COMMAND_KEY);
        let environment = Environment::start(section, files, longest, format, log, calls).await?;
        let player = Player::Environment(Arc::new(environment));
        Ok(Some(Self::new(config.clone(), player, results)))
    }

    pub(super) fn in_caller(config: Arc<RunConfig>, task: CallerEpisodes) -> Self {
        let (rollouts, requested) = mpsc::unbounded_channel();
        let results = task.results.clone();
        threads::spawn(task.run(requested));
        Self::new(config, Player::Caller(rollouts), results)
    }

    fn new(config: Arc<RunConfig>, player: Player, results: UnboundedSender<TaskResult>) -> Self {
        Self {
            config,
            player,
            calls: BTreeMap::new(),
            generation: 0,
            reported_unscored: false,
            results,
        }
    }

    /// Whether results of episodes that started under `generation` are still needed.
    pub(super) fn is_current(&self, generation: u64) -> bool {
        generation == self.generation
    }

    fn environment(&self) -> Option<&Environment> {
        match &self.player {
            Player::Environment(environment) => Some(environment),
            Player::Caller(_) => None,
        }
    }

    /// Notes that the environment gave a score before the run was resumed.
    pub(super) fn mark_working(&self) {
        if let Some(environment) = self.environment() {
            environment.mark_working();
        }
    }

    pub(super) fn end_of_log(&self) -> Option<String> {
        self.environment().map(Environment::end_of_log)
    }

    /// Outdates the results that are on their way, because their rounds will be played again.
    pub(super) fn begin_generation(&mut self) {
        self.generation += 1;
    }

    pub(super) fn drop_calls_from(&mut self, first: RoundId) {
        self.calls.retain(|call, _| call.group.round() < first);
    }

    pub(super) fn deliver(&mut self, completion: Completion) {
        if let Some(call) = self.calls.remove(&completion.id()) {
            let _ = call.answer.send(completion); // The episode may already have ended.
        }
    }

    pub(super) fn play(
        &mut self,
        id: SampleId,
        task: &Prompt,
        params: v1::SamplingParams,
        tasks: &mut RoundTasks,
    ) {
        let round = id.group.round();
        let environment = match &self.player {
            Player::Environment(environment) => Arc::clone(environment),
            Player::Caller(rollouts) => {
                // The caller's rewards need a whole batch, so the scheduler starts all of its
                // episodes together. The first one stands for all of them.
                if id.group.number() == 0 && id.index == 0 {
                    let _ = rollouts.send(self.rollout(round, params, tasks.token(round)));
                }
                return;
            }
        };

        let spec = self.spec(id, task, params);
        let generation = self.generation;
        let results = self.results.clone();
        tasks.spawn(round, async move {
            let _ = results.send(match run_episode(environment, spec).await {
                Ok(completion) => TaskResult::Played(generation, completion),
                Err(error) => TaskResult::Failed(error.into()),
            });
        });
    }

    fn spec(&self, id: SampleId, task: &Prompt, params: v1::SamplingParams) -> EpisodeSpec {
        let key = prompts::key(id.group, &task.tokens);
        let row = task.row.as_deref().map(serde_json::from_str::<Value>);
        EpisodeSpec {
            group_id: id.group.to_wire(),
            sample_index: id.index,
            task: row.and_then(Result::ok).unwrap_or_default(),
            seed: seed_of(&key),
            evaluation: id.group.round().purpose() == Purpose::Eval,
            key,
            params,
            generation: self.generation,
        }
    }

    /// Starts the environment's edited program. It works if an episode gets as far as its first model call.
    pub(super) fn reload_environment(
        &self,
        round: RoundId,
        task: &Prompt,
        params: v1::SamplingParams,
        log: PathBuf,
        snapshot: &ProgramSnapshot,
    ) -> Option<impl Future<Output = Result<Environment, EpisodeError>> + use<>> {
        let format = self.environment()?.format().clone();
        let section = self.config.environment.clone();
        let files = ProgramFiles::new(&self.config, snapshot, COMMAND_KEY);
        let results = self.results.clone();
        let id = SampleId {
            group: round.group(0),
            index: 0,
        };
        let mut spec = self.spec(id, task, params);
        // Further calls of this episode must count as outdated.
        spec.generation = u64::MAX;

        Some(async move {
            let (calls, mut incoming) = mpsc::unbounded_channel();
            let longest = section.max_tokens as usize;
            let environment =
                Environment::start(&section, files, longest, format, Some(log), calls).await?;
            tokio::select! {
                biased;
                _ = incoming.recv() => {}
                played = environment.play(spec) => check_trial(played?, &environment)?,
            }
            environment.mark_working();
            threads::spawn(forward_calls(incoming, results));
            Ok(environment)
        })
    }

    pub(super) fn set_environment(&mut self, environment: Environment) {
        self.player = Player::Environment(Arc::new(environment));
        self.begin_generation();
    }

    fn rollout(
        &self,
        round: RoundId,
        params: v1::SamplingParams,
        cancellation: CancellationToken,
    ) -> Rollout {
        let (config, algorithm) = (&self.config, &self.config.algorithm);
        let (groups, group_size) = match round.purpose() {
            Purpose::Train => (algorithm.prompts_per_step, algorithm.completions_per_prompt),
            Purpose::Eval => (config.eval_examples() as u32, config.eval.samples),
        };
        Rollout {
            round,
            groups,
            group_size,
            params,
            generation: self.generation,
            cancellation,
        }
    }

    pub(super) fn called(&mut self, call: ModelCall) -> Option<Event> {
        if !self.is_current(call.generation) {
            return None;
        }
        let episode = SampleId {
            group: GroupId::from_wire(call.group_id),
            index: call.sample_index,
        };
        let id = call_ids(episode).find(|id| !self.calls.contains_key(id))?;
        let event = Event::Called(id, call.key);
        self.calls.insert(id, call);
        Some(event)
    }

    /// Forgets an episode whose reward is final, and its model calls.
    pub(super) fn finish(&mut self, completion: &Completion, reporter: &Reporter) {
        let id = completion.id();
        self.calls.retain(|call, _| episode_of(*call) != id);

        // The first error has been reported already.
        let mut rewards = completion.rewards.iter().filter(|reward| !reward.is_error);
        let reason = rewards.find_map(|reward| reward.reason.as_ref());
        if !completion.is_scored
            && !self.reported_unscored
            && let Some(reason) = reason
        {
            self.reported_unscored = true;
            let text = format!(
                "an episode could not be scored and is excluded from the loss: \
                {reason}"
            );
            reporter.send(RunEvent::Note(text));
        }
    }

    /// Builds the sampling requests for the model calls that were assigned to a worker. Each call
    /// has its own prompt, so it needs its own request.
    pub(super) fn samples(&self, assignment: &Assignment) -> Vec<v1::Sample> {
        let group = assignment.group;
        let mut samples = Vec::new();
        for &index in &assignment.indices {
            let Some(call) = self.calls.get(&SampleId { group, index }) else {
                continue;
            };
            samples.push(v1::Sample {
                group_id: group.to_wire(),
                prompt_tokens: call.prompt.clone(),
                sample_indices: vec![index],
                prompt_key: call.key.to_vec(),
                params: Some(call.params.clone()),
                version: Some(assignment.version.into()),
                exact: assignment.exact,
            });
        }
        samples
    }
}

async fn forward_calls(
    mut calls: UnboundedReceiver<ModelCall>,
    results: UnboundedSender<TaskResult>,
) {
    while let Some(call) = calls.recv().await {
        let _ = results.send(TaskResult::Called(call));
    }
}

/// Checks an episode that has ended without a model call.
fn check_trial(played: FinishedEpisode, environment: &Environment) -> Result<(), EpisodeError> {
    match played.response.verdict {
        RewardScore::Unscored(reason) if played.response.is_error => Err(EpisodeError::Trial {
            reason,
            end_of_log: environment.end_of_log(),
        }),
        _ => Ok(()),
    }
}

async fn run_episode(
    environment: Arc<Environment>,
    spec: EpisodeSpec,
) -> Result<Completion, EpisodeError> {
    let played = environment.play(spec).await?;
    run_blocking(move || to_completion(played, environment.tokenizer())).await?
}

/// Derives a 31-bit seed, which the random number generator of any programming language accepts.
fn seed_of(key: &[u8]) -> u64 {
    let first = key.first_chunk::<4>().copied().unwrap_or_default();
    u64::from(u32::from_le_bytes(first) >> 1)
}

/// Decodes the model's turns of an episode, each on its own line.
pub(super) fn episode_text(
    completion: &v1::Completion,
    tokenizer: &Tokenizer,
) -> Result<String, ModelError> {
    let mut texts = Vec::new();
    let mut rest = &completion.tokens[..];
    let episode = completion.episode.iter();
    let conversations = episode.flat_map(|episode| &episode.conversations);
    for turn in conversations.flat_map(|conversation| &conversation.turns) {
        let (turn_tokens, remaining) = rest.split_at(turn.sampled_tokens as usize);
        let text = tina_chat::KeptMarkers::REASONING.decode(turn_tokens, tokenizer);
        texts.push(text?);
        rest = remaining;
    }
    Ok(texts.join("\n"))
}

/// Converts a finished episode to a completion with decoded text. The program's score and metrics
/// become the completion's rewards.
fn to_completion(
    played: FinishedEpisode,
    tokenizer: &Tokenizer,
) -> Result<Completion, EpisodeError> {
    let text = episode_text(&played.completion, tokenizer)?;
    let mut completion = Completion::new(played.completion)?;

    let (reward, reason) = match played.response.verdict {
        RewardScore::Scored(reward) => (Some(reward), None),
        RewardScore::Unscored(reason) => (None, Some(reason)),
    };
    let metrics = played
        .response
        .metrics
        .iter()
        .map(|(name, value)| reward_value(name, Some(*value), None));

    completion.text = text;
    completion.worker = played.worker;
    completion.is_scored = reward.is_some();
    completion.reward = reward.unwrap_or_default();
    let own = RewardValue {
        is_error: played.response.is_error,
        ..reward_value(ENVIRONMENT_REWARD, reward, reason)
    };
    completion.correct = is_correct(&own, None);
    completion.rewards = std::iter::once(own).chain(metrics).collect();
    Ok(completion)
}

fn reward_value(name: &str, value: Option<f64>, reason: Option<String>) -> RewardValue {
    RewardValue {
        name: name.into(),
        value,
        reason,
        ..RewardValue::default()
    }
}
