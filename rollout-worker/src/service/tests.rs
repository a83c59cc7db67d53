//! Tests a worker with a simulated coordinator, over loopback.

use std::{
    assert_matches,
    sync::{Mutex, atomic::AtomicU32},
    time::Duration,
};

use futures::stream::BoxStream;
use tempfile::TempDir;
use tina_base::digest::sha256;
use tina_config::RunConfig;
use tina_gpu_emulator::with_gpu_where;
use tina_net::{
    adapters::chunks,
    auth::{AuthGate, AuthPolicy, Permission, TokenCheck},
    gpu_link::{INTERFACE_VARIABLE, UNIQUE_ID_BYTES},
    platform,
};
use tina_proto::v1::{
    AdapterChunk, AdapterRequest, Completion, CompletionAck, LoadAdapter, PublishReply, RunSpec,
    Sample, SamplingParams, WorkerCommand, WorkerReady, WorkerStop, WorkerWelcome,
    adapters_server::{Adapters, AdaptersServer},
    rollouts_server::{Rollouts, RolloutsServer},
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Streaming, transport::Server};

use tina_net::session::SessionError;

use super::*;
use crate::testing;

/// NCCL must load when only its runtime library is installed, as on a machine without development
/// packages.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn files_go_from_gpu_to_gpu() -> Result<(), String> {
    with_gpu_where(&[(INTERFACE_VARIABLE, "lo")], || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let [sender, receiver] =
                [(); 2].map(|()| NcclTransport::on_device(tina_base::device::DeviceName::Cuda(0)));
            let link = receiver.unique_id().await;
            assert_eq!(link.len(), UNIQUE_ID_BYTES);
            for seed in 0..2 {
                let file: Vec<u8> = (0..1000).map(|i| (i * 7 + seed) as u8).collect();
                let digest = sha256(&file);
                let (sent, received) = tokio::join!(
                    sender.send(&link, file.clone()),
                    receiver.receive(&link, 1000, &digest)
                );
                sent.unwrap();
                assert_eq!(received.unwrap(), file);
            }
        });
    })
}

/// The coordinator's end of one connection.
struct Peer {
    messages: Streaming<WorkerMessage>,
    commands: mpsc::Sender<Result<WorkerCommand, Status>>,
}

impl Peer {
    async fn send(&self, command: Command) {
        self.commands
            .send(Ok(WorkerCommand {
                command: Some(command),
            }))
            .await
            .unwrap();
    }

    /// The next message that isn't a heartbeat.
    async fn receive(&mut self) -> Message {
        loop {
            let next = timeout(Duration::from_secs(20), self.messages.message());
            match next
                .await
                .expect("a message in time")
                .unwrap()
                .unwrap()
                .message
                .unwrap()
            {
                Message::Heartbeat(_) => {}
                message => return message,
            }
        }
    }

    async fn hello(&mut self) -> WorkerHello {
        match self.receive().await {
            Message::Hello(hello) => hello,
            other => panic!("{other:?}"),
        }
    }

    async fn ready(&mut self) -> WorkerReady {
        match self.receive().await {
            Message::Ready(ready) => ready,
            other => panic!("{other:?}"),
        }
    }

    async fn completion(&mut self) -> Completion {
        match self.receive().await {
            Message::Completion(completion) => completion,
            other => panic!("{other:?}"),
        }
    }

    /// Makes the worker load the adapter, and returns the log-probs that it reports to verify the
    /// weight sync.
    async fn load(&mut self, version: &PolicyVersion) -> Vec<f32> {
        let load = LoadAdapter {
            version: Some(version.clone()),
            ..LoadAdapter::default()
        };
        self.send(Command::LoadAdapter(load)).await;
        match self.receive().await {
            Message::AdapterLoaded(loaded) => {
                assert_eq!(
                    (loaded.error.as_str(), loaded.version.as_ref()),
                    ("", Some(version))
                );
                loaded.probe_logprobs
            }
            other => panic!("{other:?}"),
        }
    }
}

struct Coordinator {
    peers: Mutex<mpsc::UnboundedSender<Peer>>,
    adapter: (PolicyVersion, Arc<Vec<u8>>),
    fetches: AtomicU32,
}

#[derive(Clone)]
struct Service(Arc<Coordinator>);

#[tonic::async_trait]
impl Rollouts for Service {
    type WorkStream = ReceiverStream<Result<WorkerCommand, Status>>;

