//! How a GPU runs kernels: for Hopper or portable, from machine code or from PTX, with or without
//! CUDA graphs, and whether the self-test is watching.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use cudarc::driver::CudaContext;
use tina_base::late_warnings;
use tina_model_files::{ModelError, Result};

use super::{
    Gpu,
    modules::{Kernel, Kernels, Target},
    switches::GpuSwitches,
    timer::Timer,
};
use crate::{kernels::operations, lock};

/// The names under which a trace lists cuBLASLt's matmuls and the replay of a CUDA graph.
pub(crate) const MATMUL: &str = "cuBLASLt";
pub(crate) const GRAPH: &str = "CUDA graph";
/// The variant that has no kernels for Hopper.
pub(crate) const PORTABLE: &str = "portable";

/// The state that all streams of one GPU share.
#[derive(Debug)]
pub(super) struct Dispatch {
    /// The precompiled kernels. They stay loaded after a switch to PTX, because the CUDA graphs of
    /// another model may still refer to them.
    machine_code: Option<Arc<Kernels>>,
    /// The kernels that the driver has compiled from PTX. Once they exist, they are the ones in use.
    ptx: OnceLock<Arc<Kernels>>,
    allows_hopper: AtomicBool,
    /// A kernel named `NAME__VARIANT` replaces `NAME`. Only the workbench sets this.
    variant: Option<String>,
    uses_sliced_matmul: AtomicBool,
    wants_packed_attention: bool,
    uses_graphs: AtomicBool,
    /// The kernels that have run since [`Gpu::trace`] began, or `None` outside of it.
    trace: Mutex<Option<Vec<String>>>,
    pub(super) timer: Mutex<Option<Timer>>,
    warnings: Mutex<Vec<String>>,
    /// Those of `warnings` that were also added to [`late_warnings`].
    late_warnings: Mutex<Vec<String>>,
}

impl Dispatch {
    pub(super) fn new(context: &Arc<CudaContext>) -> Result<Self> {
        let switches = GpuSwitches::from_environment()?;
        let target = if switches.hopper {
            Target::for_capability(context.compute_capability()?)
        } else {
            Target::Portable
        };
        let machine_code = if switches.machine_code {
            Kernels::load_precompiled(context, target)?.map(Arc::new)
        } else {
            None
        };
        let ptx = match machine_code {
            Some(_) => OnceLock::new(),
            None => OnceLock::from(Arc::new(Kernels::compile_ptx(context, target)?)),
        };
        Ok(Self {
            machine_code,
            ptx,
            allows_hopper: AtomicBool::new(switches.hopper),
            variant: None,
            uses_sliced_matmul: AtomicBool::new(switches.sliced),
            wants_packed_attention: switches.packed,
            uses_graphs: AtomicBool::new(switches.graphs),
            trace: Mutex::default(),
            timer: Mutex::default(),
            warnings: Mutex::default(),
            late_warnings: Mutex::default(),
        })
    }

    fn kernels(&self) -> Option<&Arc<Kernels>> {
        self.ptx.get().or(self.machine_code.as_ref())
    }

    fn target(&self) -> Target {
        match self.kernels() {
            Some(kernels) if self.allows_hopper.load(Ordering::Relaxed) => kernels.best_target(),
            _ => Target::Portable,
        }
    }

    pub(super) fn kernel(&self, name: &str) -> Result<&Kernel> {
        let find = |name: &str| self.kernels()?.get(name, self.target());
        let variant = self.variant.as_ref();
        let variant = variant.and_then(|variant| find(&format!("{name}__{variant}")));
        let kernel = variant.or_else(|| find(name));
        kernel.ok_or_else(|| ModelError::Unsupported(format!("kernel `{name}`")))
    }
}

impl Gpu {
    /// Whether the kernels in use are precompiled, and not compiled from PTX by the driver.
    pub fn uses_machine_code(&self) -> bool {
        self.dispatch.ptx.get().is_none()
    }

    pub(crate) fn target(&self) -> Target {
        self.dispatch.target()
    }

