//! Tests a learner with a simulated coordinator, over loopback.

use std::{assert_matches, fs};

use tina_config::RunConfig;
use tina_model::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, Adapter};
use tina_net::{adapters::AdapterStore, platform};
use tina_proto::v1::{
    AdapterChunk, AdapterRequest, BeginStep, Completion, EndStep, FinishReason, LearnerCommand,
    LearnerHello, LearnerMessage, LearnerReady, LearnerStop, PolicyVersion, PublishReply,
    SamplingParams, StepResult, TrainingCompletion, TrainingGroup, VersionSpan,
    adapters_server::{Adapters, AdaptersServer},
    learning_server::{Learning, LearningServer},
};
use tokio::{
    net::TcpListener,
    sync::{Mutex, mpsc, oneshot},
    task::JoinHandle,
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Streaming, transport::Server};

use super::*;
use crate::{batch::Batch, testing};

/// The coordinator's end of one connection.
struct Peer {
    messages: Streaming<LearnerMessage>,
    commands: mpsc::Sender<Result<LearnerCommand, Status>>,
}

impl Peer {
    async fn send(&self, command: Command) {
        self.commands
            .send(Ok(LearnerCommand {
                command: Some(command),
            }))
            .await
            .unwrap();
    }

    async fn any(&mut self) -> Message {
        let next = timeout(Duration::from_secs(30), self.messages.message()).await;
        next.expect("a message in time")
            .unwrap()
            .unwrap()
            .message
            .unwrap()
    }

    /// The next message that isn't a heartbeat.
    async fn receive(&mut self) -> Message {
        loop {
            match self.any().await {
                Message::Heartbeat(_) => {}
                message => return message,
            }
        }
    }

    async fn hello(&mut self) -> LearnerHello {
        match self.receive().await {
            Message::Hello(hello) => hello,
            other => panic!("{other:?}"),
        }
    }

    async fn welcome(&mut self, spec: &RunSpec, resume: Option<PolicyVersion>) {
        let welcome = LearnerWelcome {
            spec: Some(spec.clone()),
            resume,
            heartbeat_ms: 100,
            ..LearnerWelcome::default()
        };
        self.send(Command::Welcome(welcome)).await;
    }

    /// Answers Hello as a coordinator does that already has a learner.
    async fn reject(mut self) {
        self.hello().await;
        let status = Status::aborted("this run has a learner already");
        self.commands.send(Err(status)).await.unwrap();
    }

    async fn ready(&mut self) -> LearnerReady {
        match self.receive().await {
            Message::Ready(ready) => ready,
            other => panic!("{other:?}"),
        }
    }

    async fn early_result(&mut self) -> StepResult {
        match self.receive().await {
            Message::EarlyResult(result) => result,
            other => panic!("{other:?}"),
        }
    }

    async fn result(&mut self) -> StepResult {
        self.early_result().await;
        self.result_after_upload().await
    }

    async fn result_after_upload(&mut self) -> StepResult {
        match self.receive().await {
            Message::StepResult(result) => result,
            other => panic!("{other:?}"),
        }
    }

    async fn failed(&mut self) -> String {
        match self.receive().await {
            Message::Failed(failed) => failed.error,
            other => panic!("{other:?}"),
        }
    }

    async fn send_batch(&self, batch: &Batch) {
        let version = Some(batch.version.clone());
        let groups = batch.groups.len() as u32;
        self.send(Command::BeginStep(BeginStep {
            version,
            groups,
            known: Vec::new(),
            ..BeginStep::default()
        }))
        .await;
        for group in wire(batch) {
            self.send(Command::Group(group)).await;
        }
        self.send(Command::EndStep(EndStep {
            step: batch.version.step + 1,
        }))
        .await;
    }
}

/// Converts a batch to the coordinator's wire format.
fn wire(batch: &Batch) -> Vec<TrainingGroup> {
    let group = |group: &crate::batch::Group| TrainingGroup {
        group_id: group.id,
        held_out: false,
        imitated: false,
        entropy_coef: 0.0,
        teacher_prompts: Vec::new(),
        prompt_tokens: group.samples[0].sequences[0].prompt.to_vec(),
        completions: group
            .samples
            .iter()
            .map(|sample| TrainingCompletion {
                advantages: Vec::new(),
                completion: Some(Completion {
                    group_id: group.id,
                    sample_index: sample.index,
                    tokens: sample.sequences[0].tokens.to_vec(),
                    logprobs: sample.sequences[0].logprobs.to_vec(),
                    finish_reason: FinishReason::Stop.into(),
                    versions: vec![VersionSpan {
                        start: 0,
                        version: Some(batch.version.clone()),
                    }],
                    decode_seconds: 0.0,
                    ..Default::default()
                }),
                reward: sample.reward.unwrap_or_default(),
                judged: sample.reward.is_some(),
            })
            .collect(),
        params: Some(SamplingParams {
            temperature: group.samples[0].sequences[0].distribution.temperature,
            top_p: 1.0,
            ..Default::default()
        }),
    };
    batch.groups.iter().map(group).collect()
}

