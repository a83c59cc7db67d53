//! Fuzz targets that decode, validate and handle the messages of every gRPC stream. An input is a
//! sequence of length-delimited messages.

use std::{sync::LazyLock, time::Duration};

use prost::Message;
use tina_base::RoundId;
use tina_coordinator::services::Limits;
use tina_learner::{batch::BatchAssembler, settings::Settings};
use tina_model::ModelConfig;
use tina_net::adapters::AdapterStore;
use tina_proto::v1::{
    self, learner_message::Message as FromLearner, worker_message::Message as FromWorker,
};
use tina_results::RestoredState;
use tina_rollout_worker::check;
use tina_scheduler::{Address, Command, Event, Scheduler, SchedulerPlan};
use tina_trainer::SequenceLimits;

use crate::generate::{DATA, MAX_TOKENS, message, stream};

/// The messages of an input, up to the first that can't be decoded.
pub(crate) fn messages<M: Message + Default>(mut bytes: &[u8]) -> impl Iterator<Item = M> {
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        M::decode_length_delimited(&mut bytes).ok()
    })
}

/// Valid messages, as a well-behaved coordinator, worker and learner would send them.
struct ValidMessages {
    spec: v1::RunSpec,
    ready: v1::WorkerReady,
    loaded: v1::AdapterLoaded,
    completion: v1::Completion,
    learner_ready: v1::LearnerReady,
}

static VALID: LazyLock<ValidMessages> = LazyLock::new(|| ValidMessages {
    spec: message("RunSpec"),
    ready: message("WorkerReady"),
    loaded: message("AdapterLoaded"),
    completion: message("Completion"),
    learner_ready: message("LearnerReady"),
});

/// A scheduler whose reward scoring and on-disk log are simulated and respond immediately.
struct SchedulerHarness {
    scheduler: Scheduler,
    now: Duration,
}

/// The stream ids of a well-behaved worker, the learner, and the worker under test.
const HONEST: u64 = 1;
const LEARNER: u64 = 2;
const UNDER_TEST: u64 = 3;

const LIMITS: Limits = Limits {
    vocab_size: 32,
    train_tokens: 8,
    eval_tokens: 8,
    groups: 2,
    samples: 2,
    eval_problems: 1,
    eval_samples: 1,
    sample_tokens: 8,
    probe_logprobs: 4,
};

/// The limits that the learner and its ranks apply to a batch.
pub(crate) const BATCH_LIMITS: SequenceLimits = SequenceLimits {
    vocab_size: 32,
    max_sequence_tokens: MAX_TOKENS,
};

impl SchedulerHarness {
    fn new(max_staleness: u64) -> Self {
        let seconds = Duration::from_secs;
        let plan = SchedulerPlan {
            prompt_tokens: 20.0,
            silence_timeout: Duration::from_secs(2),
            learner_gpus: vec![tina_model::DeviceName::Cuda(0)],
            stages: tina_config::StageSchedule::default(),
            steps: 3,
            last_step_reason: tina_results::end::EndReason::Finished,
            groups_per_step: 2,
            samples_per_group: 2,
            eval_examples: 1,
            max_tokens: 1000,
            eval_max_tokens: 2000,
            eval_samples: 1,
            eval_before: false,
            eval_after: true,
            eval_after_sft: None,
            eval_on_resume: false,
            eval_every: 0,
            waits_for_eval_results: false,
            is_paced: false,
            scores_whole_rounds: false,
            max_staleness,
            drain: true,
            max_resamples: 0,
            comparison: tina_results::Comparison::Sum,
            worker_timeout: seconds(5),
            learner_timeout: seconds(5),
            sync_deadline: seconds(3),
            start_timeout: seconds(60),
            stall_timeout: seconds(20),
            progress_timeout: seconds(30),
            launched_workers: 0,
            fixed_policies: Vec::new(),
            saved_adapter: None,
            intact_adapter: None,
            keep_every: 2,
            ends_after_rebuild: None,
            settings_since: None,
            episodes: false,
            probe_tolerance: 0.1,
        };
        Self {
            scheduler: Scheduler::new(plan, RestoredState::default()),
            now: Duration::ZERO,
        }
    }

