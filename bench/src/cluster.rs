//! `tina-bench cluster`: measures a real coordinator under load from many simulated workers.
//!
//! The coordinator (`tina up bench/cluster.toml`) runs as a separate process, and writes its
//! on-disk log as usual. The benchmark process simulates the rollout workers and the learner, each
//! over its own connection. A worker responds to every sampling request immediately, and the
//! learner responds to every batch with a 4 KiB adapter.

use std::{fs, path::Path, process::Stdio, sync::Arc, time::Duration};

use tina_coordinator::services::allow_connections;
use tina_net::{
    adapters::GrpcTransport,
    client::{AuthChannel, ClientOptions, connect, learning_client, rollouts_client},
};
use tina_proto::v1::{
    AdapterLoaded, Completion, DeviceInfo, FinishReason, LearnerHello, LearnerMessage,
    LearnerReady, PolicyVersion, RunSpec, Sample, StepResult, VersionSpan, WorkerHello,
    WorkerMessage, WorkerReady, learner_command, learner_message, rollouts_client::RolloutsClient,
    worker_command, worker_message,
};
use tokio::{
    process::{Child, Command},
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{Result, peak_mib};

/// The number of untimed training steps that run before the timed steps. The same number runs after
/// them, so that workers always have future steps to sample for while the clock is running.
const AROUND: usize = 2;
/// The number of sequences that a worker samples concurrently.
const SLOTS: u32 = 4;

/// Measure a coordinator's throughput with many simulated rollout workers
///
/// Reports the throughput in completions/s from the workers to the learner (including dispatch,
/// scoring and logging to disk), the coordinator's CPU time per completion, and its peak memory.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of simulated workers
    #[arg(long, default_value_t = 100)]
    workers: usize,
    /// Number of timed steps
    #[arg(long, default_value_t = 4)]
    steps: usize,
    /// Override a key of bench/cluster.toml: section.key=value
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
}

/// A measurement of the coordinator, taken when a batch has reached the learner.
struct Mark {
    at: Instant,
    completions: usize,
    cpu: Duration,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    allow_connections();
    tokio::runtime::Runtime::new()?.block_on(measure(args))
}

async fn measure(args: &Args) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut up = Command::new(std::env::current_exe()?.with_file_name("tina"));
    up.args(["up", "bench/cluster.toml"]);
    let steps = format!("run.steps={}", args.steps + 2 * AROUND);
    let place = format!("run.dir={}", folder.path().display());
    for set in args.sets.iter().chain([&steps, &place]) {
        up.args(["--set", set]);
    }
    let mut up = up.stdout(Stdio::null()).kill_on_drop(true).spawn()?;
    let url = address(&mut up, &folder.path().join("cluster/coordinator.addr")).await?;
    let coordinator = ClientOptions {
        url,
        ..ClientOptions::default()
    };
    let process = up.id().unwrap_or_default().to_string();
    let mut workers = JoinSet::new();
    for number in 0..args.workers {
        let client = rollouts_client(connect(&coordinator).await?, coordinator.interceptor()?);
        workers.spawn(worker(client, number));
    }
    // Workers need a policy before they can sample, so the run starts when the learner connects.
    let (marks, peak) = learner(&coordinator, &process).await?;
    while let Some(ended) = workers.join_next().await {
        ended??;
    }
    up.wait().await?;
    let timed = &marks[AROUND - 1..AROUND + args.steps];
    let (first, last) = (&timed[0], &timed[args.steps]);
    let completions: usize = timed[1..].iter().map(|mark| mark.completions).sum();
    println!(
        "{} workers: {:.0} completions/s, {:.0} us of coordinator CPU time per completion, {peak:.0} MiB peak memory",
        args.workers,
        completions as f64 / (last.at - first.at).as_secs_f64(),
        (last.cpu - first.cpu).as_secs_f64() * 1e6 / completions as f64,
    );
    Ok(())
}

