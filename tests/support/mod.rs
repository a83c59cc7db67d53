//! Fixtures for cluster tests: a tiny random model on disk, a config, and a running `tina up`.

pub(crate) mod hub;
pub(crate) mod judge;
pub(crate) mod s3;
pub(crate) mod wire;

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io::{BufRead as _, BufReader},
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use prost::Message as _;
use rusqlite::Row;
use serde_json::{Value, json};
use tina_gpu_emulator::library_path;
use tina_model::{MapWeights, ModelConfig};
use tina_net::client::{ClientOptions, connect, status_client};
use tina_proto::v1::{RunStatus, StatusRequest, StepRecord};

/// The timeout for any single wait in a test.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

/// The log file shared by all workers and learners that a test starts itself.
const JOINED: &str = "joined.log";

/// The number of steps in a run, large enough that injected faults occur well before the end.
pub(crate) const STEPS: u64 = 120;

/// The shape of a tiny model whose head size the GPU kernels support, for [`Bench::write_model`].
pub(crate) const FOR_GPUS: [usize; 4] = [64, 64, 1, 1];

/// A temporary folder with a tiny model, a dataset and a config. Runs are written inside it.
pub(crate) struct Bench {
    folder: tempfile::TempDir,
}

/// The characters of the tiny model's vocabulary, one token each.
fn alphabet() -> Vec<String> {
    let printable = (b' '..=b'~').map(|c| char::from(c).to_string());
    let special = ["<unk>", "<|im_start|>", "<|im_end|>", "\n"].map(str::to_owned);
    special.into_iter().chain(printable).collect()
}

