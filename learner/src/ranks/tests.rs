//! Tests data-parallel ranks over loopback, with a local trainer as rank 0.

use std::{
    assert_matches,
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use tina_config::RunConfig;
use tina_metrics::{Metric, Metrics, Unit, wire};
use tina_net::{
    client::{ClientOptions, connect, ranks_client},
    listener::ListenOptions,
    session::SessionError,
};
use tina_proto::v1::StepResult;
use tina_proto::v1::{
    DeviceInfo, RankCommand, RankFrame, RankHello, RankMessage, RankReady, RunSpec,
    rank_command::Command, rank_message::Message,
};
use tina_trainer::{
    Progress, TrainError,
    ranks::{Computation, RankAdapter, RankEvent, RankId, RankJob, RankPool, RankReply},
};
use tokio::{
    sync::mpsc,
    task::{JoinHandle, spawn_blocking},
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use super::*;
use crate::{
    LearnerError, LearnerModel, LearnerRun, checkpoint::CheckpointStore, settings::Settings,
    testing,
};

mod all_passes;
mod colocation;

/// Returns a config with many micro-batches, and every feature that affects their gradients.
fn config() -> RunConfig {
    let mut config = testing::config();
    config.learner.micro_batch_tokens = Some(9);
    config.algorithm.iterations = 2;
    config.lora.dropout = 0.1;
    config.algorithm.kl_beta = 0.02;
    config
}

/// A run's folder with its model, and rank 0's listener.
struct Stage {
    folder: tempfile::TempDir,
    spec: RunSpec,
    ranks: u32,
    loaded: LearnerModel,
    listener: Option<RankListener>,
}

const TOKEN: &str = "s3cret";

impl Stage {
    /// Sets up a run that allows `others` ranks in addition to rank 0.
    fn new(others: u32) -> Self {
        Self::with_spec(others, |folder| testing::run_spec(folder, config()))
    }

    /// `spec` is called with the run's folder, in which the model already exists.
    fn with_spec(others: u32, spec: impl FnOnce(&Path) -> RunSpec) -> Self {
        let folder = tempfile::tempdir().unwrap();
        testing::write_model(&folder.path().join("model"));
        std::fs::create_dir(folder.path().join("run")).unwrap();
        let spec = spec(folder.path());
        let loaded = LearnerModel::load(
            Settings::from_spec(&spec).unwrap(),
            tina_base::device::DeviceName::Cpu,
        )
        .unwrap();
        Self {
            folder,
            spec,
            ranks: others + 1,
            loaded,
            listener: None,
        }
    }

    async fn open(&mut self, rank_timeout: Duration) -> ConnectedRanks {
        self.listener = None;
        let mut config = self.loaded.settings.train.learner.clone();
        config.ranks = self.ranks;
        config.rank_timeout_s = rank_timeout.as_secs_f64();
        let options = ListenOptions::default();
        let opened = RankListener::open(&options, Some(TOKEN), &self.spec, &config).await;
        let (listener, mut ranks) = opened.unwrap();
        self.listener = Some(listener);
        ranks.own = self.loaded.identity();
        ranks
    }

    fn address_file(&self) -> std::path::PathBuf {
        Path::new(&self.spec.run_dir).join(ADDRESS_FILE)
    }

    fn options(&self, name: &str) -> RankOptions {
        let client = ClientOptions {
            token: Some(TOKEN.to_owned()),
            ..ClientOptions::default()
        };
        RankOptions::new(Rank0::In(self.address_file()), client, name)
    }

    fn start(&self, name: &str) -> JoinHandle<Result<(), LearnerError>> {
        tokio::spawn(run(self.options(name), std::future::pending()))
    }

    fn trainer(&self) -> LearnerRun {
        let store = CheckpointStore::new("unused", "run");
        LearnerRun::open(self.loaded.clone(), store, None).unwrap()
    }

    /// Connects a mock rank that the test controls, and sends `ready` for it.
    async fn by_hand(&self, name: &str, ready: RankReady) -> MockRank {
        let address = std::fs::read_to_string(self.address_file()).unwrap();
        let options = ClientOptions {
            url: address,
            token: Some(TOKEN.to_owned()),
            ..ClientOptions::default()
        };
        let channel = connect(&options).await.unwrap();
        let (messages, outgoing) = mpsc::channel(16);
        let hello = Message::Hello(RankHello {
            rank_id: name.to_owned(),
            version: tina_base::build::build_id(),
            ..RankHello::default()
        });
        let mut rank = MockRank {
            messages,
            commands: None,
        };
        rank.send(hello).await;
        let mut client = ranks_client(channel, options.interceptor().unwrap());
        let joined = client.join(ReceiverStream::new(outgoing)).await;
        rank.commands = Some(joined.unwrap().into_inner());
        assert_matches!(rank.receive().await, Ok(Command::Welcome(_)));
        rank.send(Message::Ready(ready)).await;
        rank
    }

    fn matching_ready_message(&self) -> RankReady {
        RankReady {
            model_digest: self.loaded.digest.clone(),
            device: Some(DeviceInfo {
                numerics: self.loaded.decoder.numerics(),
                ..DeviceInfo::default()
            }),
        }
    }
}

struct MockRank {
    messages: mpsc::Sender<RankMessage>,
    commands: Option<Streaming<RankCommand>>,
}

impl MockRank {
    async fn send(&self, message: Message) {
        let message = RankMessage {
            message: Some(message),
        };
        self.messages.send(message).await.unwrap();
    }

    async fn receive(&mut self) -> Result<Command, tonic::Status> {
        let commands = self.commands.as_mut().unwrap();
        let next = timeout(Duration::from_secs(20), commands.message()).await;
        let command = next.expect("a command in time")?;
        let command = command.ok_or_else(|| tonic::Status::cancelled("the stream ended"))?;
        Ok(command.command.unwrap())
    }
}

type Action = Box<dyn FnOnce() + Send>;

/// Records the jobs that ranks are assigned, and runs a test's actions right after them.
#[derive(Clone, Default)]
struct Watch {
    assigned: Arc<Mutex<Vec<(RankId, usize)>>>,
    then: Arc<Mutex<BTreeMap<usize, Action>>>,
    /// The latest job of each rank.
    running: Arc<Mutex<BTreeMap<RankId, RankJob>>>,
    sums: Arc<Mutex<Vec<ReturnedSum>>>,
    /// The ranks that have asked for an adapter's file, once for each request.
    file_requests: Arc<Mutex<Vec<RankId>>>,
}

/// A result that a rank has sent.
#[derive(Clone, Copy, Debug)]
struct ReturnedSum {
    rank: RankId,
    computation: Computation,
    rows: u64,
}

impl Watch {
    /// Runs `then` after the `count`th job.
    fn after(&self, count: usize, then: impl FnOnce() + Send + 'static) {
        self.then.lock().unwrap().insert(count, Box::new(then));
    }

    /// Returns the number of micro-batches that were assigned to other ranks.
    fn passes(&self) -> usize {
        self.assigned
            .lock()
            .unwrap()
            .iter()
            .map(|(_, passes)| passes)
            .sum()
    }
}

struct Watched {
    ranks: ConnectedRanks,
    watch: Watch,
}

impl std::fmt::Debug for Watched {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.ranks.fmt(out)
    }
}

impl RankPool for Watched {
    fn idle(&mut self) -> Vec<RankId> {
        self.ranks.idle()
    }

    fn assign(&mut self, rank: RankId, adapter: Option<&RankAdapter>, job: &RankJob) {
        self.ranks.assign(rank, adapter, job);
        self.watch.running.lock().unwrap().insert(rank, job.clone());
        let passes = job.nodes.iter().map(|node| node.passes().len()).sum();
        let count = {
            let mut assigned = self.watch.assigned.lock().unwrap();
            assigned.push((rank, passes));
            assigned.len()
        };
        let then = self.watch.then.lock().unwrap().remove(&count);
        if let Some(then) = then {
            then();
        }
    }

    fn next_event(&mut self, wait: Duration) -> Option<RankEvent> {
        let event = self.ranks.next_event(wait);
        if let Some(RankEvent::Answered(rank, RankReply::Sum(sum))) = &event {
            self.watch.sums.lock().unwrap().push(ReturnedSum {
                rank: *rank,
                computation: self.watch.running.lock().unwrap()[rank].computation,
                rows: sum.outcomes.iter().map(|outcome| outcome.rows).sum(),
            });
        }
        if let Some(RankEvent::Answered(rank, RankReply::LacksAdapter)) = &event {
            self.watch.file_requests.lock().unwrap().push(*rank);
        }
        event
    }

    fn dismiss(&mut self, rank: RankId, why: &str) {
        self.ranks.dismiss(rank, why);
    }

    fn rank_timeout(&self) -> Duration {
        self.ranks.rank_timeout()
    }
}

/// The adapter and metrics of each step, without timings and memory use.
type StepResults = Vec<(Arc<Vec<u8>>, Metrics)>;

const STEPS: usize = 4;
/// The index of the step that is given a non-finite gradient, and so leaves the adapter unchanged.
const SKIPPED: usize = 1;

/// Trains on batches that look as if the current adapter had sampled them. This blocks.
fn train(mut trainer: LearnerRun) -> StepResults {
    let decoder = testing::decoder();
    let mut made = Vec::new();
    for step in 0..STEPS {
        let mut batch = testing::batch(&decoder, trainer.trainer.adapter(), &trainer.version);
        if step == SKIPPED {
            testing::make_gradient_infinite(&mut batch.groups[0].samples[0]);
        }
        let progress = Progress::default();
        let result = trainer.step(&batch, &progress).unwrap();
        let (done, total) = progress.done_of_total();
        let skipped = result
            .metrics
            .as_ref()
            .is_some_and(|metrics| metrics.skipped());
        assert_eq!(skipped, step == SKIPPED);
        assert!(
            done == total || skipped,
            "recomputed sequences are counted once"
        );
        let metrics = without_timings(&result);
        assert_eq!(metrics.get(Metric::GradNorm).is_none(), skipped);
        made.push((trainer.trainer.adapter_file().unwrap(), metrics));
    }
    made
}

fn without_timings(result: &StepResult) -> Metrics {
    let mut metrics = wire::learner_metrics(result);
    for metric in Metric::ALL {
        if matches!(metric.declaration().unit, Unit::Seconds | Unit::Bytes) {
            metrics.remove(metric);
        }
    }
    metrics
}

/// Runs [`train`] with the connected ranks.
async fn train_with(stage: &Stage, ranks: ConnectedRanks, watch: &Watch) -> StepResults {
    let (mut trainer, watch) = (stage.trainer(), watch.clone());
    trainer.trainer.options.ranks = Some(Arc::new(Mutex::new(Watched { ranks, watch })));
    let all = spawn_blocking(move || train(trainer));
    timeout(Duration::from_secs(60), all)
        .await
        .unwrap()
        .unwrap()
}

/// Waits until `count` ranks are ready for work.
async fn ready(ranks: &mut ConnectedRanks, count: usize) {
    let all = async {
        while ranks.idle().len() < count {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(20), all)
        .await
        .expect("ranks in time");
}

fn rank_timeout() -> Duration {
    Duration::from_secs(20)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_two_and_three_ranks_make_the_same_adapters_and_metrics() {
    let stage = Stage::new(0);
    let alone = train(stage.trainer());
    for metric in [Metric::Kl, Metric::RatioMax, Metric::TokensTrained] {
        assert!(alone[2].1.get(metric) > Some(0.0), "{metric:?}");
    }
    assert_eq!(alone[0].0, alone[SKIPPED].0);
    assert_ne!(alone[0].0, alone[2].0);
    for others in [1, 2] {
        let mut stage = Stage::new(others);
        let mut ranks = stage.open(rank_timeout()).await;
        let started: Vec<_> = (0..others).map(|i| stage.start(&format!("r{i}"))).collect();
        ready(&mut ranks, others as usize).await;
        let watch = Watch::default();
        assert_eq!(
            train_with(&stage, ranks, &watch).await,
            alone,
            "{others} others"
        );
        let worked: std::collections::BTreeSet<RankId> = watch
            .assigned
            .lock()
            .unwrap()
            .iter()
            .map(|(rank, _)| *rank)
            .collect();
        assert_eq!(
            worked.len(),
            others as usize,
            "all took part, and none was lost"
        );
        assert!(watch.passes() > STEPS, "{}", watch.passes());
        stage.listener.take().unwrap().close("done").await;
        for rank in started {
            timeout(Duration::from_secs(20), rank)
                .await
                .unwrap()
                .unwrap()
                .unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rank_that_dies_in_the_middle_of_a_step_changes_no_byte_and_is_welcome_back() {
    let mut stage = Stage::new(2);
    let alone = train(stage.trainer());
    let mut ranks = stage.open(rank_timeout()).await;
    let (dies, lives) = (stage.start("dies"), stage.start("lives"));
    ready(&mut ranks, 2).await;
    let watch = Watch::default();
    // Jobs 3 and 4 are those of the first step's second iteration.
    let (options, handle) = (stage.options("dies"), tokio::runtime::Handle::current());
    watch.after(3, move || {
        dies.abort();
        handle.spawn(async {
            sleep(Duration::from_millis(20)).await;
            run(options, std::future::pending()).await
        });
    });
    assert_eq!(train_with(&stage, ranks, &watch).await, alone);
    let back = async {
        while stage.listener.as_ref().unwrap().ranks.count() < 2 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(20), back)
        .await
        .expect("the rank reconnects");
    lives.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rank_that_never_answers_or_answers_nonsense_costs_time_only() {
    let mut stage = Stage::new(1);
    let alone = train(stage.trainer());

    let mut ranks = stage.open(Duration::from_millis(100)).await;
    let mut mute = stage.by_hand("mute", stage.matching_ready_message()).await;
    ready(&mut ranks, 1).await;
    let watch = Watch::default();
    assert_eq!(train_with(&stage, ranks, &watch).await, alone);
    assert_eq!(
        watch.assigned.lock().unwrap().len(),
        1,
        "the silent rank gets no further job"
    );
    let end = loop {
        match mute.receive().await {
            Ok(_) => {}
            Err(status) => break status,
        }
    };
    assert!(end.message().contains("late"), "{end}");

    let mut ranks = stage.open(rank_timeout()).await;
    let mut liar = stage.by_hand("liar", stage.matching_ready_message()).await;
    ready(&mut ranks, 1).await;
    let lies = tokio::spawn(async move {
        assert_matches!(liar.receive().await, Ok(Command::Frame(_)));
        let frame = RankFrame {
            data: trial::answer(),
            is_last: true,
        };
        liar.send(Message::Frame(frame)).await;
        while liar.receive().await.is_ok() {}
    });
    assert_eq!(train_with(&stage, ranks, &Watch::default()).await, alone);
    timeout(Duration::from_secs(20), lies)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_that_is_cancelled_while_it_waits_ends_and_changes_nothing() {
    let mut stage = Stage::new(1);
    // Only the cancellation can end the wait within the test's deadline.
    let mut ranks = stage.open(Duration::from_secs(3600)).await;
    let _mute = stage.by_hand("mute", stage.matching_ready_message()).await;
    ready(&mut ranks, 1).await;
    let mut trainer = stage.trainer();
    trainer.trainer.options.ranks = Some(Arc::new(Mutex::new(ranks)));
    let progress = Progress::default();
    let step = {
        let progress = progress.clone();
        spawn_blocking(move || {
            let adapter = trainer.trainer.adapter();
            let batch = testing::batch(&testing::decoder(), adapter, &trainer.version);
            let outcome = trainer.step(&batch, &progress);
            (outcome, trainer.version.step)
        })
    };
    sleep(Duration::from_millis(200)).await;
    assert!(!step.is_finished(), "it waits for the other rank");
    progress.cancel();
    let (outcome, version) = timeout(Duration::from_secs(60), step)
        .await
        .unwrap()
        .unwrap();
    assert_matches!(outcome, Err(LearnerError::Train(TrainError::Cancelled)));
    assert_eq!(
        (version, stage.listener.as_ref().unwrap().ranks.count()),
        (0, 0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rank_of_another_model_arithmetic_or_without_the_token_is_refused() {
    let mut stage = Stage::new(3);
    let mut ranks = stage.open(rank_timeout()).await;
    let model = RankReady {
        model_digest: "another".to_owned(),
        ..stage.matching_ready_message()
    };
    let numerics = RankReady {
        device: Some(DeviceInfo {
            numerics: "cuda-bf16-composed".to_owned(),
            ..DeviceInfo::default()
        }),
        ..stage.matching_ready_message()
    };
    for (ready, reported) in [(model, "another"), (numerics, "last bits")] {
        let mut rank = stage.by_hand("other", ready).await;
        let refused = async {
            loop {
                assert!(ranks.idle().is_empty());
                if stage.listener.as_ref().unwrap().ranks.count() == 0 {
                    return rank.receive().await.unwrap_err();
                }
                sleep(Duration::from_millis(5)).await;
            }
        };
        let status = timeout(Duration::from_secs(20), refused).await.unwrap();
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert!(status.message().contains(reported), "{status}");
    }
    let mut options = stage.options("stranger");
    options.client.token = Some("guessed".to_owned());
    let outcome = timeout(
        Duration::from_secs(20),
        run(options, std::future::pending()),
    )
    .await;
    let error = outcome.unwrap().unwrap_err();
    assert_matches!(error, LearnerError::Session(SessionError::Refused { .. }));
    assert!(error.to_string().contains("token"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rank_finds_the_next_rank_0_and_one_too_many_waits_for_room() {
    let mut stage = Stage::new(1);
    let mut ranks = stage.open(rank_timeout()).await;
    let rank = stage.start("first");
    ready(&mut ranks, 1).await;
    // Replace rank 0 with a new learner on a different port.
    let before = stage.listener.as_ref().unwrap().address.clone();
    let mut ranks = stage.open(rank_timeout()).await;
    assert_ne!(stage.listener.as_ref().unwrap().address, before);
    ready(&mut ranks, 1).await;

    let second = stage.start("second");
    sleep(Duration::from_millis(300)).await;
    assert_eq!(stage.listener.as_ref().unwrap().ranks.count(), 1);
    assert!(!second.is_finished(), "the second rank keeps retrying");
    let first = ranks.idle();
    rank.abort();
    let changed = async {
        while ranks.idle().is_empty() || ranks.idle() == first {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(20), changed)
        .await
        .expect("the second takes the free place");
    stage.listener.take().unwrap().close("done").await;
    timeout(Duration::from_secs(20), second)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert!(
        !stage.address_file().exists(),
        "the address file is removed"
    );
    assert!(stage.folder.path().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_rank_is_awaited_until_it_stops_making_progress() {
    let limit = Duration::from_secs(1);
    let mut stage = Stage::new(1);
    let mut ranks = stage.open(limit).await;
    let mut slow = stage.by_hand("slow", stage.matching_ready_message()).await;
    ready(&mut ranks, 1).await;

    let mut trainer = stage.trainer();
    trainer.trainer.options.ranks = Some(Arc::new(Mutex::new(ranks)));
    let operations = tina_model::OperationCounter::default();
    let counter = operations.clone();
    let training = spawn_blocking(move || counter.count(|| train(trainer)));
    assert_matches!(slow.receive().await, Ok(Command::Frame(_)));

    for _ in 0..3 {
        let before = operations.total();
        for _ in 0..20 {
            slow.send(Message::Progress(tina_proto::v1::RankProgress::default()))
                .await;
            sleep(limit / 20).await;
        }
        assert_eq!(stage.listener.as_ref().unwrap().ranks.count(), 1);
        assert!(operations.total() > before, "rank 0 looks hung");
    }

    let end = slow.receive().await.unwrap_err();
    assert!(end.message().contains("no progress"), "{end}");
    assert_eq!(training.await.unwrap(), train(stage.trainer()));
}
