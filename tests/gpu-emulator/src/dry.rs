//! The dry mode, in which the host's code runs at the size of a real model. `tina-bench dry` uses it.
//!
//! Launches, matmuls, copies and allocations are validated and priced, but nothing is computed. A
//! synchronization returns when a GPU of the given speed would have finished. Races and reads of
//! uninitialized memory are not detected.
//!
//! - `costs` has the bytes and FLOPs of each kernel, and `arguments` reads a launch's parameters.
//! - `outputs` invents the tokens, log-probs and gradients that the host reads.
//! - `clock` keeps the emulator's own time out of the host's, and `queue` knows when a GPU is free.
//! - `trace` records the results.

mod arguments;
#[allow(unsafe_code)]
mod clock;
mod costs;
mod outputs;
#[allow(unsafe_code)]
mod queue;
mod trace;

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::thread::{self, ThreadId};

use serde::{Deserialize, Serialize};

use self::arguments::Arguments;
pub(crate) use self::clock::DriverCall;
pub use self::clock::monotonic_seconds;
use self::costs::Cost;
use self::outputs::Outputs;
use self::queue::Queue;
use self::trace::Recorder;
pub use self::trace::{
    Interval, KernelTotals, MIN_PAUSE_SECONDS, Phase, Record, Total, TraceReader,
};
use crate::cublaslt::Matmul;
use crate::driver::{Action, MARK, host_bytes, host_bytes_mut};
use crate::fault::{Fault, Result};
use crate::launch::{self, Launch};
use crate::memory::Memory;
use crate::ptx::Kernel;

/// The environment variable that turns the dry mode on. Its value is [`Settings`] as JSON.
pub const VARIABLE: &str = "TINA_GPU_EMULATOR_DRY";

/// A larger copy holds weights, an adapter or a gradient, whose values don't matter.
const MAX_STORED_BYTES: usize = 1 << 20;
/// A matmul with a dimension of at most this size is reported as thin, as those of LoRA are.
const MAX_THIN_DIMENSION: usize = 128;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Settings {
    /// The folder that gets the trace. Processes with the same folder share the GPUs' time.
    pub folder: PathBuf,
    /// The bytes per second that kernels read and write.
    pub bandwidth: f64,
    pub flops: f64,
    /// A decoding pass has this bandwidth instead, and takes a fixed time in addition.
    pub decoding_bandwidth: f64,
    pub decoding_overhead_seconds: f64,
    /// The bytes per second of copies between the host and a GPU.
    pub pcie_bandwidth: f64,
    pub eos_token: u32,
    /// The lengths of completions are log-normal, with this median in tokens.
    pub median_length: f64,
    pub length_sigma: f64,
    /// Whether to execute the first and the last thread block of each kernel's largest launches.
    pub check_bounds: bool,
}

static SETTINGS: LazyLock<Option<Settings>> = LazyLock::new(|| {
    let text = std::env::var(VARIABLE).ok()?;
    match serde_json::from_str(&text) {
        Ok(settings) => Some(settings),
        Err(error) => {
            eprintln!("{MARK}{VARIABLE} is invalid: {error}. Let `tina-bench dry` set it");
            std::process::exit(2)
        }
    }
});

/// Returns the settings of this process, if it runs in the dry mode.
pub fn settings() -> Option<&'static Settings> {
    SETTINGS.as_ref()
}

pub(crate) fn is_on() -> bool {
    SETTINGS.is_some()
}

fn trace_fault(error: io::Error) -> Fault {
    Fault::refused(format!("can't write the dry run's trace: {error}"))
}

/// One GPU, as this process uses it.
pub(crate) struct DryGpu {
    settings: &'static Settings,
    queue: Queue,
    outputs: Outputs,
    recorder: Recorder,
    /// The number of thread blocks of each kernel's largest launch whose bounds were checked.
    checked_blocks: BTreeMap<String, usize>,
    /// The threads that are launching a decoding pass.
    decoding: HashSet<ThreadId>,
}

impl DryGpu {
    pub(crate) fn new(settings: &'static Settings, gpu: i32) -> Result<Self> {
        Ok(Self {
            settings,
            queue: Queue::open(&settings.folder, gpu).map_err(trace_fault)?,
            outputs: Outputs::new(settings),
            recorder: Recorder::create(&settings.folder, gpu).map_err(trace_fault)?,
            checked_blocks: BTreeMap::new(),
            decoding: HashSet::new(),
        })
    }

    /// Records the memory that all processes together use on this GPU.
    pub(crate) fn record_memory(&mut self, bytes: usize) {
        self.recorder.record_memory(bytes);
    }

    /// Prices this thread's kernels as decoding, until it samples. A graph is known to decode from its
    /// start, and an eager pass from its first attention kernel on.
    pub(crate) fn begin_decoding(&mut self) {
        self.decoding.insert(thread::current().id());
    }

