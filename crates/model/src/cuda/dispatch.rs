//! How a GPU runs kernels: from machine code or from PTX, with or without CUDA graphs, and whether
//! the self-test is watching.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use cudarc::driver::{CudaContext, CudaFunction};
use tina_base::late_warnings;
use tina_model_files::{ModelError, Result};

use super::{
    Gpu,
    machine_code::{self, Kernels},
    switches::GpuSwitches,
};
use crate::{kernels::operations, lock};

/// The names under which a trace lists cuBLASLt's matmuls and the replay of a CUDA graph.
pub(crate) const MATMUL: &str = "cuBLASLt";
pub(crate) const GRAPH: &str = "CUDA graph";

/// The state that all streams of one GPU share.
#[derive(Debug)]
pub(super) struct Dispatch {
    /// The precompiled kernels. They stay loaded after a switch to PTX, because the CUDA graphs of
    /// another model may still refer to them.
    machine_code: Option<Kernels>,
    /// The kernels that the driver has compiled from PTX. Once they exist, they are the ones in use.
    ptx: OnceLock<Kernels>,
    uses_graphs: AtomicBool,
    /// The kernels that have run since [`Gpu::trace`] began, or `None` outside of it.
    trace: Mutex<Option<Vec<String>>>,
    warnings: Mutex<Vec<String>>,
    /// Those of `warnings` that were also added to [`late_warnings`].
    late_warnings: Mutex<Vec<String>>,
}

impl Dispatch {
    pub(super) fn new(context: &Arc<CudaContext>) -> Result<Self> {
        let switches = GpuSwitches::from_environment()?;
        let machine_code = if switches.machine_code {
            machine_code::load_precompiled(context)?
        } else {
            None
        };
        let ptx = match machine_code {
            Some(_) => OnceLock::new(),
            None => OnceLock::from(machine_code::compile_ptx(context)?),
        };
        Ok(Self {
            machine_code,
            ptx,
            uses_graphs: AtomicBool::new(switches.graphs),
            trace: Mutex::default(),
            warnings: Mutex::default(),
            late_warnings: Mutex::default(),
        })
    }

    pub(super) fn kernel(&self, name: &str) -> Result<&CudaFunction> {
        let kernels = self.ptx.get().or(self.machine_code.as_ref());
        let kernel = kernels.and_then(|kernels| kernels.get(name));
        kernel.ok_or_else(|| ModelError::Unsupported(format!("kernel `{name}`")))
    }
}

impl Gpu {
    /// Whether the kernels in use are precompiled, and not compiled from PTX by the driver.
    pub fn uses_machine_code(&self) -> bool {
        self.dispatch.ptx.get().is_none()
    }

    pub fn uses_graphs(&self) -> bool {
        self.dispatch.uses_graphs.load(Ordering::Relaxed)
    }

    /// What the user should know about this GPU, such as the fallbacks that its self-test chose.
    pub fn warnings(&self) -> Vec<String> {
        lock(&self.dispatch.warnings).clone()
    }

    pub(crate) fn add_warning(&self, warning: String) {
        lock(&self.dispatch.warnings).push(warning);
    }

    /// Logs and adds a warning, unless this GPU has it already. It may arise at any time, so it is
    /// also a late warning.
    pub(super) fn warn_once(&self, warning: String) {
        let mut warnings = lock(&self.dispatch.warnings);
        if !warnings.contains(&warning) {
            tracing::warn!("{warning}");
            late_warnings::add(warning.clone());
            lock(&self.dispatch.late_warnings).push(warning.clone());
            warnings.push(warning);
        }
    }

    pub(crate) fn is_late_warning(&self, warning: &str) -> bool {
        let late = lock(&self.dispatch.late_warnings);
        late.iter().any(|one| one == warning)
    }

    /// Stops using precompiled kernels, and describes the fallback. Returns `None` if it is in use.
    pub(crate) fn fall_back_to_ptx(&self) -> Result<Option<&'static str>> {
        if !self.uses_machine_code() {
            return Ok(None);
        }
        let kernels = machine_code::compile_ptx(self.stream()?.context())?;
        self.dispatch.ptx.get_or_init(|| kernels);
        Ok(Some(
            "kernels that the driver compiles from PTX instead of precompiled ones (TINA_GPU=ptx)",
        ))
    }

    /// Stops capturing CUDA graphs, and describes the fallback. Returns `None` if it is in use.
    pub(crate) fn fall_back_to_plain_launches(&self) -> Option<&'static str> {
        let used_graphs = self.dispatch.uses_graphs.swap(false, Ordering::Relaxed);
        used_graphs.then_some(
            "plain launches instead of CUDA graphs, which is slower (TINA_GPU=no-graphs)",
        )
    }

    /// Runs `work`, and also returns the names of the kernels that it has launched.
    pub(crate) fn trace<T>(&self, work: impl FnOnce() -> T) -> (T, BTreeSet<String>) {
        *lock(&self.dispatch.trace) = Some(Vec::new());
        let result = work();
        let launched = lock(&self.dispatch.trace).take().unwrap_or_default();
        (result, launched.into_iter().collect())
    }

    /// Returns the outcome of a launch. During a trace, this waits for the kernel. Its fault would
    /// otherwise be reported by some later call, which doesn't know the kernel's name.
    pub(super) fn finish_launch(&self, name: &str, launched: Result<()>) -> Result<()> {
        // Launches are asynchronous, but their queue is bounded, so they stop if the GPU hangs.
        operations::record();

        let previous = match &mut *lock(&self.dispatch.trace) {
            Some(trace) => {
                let previous = trace.last().cloned();
                trace.push(name.to_owned());
                previous
            }
            None => return launched,
        };
        match launched.and_then(|()| self.check_for_fault()) {
            Err(ModelError::Gpu(fault)) if ModelError::Gpu(fault).is_kernel_fault() => {
                // A fault ruins the CUDA context, so this process can't try a fallback itself.
                let advice = if self.uses_machine_code() {
                    ". TINA_GPU=ptx avoids the precompiled kernels, and may help"
                } else {
                    ""
                };
                // The kernel before it may have written the input that made it crash.
                let after = previous
                    .map(|previous| format!(" right after `{previous}`"))
                    .unwrap_or_default();
                Err(ModelError::WrongResults(format!(
                    "cuda:{} fails its self-test: the kernel `{name}` crashed{after}, with {fault}{advice}",
                    self.ordinal()
                )))
            }
            other => other,
        }
    }
}