    fn send(&mut self, event: Event) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let mut commands = Vec::new();
            self.scheduler.handle(self.now, event, &mut commands);
            for command in commands {
                match command {
                    Command::Score(mut completion) => {
                        completion.reward = f64::from(completion.id().index);
                        completion.is_scored = true;
                        events.push(Event::Scored(completion.into()));
                    }
                    Command::Record(scored) => events.push(Event::Recorded(vec![scored])),
                    _ => {}
                }
            }
        }
        self.now += Duration::from_millis(300);
    }

    fn worker_joins(&mut self, session: u64) {
        let hello = v1::WorkerHello {
            worker_id: format!("w{session}"),
            ..Default::default()
        };
        self.send(Event::WorkerHello {
            stream: session,
            address: Address::default(),
            hello,
            max_slots: u32::MAX,
        });
        self.worker(session, FromWorker::Ready(VALID.ready.clone()));
        self.worker(session, FromWorker::AdapterLoaded(VALID.loaded.clone()));
    }

    fn learner_joins(&mut self) {
        let hello = v1::LearnerHello {
            learner_id: "l".into(),
            ..Default::default()
        };
        self.send(Event::LearnerHello(LEARNER, Address::default(), hello));
        self.learner(FromLearner::Ready(VALID.learner_ready.clone()));
    }

    /// Validates and delivers a worker's message, as the coordinator does.
    fn worker(&mut self, stream: u64, message: FromWorker) {
        if let Ok(event) = LIMITS.worker_event(stream, message) {
            self.send(event);
        }
    }

    /// Validates and delivers a learner's message, as the coordinator does.
    fn learner(&mut self, message: FromLearner) {
        if let Ok(event) = LIMITS.learner_event(LEARNER, message) {
            self.send(event);
        }
    }
}

/// Feeds the input to the scheduler as a worker's messages, while a well-behaved worker and a
/// learner are connected. Each input is tried with both on-policy and off-policy training.
pub fn worker_stream(bytes: &[u8]) -> Option<()> {
    let mut accepted = true;
    for max_staleness in [0, 2] {
        let mut run = SchedulerHarness::new(max_staleness);
        run.learner_joins();
        // The worker under test joins first, so that it gets the first sampling requests.
        run.worker_joins(UNDER_TEST);
        run.worker_joins(HONEST);
        for message in messages::<v1::WorkerMessage>(bytes).filter_map(|m| m.message) {
            run.worker(UNDER_TEST, message);
        }
        run.send(Event::Tick);
        run.scheduler.snapshot();
        accepted &= run.scheduler.unrecorded_tokens() > 0;
    }
    accepted.then_some(())
}

/// Returns a stream with one worker message of each kind.
pub fn worker_stream_seeds() -> Vec<Vec<u8>> {
    let kinds = [
        "ready",
        "adapter_loaded",
        "completion",
        "heartbeat",
        "sample_failed",
    ];
    vec![stream("WorkerMessage", &kinds)]
}

/// Feeds the input to the scheduler as the learner's messages, after a worker has sampled the first
/// batch.
pub fn learner_stream(bytes: &[u8]) -> Option<()> {
    let mut run = SchedulerHarness::new(0);
    run.learner_joins();
    run.worker_joins(HONEST);
    for (group, index) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let completion = v1::Completion {
            group_id: RoundId::train(1).group(group).to_wire(),
            sample_index: index,
            ..VALID.completion.clone()
        };
        run.worker(HONEST, FromWorker::Completion(completion));
    }
    for message in messages::<v1::LearnerMessage>(bytes).filter_map(|m| m.message) {
        run.learner(message);
    }
    run.send(Event::Tick);
    run.scheduler.snapshot();
    (run.scheduler.steps_done() == 1).then_some(())
}

/// Returns a stream with a step result and the other kinds of learner message.
pub fn learner_stream_seeds() -> Vec<Vec<u8>> {
    let kinds = [
        "heartbeat",
        "step_result",
        "ready",
        "batch_refused",
        "failed",
    ];
    vec![stream("LearnerMessage", &kinds)]
}

fn model() -> ModelConfig {
    let config = r#"{"model_type": "llama", "vocab_size": 32, "hidden_size": 8,
        "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1,
        "max_position_embeddings": 64}"#;
    ModelConfig::from_hf_json(config).expect("a config")
}