/// Waits until the coordinator is listening, and returns its address.
async fn address(up: &mut Child, file: &Path) -> Result<String> {
    loop {
        if let Ok(text) = fs::read_to_string(file)
            && !text.trim().is_empty()
        {
            return Ok(text.trim().to_owned());
        }
        if let Some(status) = up.try_wait()? {
            return Err(format!("`tina up` exited before it was listening ({status})").into());
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the CPU time that a process has used. Fields 14 and 15 of `stat` hold it in hundredths
/// of a second. Field 2 is the process name, which may contain spaces.
fn cpu(process: &str) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let times = fields.split_whitespace().skip(11).take(2);
    Duration::from_millis(10 * times.filter_map(|t| t.parse::<u64>().ok()).sum::<u64>())
}

fn device() -> Option<DeviceInfo> {
    Some(DeviceInfo {
        device: "cpu".to_owned(),
        name: "simulated".to_owned(),
        numerics: "cpu-simulated".to_owned(),
        threads: 1,
    })
}

/// Returns fixed log-probs for the probe, a short token sequence with which the coordinator checks
/// that the workers and the learner have loaded the same model.
fn probe(spec: Option<RunSpec>) -> Vec<f32> {
    let tokens = spec.map_or(0, |spec| spec.probe_tokens.len());
    vec![-1.0; tokens.saturating_sub(1)]
}

/// Publishes a 4 KiB adapter that is unique to this step, and returns its version and size.
async fn publish(adapters: &GrpcTransport, step: u64) -> Result<(Option<PolicyVersion>, u64)> {
    let mut bytes = vec![0; 4096];
    bytes[..8].copy_from_slice(&step.to_le_bytes());
    let version = PolicyVersion::from_bytes(step, &bytes);
    let bytes: Arc<Vec<u8>> = bytes.into();
    adapters.publish(&version, &bytes).await?;
    Ok((Some(version), bytes.len() as u64))
}

/// Responds to every batch with an adapter until the run ends. Returns one measurement per batch,
/// and the coordinator's peak memory.
async fn learner(coordinator: &ClientOptions, process: &str) -> Result<(Vec<Mark>, f64)> {
    use learner_command::Command as C;
    use learner_message::Message as M;
    let channel = connect(coordinator).await?;
    let auth = coordinator.interceptor()?;
    let adapters = GrpcTransport::new(channel.clone(), auth.clone());
    let (outgoing, messages) = mpsc::channel(64);
    let send = async |message| {
        let message = Some(message);
        // A send error is ignored, because the command stream reports why the connection closed.
        let _ = outgoing.send(LearnerMessage { message }).await;
    };
    send(M::Hello(LearnerHello {
        learner_id: "simulated".to_owned(),
        device: device(),
        version: tina_base::build::build_id(),
        address: String::new(),
    }))
    .await;
    let mut client = learning_client(channel, auth);
    let commands = client.learn(ReceiverStream::new(messages)).await?;
    let mut commands = commands.into_inner();
    let (mut marks, mut peak) = (Vec::new(), 0.0);
    let (mut probed, mut completions) = (Vec::new(), 0);
    while let Some(command) = commands.message().await?.and_then(|c| c.command) {
        match command {
            C::Welcome(welcome) => {
                probed = probe(welcome.spec);
                let (version, adapter_bytes) = publish(&adapters, 0).await?;
                send(M::Ready(LearnerReady {
                    model_digest: "simulated".to_owned(),
                    version,
                    adapter_bytes,
                    probe_logprobs: probed.clone(),
                    device: device(),
                    ..LearnerReady::default()
                }))
                .await;
            }
            C::BeginStep(_) => completions = 0,
            C::Group(group) => completions += group.completions.len(),
            C::EndStep(end) => {
                marks.push(Mark {
                    at: Instant::now(),
                    completions,
                    cpu: cpu(process),
                });
                peak = peak_mib(process);
                let (version, adapter_bytes) = publish(&adapters, end.step).await?;
                send(M::StepResult(StepResult {
                    version,
                    adapter_bytes,
                    probe_logprobs: probed.clone(),
                    ..StepResult::default()
                }))
                .await;
            }
            C::Stop(_) => return Ok((marks, peak)),
            C::SendAdapter(_) | C::RestoreAdapter(_) => {}
        }
    }
    Err("the learner lost its connection to the coordinator".into())
}

/// Responds to every sampling request immediately, until the run ends.
async fn worker(mut client: RolloutsClient<AuthChannel>, number: usize) -> Result<()> {
    use worker_command::Command as C;
    use worker_message::Message as M;
    let (outgoing, messages) = mpsc::channel(64);
    let send = async |message| {
        let message = Some(message);
        // A send error is ignored, because the command stream reports why the connection closed.
        let _ = outgoing.send(WorkerMessage { message }).await;
    };
    send(M::Hello(WorkerHello {
        worker_id: format!("simulated-{number}"),
        device: device(),
        version: tina_base::build::build_id(),
        address: String::new(),
        slots: SLOTS,
    }))
    .await;
    let commands = client.work(ReceiverStream::new(messages)).await?;
    let mut commands = commands.into_inner();
    let mut probed = Vec::new();
    while let Some(command) = commands.message().await?.and_then(|c| c.command) {
        match command {
            C::Welcome(welcome) => {
                probed = probe(welcome.spec);
                send(M::Ready(WorkerReady {
                    model_digest: "simulated".to_owned(),
                    slots: SLOTS,
                    device: device(),
                    ..WorkerReady::default()
                }))
                .await;
            }
            C::LoadAdapter(load) => {
                send(M::AdapterLoaded(AdapterLoaded {
                    version: load.version,
                    probe_logprobs: probed.clone(),
                    ..AdapterLoaded::default()
                }))
                .await;
            }
            C::Sample(sample) => {
                for index in &sample.sample_indices {
                    send(M::Completion(completion(&sample, *index))).await;
                }
            }
            C::Stop(_) => return Ok(()),
            C::Refused(refused) => return Err(refused.reason.into()),
            C::Cancel(_) | C::CompletionAck(_) => {}
        }
    }
    Err(format!("worker {number} lost its connection to the coordinator").into())
}

/// Builds a completion of the maximum length, from token ids that are ordinary text in any
/// vocabulary.
fn completion(sample: &Sample, sample_index: u32) -> Completion {
    let tokens = sample.params.as_ref().map_or(1, |params| params.max_tokens);
    let first = 256 + (sample.group_id as u32 % 64) * 100 + sample_index;
    Completion {
        group_id: sample.group_id,
        sample_index,
        tokens: (first..first + tokens).collect(),
        logprobs: vec![-0.5; tokens as usize],
        finish_reason: FinishReason::Length.into(),
        versions: vec![VersionSpan {
            start: 0,
            version: sample.version.clone(),
        }],
        ..Default::default()
    }
}
