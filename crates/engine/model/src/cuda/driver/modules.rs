//! Loads the CUDA kernels from precompiled cubins that were installed with the program, or else from
//! PTX, which the driver takes about ten seconds to compile.

use std::{
    collections::HashMap,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use cudarc::{
    driver::{CudaContext, CudaFunction, DriverError, sys},
    nvrtc::Ptx,
};
use tina_model_files::Result;
use tracing::{info, warn};

use crate::{
    cuda::ptx::{self, Module},
    lock,
};

/// What `.ci/kernels` compiles a source file for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// `sm_80`, which every supported GPU runs, and the emulator too.
    Portable,
    /// `sm_90a`. Only source files that differ there have it.
    Hopper,
}

impl Target {
    /// Hopper's own instructions don't exist on later GPUs either.
    pub(super) fn for_capability(capability: (i32, i32)) -> Self {
        match capability {
            (9, 0) => Self::Hopper,
            _ => Self::Portable,
        }
    }

    fn modules(self) -> &'static [Module] {
        match self {
            Self::Portable => ptx::PORTABLE,
            Self::Hopper => ptx::HOPPER,
        }
    }
}

#[derive(Debug)]
pub(super) struct Kernel {
    function: CudaFunction,
    pub(super) target: Target,
    /// The most dynamic shared memory that the driver has been asked to allow.
    shared_bytes: Mutex<u32>,
    prefers_shared_memory: AtomicBool,
}

impl Kernel {
    /// Returns the handle for a launch with this much dynamic shared memory.
    pub(super) fn with_shared_bytes(&self, bytes: u32) -> Result<sys::CUfunction, DriverError> {
        let mut allowed = lock(&self.shared_bytes);
        if bytes > *allowed {
            let limit = sys::CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES;
            self.function.set_attribute(limit, bytes as i32)?;
            *allowed = bytes;
        }
        Ok(self.function.cu_function())
    }

    /// Kernels can only share an SM if they divide it alike between the L1 cache and shared memory.
    pub(super) fn prefer_shared_memory(&self) -> Result<(), DriverError> {
        if self.prefers_shared_memory.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let share = sys::CUfunction_attribute::CU_FUNC_ATTRIBUTE_PREFERRED_SHARED_MEMORY_CARVEOUT;
        self.function.set_attribute(share, 100)
    }
}

type KernelsByName = HashMap<&'static str, Kernel>;

/// All kernels that a GPU can run.
#[derive(Debug)]
pub(super) struct Kernels {
    portable: KernelsByName,
    hopper: KernelsByName,
}

impl Kernels {
    /// Returns `None` if there are no precompiled kernels that this GPU's driver accepts.
    pub(super) fn load_precompiled(
        context: &Arc<CudaContext>,
        target: Target,
    ) -> Result<Option<Self>> {
        let capability = context.compute_capability()?;
        let Ok(program) = std::env::current_exe() else {
            return Ok(None);
        };
        let read = |module: &Module| installed(&program, module, capability).map(Ptx::from_binary);
        let loaded = Self::load(context, target, read, "precompiled").inspect_err(|error| {
            warn!("the driver rejected the precompiled kernels; compiling from PTX: {error}");
        });
        Ok(loaded.ok().flatten())
    }

    pub(super) fn compile_ptx(context: &Arc<CudaContext>, target: Target) -> Result<Self> {
        match Self::load(
            context,
            target,
            |module| Some(Ptx::from_src(module.text)),
            "PTX",
        )? {
            Some(kernels) => Ok(kernels),
            None => unreachable!("every module has PTX"),
        }
    }