/// Validates the input as a worker validates the coordinator's commands: the run specification and
/// sampling requests.
pub fn worker_commands(bytes: &[u8]) -> Option<()> {
    use v1::worker_command::Command as C;
    let model = model();
    let plan_of = |spec| check::run_plan(&check::ParsedRunSpec::parse(spec)?, &model);
    let mut plan = plan_of(VALID.spec.clone()).expect("a plan");
    let mut accepted = false;
    for message in messages::<v1::WorkerCommand>(bytes) {
        match message.command {
            Some(C::Welcome(welcome)) => {
                let spec = welcome.spec.unwrap_or_default();
                if let Ok(new) = plan_of(spec) {
                    plan = new;
                }
            }
            Some(C::Sample(sample)) => {
                if let Ok((request, indices)) = check::sample(sample, &plan) {
                    assert!(!indices.is_empty() && !request.prompt.is_empty());
                    accepted = true;
                }
            }
            _ => {}
        }
    }
    accepted.then_some(())
}

/// Returns the seed input: a stream with a Welcome message and a sampling request.
pub fn worker_commands_seeds() -> Vec<Vec<u8>> {
    vec![stream("WorkerCommand", &["welcome", "sample"])]
}

/// Validates the input as the learner validates the coordinator's commands: the run specification
/// and batches.
pub fn learner_commands(bytes: &[u8]) -> Option<()> {
    use v1::learner_command::Command as C;
    let held = v1::PolicyVersion::from_bytes(0, &DATA);
    let mut assembly: Option<BatchAssembler> = None;
    let mut accepted = false;
    for message in messages::<v1::LearnerCommand>(bytes) {
        match message.command {
            Some(C::Welcome(welcome)) => {
                let _ = Settings::from_spec(&welcome.spec.unwrap_or_default());
            }
            Some(C::BeginStep(begin)) => {
                assembly = Some(BatchAssembler::begin(begin, &held, &[], BATCH_LIMITS));
            }
            Some(C::Group(group)) => {
                if let Some(assembly) = &mut assembly {
                    assembly.push(group);
                }
            }
            Some(C::EndStep(end)) => {
                if let Some(Ok(batch)) = assembly.take().map(|all| all.finish(&end)) {
                    let mut samples = batch.groups.iter().flat_map(|group| &group.samples);
                    assert!(samples.all(|sample| {
                        let mut logprobs =
                            sample.sequences.iter().flat_map(|one| one.logprobs.iter());
                        let finite = logprobs.all(|p| p.is_finite());
                        finite && sample.reward.is_none_or(f64::is_finite)
                    }));
                    accepted = true;
                }
            }
            _ => {}
        }
    }
    accepted.then_some(())
}

/// Returns the seed input: a stream with a Welcome message and one training batch.
pub fn learner_commands_seeds() -> Vec<Vec<u8>> {
    let kinds = ["welcome", "begin_step", "group", "end_step"];
    vec![stream("LearnerCommand", &kinds)]
}

/// The maximum adapter size that the store accepts, in bytes.
const LIMIT: u64 = 1 << 12;

/// Uploads the input as the chunks of an adapter. It runs twice on the same store, so that the
/// second attempt sees any state that a failed upload left.
pub fn adapter_chunks(bytes: &[u8]) -> Option<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime");
    let store = AdapterStore::new(LIMIT);
    runtime.block_on(async {
        for _ in 0..2 {
            let chunks = futures::stream::iter(messages::<v1::AdapterChunk>(bytes).map(Ok));
            let _ = store.receive(chunks).await;
        }
    });
    Some(())
}

/// Returns three seed inputs: an upload in one chunk, an upload in two chunks, and a partial upload
/// that starts with an empty chunk (which asks how many bytes the server already has).
pub fn adapter_chunks_seeds() -> Vec<Vec<u8>> {
    let whole: v1::AdapterChunk = message("AdapterChunk");
    let chunk = |from: usize, to: usize| v1::AdapterChunk {
        offset: from as u64,
        data: DATA[from..to].to_vec(),
        ..whole.clone()
    };
    let streams = [vec![(0, 16)], vec![(0, 9), (9, 16)], vec![(0, 0), (0, 5)]];
    let stream = |chunks: Vec<(usize, usize)>| {
        let chunks = chunks.into_iter().map(|(from, to)| chunk(from, to));
        chunks
            .flat_map(|chunk| chunk.encode_length_delimited_to_vec())
            .collect()
    };
    streams.map(stream).to_vec()
}
