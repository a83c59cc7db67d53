//! Loads the portable PTX on the test's GPU.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};

use cudarc::driver::{CudaContext, CudaModule};
use cudarc::nvrtc::Ptx;
use tina_gpu_emulator::Module;

use crate::ptx;

pub(crate) static CONTEXT: LazyLock<Arc<CudaContext>> =
    LazyLock::new(|| CudaContext::new(0).unwrap());

pub(crate) struct LoadedModule {
    pub(crate) on_gpu: Arc<CudaModule>,
    /// The emulator's parser gives the kernels' signatures, also for a real driver.
    pub(crate) parsed: Module,
}

/// Returns the module that has this kernel. Each is loaded once, which takes longer than most launches.
pub(crate) fn module_with(kernel: &str) -> Arc<LoadedModule> {
    static BY_KERNEL: Mutex<BTreeMap<&str, Arc<LoadedModule>>> = Mutex::new(BTreeMap::new());
    let mut by_kernel = BY_KERNEL.lock().unwrap();
    if let Some(module) = by_kernel.get(kernel) {
        return Arc::clone(module);
    }

    let has_kernel = |source: &&ptx::Module| source.kernels().any(|name| name == kernel);
    let source = ptx::PORTABLE.iter().find(has_kernel).expect(kernel);
    let module = Arc::new(LoadedModule {
        on_gpu: CONTEXT.load_module(Ptx::from_src(source.text)).unwrap(),
        parsed: Module::new(source.text).unwrap(),
    });
    by_kernel.extend(source.kernels().map(|name| (name, Arc::clone(&module))));
    module
}