    /// Returns the same GPU and stream with other kernels, so that their results can be compared. The
    /// variant [`PORTABLE`] leaves out those for Hopper.
    ///
    /// # Errors
    /// Fails if no kernel has this variant.
    pub(crate) fn with_variant(&self, variant: &str) -> Result<Arc<Self>> {
        let own = &self.dispatch;
        let is_known = own.kernels().is_some_and(|all| all.has_variant(variant));
        if variant != PORTABLE && !is_known {
            return Err(ModelError::Other(format!(
                "no kernel has the variant `{variant}`: name one `NAME__{variant}`, or use `{PORTABLE}`"
            )));
        }
        let dispatch = Dispatch {
            machine_code: own.machine_code.clone(),
            ptx: own.ptx.clone(),
            allows_hopper: AtomicBool::new(variant != PORTABLE && own.target() == Target::Hopper),
            variant: is_known.then(|| variant.to_owned()),
            uses_sliced_matmul: AtomicBool::new(self.uses_sliced_matmul()),
            wants_packed_attention: own.wants_packed_attention,
            uses_graphs: AtomicBool::new(self.uses_graphs()),
            trace: Mutex::default(),
            timer: Mutex::default(),
            warnings: Mutex::default(),
            late_warnings: Mutex::default(),
        };
        Ok(Arc::new(Self {
            stream: Arc::clone(&self.stream),
            dispatch: Arc::new(dispatch),
        }))
    }

    /// Whether models that are loaded from now on sample with `sliced_matmul` instead of cuBLASLt.
    pub(crate) fn uses_sliced_matmul(&self) -> bool {
        self.dispatch.uses_sliced_matmul.load(Ordering::Relaxed)
    }

    /// Whether those models train with `packed_attention`, which rounds differently from sampling's
    /// attention. With `sliced_matmul`, training can't have the bits of sampling anyway.
    pub(crate) fn uses_packed_attention(&self) -> bool {
        self.dispatch.wants_packed_attention || self.uses_sliced_matmul()
    }

    pub(crate) fn use_sliced_matmul(&self) {
        self.dispatch
            .uses_sliced_matmul
            .store(true, Ordering::Relaxed);
    }

    /// Names the kernels in use that aren't the default, as `TINA_GPU` does.
    pub fn optional_kernels(&self) -> Vec<&'static str> {
        let mut names = Vec::new();
        if self.target() == Target::Hopper {
            names.push("hopper");
        }
        if self.uses_sliced_matmul() {
            names.push("sliced");
        }
        if self.uses_packed_attention() {
            names.push("packed");
        }
        names
    }

    /// Logs the words of `TINA_GPU` that describe this GPU now, with which `bench/gpu` labels its results.
    ///
    /// # Errors
    /// Fails if `TINA_GPU` is invalid.
    pub fn log_kernels(&self) -> Result<()> {
        let switches = GpuSwitches::from_environment()?;
        let mut words = self.optional_kernels();
        for (word, is_default) in [
            ("ptx", switches.machine_code),
            ("no-graphs", self.uses_graphs()),
            ("no-self-test", switches.self_test),
        ] {
            if !is_default {
                words.push(word);
            }
        }
        tracing::info!(switches = words.join(","), "GPU kernels chosen");
        Ok(())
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
    pub(crate) fn warn_once(&self, warning: String) {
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

    /// Stops using the kernels for Hopper, and describes the fallback. Returns `None` if it is in use.
    pub(crate) fn fall_back_to_portable(&self) -> Option<&'static str> {
        if self.target() == Target::Portable {
            return None;
        }
        self.dispatch.allows_hopper.store(false, Ordering::Relaxed);
        Some("the portable kernels instead of those for Hopper (remove `hopper` from TINA_GPU)")
    }

    /// Stops using precompiled kernels, and describes the fallback. Returns `None` if it is in use.
    pub(crate) fn fall_back_to_ptx(&self) -> Result<Option<&'static str>> {
        if !self.uses_machine_code() {
            return Ok(None);
        }
        let kernels = Kernels::compile_ptx(self.stream()?.context(), self.target())?;
        self.dispatch.ptx.get_or_init(|| Arc::new(kernels));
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
    pub(crate) fn finish_launch(&self, name: &str, launched: Result<()>) -> Result<()> {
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
                let advice = if self.target() == Target::Hopper {
                    ". Remove `hopper` from TINA_GPU"
                } else if self.uses_machine_code() {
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
