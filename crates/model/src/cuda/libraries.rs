//! Finds the libraries that a GPU needs: the NVIDIA driver, and cuBLASLt for matmuls.
//!
//! The first cuBLASLt that is compatible with the driver and the GPU is used. If there is none, the
//! error gives the command that installs one.

use std::{ffi::OsStr, path::PathBuf};

use cudarc::driver::sys;
use libloading::Library;

use super::cublaslt::CHOSEN;

/// The oldest supported versions of the driver and of cuBLASLt. The driver encodes CUDA 12.0 as
/// 12,000, and cuBLASLt encodes it as 120,000.
const OLDEST: (i32, usize) = (12_000, 120_000);
/// The lowest compute capability of Blackwell GPUs, and the first cuBLASLt version that supports
/// them.
const FOR_BLACKWELL: (i32, usize) = (10, 120_800);
/// The file names of cuBLASLt on the system's library search path.
const IN_SYSTEM: [&str; 3] = ["libcublasLt.so", "libcublasLt.so.13", "libcublasLt.so.12"];
/// The paths of cuBLASLt relative to Python's `site-packages`.
const IN_PACKAGES: [&str; 2] = [
    "nvidia/cu13/lib/libcublasLt.so.13",
    "nvidia/cublas/lib/libcublasLt.so.12",
];

/// Loads the driver, and returns its version number.
pub(super) fn load_driver() -> Result<i32, String> {
    // SAFETY: this only tries to load libcuda, whose initializers have no preconditions.
    if !unsafe { sys::is_culib_present() } {
        return Err(
            "there is no NVIDIA driver (libcuda.so.1) here: install one with \
             `sudo apt install nvidia-driver-580`, or start the container with `docker run --gpus all`"
                .into(),
        );
    }
    let mut driver = 0;
    // SAFETY: the driver is present, and the call writes only to `driver`.
    let known = unsafe { sys::cuDriverGetVersion(&mut driver) }.result();
    if known.is_err() || driver < OLDEST.0 {
        return Err(format!(
            "the NVIDIA driver is made for CUDA {}, but Tina needs 12.0 or newer: upgrade it with \
             `sudo apt install nvidia-driver-580`",
            driver_version(driver)
        ));
    }
    Ok(driver)
}

fn driver_version(driver: i32) -> String {
    format!("{}.{}", driver / 1000, driver % 1000 / 10)
}

fn version(library: usize) -> String {
    let (major, minor) = (library / 10_000, library / 100 % 100);
    format!("{major}.{minor}.{}", library % 100)
}

/// Loads the first cuBLASLt that is compatible with this driver and this compute capability (major
/// version). A process loads only one, so GPUs that are opened later are checked against it.
pub(super) fn load_cublaslt(driver: i32, capability: i32) -> Result<(), String> {
    if let Some((_, version)) = CHOSEN.get() {
        return check(*version, driver, capability);
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = IN_SYSTEM.map(PathBuf::from).into_iter();
    let libraries = places.chain(in_packages(&path)).filter_map(open_cublaslt);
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
    capability: i32,
) -> Result<(L, usize), String> {
    let mut first_error = None;
    for (library, version) in libraries {
        match check(version, driver, capability) {
            Ok(()) => return Ok((library, version)),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| {
        "there is no cuBLASLt (libcublasLt.so.12 or newer) here: run `pip install nvidia-cublas-cu12` \
         in the environment whose `python` is on PATH"
            .into()
    }))
}

/// Rejects a cuBLASLt version that is incompatible with the driver or the GPU.
fn check(library: usize, driver: i32, capability: i32) -> Result<(), String> {
    let found = version(library);
    if library < OLDEST.1 {
        return Err(format!(
            "cuBLASLt {found} is too old: install version 12 or newer with \
             `pip install nvidia-cublas-cu12`"
        ));
    }
    if library / 10_000 > driver as usize / 1000 {
        return Err(format!(
            "cuBLASLt {found} needs a newer driver than the one here, which is made for CUDA {}: \
             upgrade the driver with `sudo apt install nvidia-driver-580`, \
             or install an older cuBLASLt with `pip install nvidia-cublas-cu12`",
            driver_version(driver)
        ));
    }
    if capability >= FOR_BLACKWELL.0 && library < FOR_BLACKWELL.1 {
        return Err(format!(
            "cuBLASLt {found} is older than this GPU, which needs 12.8 or newer: \
             upgrade it with `pip install 'nvidia-cublas-cu12>=12.8'`"
        ));
    }
    Ok(())
}

/// Describes the driver's CUDA version and the cuBLASLt version.
pub(super) fn describe() -> Result<String, cudarc::driver::DriverError> {
    let mut driver = 0;
    // SAFETY: the call writes only to `driver`.
    unsafe { sys::cuDriverGetVersion(&mut driver) }.result()?;
    let library = CHOSEN.get().map_or(0, |(_, version)| *version);
    let (driver, library) = (driver_version(driver), version(library));
    Ok(format!("driver for CUDA {driver}; cuBLASLt {library}"))
}

/// Finds the copies of cuBLASLt that pip has installed, in each Python environment on `path`.
fn in_packages(path: &OsStr) -> Vec<PathBuf> {
    let folders = std::env::split_paths(path).filter_map(|programs| {
        let libraries = programs.parent()?.join("lib");
        std::fs::read_dir(libraries).ok()
    });
    let mut found = Vec::new();
    for entry in folders.flatten().flatten() {
        if !entry.file_name().to_string_lossy().starts_with("python") {
            continue;
        }
        for packages in ["site-packages", "dist-packages"] {
            let folder = entry.path().join(packages);
            found.extend(IN_PACKAGES.map(|library| folder.join(library)));
        }
    }
    found.retain(|library| library.exists());
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cublaslt_is_found_in_the_environment_on_path() {
        let folder = tempfile::tempdir().unwrap();
        let packages = folder.path().join("lib/python3.12/site-packages");
        let libraries = IN_PACKAGES.map(|library| packages.join(library));
        for library in &libraries {
            std::fs::create_dir_all(library.parent().unwrap()).unwrap();
            std::fs::write(library, "").unwrap();
        }
        let path = std::env::join_paths(["/nowhere".into(), folder.path().join("bin")]).unwrap();
        assert_eq!(in_packages(&path), libraries);
    }

    #[test]
    fn the_first_cublaslt_that_fits_driver_and_gpu_is_taken() {
        let here = [("new", 130_000), ("old", 120_200), ("fits", 120_900)];
        let chosen = |driver, capability| {
            let chosen = first_fit(here.into_iter(), driver, capability);
            chosen.map(|(library, _)| library)
        };
        assert_eq!(chosen(13_000, 9), Ok("new"));
        assert_eq!(chosen(12_080, 9), Ok("old"));
        assert_eq!(chosen(12_080, 12), Ok("fits"));
        let none = first_fit(here[..1].iter().copied(), 12_080, 9).unwrap_err();
        assert!(none.contains("needs a newer driver"), "{none}");
    }
}