    async fn work(
        &self,
        request: Request<Streaming<WorkerMessage>>,
    ) -> Result<Response<Self::WorkStream>, Status> {
        let (commands, outgoing) = mpsc::channel(16);
        let peer = Peer {
            messages: request.into_inner(),
            commands,
        };
        self.0.peers.lock().unwrap().send(peer).unwrap();
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

#[tonic::async_trait]
impl Adapters for Service {
    type FetchStream = BoxStream<'static, Result<AdapterChunk, Status>>;

    async fn fetch(
        &self,
        request: Request<AdapterRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        self.0.fetches.fetch_add(1, Ordering::SeqCst);
        let (version, bytes) = self.0.adapter.clone();
        let AdapterRequest { digest, offset } = request.into_inner();
        if digest != version.digest {
            return Err(Status::not_found("no such adapter"));
        }
        Ok(Response::new(chunks(version, bytes, offset)?.boxed()))
    }

    async fn publish(
        &self,
        _: Request<Streaming<AdapterChunk>>,
    ) -> Result<Response<PublishReply>, Status> {
        Err(Status::unimplemented("workers publish nothing"))
    }
}

/// A mock coordinator, a model on disk, and a worker that is connecting.
struct Stage {
    coordinator: Arc<Coordinator>,
    peers: mpsc::UnboundedReceiver<Peer>,
    worker: JoinHandle<Result<(), WorkerError>>,
    shutdown: Option<oneshot::Sender<()>>,
    model: TempDir,
}

impl Stage {
    async fn new(token: Option<&str>) -> Self {
        Self::with_learner(token, None).await
    }

    async fn with_learner(token: Option<&str>, colocated: Option<Updates>) -> Self {
        let (sender, peers) = mpsc::unbounded_channel();
        let (version, bytes) = testing::adapter(0.05);
        let coordinator = Arc::new(Coordinator {
            peers: Mutex::new(sender),
            adapter: (version, bytes.into()),
            fetches: AtomicU32::new(0),
        });
        let service = Service(Arc::clone(&coordinator));
        let admission = AuthPolicy::new(TokenCheck::new(Some("right")), false);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = Server::builder()
            .add_service(AuthGate::new(
                RolloutsServer::new(service.clone()),
                admission.clone(),
                &[("Work", Permission::Sample)],
            ))
            .add_service(AuthGate::new(
                AdaptersServer::new(service),
                admission,
                &[("Fetch", Permission::FetchAdapters)],
            ));
        platform::serve(
            server,
            platform::Socket::System(listener),
            None,
            Box::pin(std::future::pending()),
        );
        let model = tempfile::tempdir().unwrap();
        testing::write_model(model.path());
        let token = token.map(str::to_owned);
        let client = ClientOptions {
            url,
            token,
            ..ClientOptions::default()
        };
        let options = WorkerOptions {
            slots: Some(3),
            colocated,
            ..WorkerOptions::new(client, "worker-1")
        };
        let (shutdown, stop) = oneshot::channel::<()>();
        let worker = tokio::spawn(run(options, async {
            let _ = stop.await;
        }));
        Self {
            coordinator,
            peers,
            worker,
            shutdown: Some(shutdown),
            model,
        }
    }

    async fn peer(&mut self) -> Peer {
        timeout(Duration::from_secs(20), self.peers.recv())
            .await
            .unwrap()
            .unwrap()
    }

    async fn end(&mut self) -> Result<(), WorkerError> {
        timeout(Duration::from_secs(20), &mut self.worker)
            .await
            .unwrap()
            .unwrap()
    }

    fn welcome(&self) -> WorkerWelcome {
        let plan = testing::plan();
        let text = "run = { name = 'run' }\nmodel = { source = 'model' }";
        let mut config = RunConfig::from_toml(text).unwrap();
        config.run.seed = plan.seed;
        config.model.source = self.model.path().display().to_string();
        config.lora.rank = plan.lora.rank as u32;
        config.lora.alpha = plan.lora.alpha.into();
        config.lora.target_modules = plan.lora.target_modules;
        let spec = RunSpec {
            run_id: "run".to_owned(),
            config: config.to_toml(),
            probe_tokens: plan.probe,
            max_sequence_tokens: testing::LONGEST as u32,
            ..RunSpec::default()
        };
        WorkerWelcome {
            spec: Some(spec),
            slots: 8,
            heartbeat_ms: 100,
            ..Default::default()
        }
    }

    fn sample(&self, group_id: u64, indices: &[u32]) -> Command {
        Command::Sample(Sample {
            group_id,
            prompt_tokens: vec![1, 2, 3],
            sample_indices: indices.to_vec(),
            prompt_key: vec![group_id as u8; 32],
            params: Some(SamplingParams {
                temperature: 1.0,
                top_p: 1.0,
                max_tokens: 12,
                ..SamplingParams::default()
            }),
            version: Some(self.coordinator.adapter.0.clone()),
            exact: false,
        })
    }
}

fn stop() -> Command {
    Command::Stop(WorkerStop {
        reason: "the run is done".to_owned(),
        over: true,
    })
}

#[tokio::test]
async fn a_colocated_worker_lends_its_adapter_to_the_rank() {
    let updates = Updates::default();
    let mut stage = Stage::with_learner(Some("right"), Some(updates.clone())).await;
    let mut peer = stage.peer().await;
    peer.hello().await;
    peer.send(Command::Welcome(stage.welcome())).await;
    peer.ready().await;

    let (version, file) = stage.coordinator.adapter.clone();
    assert!(updates.worker_adapter().get(&version.digest).is_none());
    peer.load(&version).await;
    let lent = updates.worker_adapter().get(&version.digest).unwrap();
    assert_eq!(lent.to_safetensors().unwrap(), *file);
    assert!(updates.worker_adapter().get(&[0; 32]).is_none());
}

#[tokio::test]
async fn a_colocated_worker_pauses_for_an_update_and_reports_its_progress() {
    const OPERATIONS: u64 = 1_000_000;
    let updates = Updates::default();
    let mut stage = Stage::with_learner(Some("right"), Some(updates.clone())).await;
    let mut peer = stage.peer().await;
    peer.hello().await;
    peer.send(Command::Welcome(stage.welcome())).await;
    peer.ready().await;

    let mut running = updates.running();
    let (finish, finished) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        updates.run(DeviceName::Cpu, || {
            (0..OPERATIONS).for_each(|_| tina_model::kernels::operations::record());
            finished.blocking_recv()
        })
    });
    running.wait_for(|count| *count == 1).await.unwrap();
    peer.load(&stage.coordinator.adapter.0.clone()).await;
    peer.send(stage.sample(4, &[0])).await;