impl Bench {
    pub(crate) fn new() -> Self {
        let bench = Self {
            folder: tempfile::tempdir().unwrap(),
        };
        bench.write_model([32, 48, 4, 2]);
        let problems: String = (0..24)
            .map(|i| format!("{{\"question\": \"say {i}\", \"answer\": \"{i}\"}}\n"))
            .collect();
        fs::write(bench.path("problems.jsonl"), problems).unwrap();
        fs::write(bench.path("run.toml"), CONFIG).unwrap();
        bench
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Starts `tina up run.toml` with a worker on an emulated GPU and a model that the GPU kernels
    /// support.
    pub(crate) fn up_on_gpu(&self, name: &str, more: &[&str]) -> Up {
        self.write_model(FOR_GPUS);
        let worker = ["--set", "rollout.workers=[{device=\"cuda:0\"}]"];
        self.up(name, &[&worker, more].concat())
    }

    /// Writes a random model with the given hidden size, MLP size, query heads and KV heads.
    pub(crate) fn write_model(&self, [hidden, inner, heads, kv_heads]: [usize; 4]) {
        let folder = self.path("model");
        fs::create_dir_all(&folder).unwrap();
        let alphabet = alphabet();
        let config = json!({
            "model_type": "llama", "vocab_size": alphabet.len(), "hidden_size": hidden,
            "intermediate_size": inner, "num_hidden_layers": 2, "num_attention_heads": heads,
            "num_key_value_heads": kv_heads, "max_position_embeddings": 256, "rms_norm_eps": 1e-5,
            "rope_theta": 10000.0, "hidden_act": "silu", "tie_word_embeddings": false,
            "eos_token_id": 2, "torch_dtype": "float32",
        });
        fs::write(folder.join("config.json"), config.to_string()).unwrap();
        self.write_weights(7);
        let vocab: BTreeMap<&str, usize> = alphabet
            .iter()
            .enumerate()
            .map(|(id, token)| (token.as_str(), id))
            .collect();
        let added = |id: usize| {
            json!({
                "id": id, "content": alphabet[id], "single_word": false, "lstrip": false,
                "rstrip": false, "normalized": false, "special": true,
            })
        };
        let tokenizer = json!({
            "version": "1.0", "truncation": null, "padding": null,
            "added_tokens": [added(0), added(1), added(2)],
            "normalizer": null,
            "pre_tokenizer": {
                "type": "Split", "pattern": { "Regex": "[\\s\\S]" }, "behavior": "Isolated",
                "invert": false,
            },
            "post_processor": null,
            "decoder": { "type": "Fuse" },
            "model": { "type": "WordLevel", "vocab": vocab, "unk_token": "<unk>" },
        });
        fs::write(folder.join("tokenizer.json"), tokenizer.to_string()).unwrap();
        let template = "{% for m in messages %}<|im_start|>{{ m['role'] }}\n{{ m['content'] }}\
            <|im_end|>{% endfor %}{% if add_generation_prompt %}<|im_start|>{% endif %}";
        let tokenizer_config = json!({ "chat_template": template, "eos_token": "<|im_end|>", "model_max_length": 256 });
        fs::write(
            folder.join("tokenizer_config.json"),
            tokenizer_config.to_string(),
        )
        .unwrap();
    }

    /// Replaces the model's weights by random ones of the same shape. `Bench::new` uses the seed 7.
    pub(crate) fn write_weights(&self, seed: u64) {
        let config = fs::read_to_string(self.path("model/config.json")).unwrap();
        let shape = ModelConfig::from_hf_json(&config).unwrap();
        let map = MapWeights::random(&shape, seed)
            .unwrap()
            .0
            .into_iter()
            .collect();
        candle_core::safetensors::save(&map, self.path("model/model.safetensors")).unwrap();
    }

    /// Runs a command in the test folder, and waits for it.
    pub(crate) fn run(&self, arguments: &[&str]) -> Ended {
        let mut command = tina();
        command.current_dir(self.folder.path()).args(arguments);
        let output = command.output().unwrap();
        Ended {
            status: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Copies a file or folder of the test folder, with its symbolic links.
    pub(crate) fn copy(&self, from: &str, to: &str) {
        let mut command = Command::new("cp");
        command
            .args(["-R", "-P"])
            .args([self.path(from), self.path(to)]);
        assert!(command.status().unwrap().success());
    }

    /// Starts `tina up run.toml` with this run name.
    pub(crate) fn up(&self, name: &str, more: &[&str]) -> Up {
        self.start("up", name, more)
    }

    /// Works like [`Bench::up`], with extra environment variables. `more` may override `run.dir`.
    pub(crate) fn up_with(&self, name: &str, more: &[&str], environment: &[(&str, &str)]) -> Up {
        let mut command = self.command("up", name);
        command.args(more).envs(environment.iter().copied());
        let dir = more.iter().find_map(|arg| arg.strip_prefix("run.dir="));
        Self::launch(command, self.path(dir.unwrap_or("runs")).join(name))
    }

    /// Runs `tina try run.toml` and returns its report.
    pub(crate) fn try_out(&self, more: &[&str]) -> Value {
        self.start("try", "tried", more).finish().summary()
    }

    /// Starts `tina coordinator run.toml`. Start the workers and the learner separately with
    /// [`Bench::join`].
    pub(crate) fn coordinator(&self, name: &str) -> Up {
        self.coordinator_with(name, &[])
    }

    /// Works like [`Bench::coordinator`], with extra arguments.
    pub(crate) fn coordinator_with(&self, name: &str, more: &[&str]) -> Up {
        self.start("coordinator", name, more)
    }

    /// Starts `tina eval run.toml` on a run's adapters, writing to the folder `out`.
    pub(crate) fn eval(&self, name: &str, out: &str, more: &[&str]) -> Up {
        let mut command = self.command("eval", name);
        command.args(["--out", out]).args(more);
        Self::launch(command, self.path(out))
    }

    fn start(&self, command: &str, name: &str, more: &[&str]) -> Up {
        let mut command = self.command(command, name);
        command.args(more);
        Self::launch(command, self.path("runs").join(name))
    }

    pub(crate) fn command(&self, command: &str, name: &str) -> Command {
        let mut tina = tina();
        tina.current_dir(self.folder.path())
            .args([command, "run.toml", "--json", "--set"])
            .arg(format!("run.name={name}"));
        tina
    }

    /// Starts a command whose run folder is `run`.
    pub(crate) fn launch(mut command: Command, run: PathBuf) -> Up {
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // Drain the pipes immediately, because a full pipe would block the run.
        let streams = Some((drain(child.stdout.take()), drain(child.stderr.take())));
        Up {
            child,
            streams,
            run,
        }
    }

    /// Starts a worker or a learner (`role`) with `threads` compute threads, and connects it to the
    /// run.
    pub(crate) fn join(&self, up: &mut Up, role: &str, threads: usize) -> Role {
        self.join_at(&up.address(), role, threads)
    }

    /// Works like [`Bench::join`], given the coordinator's address.
    pub(crate) fn join_at(&self, address: &str, role: &str, threads: usize) -> Role {
        let mut command = tina();
        command.env("RAYON_NUM_THREADS", threads.to_string());
        self.join_by(command, address, role, "cpu")
    }

    /// Starts a worker or a learner on `device` using `command`, which must accept `tina`'s
    /// arguments. `address` is the coordinator's address or the run's folder.
    pub(crate) fn join_by(
        &self,
        mut command: Command,
        address: &str,
        role: &str,
        device: &str,
    ) -> Role {
        let by = if address.starts_with("runs/") {
            "--run"
        } else {
            "--coordinator"
        };
        command
            .current_dir(self.folder.path())
            .args([role, by, address, "--device", device]);
        self.spawn_role(command)
    }

    /// Spawns a worker or a learner, appending its stderr to the shared log.
    pub(crate) fn spawn_role(&self, mut command: Command) -> Role {
        let log = self.path(JOINED);
        let log = OpenOptions::new().append(true).create(true).open(log);
        Role(command.stderr(log.unwrap()).spawn().unwrap())
    }

    /// Returns the log shared by all workers and learners that the test started itself.
    pub(crate) fn joined_log(&self) -> String {
        fs::read_to_string(self.path(JOINED)).unwrap_or_default()
    }

    /// Fails if the log of any worker or learner contains an error from the GPU emulator.
    pub(crate) fn assert_no_gpu_faults(&self) {
        let mut grep = Command::new("grep");
        let found = grep.args(["-r", "--include=*.log", "gpu-emulator: "]);
        let found = found.arg(self.path("")).output().unwrap();
        assert_eq!(found.status.code(), Some(1), "{found:?}");
    }

    /// Queries the run's SQLite database (the journal) in `folder`, which is relative to the test
    /// folder.
    fn rows<T>(
        &self,
        folder: &str,
        select: &str,
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Vec<T> {
        let journal = rusqlite::Connection::open(self.path(folder).join("run.db")).unwrap();
        let mut select = journal.prepare(select).unwrap();
        let rows = select.query_map([], read).unwrap();
        rows.map(Result::unwrap).collect()
    }

    /// Returns the number of workers that sampled completions for a run.
    pub(crate) fn samplers(&self, name: &str) -> i64 {
        let count = "SELECT COUNT(DISTINCT worker) FROM completions";
        self.rows(&format!("runs/{name}"), count, |row| row.get(0))[0]
    }

    /// Returns the number of tokens sampled for a run.
    pub(crate) fn tokens(&self, name: &str) -> i64 {
        let sum = "SELECT sum(length(tokens)) / 4 FROM completions";
        self.rows(&format!("runs/{name}"), sum, |row| row.get(0))[0]
    }

    /// Returns the decode time of each completion in a run's database. If a time changes between
    /// two calls, that completion was sampled again.
    pub(crate) fn decode_times(&self, folder: &str) -> Vec<(i64, i64, f64)> {
        let select = "SELECT group_id, sample_index, decode_seconds FROM completions ORDER BY 1, 2";
        self.rows(folder, select, |row| {
            Ok((row.get(0)?, row.get(1)?, row.get(2)?))
        })
    }

    /// Returns each example's pass rate from the run's database in `folder`.
    pub(crate) fn rates(&self, folder: &str) -> BTreeMap<String, f64> {
        let select = "SELECT problem, avg(correct) FROM completions JOIN prompts USING (group_id) GROUP BY problem";
        let rates = self.rows(folder, select, |row| Ok((row.get(0)?, row.get(1)?)));
        rates.into_iter().collect()
    }

    /// Records of a run's steps, in order.
    pub(crate) fn steps(&self, name: &str) -> Vec<StepRecord> {
        let select = "SELECT record FROM steps WHERE record IS NOT NULL ORDER BY step";
        let records = self.rows(&format!("runs/{name}"), select, |row| {
            row.get::<_, Vec<u8>>(0)
        });
        let read = |record: Vec<u8>| StepRecord::decode(&*record).unwrap();
        records.into_iter().map(read).collect()
    }

    /// Returns the step, example and completion count of each training group, in order.
    pub(crate) fn consumed(&self, name: &str) -> Vec<(i64, String, i64)> {
        let select = "SELECT p.step, p.problem, count(*) FROM steps s
                      JOIN prompts p ON p.step = s.step AND p.purpose = 'train'
                      JOIN completions c USING (group_id) GROUP BY p.group_id ORDER BY p.group_id";
        self.rows(&format!("runs/{name}"), select, |row| {
            Ok((row.get(0)?, row.get(1)?, row.get(2)?))
        })
    }

    /// Returns the maximum staleness: the number of policy versions between sampling a token and
    /// training on it.
    pub(crate) fn staleness(&self, name: &str) -> i64 {
        const SPAN: usize = 4 + 8 + 32;
        let select = "SELECT p.step, c.versions FROM completions c JOIN prompts p USING (group_id)
                      WHERE p.purpose = 'train'";
        let stale = self.rows(&format!("runs/{name}"), select, |row| {
            let (step, spans): (i64, Vec<u8>) = (row.get(0)?, row.get(1)?);
            let sampled = spans
                .chunks_exact(SPAN)
                .map(|span| i64::from_le_bytes(span[4..12].try_into().unwrap()));
            Ok(step - 1 - sampled.min().unwrap())
        });
        stale.into_iter().max().unwrap()
    }

    /// Returns the bytes of a run's final adapter.
    pub(crate) fn final_adapter(&self, name: &str) -> Vec<u8> {
        let latest = self.path("runs").join(name).join("adapters/latest");
        fs::read(latest.join("adapter_model.safetensors")).unwrap()
    }
}

const CONFIG: &str = r#"
[run]
seed = 5
steps = 120
max_steps_without_signal = 0
dir = "runs"

[model]
source = "model"

[lora]
rank = 4
alpha = 8

[data]
source = "problems.jsonl"
held_out = 4

[sampling]
temperature = 1.0
max_tokens = 12

[[reward]]
kind = "regex"
pattern = "[a-d]"

[algorithm]
prompts_per_step = 8
completions_per_prompt = 8

[learner]
lr = 2e-2
micro_batch_tokens = 128

[rollout]
workers = [{ device = "cpu" }]
slots = 16

[eval]
problems = 4
max_tokens = 12

[cluster]
listen = "127.0.0.1:0"
"#;

/// Returns a command for the binary under test, with two emulated GPUs.
pub(crate) fn tina() -> Command {
    on_two_gpus(Command::new(env!("CARGO_BIN_EXE_tina")))
}

/// Gives a command the environment in which the binary finds two emulated GPUs. Only Linux has them.
pub(crate) fn on_two_gpus(mut command: Command) -> Command {
    // Use one thread, because two roles and several tests share a few cores.
    command
        .env("RAYON_NUM_THREADS", "1")
        .env("TINA_LOG", "info")
        .env("TINA_GPU_EMULATOR_GPUS", "2")
        .env_remove("TINA_TOKEN");
    if cfg!(target_os = "linux") {
        command.env("LD_LIBRARY_PATH", library_path().unwrap());
    }
    command
}

/// A worker or learner process that a test started itself. The process is killed when this value is
/// dropped.
pub(crate) struct Role(Child);

impl Role {
    pub(crate) fn signal(&self, name: &str) {
        signal(self.0.id(), name);
    }

    /// Waits for the process and returns its exit code, or `None` if it was killed.
    pub(crate) fn exit_status(mut self) -> Option<i32> {
        exit_of(&mut self.0).code()
    }
}

impl Drop for Role {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A process that serves an HTTP API. It is killed when this is dropped.
pub(crate) struct Server {
    process: Child,
    /// Host and port.
    pub(crate) address: String,
}

impl Server {
    /// Runs `tina` with these arguments in the test folder, on a free port.
    pub(crate) fn start(bench: &Bench, arguments: &[&str]) -> Self {
        let mut command = tina();
        command
            .current_dir(bench.path("."))
            .args(arguments)
            .args(["--listen", "127.0.0.1:0"]);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let address = |line: String| {
            let (_, url) = line.split_once("http://")?;
            Some(url.split([' ', '/']).next()?.to_owned())
        };
        let address = lines.map_while(Result::ok).find_map(address).unwrap();
        Self { process, address }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A running `tina up`, or `tina coordinator`.
pub(crate) struct Up {
    child: Child,
    streams: Option<(thread::JoinHandle<String>, thread::JoinHandle<String>)>,
    run: PathBuf,
}

/// The exit code and output of a finished process.
pub(crate) struct Ended {
    /// The exit code, or `None` if the process was killed.
    pub(crate) status: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Ended {
    /// Asserts that the run finished, and returns the JSON summary on its last line of output.
    pub(crate) fn summary(&self) -> Value {
        self.summary_with(0)
    }

    /// Asserts that the run was stopped early, and returns its JSON summary.
    pub(crate) fn summary_of_stopped(&self) -> Value {
        self.summary_with(3)
    }

    fn summary_with(&self, status: i32) -> Value {
        let (out, error) = (&self.stdout, &self.stderr);
        assert_eq!(self.status, Some(status), "{out}\n{error}");
        let last = self.stdout.lines().last().unwrap_or_default();
        serde_json::from_str(last).unwrap_or_else(|error| panic!("{error}: {last:?}"))
    }
}

impl Up {
    /// The coordinator's address, once it is listening.
    pub(crate) fn address(&mut self) -> String {
        let file = self.run.join("coordinator.addr");
        let mut found = String::new();
        self.wait("the coordinator's address", |_| {
            found = fs::read_to_string(&file)
                .unwrap_or_default()
                .trim()
                .to_owned();
            !found.is_empty()
        });
        found
    }

    /// Returns the run's status, or `None` if the coordinator doesn't respond.
    pub(crate) fn status(&mut self) -> Option<RunStatus> {
        let options = ClientOptions {
            url: self.address(),
            ..ClientOptions::default()
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let channel = connect(&options).await.ok()?;
            let mut client = status_client(channel, options.interceptor().ok()?);
            let reply = client.get_status(StatusRequest {}).await.ok()?;
            Some(reply.into_inner())
        })
    }

    /// Waits until the run has done `step` steps.
    pub(crate) fn wait_for_step(&mut self, step: u64) -> RunStatus {
        self.wait_for(&format!("step {step}"), |status| status.step >= step)
    }

    /// Waits until the run's status satisfies `wanted`.
    pub(crate) fn wait_for(
        &mut self,
        what: &str,
        wanted: impl Fn(&RunStatus) -> bool,
    ) -> RunStatus {
        let mut seen = None;
        self.wait(what, |up| {
            seen = up.status().filter(&wanted);
            seen.is_some()
        });
        seen.unwrap()
    }

    pub(crate) fn wait(&mut self, what: &str, mut done: impl FnMut(&mut Self) -> bool) {
        let start = Instant::now();
        while !done(self) {
            if let Some(exit) = self.child.try_wait().unwrap() {
                let ended = self.output();
                panic!("ended ({exit}) before {what}:\n{}\n{}", ended.0, ended.1);
            }
            assert!(start.elapsed() < PATIENCE, "no {what} within {PATIENCE:?}");
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Process ids of the role (`rollout-worker` or `learner`) that this run started.
    pub(crate) fn pids(&self, role: &str) -> Vec<u32> {
        let mut found = children(self.child.id(), role);
        found.sort_unstable();
        found
    }

    /// Kills a role's processes with SIGKILL, as the OOM killer would.
    pub(crate) fn kill(&self, role: &str) {
        let pids = self.pids(role);
        assert!(!pids.is_empty(), "no {role} runs");
        pids.iter().for_each(|pid| signal(*pid, "KILL"));
    }

    /// Kills the `tina up` process, and checks that its address file still exists. A normal exit
    /// removes that file, so its presence proves that the run was still active.
    pub(crate) fn kill_coordinator(mut self) {
        self.signal("KILL");
        self.child.wait().unwrap();
        let address = self.run.join("coordinator.addr");
        assert!(address.is_file(), "it was killed only after its end");
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to `tina up` itself.
    pub(crate) fn signal(&self, name: &str) {
        signal(self.child.id(), name);
    }

    /// Returns whether the process has exited.
    pub(crate) fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Waits for the process to exit.
    pub(crate) fn finish(mut self) -> Ended {
        let exit = exit_of(&mut self.child);
        let (stdout, stderr) = self.output();
        Ended {
            status: exit.code(),
            stdout,
            stderr,
        }
    }

    fn output(&mut self) -> (String, String) {
        let (stdout, stderr) = self.streams.take().unwrap();
        (stdout.join().unwrap(), stderr.join().unwrap())
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn drain(stream: Option<impl std::io::Read + Send + 'static>) -> thread::JoinHandle<String> {
    thread::spawn(move || {
        let mut text = String::new();
        if let Some(mut stream) = stream {
            let _ = stream.read_to_string(&mut text);
        }
        text
    })
}

#[cfg(target_os = "linux")]
fn children(parent: u32, role: &str) -> Vec<u32> {
    fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| is_child(*pid, parent, role))
        .collect()
}

#[cfg(not(target_os = "linux"))]
fn children(parent: u32, role: &str) -> Vec<u32> {
    let mut pgrep = Command::new("pgrep");
    pgrep.args(["-P", &parent.to_string(), "-f", &format!("/tina {role} ")]);
    let pids = String::from_utf8(pgrep.output().unwrap().stdout).unwrap();
    pids.lines().map(|pid| pid.parse().unwrap()).collect()
}

#[cfg(target_os = "linux")]
fn is_child(pid: u32, parent: u32, role: &str) -> bool {
    let process = PathBuf::from("/proc").join(pid.to_string());
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let is_parents = status.lines().any(|line| {
        line.strip_prefix("PPid:")
            .is_some_and(|ppid| ppid.trim() == parent.to_string())
    });
    let command = fs::read(process.join("cmdline")).unwrap_or_default();
    let mut words = command.split(|byte| *byte == 0);
    is_parents && words.nth(1) == Some(role.as_bytes())
}

fn exit_of(child: &mut Child) -> ExitStatus {
    let start = Instant::now();
    loop {
        if let Some(exit) = child.try_wait().unwrap() {
            return exit;
        }
        if start.elapsed() > PATIENCE {
            let _ = child.kill();
            panic!("still running after {PATIENCE:?}");
        }
        thread::sleep(Duration::from_millis(20));
    }
}

pub(crate) fn signal(pid: u32, name: &str) {
    let sent = Command::new("kill")
        .args([format!("-{name}"), pid.to_string()])
        .status()
        .unwrap();
    assert!(sent.success(), "kill -{name} {pid}");
}
