//! Loads the CUDA kernels from a precompiled cubin that was installed with the program, or else
//! from PTX, which the driver takes about ten seconds to compile.

use std::{collections::HashMap, path::Path, sync::Arc, time::Instant};

use cudarc::{
    driver::{CudaContext, CudaFunction},
    nvrtc::Ptx,
};
use tracing::{info, warn};

use tina_model_files::Result;

/// The PTX of all kernels, which `.ci/kernels` compiles from the `.cu` files in this folder. The
/// first line of the PTX ends with its hash.
const PTX: &str = include_str!("kernels.ptx");

/// All kernels, by name.
pub(super) type Kernels = HashMap<&'static str, CudaFunction>;

/// Loads the precompiled kernels. Returns `None` if there are none that this GPU's driver accepts.
pub(super) fn load_precompiled(context: &Arc<CudaContext>) -> Result<Option<Kernels>> {
    let capability = context.compute_capability()?;
    let program = std::env::current_exe().ok();
    let Some(cubin) = program.and_then(|program| installed(&program, capability)) else {
        return Ok(None);
    };
    let loaded = load(context, Ptx::from_binary(cubin), true).inspect_err(|error| {
        warn!("the driver rejected the precompiled kernels; compiling from PTX: {error}");
    });
    Ok(loaded.ok())
}

pub(super) fn compile_ptx(context: &Arc<CudaContext>) -> Result<Kernels> {
    load(context, Ptx::from_src(PTX), false)
}

fn load(context: &Arc<CudaContext>, image: Ptx, precompiled: bool) -> Result<Kernels> {
    let start = Instant::now();
    let module = context.load_module(image)?;
    let seconds = start.elapsed().as_secs_f64();
    info!(
        gpu = context.name()?,
        seconds, precompiled, "GPU kernels loaded"
    );
    let entries = PTX.split(".entry ").skip(1);
    let names = entries.filter_map(|entry| Some(entry.split_once('(')?.0));
    names
        .map(|name| Ok((name, module.load_function(name)?)))
        .collect()
}

/// Reads the cubin that `.ci/kernels --cubins PREFIX` has written for `PREFIX/bin/tina`. A GPU can
/// also run a cubin for an earlier minor compute capability.
fn installed(program: &Path, (major, minor): (i32, i32)) -> Option<Vec<u8>> {
    let folder = program.parent()?.parent()?.join("share/tina");
    let hash = PTX.lines().next()?.rsplit(' ').next()?.get(..16)?;
    let file = |minor| folder.join(format!("kernels-{hash}-sm_{major}{minor}.cubin"));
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
        let own = &PTX[PTX.find(": ").unwrap() + 2..][..16];
        let other = "0123456789abcdef";
        for (hash, version) in [(own, "80"), (own, "86"), (other, "89"), (own, "120")] {
            let file = folder.join(format!("kernels-{hash}-sm_{version}.cubin"));
            std::fs::write(file, version).unwrap();
        }
        let found = |capability| installed(&prefix.path().join("bin/tina"), capability);
        assert_eq!(found((8, 0)).unwrap(), b"80");
        assert_eq!(found((8, 9)).unwrap(), b"86");
        assert_eq!(found((12, 1)).unwrap(), b"120");
        assert_eq!(found((9, 0)), None);
    }
}