    // Without the pause, the sample would be finished long before the third of these heartbeats.
    let mut paused_heartbeats = 0;
    while paused_heartbeats < 3 {
        let message = peer.messages.message().await.unwrap().unwrap().message;
        let Some(Message::Heartbeat(beat)) = message else {
            panic!("{message:?}");
        };
        assert_eq!(beat.passes_total, 0);
        if beat.queued == 1 && beat.operations_total >= OPERATIONS {
            paused_heartbeats += 1;
        }
    }
    finish.send(()).unwrap();
    assert_eq!(peer.completion().await.group_id, 4);
}

#[tokio::test]
async fn from_hello_to_the_last_completion() {
    let mut stage = Stage::new(Some("right")).await;
    let mut peer = stage.peer().await;
    let hello = peer.hello().await;
    assert_eq!((hello.worker_id.as_str(), hello.slots), ("worker-1", 3));
    peer.send(Command::Welcome(stage.welcome())).await;
    let ready = peer.ready().await;
    assert_eq!((ready.slots, ready.model_digest.len()), (3, 64));
    assert!(ready.device.unwrap().numerics.starts_with("cpu-f32"));
    let version = stage.coordinator.adapter.0.clone();
    let probe = peer.load(&version).await;
    assert_eq!(probe.len(), testing::plan().probe.len() - 1);
    peer.send(stage.sample(4, &[0, 1, 2, 3, 4])).await;
    let mut indices = Vec::new();
    for _ in 0..5 {
        let completion = peer.completion().await;
        assert_eq!(completion.tokens.len(), completion.logprobs.len());
        assert_eq!(completion.versions[0].version.as_ref(), Some(&version));
        indices.push(completion.sample_index);
    }
    indices.sort_unstable();
    assert_eq!(indices, [0, 1, 2, 3, 4]);
    // Heartbeats report the number of sampled tokens.
    let beat = loop {
        match peer
            .messages
            .message()
            .await
            .unwrap()
            .unwrap()
            .message
            .unwrap()
        {
            Message::Heartbeat(beat) if beat.tokens_total > 0 => break beat,
            _ => {}
        }
    };
    assert_eq!(beat.version.as_ref(), Some(&version));
    peer.send(stop()).await;
    stage.end().await.unwrap();
}

