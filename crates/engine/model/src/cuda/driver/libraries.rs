//! Finds the libraries that a GPU needs: the NVIDIA driver, and cuBLASLt for matmuls.
//!
//! The first cuBLASLt that is compatible with the driver and the GPU is used. If there is none, the
//! error gives the command that installs one.

use std::{path::PathBuf, sync::LazyLock};

use cudarc::driver::sys;
use libloading::Library;
use tina_base::device::nvidia_libraries;

use super::{GpuUnavailable, cublaslt::CHOSEN};

/// The oldest supported versions of the driver and of cuBLASLt. The driver encodes CUDA 12.0 as
/// 12,000, and cuBLASLt encodes it as 120,000.
const OLDEST: (i32, usize) = (12_000, 120_000);
/// The file names of cuBLASLt.
const NAMES: [&str; 3] = ["libcublasLt.so", "libcublasLt.so.13", "libcublasLt.so.12"];

pub(crate) static IS_WSL: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    release.to_lowercase().contains("microsoft") || std::env::var_os("WSL_DISTRO_NAME").is_some()
});

/// A GPU's compute capability, as major and minor version.
type Capability = (i32, i32);

/// Loads the driver, and returns its version number.
pub(crate) fn load_driver() -> Result<i32, GpuUnavailable> {
    // SAFETY: this only tries to load libcuda, whose initializers have no preconditions.
    if !unsafe { sys::is_culib_present() } {
        return Err(GpuUnavailable::NoDriver);
    }
    let mut driver = 0;
    // SAFETY: the driver is present, and the call writes only to `driver`.
    let status = unsafe { sys::cuDriverGetVersion(&mut driver) };
    check_driver(status, driver).map(|()| driver)
}

fn check_driver(status: sys::CUresult, driver: i32) -> Result<(), GpuUnavailable> {
    if status == sys::CUresult::CUDA_ERROR_STUB_LIBRARY {
        return Err(GpuUnavailable::StubDriver);
    }
    if status.result().is_err() || driver < OLDEST.0 {
        return Err(GpuUnavailable::OldDriver { driver });
    }
    Ok(())
}

/// The first version of cuBLASLt that has kernels for a GPU.
fn oldest_cublaslt(capability: Capability) -> usize {
    match capability {
        // These are B300 and GB10.
        (10, 3..) | (12, 1..) => 120_900,
        (10.., _) => 120_800,
        _ => OLDEST.1,
    }
}

pub(crate) fn driver_version(driver: i32) -> String {
    format!("{}.{}", driver / 1000, driver % 1000 / 10)
}

pub(crate) fn version(library: usize) -> String {
    let (major, minor) = (library / 10_000, library / 100 % 100);
    format!("{major}.{minor}.{}", library % 100)
}

/// Loads the first cuBLASLt that is compatible with this driver and this compute capability.
/// A process loads only one, so GPUs that are opened later are checked against it.
pub(crate) fn load_cublaslt(driver: i32, capability: Capability) -> Result<(), GpuUnavailable> {
    if let Some((_, version)) = CHOSEN.get() {
        return check(*version, driver, capability);
    }
    let libraries = nvidia_libraries(&NAMES).filter_map(open_cublaslt);
    let chosen = first_fit(libraries, driver, capability)?;
    CHOSEN.get_or_init(|| chosen);
    Ok(())
}

/// Opens a cuBLASLt library, and queries its version.
fn open_cublaslt(place: PathBuf) -> Option<(Library, usize)> {
    // SAFETY: cuBLASLt's initializers have no preconditions, and `cublasLtGetVersion` has this
    // signature in the C header.
    unsafe {
        let library = Library::new(place).ok()?;
        let version = library.get::<extern "C" fn() -> usize>(b"cublasLtGetVersion");
        let version = version.ok()?();
        Some((library, version))
    }
}

/// Returns the first compatible library, or the reason why the first candidate was rejected.
fn first_fit<L>(
    libraries: impl Iterator<Item = (L, usize)>,
    driver: i32,
    capability: Capability,
) -> Result<(L, usize), GpuUnavailable> {
    let mut first_error = None;
    for (library, version) in libraries {
        match check(version, driver, capability) {
            Ok(()) => return Ok((library, version)),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or(GpuUnavailable::NoCublaslt))
}

/// Rejects a cuBLASLt version that is incompatible with the driver or the GPU.
fn check(library: usize, driver: i32, capability: Capability) -> Result<(), GpuUnavailable> {
    if library < OLDEST.1 {
        return Err(GpuUnavailable::OldCublaslt { library });
    }
    if library / 10_000 > driver as usize / 1000 {
        return Err(GpuUnavailable::CublasltNewerThanDriver { library, driver });
    }
    if library < oldest_cublaslt(capability) {
        let needed_minor = oldest_cublaslt(capability) / 100 % 100;
        return Err(GpuUnavailable::CublasltOlderThanGpu {
            library,
            needed_minor,
        });
    }
    Ok(())
}

/// Describes the driver's CUDA version and the cuBLASLt version.
pub(crate) fn describe() -> Result<String, cudarc::driver::DriverError> {
    let mut driver = 0;
    // SAFETY: the call writes only to `driver`.
    unsafe { sys::cuDriverGetVersion(&mut driver) }.result()?;
    let library = CHOSEN.get().map_or(0, |(_, version)| *version);
    let (driver, library) = (driver_version(driver), version(library));
    Ok(format!("driver for CUDA {driver}; cuBLASLt {library}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stub_of_the_toolkit_is_no_outdated_driver() {
        let error = check_driver(sys::CUresult::CUDA_ERROR_STUB_LIBRARY, 0)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("`stubs`") && !error.contains("12.0"),
            "{error}"
        );
    }

    #[test]
    fn b300_and_gb10_need_a_later_cublaslt_than_other_blackwell_gpus() {
        for (capability, is_enough) in [
            ((10, 0), true),
            ((12, 0), true),
            ((10, 3), false),
            ((12, 1), false),
        ] {
            assert_eq!(
                check(120_804, 13_000, capability).is_ok(),
                is_enough,
                "{capability:?}"
            );
        }
    }

    #[test]
    fn the_first_cublaslt_that_fits_driver_and_gpu_is_taken() {
        let here = [("new", 130_000), ("old", 120_200), ("fits", 120_900)];
        let chosen = |driver, capability| {
            let chosen = first_fit(here.into_iter(), driver, capability);
            chosen.map(|(library, _)| library)
        };
        assert_eq!(chosen(13_000, (9, 0)), Ok("new"));
        assert_eq!(chosen(12_080, (9, 0)), Ok("old"));
        assert_eq!(chosen(12_080, (12, 0)), Ok("fits"));
        let none = first_fit(here[..1].iter().copied(), 12_080, (9, 0))
            .unwrap_err()
            .to_string();
        assert!(none.contains("needs a newer driver"), "{none}");
    }
}