    /// Returns `None` if an image is missing.
    fn load(
        context: &Arc<CudaContext>,
        target: Target,
        image: impl Fn(&Module) -> Option<Ptx>,
        form: &str,
    ) -> Result<Option<Self>> {
        let start = Instant::now();
        let Some(portable) = load_target(context, Target::Portable, &image)? else {
            return Ok(None);
        };
        let mut hopper = KernelsByName::new();
        if target == Target::Hopper {
            match load_target(context, Target::Hopper, &image) {
                Ok(Some(loaded)) => hopper = loaded,
                Ok(None) => return Ok(None),
                // The emulator can report Hopper's capability, but runs only portable kernels.
                Err(DriverError(sys::CUresult::CUDA_ERROR_NO_BINARY_FOR_GPU)) => {}
                // A shortage of memory must not change the kernels, because it would change the bits.
                Err(error @ DriverError(sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY)) => {
                    return Err(error.into());
                }
                Err(error) => warn!(
                    "the driver rejected the kernels for Hopper; using the portable ones: {error}"
                ),
            }
        }

        let kernels = Self { portable, hopper };
        let seconds = start.elapsed().as_secs_f64();
        let best = kernels.best_target();
        info!(gpu = context.name()?, seconds, form, target = ?best, "GPU kernels loaded");
        Ok(Some(kernels))
    }

    pub(super) fn best_target(&self) -> Target {
        if self.hopper.is_empty() {
            Target::Portable
        } else {
            Target::Hopper
        }
    }

    pub(super) fn get(&self, name: &str, target: Target) -> Option<&Kernel> {
        match target {
            Target::Hopper => self.hopper.get(name).or_else(|| self.portable.get(name)),
            Target::Portable => self.portable.get(name),
        }
    }

    pub(super) fn has_variant(&self, variant: &str) -> bool {
        let suffix = format!("__{variant}");
        self.portable.keys().any(|name| name.ends_with(&suffix))
    }
}

fn load_target(
    context: &Arc<CudaContext>,
    target: Target,
    image: impl Fn(&Module) -> Option<Ptx>,
) -> Result<Option<KernelsByName>, DriverError> {
    let mut kernels = KernelsByName::new();
    for module in target.modules() {
        let Some(image) = image(module) else {
            return Ok(None);
        };
        let loaded = context.load_module(image)?;
        for name in module.kernels() {
            let kernel = Kernel {
                function: loaded.load_function(name)?,
                target,
                shared_bytes: Mutex::new(0),
                prefers_shared_memory: AtomicBool::new(false),
            };
            kernels.insert(name, kernel);
        }
    }
    Ok(Some(kernels))
}

/// Reads the cubin that `.ci/kernels --cubins PREFIX` has written for `PREFIX/bin/tina`. A GPU can
/// also run a cubin for an earlier minor compute capability.
fn installed(program: &Path, module: &Module, (major, minor): (i32, i32)) -> Option<Vec<u8>> {
    let folder = program.parent()?.parent()?.join("share/tina");
    let file = |minor| folder.join(module.cubin_name(&format!("sm_{major}{minor}")));
    (0..=minor)
        .rev()
        .find_map(|minor| std::fs::read(file(minor)).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_gets_the_newest_machine_code_of_this_build_that_it_runs() {
        let prefix = tempfile::tempdir().unwrap();
        let folder = prefix.path().join("share/tina");
        std::fs::create_dir_all(&folder).unwrap();
        let own = &ptx::PORTABLE[0];
        let other = &Module {
            name: own.name,
            text: "// 0123456789abcdef",
        };
        for (module, version) in [(own, "80"), (own, "86"), (other, "89"), (own, "120")] {
            let file = folder.join(module.cubin_name(&format!("sm_{version}")));
            std::fs::write(file, version).unwrap();
        }
        let found = |capability| installed(&prefix.path().join("bin/tina"), own, capability);
        assert_eq!(found((8, 0)).unwrap(), b"80");
        assert_eq!(found((8, 9)).unwrap(), b"86");
        assert_eq!(found((12, 1)).unwrap(), b"120");
        assert_eq!(found((9, 0)), None);
    }

    #[test]
    fn only_hopper_gets_its_target() {
        assert_eq!(Target::for_capability((9, 0)), Target::Hopper);
        for other in [(8, 0), (8, 9), (10, 0), (12, 0)] {
            assert_eq!(Target::for_capability(other), Target::Portable);
        }
    }

    #[test]
    fn every_kernel_for_hopper_has_a_portable_twin() {
        let portable: Vec<&str> = ptx::PORTABLE.iter().flat_map(Module::kernels).collect();
        for name in ptx::HOPPER.iter().flat_map(Module::kernels) {
            assert!(portable.contains(&name), "`{name}` has no portable twin");
        }
    }
}