    fn end_sampling_pass(&mut self) {
        if self.decoding.remove(&thread::current().id()) {
            let seconds = self.settings.decoding_overhead_seconds;
            let interval = self.queue.push(clock::host_time(), seconds);
            self.recorder
                .record_kernel(trace::OVERHEAD, Cost::from_bytes(0.0), interval);
        }
        self.recorder.end_sampling_pass();
    }

    /// Makes the calling thread wait for this process's work, once it has left the driver.
    pub(crate) fn synchronize(&mut self) -> Result<()> {
        clock::wait_until(self.queue.own_end());
        self.recorder.synchronize().map_err(trace_fault)
    }

    pub(crate) fn perform(
        &mut self,
        memory: &mut Memory,
        stream: usize,
        action: &Action,
    ) -> Result<()> {
        match action {
            Action::Launch {
                module,
                kernel,
                launch,
            } => {
                let done = self.launch(memory, stream, module.kernel(kernel)?, launch);
                done.map_err(|fault| fault.at(|_| format!("`{kernel}`")))?;
            }
            Action::Multiply(matmul) => self.multiply(memory, matmul)?,
            &Action::Copy { to, from, len } => {
                let stored = memory.read(from, len)?[..len.min(MAX_STORED_BYTES)].to_vec();
                memory.write(to, len)?[..stored.len()].copy_from_slice(&stored);
                self.run("memcpy", Cost::from_bytes(2.0 * len as f64));
            }
            &Action::Fill { to, value, len } => {
                memory.write(to, len)?[..len.min(MAX_STORED_BYTES)].fill(value);
                self.run("memset", Cost::from_bytes(len as f64));
            }
            &Action::Upload { to, from, len } => {
                let stored = host_bytes(from, len.min(MAX_STORED_BYTES));
                memory.write(to, len)?[..stored.len()].copy_from_slice(stored);
                self.transfer("upload", len);
            }
            &Action::Download { to, from, len } => {
                let stored = memory.read(from, len)?;
                if len <= MAX_STORED_BYTES {
                    host_bytes_mut(to, len).copy_from_slice(stored);
                } else {
                    self.outputs.invent_gradient(host_bytes_mut(to, len));
                }
                self.transfer("download", len);
            }
        }
        Ok(())
    }

    fn launch(
        &mut self,
        memory: &mut Memory,
        stream: usize,
        kernel: &Kernel,
        launch: &Launch,
    ) -> Result<()> {
        let (blocks, _) = launch::check(kernel, launch)?;
        let arguments = Arguments::new(kernel, launch);
        let cost = costs::kernel_cost(&arguments, memory)?.unwrap_or(Cost::from_bytes(0.0));
        if arguments.name == "decode_attention" {
            self.begin_decoding();
        }
        self.run(&kernel.name, cost);

        if self.settings.check_bounds {
            let checked = self.checked_blocks.entry(kernel.name.clone()).or_default();
            if blocks > *checked {
                *checked = blocks;
                launch::run(memory, stream, kernel, launch)?;
            }
        }

        self.outputs.launch(&arguments, memory)?;
        if arguments.name == outputs::SAMPLE {
            self.end_sampling_pass();
        }
        Ok(())
    }

    fn multiply(&mut self, memory: &mut Memory, matmul: &Matmul) -> Result<()> {
        let cost = Cost {
            bytes: matmul.check_extents(memory)? as f64,
            flops: matmul.flops() as f64,
        };
        if matmul
            .sizes()
            .iter()
            .any(|&size| size <= MAX_THIN_DIMENSION)
        {
            self.run(trace::THIN_MATMUL, cost);
        } else {
            self.run(trace::MATMUL, cost);
        }
        Ok(())
    }

    /// Queues a kernel, whose time is that of its bytes or of its FLOPs, whichever is longer.
    fn run(&mut self, name: &str, cost: Cost) {
        let bandwidth = if self.decoding.contains(&thread::current().id()) {
            self.settings.decoding_bandwidth
        } else {
            self.settings.bandwidth
        };
        let seconds = (cost.bytes / bandwidth).max(cost.flops / self.settings.flops);
        let interval = self.queue.push(clock::host_time(), seconds);
        self.recorder.record_kernel(name, cost, interval);
    }

    fn transfer(&mut self, name: &str, bytes: usize) {
        let seconds = bytes as f64 / self.settings.pcie_bandwidth;
        let interval = self.queue.push(clock::host_time(), seconds);
        self.recorder
            .record_transfer(name, Cost::from_bytes(bytes as f64), interval);
        if bytes > MAX_STORED_BYTES {
            clock::interrupt_sampling();
        }
    }
}