#[derive(Clone)]
struct Service(mpsc::UnboundedSender<Peer>);

#[tonic::async_trait]
impl Learning for Service {
    type LearnStream = ReceiverStream<Result<LearnerCommand, Status>>;

    async fn learn(
        &self,
        request: Request<Streaming<LearnerMessage>>,
    ) -> Result<Response<Self::LearnStream>, Status> {
        let (commands, outgoing) = mpsc::channel(16);
        self.0
            .send(Peer {
                messages: request.into_inner(),
                commands,
            })
            .unwrap();
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

/// A coordinator, a model on disk, and a folder for checkpoints.
struct Stage {
    adapters: Arc<AdapterStore>,
    upload_gate: Arc<Mutex<()>>,
    peers: mpsc::UnboundedReceiver<Peer>,
    url: String,
    folder: tempfile::TempDir,
}

struct Running {
    task: JoinHandle<Result<(), LearnerError>>,
    shutdown: oneshot::Sender<()>,
}

impl Running {
    async fn end(&mut self) -> Result<(), LearnerError> {
        timeout(Duration::from_secs(30), &mut self.task)
            .await
            .unwrap()
            .unwrap()
    }
}

impl Stage {
    async fn new() -> Self {
        let (sender, peers) = mpsc::unbounded_channel();
        let adapters = Arc::new(AdapterStore::new(1 << 20));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let upload_gate = Arc::default();
        let gated = GatedAdapters {
            store: adapters.clone(),
            gate: Arc::clone(&upload_gate),
        };
        let server = Server::builder()
            .add_service(LearningServer::new(Service(sender)))
            .add_service(AdaptersServer::new(gated));
        platform::serve(
            server,
            platform::Socket::System(listener),
            None,
            Box::pin(std::future::pending()),
        );
        let folder = tempfile::tempdir().unwrap();
        testing::write_model(&folder.path().join("model"));
        Self {
            adapters,
            upload_gate,
            peers,
            url,
            folder,
        }
    }

    fn start(&self) -> Running {
        let client = ClientOptions {
            url: self.url.clone(),
            ..Default::default()
        };
        let options = LearnerOptions::new(client, "learner");
        let (shutdown, stop) = oneshot::channel::<()>();
        let task = tokio::spawn(run(options, async {
            let _ = stop.await;
        }));
        Running { task, shutdown }
    }

    async fn peer(&mut self) -> Peer {
        timeout(Duration::from_secs(30), self.peers.recv())
            .await
            .unwrap()
            .unwrap()
    }

    fn spec(&self) -> RunSpec {
        testing::run_spec(self.folder.path(), testing::config())
    }

    /// Waits until the checkpoint of a step is on disk.
    async fn checkpoint(&self, step: u64) {
        let (folder, name) = (
            self.folder.path().join("run/checkpoints"),
            format!("{step:06}-"),
        );
        let is_there = || {
            let mut names = fs::read_dir(&folder)
                .into_iter()
                .flatten()
                .map(|entry| entry.unwrap().file_name());
            names.any(|found| found.to_string_lossy().starts_with(&name))
        };
        while !is_there() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Builds a batch that looks as if a worker had sampled it with the published policy version
    /// `version`.
    fn batch(&self, version: &PolicyVersion) -> Batch {
        let decoder = testing::decoder();
        let bytes = self.adapters.get(&version.digest).unwrap();
        let lora = &testing::settings().lora;
        let device = decoder.device();
        let adapter = Adapter::from_safetensors(&bytes, lora, decoder.config(), device).unwrap();
        testing::batch(&decoder, &adapter, version)
    }

    /// Starts a learner for a new run, and waits until it is ready.
    async fn fresh(&mut self) -> (Running, Peer, PolicyVersion) {
        let running = self.start();
        let mut peer = self.peer().await;
        peer.hello().await;
        peer.welcome(&self.spec(), None).await;
        let version = peer.ready().await.version.unwrap();
        (running, peer, version)
    }
}

#[tokio::test]
async fn a_learner_publishes_trains_and_ends_when_told() {
    let mut stage = Stage::new().await;
    let mut running = stage.start();
    let mut peer = stage.peer().await;
    let hello = peer.hello().await;
    assert_eq!(hello.learner_id, "learner");
    assert_eq!(hello.device.unwrap().device, "cpu");
    peer.welcome(&stage.spec(), None).await;
    let ready = peer.ready().await;
    let start = ready.version.unwrap();
    assert_eq!(
        (start.step, ready.last_result, ready.probe_logprobs.len()),
        (0, None, 3)
    );
    assert!(ready.device.unwrap().numerics.starts_with("cpu"));
    assert_eq!(
        ready.adapter_bytes,
        stage.adapters.get(&start.digest).unwrap().len() as u64
    );
    assert!(ready.trainable_parameters > 0 && ready.model_parameters > ready.trainable_parameters);

    peer.send_batch(&stage.batch(&start)).await;
    let result = peer.result().await;
    let version = result.version.unwrap();
    assert_eq!(version.step, 1);
    assert!(stage.adapters.get(&version.digest).is_some());
    assert_ne!(result.probe_logprobs, ready.probe_logprobs);
    let metrics = result.metrics.unwrap();
    assert_eq!(metrics.logprob_diff_max(), 0.0);
    assert!(metrics.seconds_publish() > 0.0);
    peer.send_batch(&stage.batch(&version)).await;
    // The first checkpoint may be written during the second step, but not during the third.
    let second = peer.result().await;
    peer.send_batch(&stage.batch(&second.version.unwrap()))
        .await;
    let third = peer.result().await.metrics.unwrap();
    assert!(second.metrics.unwrap().seconds_checkpoint() + third.seconds_checkpoint() > 0.0);

    peer.send(Command::Stop(LearnerStop {
        reason: "done".to_owned(),
        over: true,
    }))
    .await;
    running.end().await.unwrap();
}

/// Serves adapters, but accepts no upload while its gate is locked.
struct GatedAdapters {
    store: Arc<AdapterStore>,
    gate: Arc<Mutex<()>>,
}

#[tonic::async_trait]
impl Adapters for GatedAdapters {
    type FetchStream = <AdapterStore as Adapters>::FetchStream;

    async fn fetch(
        &self,
        request: Request<AdapterRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        self.store.fetch(request).await
    }

    async fn publish(
        &self,
        request: Request<Streaming<AdapterChunk>>,
    ) -> Result<Response<PublishReply>, Status> {
        drop(self.gate.lock().await);
        self.store.publish(request).await
    }
}

#[tokio::test]
async fn a_learner_reports_and_trains_on_while_its_upload_is_held_up() {
    let mut stage = Stage::new().await;
    let running = stage.start();
    let mut peer = stage.peer().await;
    peer.hello().await;
    // Without the adapter, the test can't compute the log-probs of the second batch.
    let mut config = testing::config();
    config.learner.max_logprob_mismatch = 0.0;
    let spec = testing::run_spec(stage.folder.path(), config);
    peer.welcome(&spec, None).await;
    let mut batch = stage.batch(&peer.ready().await.version.unwrap());

    let gate = stage.upload_gate.lock().await;
    peer.send_batch(&batch).await;
    let early = peer.early_result().await;
    batch.version = early.version.clone().unwrap();
    assert!(stage.adapters.get(&batch.version.digest).is_none());

    peer.send_batch(&batch).await;
    loop {
        match peer.any().await {
            Message::Heartbeat(beat) if beat.step == 2 && beat.done == beat.total => break,
            Message::Heartbeat(_) => {}
            other => panic!("{other:?}"),
        }
    }

    drop(gate);
    assert_eq!(peer.result_after_upload().await.version, early.version);
    let file = stage.adapters.get(&batch.version.digest).unwrap();
    assert_eq!(file.len() as u64, early.adapter_bytes);
    assert_eq!(peer.result().await.version.unwrap().step, 2);
    running.task.abort();
}

#[tokio::test]
async fn a_learner_that_is_ended_before_the_run_is_over_says_so() {
    let mut stage = Stage::new().await;
    let (mut running, peer, _) = stage.fresh().await;
    let stop = LearnerStop {
        reason: "the run was stopped".to_owned(),
        over: false,
    };
    peer.send(Command::Stop(stop)).await;
    let ended = running.end().await;
    assert_matches!(ended, Err(LearnerError::Stopped(_)));
}

#[tokio::test]
async fn a_learner_that_dies_goes_on_from_its_checkpoint_to_the_same_bytes() {
    let mut straight = Vec::new();
    let mut resumed = Vec::new();
    for (cut, versions) in [(false, &mut straight), (true, &mut resumed)] {
        let mut stage = Stage::new().await;
        let (mut running, mut peer, mut version) = stage.fresh().await;
        for step in 0..3 {
            peer.send_batch(&stage.batch(&version)).await;
            let result = peer.result().await;
            let before = std::mem::replace(&mut version, result.version.clone().unwrap());
            versions.push(version.clone());
            if cut && step == 1 {
                stage.checkpoint(2).await;
                running.task.abort();
                running = stage.start();
                peer = stage.peer().await;
                peer.hello().await;
                // Pretend that the result was lost, so the coordinator has only recorded the
                // previous version.
                peer.welcome(&stage.spec(), Some(before)).await;
                let ready = peer.ready().await;
                assert_eq!(ready.version, Some(version.clone()));
                assert_eq!(ready.last_result.unwrap().version, Some(version.clone()));
                assert_eq!(ready.probe_logprobs, result.probe_logprobs);
            }
        }
        drop(running.shutdown);
        running.task.await.unwrap().unwrap();
    }
    assert_eq!(resumed, straight);
}

#[tokio::test]
async fn a_learner_comes_back_when_the_stream_breaks_and_keeps_its_state() {
    let mut stage = Stage::new().await;
    let (mut running, peer, start) = stage.fresh().await;
    // The connection closes right after the batch, but the step still runs.
    peer.send_batch(&stage.batch(&start)).await;
    let Peer { messages, commands } = peer;
    drop(commands);
    let mut peer = stage.peer().await;
    peer.hello().await;
    drop(messages);
    // Deleting the model's files proves that the model isn't loaded again.
    fs::remove_dir_all(stage.folder.path().join("model")).unwrap();
    peer.welcome(&stage.spec(), Some(start)).await;
    let ready = peer.ready().await;
    assert_eq!(ready.version.as_ref().unwrap().step, 1);
    assert_eq!(ready.last_result.unwrap().version, ready.version);
    drop(running.shutdown);
    timeout(Duration::from_secs(30), &mut running.task)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn a_restarted_learner_joins_once_the_coordinator_has_removed_its_predecessor() {
    let mut stage = Stage::new().await;
    let running = stage.start();
    stage.peer().await.reject().await;
    let mut peer = stage.peer().await;
    peer.hello().await;
    peer.welcome(&stage.spec(), None).await;
    assert_eq!(peer.ready().await.version.unwrap().step, 0);
    running.task.abort();
}

#[tokio::test]
async fn a_second_learner_exits_with_the_reason_if_the_first_one_stays() {
    let mut stage = Stage::new().await;
    let mut running = stage.start();
    for _ in 0..=REJECTION_RETRIES {
        stage.peer().await.reject().await;
    }
    let error = running.end().await.unwrap_err().to_string();
    assert!(
        error.ends_with("refuses this learner: this run has a learner already"),
        "{error}"
    );
}

#[tokio::test]
async fn a_batch_of_another_version_is_refused_and_the_next_one_taken() {
    let mut stage = Stage::new().await;
    let (mut running, mut peer, start) = stage.fresh().await;
    let good = stage.batch(&start);
    let other = PolicyVersion::new(0, [9; 32]);
    peer.send_batch(&Batch {
        version: other,
        ..good.clone()
    })
    .await;
    match peer.receive().await {
        Message::BatchRefused(refused) => {
            assert_eq!(refused.step, 1);
            assert!(refused.error.contains("0:09090909"), "{}", refused.error);
        }
        other => panic!("{other:?}"),
    }
    peer.send_batch(&good).await;
    assert_eq!(peer.result().await.version.unwrap().step, 1);
    running.shutdown.send(()).unwrap();
    timeout(Duration::from_secs(30), &mut running.task)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn a_run_without_a_checkpoint_starts_from_the_seed_and_says_so() {
    let mut stage = Stage::new().await;
    let running = stage.start();
    let mut peer = stage.peer().await;
    peer.hello().await;
    peer.welcome(&stage.spec(), Some(PolicyVersion::new(7, [1; 32])))
        .await;
    let ready = peer.ready().await;
    assert_eq!(ready.version.unwrap().step, 0);
    let warning = ready.warning;
    assert!(
        warning.contains("7:01010101") && warning.contains("checkpoints"),
        "{warning}"
    );
    running.task.abort();
}

/// Writes a non-zero adapter to `given/` in PEFT's format. Returns its weights, and the config of a
/// run that starts from it.
fn given(stage: &Stage) -> (Vec<u8>, RunConfig) {
    let (decoder, lora) = (testing::decoder(), testing::settings().lora);
    let adapter = testing::nonzero_adapter(&Adapter::init(&lora, decoder.config(), 1).unwrap());
    let bytes = adapter.to_safetensors().unwrap();
    let folder = stage.folder.path().join("given");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join(ADAPTER_WEIGHTS), &bytes).unwrap();
    let shape = lora.peft_json(&"hf:acme/tiny".parse().unwrap(), decoder.config());
    fs::write(folder.join(ADAPTER_CONFIG), shape).unwrap();
    let mut config = testing::config();
    config.lora.init_from = Some(folder.display().to_string());
    (bytes, config)
}

#[tokio::test]
async fn a_run_begins_with_the_adapter_that_it_is_given_and_needs_its_folder_no_more() {
    let mut stage = Stage::new().await;
    let (bytes, config) = given(&stage);
    let spec = testing::run_spec(stage.folder.path(), config);
    let start = PolicyVersion::from_bytes(0, &bytes);
    for resume in [None, Some(start.clone())] {
        let running = stage.start();
        let mut peer = stage.peer().await;
        peer.hello().await;
        peer.welcome(&spec, resume.clone()).await;
        assert_eq!(peer.ready().await.version, Some(start.clone()));
        if resume.is_some() {
            peer.send_batch(&stage.batch(&start)).await;
            assert_eq!(peer.result().await.version.unwrap().step, 1);
            // The learner writes its checkpoint before it exits.
            drop(running.shutdown);
            running.task.await.unwrap().unwrap();
        } else {
            fs::remove_dir_all(stage.folder.path().join("given")).unwrap();
            running.task.abort();
        }
    }
    // Without a checkpoint and without that folder, the initial adapter is unknown.
    fs::remove_dir_all(stage.folder.path().join("run")).unwrap();
    let mut running = stage.start();
    let mut peer = stage.peer().await;
    peer.hello().await;
    peer.welcome(&spec, Some(start)).await;
    let reported = peer.failed().await;
    assert!(reported.contains("has no checkpoint"), "{reported}");
    drop(peer);
    assert!(running.end().await.is_err());
}

#[tokio::test]
async fn an_adapter_of_another_shape_is_refused_with_what_to_set() {
    let mut stage = Stage::new().await;
    let (_, mut config) = given(&stage);
    config.lora.alpha = 16.0;
    let spec = testing::run_spec(stage.folder.path(), config);
    let mut running = stage.start();
    let mut peer = stage.peer().await;
    peer.hello().await;
    peer.welcome(&spec, None).await;
    let reported = peer.failed().await;
    assert!(
        reported.contains("lora.init_from") && reported.contains("set lora.alpha = 8"),
        "{reported}"
    );
    drop(peer);
    assert!(running.end().await.is_err());
}

#[tokio::test]
async fn a_model_that_cannot_be_had_is_told_to_the_coordinator() {
    let mut stage = Stage::new().await;
    let mut running = stage.start();
    let mut peer = stage.peer().await;
    peer.hello().await;
    fs::remove_file(stage.folder.path().join("model/config.json")).unwrap();
    peer.welcome(&stage.spec(), None).await;
    let reported = peer.failed().await;
    assert!(reported.contains("config.json"), "{reported}");
    drop(peer);
    assert_matches!(running.end().await, Err(LearnerError::Model(_)));
}

#[tokio::test]
async fn without_a_coordinator_the_learner_gives_up_and_says_where_it_dialled() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let client = ClientOptions {
        url: url.clone(),
        ..Default::default()
    };
    let options = LearnerOptions {
        give_up_after: Duration::from_millis(300),
        ..LearnerOptions::new(client, "learner")
    };
    let ended = timeout(
        Duration::from_secs(20),
        run(options, std::future::pending()),
    )
    .await;
    let error = ended.unwrap().unwrap_err().to_string();
    assert!(
        error.contains(&url) && error.contains("no contact"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_exiting_learner_waits_for_a_slow_step_but_not_for_a_hung_one() {
    let operations = OperationCounter::default();
    let slow = async {
        for _ in 0..20 {
            tokio::time::sleep(CANCEL_TIMEOUT / 2).await;
            operations.count(tina_model::kernels::operations::record);
        }
    };
    assert_eq!(wait_unless_hung(slow.boxed(), &operations).await, Some(()));

    let hung = std::future::pending::<()>();
    assert_eq!(wait_unless_hung(hung, &operations).await, None);
}
