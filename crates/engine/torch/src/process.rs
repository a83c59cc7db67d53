//! One running child process, and the messages to and from it.

use std::{
    collections::VecDeque,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, Stdio},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{Error, installed};

/// Each module imports only earlier ones.
const MODULES: [(&str, &str); 18] = [
    ("devices", include_str!("runner/devices.py")),
    ("fp16", include_str!("runner/fp16.py")),
    ("loading", crate::DESCRIPTION_SOURCE),
    ("adapters", include_str!("runner/adapters.py")),
    ("policy", include_str!("runner/policy.py")),
    ("distribution", include_str!("runner/distribution.py")),
    ("top_k", include_str!("runner/top_k.py")),
    ("batch", include_str!("runner/batch.py")),
    ("static_step", include_str!("runner/static_step.py")),
    ("graphs", include_str!("runner/graphs.py")),
    ("static_cache", include_str!("runner/static_cache.py")),
    ("sampling", include_str!("runner/sampling.py")),
    ("training", include_str!("runner/training.py")),
    ("probe", include_str!("runner/probe.py")),
    ("coverage", include_str!("runner/coverage.py")),
    ("progress", include_str!("runner/progress.py")),
    ("calls", include_str!("runner/calls.py")),
    ("main", include_str!("runner/main.py")),
];
/// The defaults of the child's environment. The user's own values take precedence.
const VARIABLES: [(&str, &str); 3] = [
    ("HF_HUB_DISABLE_PROGRESS_BARS", "1"),
    ("TRANSFORMERS_VERBOSITY", "error"),
    // Operations that Apple's GPU lacks then run on the CPU instead of failing.
    ("PYTORCH_ENABLE_MPS_FALLBACK", "1"),
];
/// The number of lines of the error output that explain why the process has ended.
const QUOTED_LINES: usize = 3;
/// How long a process that has closed its pipe may take to end, before it is killed.
const END_TIMEOUT: Duration = Duration::from_secs(10);
const SIGKILL: i32 = 9;
/// A message whose two parts are empty reports progress. Any number of them may precede a reply.
const PROGRESS_MESSAGE: [[u8; 8]; 2] = [[0; 8]; 2];

/// A Python process that answers one call at a time. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    id: u64,
    pipes: Mutex<Pipes>,
    /// The objects whose handles were dropped since the last call.
    released: Mutex<Vec<u64>>,
}

#[derive(Debug)]
struct Pipes {
    child: Child,
    requests: ChildStdin,
    replies: BufReader<ChildStdout>,
    last_lines: Arc<Mutex<VecDeque<String>>>,
    on_progress: fn(),
    /// Why the process has ended. Every later call fails with this.
    ended: Option<Error>,
}

/// The number of an object in the process. Dropping it frees the object with the next call.
#[derive(Debug)]
pub struct Handle {
    pub id: u64,
    pub process: Arc<Process>,
}

/// A JSON value, or the values of a tensor.
#[derive(Debug, Deserialize)]
pub struct Reply {
    #[serde(default)]
    result: Value,
    error: Option<String>,
    #[serde(default)]
    is_out_of_memory: bool,
    /// Whether the error has left the process without a model.
    #[serde(default)]
    is_fatal: bool,
    #[serde(skip)]
    payload: Vec<f32>,
}

impl Reply {
    pub fn parse<T: DeserializeOwned>(self) -> Result<T, Error> {
        serde_json::from_value(self.result).map_err(|error| Error::Failed(error.to_string()))
    }

    /// Returns the values of a tensor, which must have `count` of them.
    pub fn tensor(self, count: usize) -> Result<Vec<f32>, Error> {
        let found = self.payload.len();
        if found != count {
            return Err(Error::Failed(format!(
                "a result has {found} values instead of {count}"
            )));
        }
        Ok(self.payload)
    }
}

fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Process {
    pub fn start() -> Result<Arc<Self>, Error> {
        Self::start_with_progress(|| ())
    }

    /// During a call, `on_progress` runs on the calling thread whenever the model has advanced.
    pub fn start_with_progress(on_progress: fn()) -> Result<Arc<Self>, Error> {
        installed()?;
        let failed = |error: io::Error| Error::Failed(format!("Python can't be started: {error}"));
        let is_unset = |(name, _): &(&str, &str)| std::env::var_os(name).is_none();
        let mut child = Command::new(tina_base::device::python())
            .args(["-c", include_str!("runner/bootstrap.py")])
            .envs(VARIABLES.into_iter().filter(is_unset))
            .envs(tina_base::variables::for_child())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C must not reach the child, because a run finishes its step before it stops.
            .process_group(0)
            .spawn()
            .map_err(failed)?;
        let (Some(mut requests), Some(replies), Some(errors)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(Error::Failed("the process has no pipes".to_owned()));
        };
        let last_lines = Arc::default();
        let kept = Arc::clone(&last_lines);
        let thread = std::thread::Builder::new().name("PyTorch's output".to_owned());
        thread
            .spawn(move || log_errors(errors, &kept))
            .map_err(failed)?;
        // If the process has already ended, the first call says why.
        let _ = requests.write_all(format!("{}\n", json!(MODULES)).as_bytes());
        Ok(Arc::new(Self {
            id: next_id(),
            pipes: Mutex::new(Pipes {
                child,
                requests,
                replies: BufReader::new(replies),
                last_lines,
                on_progress,
                ended: None,
            }),
            released: Mutex::default(),
        }))
    }

    /// A number that no other process has.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Reserves the number of an object that a call is about to create.
    pub fn handle(self: &Arc<Self>) -> Handle {
        Handle {
            id: next_id(),
            process: Arc::clone(self),
        }
    }

    /// Calls a method of `runner/calls.py`. A call has no deadline, because a pass can take any
    /// time; it ends when the process does.
    pub fn call(&self, name: &str, arguments: &Value, payload: &[u8]) -> Result<Reply, Error> {
        let mut pipes = lock(&self.pipes);
        if let Some(error) = &pipes.ended {
            return Err(error.clone());
        }
        let released = std::mem::take(&mut *lock(&self.released));
        let request = json!({"call": name, "arguments": arguments, "released": released});
        let Ok(mut reply) = pipes.exchange(&request, payload) else {
            let error = Error::Ended(pipes.why_ended());
            return Err(pipes.ended.insert(error).clone());
        };
        match reply.error.take() {
            None => Ok(reply),
            Some(message) if reply.is_out_of_memory => Err(Error::OutOfMemory(message)),
            Some(message) if reply.is_fatal => {
                Err(pipes.ended.insert(Error::Failed(message)).clone())
            }
            Some(message) => Err(Error::Failed(message)),
        }
    }

    /// Fails if an earlier call has found that the process has ended, or has lost its model.
    pub fn check_running(&self) -> Result<(), Error> {
        lock(&self.pipes).ended.clone().map_or(Ok(()), Err)
    }
}

impl Pipes {
    /// Sends and receives a message in the format of `runner/main.py`.
    fn exchange(&mut self, request: &Value, payload: &[u8]) -> io::Result<Reply> {
        let text = request.to_string();
        let lengths = [text.len(), payload.len()].map(|length| (length as u64).to_le_bytes());
        self.requests
            .write_all(&[lengths.as_flattened(), text.as_bytes()].concat())?;
        self.requests.write_all(payload)?;

        let mut lengths = PROGRESS_MESSAGE;
        while lengths == PROGRESS_MESSAGE {
            self.replies.read_exact(lengths.as_flattened_mut())?;
            (self.on_progress)();
        }

        let [text_bytes, payload_bytes] = lengths.map(|length| u64::from_le_bytes(length) as usize);
        let (mut text, mut payload) = (
            vec![0; text_bytes],
            vec![0f32; payload_bytes / size_of::<f32>()],
        );
        self.replies.read_exact(&mut text)?;
        self.replies
            .read_exact(bytemuck::cast_slice_mut(&mut payload))?;
        Ok(Reply {
            payload,
            ..serde_json::from_slice(&text)?
        })
    }

    fn why_ended(&mut self) -> String {
        let started = Instant::now();
        // The other reference to the lines is that of the thread which is still reading them.
        while Arc::strong_count(&self.last_lines) > 1 && started.elapsed() < END_TIMEOUT {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = self.child.kill();
        let status = match self.child.wait() {
            Ok(status) if status.signal() == Some(SIGKILL) => {
                return "it was killed, most likely by the system for lack of memory. Use a smaller model, \
                        fewer rollout.slots or fewer learner.micro_batch_tokens"
                    .to_owned();
            }
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        let lines = Vec::from(lock(&self.last_lines).clone());
        [vec![status], lines].concat().join("; ")
    }
}

fn log_errors(errors: ChildStderr, last_lines: &Mutex<VecDeque<String>>) {
    for line in BufReader::new(errors).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line).trim().to_owned();
        if line.is_empty() {
            continue;
        }
        tracing::debug!("{line}");
        let mut lines = lock(last_lines);
        if lines.len() == QUOTED_LINES {
            lines.pop_front();
        }
        lines.push_back(line);
    }
}

impl Drop for Pipes {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        lock(&self.process.released).push(self.id);
    }
}