#[tokio::test]
async fn a_worker_comes_back_with_model_adapter_and_unacknowledged_completions() {
    let mut stage = Stage::new(Some("right")).await;
    let mut peer = stage.peer().await;
    peer.hello().await;
    peer.send(Command::Welcome(stage.welcome())).await;
    let first_ready = peer.ready().await;
    let version = stage.coordinator.adapter.0.clone();
    let probe = peer.load(&version).await;
    peer.send(stage.sample(4, &[0, 1, 2])).await;
    let mut sent = [
        peer.completion().await,
        peer.completion().await,
        peer.completion().await,
    ];
    let ack = CompletionAck {
        group_id: 4,
        sample_index: sent[0].sample_index,
    };
    peer.send(Command::CompletionAck(ack)).await;
    // The worker handles commands in order, so its reply to this load command proves that it has
    // received the earlier acknowledgement.
    peer.load(&version).await;
    drop(peer);

    let mut peer = stage.peer().await;
    assert_eq!(peer.hello().await.worker_id, "worker-1");
    peer.send(Command::Welcome(stage.welcome())).await;
    assert_eq!(peer.ready().await, first_ready);
    let mut again = [peer.completion().await, peer.completion().await];
    sent[1..].sort_by_key(|completion| completion.sample_index);
    again.sort_by_key(|completion| completion.sample_index);
    assert_eq!(again[..], sent[1..]);
    assert_eq!(peer.load(&version).await, probe);
    assert_eq!(stage.coordinator.fetches.load(Ordering::SeqCst), 1);
    // When the acknowledged sample is requested again, it is sampled again with the same result.
    peer.send(stage.sample(4, &[sent[0].sample_index])).await;
    let anew = peer.completion().await;
    assert_eq!(
        (anew.tokens, anew.logprobs),
        (sent[0].tokens.clone(), sent[0].logprobs.clone())
    );
    peer.send(stop()).await;
    stage.end().await.unwrap();
}

#[tokio::test]
async fn a_version_that_cannot_be_fetched_is_answered_with_the_reason() {
    let mut stage = Stage::new(Some("right")).await;
    let mut peer = stage.peer().await;
    peer.hello().await;
    peer.send(Command::Welcome(stage.welcome())).await;
    peer.ready().await;
    let version = Some(PolicyVersion::from_bytes(3, b"unheard of"));
    let load = LoadAdapter {
        version,
        ..LoadAdapter::default()
    };
    peer.send(Command::LoadAdapter(load)).await;
    match peer.receive().await {
        Message::AdapterLoaded(loaded) => assert!(loaded.error.contains("no such adapter")),
        other => panic!("{other:?}"),
    }
    peer.send(stage.sample(1, &[0])).await;
    match peer.receive().await {
        Message::SampleFailed(failed) => assert!(failed.error.contains("no adapter yet")),
        other => panic!("{other:?}"),
    }
    stage.shutdown.take().unwrap().send(()).unwrap();
    stage.end().await.unwrap();
}

#[tokio::test]
async fn a_wrong_token_ends_the_worker_at_once() {
    for token in [None, Some("wrong")] {
        let error = Stage::new(token).await.end().await.unwrap_err();
        assert_matches!(error, WorkerError::Session(SessionError::Refused { .. }));
        assert!(error.to_string().contains("token"), "{error}");
    }
}

#[tokio::test]
async fn a_specification_that_does_not_fit_the_model_ends_the_worker() {
    let mut stage = Stage::new(Some("right")).await;
    let mut peer = stage.peer().await;
    peer.hello().await;
    let mut welcome = stage.welcome();
    welcome.spec.as_mut().unwrap().probe_tokens = vec![1, testing::VOCAB as u32];
    peer.send(Command::Welcome(welcome)).await;
    let error = stage.end().await.unwrap_err().to_string();
    assert!(
        error.contains("probe") && error.contains("vocabulary"),
        "{error}"
    );
}

#[tokio::test]
async fn a_worker_gives_up_on_a_coordinator_that_stays_away() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let client = ClientOptions {
        url: url.clone(),
        ..ClientOptions::default()
    };
    let give_up_after = Duration::from_millis(300);
    let options = WorkerOptions {
        give_up_after,
        ..WorkerOptions::new(client, "w")
    };
    let start = Instant::now();
    let error = run(options, std::future::pending()).await.unwrap_err();
    assert_matches!(error, WorkerError::Session(SessionError::Away { .. }));
    assert!(error.to_string().contains(&url), "{error}");
    assert!(start.elapsed() >= give_up_after);
}

/// The coordinator is never found, so no socket is opened, and only virtual time passes.
#[tokio::test(start_paused = true)]
async fn a_worker_gives_up_as_soon_as_its_timeout_is_over() {
    let client = ClientOptions {
        locator: Some(Arc::new(|_| Err("the run has no address".into()))),
        ..ClientOptions::default()
    };
    let give_up_after = Duration::from_millis(300);
    let options = WorkerOptions {
        give_up_after,
        ..WorkerOptions::new(client, "w")
    };

    let start = tokio::time::Instant::now();
    let error = run(options, std::future::pending()).await.unwrap_err();
    let waited = start.elapsed();
    assert_matches!(error, WorkerError::Session(SessionError::Away { .. }));
    // Tokio rounds each timer up to a whole millisecond.
    let latest = give_up_after + Duration::from_millis(10);
    assert!((give_up_after..latest).contains(&waited), "{waited:?}");
}
