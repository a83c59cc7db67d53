//! Helpers for running a test on the emulated GPU, or on a real one.

use std::error::Error;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::driver::{LOG, MARK, TO_HOST, call, card::CARD};
use crate::memory::Counts;

/// The environment variable that points the tests at a real driver.
const SWITCH: &str = "TINA_TEST_GPU";
/// The part of a test's name that selects it for a real GPU.
const ANY_GPU: &str = "any_gpu";
const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
/// The environment variable that only the child process of a test has.
const CHILD: &str = "TINA_TEST_GPU_CHILD";
/// The line that the child process prints when its test has finished.
const DONE: &str = "done on the GPU";

/// The emulator can't run real machine code. It accepts a stand-in for a cubin, which is this text
/// followed by PTX and a NUL byte.
pub const MACHINE_CODE_PREFIX: &str = "\x7fELF stand-in\n";

/// Returns a folder for `LD_LIBRARY_PATH` in which `libcuda.so`, `libcublasLt.so` and
/// `libnccl.so.2` all link to the emulator. They are one library, so they share the same device
/// memory.
pub fn library_path() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?;
    let library = program.ancestors().skip(1).find_map(newest_library_in);
    let missing = || {
        io::Error::new(
            io::ErrorKind::NotFound,
            "libtina_gpu_emulator.so: not built; build the crate in tests/gpu-emulator first",
        )
    };
    let library = library.ok_or_else(missing)?;
    let folder = library.with_file_name("gpu-emulator");
    std::fs::create_dir_all(&folder)?;
    // The link is relative, so that it still works if the build folder is copied.
    let beside = PathBuf::from("../libtina_gpu_emulator.so");
    for name in ["libcuda.so", "libcublasLt.so", "libnccl.so.2"] {
        match symlink(&beside, folder.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(folder)
}

/// Finds the emulator in a profile's folder, such as `target/debug`. Cargo copies it there only if it
/// is built by name. As a dependency, it stays in a subfolder for each set of build settings.
fn newest_library_in(folder: &Path) -> Option<PathBuf> {
    let mut folders = vec![folder.to_owned()];
    if let Ok(builds) = folder.join("build/tina-gpu-emulator").read_dir() {
        folders.extend(builds.flatten().map(|build| build.path().join("out")));
    }

    let libraries = folders.iter().filter_map(|folder| {
        let library = folder.join("libtina_gpu_emulator.so");
        let modified = library.metadata().ok()?.modified().ok()?;
        Some((modified, library))
    });
    libraries.max().map(|(_, library)| library)
}

/// Whether a test's name says that it also runs on a real GPU. Such a test has one GPU, and uses
/// none of the emulator's faults, limits or counters.
pub fn runs_on_any_gpu(test: &str) -> bool {
    test.contains(ANY_GPU)
}

fn wants_real_gpu() -> Result<bool, String> {
    match std::env::var_os(SWITCH) {
        None => Ok(false),
        Some(value) if value == "real" => Ok(true),
        Some(value) => Err(format!(
            "{SWITCH} is {value:?}: set it to `real`, or unset it"
        )),
    }
}

/// Gives a test's process the emulator as its driver, or with `TINA_TEST_GPU=real` the machine's
/// first visible GPU. A test that needs the emulator then fails, so that it isn't counted as passed.
pub fn set_driver(command: &mut Command, test: &str) -> Result<(), String> {
    if !wants_real_gpu()? {
        let libraries = library_path().map_err(|error| error.to_string())?;
        command.env("LD_LIBRARY_PATH", libraries);
        return Ok(());
    }
    if !runs_on_any_gpu(test) {
        return Err(format!(
            "{test} doesn't run on a real GPU: select tests with the filter `{ANY_GPU}`, or unset {SWITCH}"
        ));
    }

    let visible = std::env::var(VISIBLE_DEVICES).unwrap_or_else(|_| "0".to_owned());
    let first = visible.split(',').next().unwrap_or_default();
    command.env(VISIBLE_DEVICES, first);
    Ok(())
}

/// Whether this is the child process in which [`with_gpu`] runs a test.
pub fn has_gpu() -> bool {
    std::env::var_os(CHILD).is_some()
}

/// Runs a test in a child process on the GPU that [`set_driver`] chooses. Any fault that the
/// emulator reports fails the test, even if the program ignored the error. The emulator is loaded
/// through `LD_LIBRARY_PATH`, which works only on Linux.
///
/// ```ignore
/// #[test]
/// #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
/// fn adds_on_any_gpu() -> Result<(), String> {
///     with_gpu(|| { /* cudarc */ })
/// }
/// ```
pub fn with_gpu<Test: FnOnce()>(test: Test) -> Result<(), String> {
    with_gpu_where(&[], test)
}

/// Like [`with_gpu`], with the emulated GPU's memory size in megabytes.
pub fn with_gpu_of<Test: FnOnce()>(megabytes: usize, test: Test) -> Result<(), String> {
    with_gpu_where(&[("TINA_GPU_EMULATOR_MB", &megabytes.to_string())], test)
}

/// Like [`with_gpu`], with the emulator settings that the crate's documentation lists.
pub fn with_gpu_where<Test: FnOnce()>(settings: &[(&str, &str)], test: Test) -> Result<(), String> {
    if has_gpu() {
        test();
        println!("{DONE}");
        // Exit here, because the rest of the test checks the result in the parent process.
        std::process::exit(0);
    }
    // The closure's type name has the form `crate::module::test::{{closure}}`, which gives the
    // test's name.
    let path = std::any::type_name::<Test>().trim_end_matches("::{{closure}}");
    let name = path.split_once("::").map_or(path, |(_, name)| name);
    let output = run_child(name, settings).map_err(|error| format!("{name}: {error}"))?;

    let stdout = String::from_utf8_lossy(&output.stdout);
    let reported = String::from_utf8_lossy(&output.stderr);
    eprintln!("{stdout}{reported}");
    let fault = reported.lines().find_map(|line| line.strip_prefix(MARK));
    if !stdout.contains(DONE) {
        let cause = fault.unwrap_or("see its output");
        return Err(format!("{name} failed; {cause}"));
    }
    match fault {
        None => Ok(()),
        Some(fault) => Err(fault.to_owned()),
    }
}

fn run_child(test: &str, settings: &[(&str, &str)]) -> Result<Output, Box<dyn Error>> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args([test, "--exact", "--nocapture", "--include-ignored"])
        .env(CHILD, "1");
    set_driver(&mut command, test)?;

    if !wants_real_gpu()? {
        // Tests that run at the same time don't share a GPU.
        let log = library_path()?.join(test);
        command.env(CARD, log.with_extension("memory"));
        // A test for any GPU gets no log, so that it also fails on the emulator if it reads one.
        if !runs_on_any_gpu(test) {
            std::fs::write(&log, "")?;
            command.env(LOG, log);
        }
    }

    let is_for_emulator = |(name, _): &(&str, &str)| name.starts_with("TINA_GPU_EMULATOR_");
    if runs_on_any_gpu(test) && settings.iter().any(is_for_emulator) {
        let error = format!("it configures the emulator, so remove `{ANY_GPU}` from its name");
        return Err(error.into());
    }
    Ok(command.envs(settings.iter().copied()).output()?)
}

/// Returns the total number of bytes read from the allocation at this address, counting repeated
/// reads. Call it inside [`with_gpu`].
pub fn bytes_loaded(address: u64) -> Result<u64, libloading::Error> {
    // SAFETY: the library is this crate, which exports the function with this signature.
    unsafe {
        let driver = libloading::Library::new("libcuda.so")?;
        let function = driver.get::<extern "C" fn(u64) -> u64>(b"tinaBytesLoaded")?;
        Ok(function(address))
    }
}

/// Implements [`bytes_loaded`] in the copy of this crate that is loaded as the driver. An unknown
/// address is reported as a fault.
#[unsafe(no_mangle)]
extern "C" fn tinaBytesLoaded(address: u64) -> u64 {
    let mut bytes = 0;
    call("tinaBytesLoaded", |driver| {
        bytes = driver.memory.loaded(address)?;
        Ok(())
    });
    bytes
}

/// Makes one allocation of GPU memory and its retry fail, after `successes` more have succeeded.
/// Returns whether the failure that the previous call asked for has happened. Call it inside
/// [`with_gpu`].
pub fn fail_allocation(successes: usize) -> Result<bool, libloading::Error> {
    // The test links its own copy of this crate, so the call must go to the copy that is loaded as
    // the driver.
    // SAFETY: the library is this crate, which exports the function with this signature.
    unsafe {
        let driver = libloading::Library::new("libcuda.so")?;
        let function = driver.get::<extern "C" fn(usize) -> bool>(b"tinaFailAllocation")?;
        Ok(function(successes))
    }
}

/// Returns the name and counts of each kernel launch and matmul so far. Call it inside
/// [`with_gpu`].
pub fn launched() -> io::Result<Vec<(String, Counts)>> {
    let mut all = logged()?;
    all.retain(|(name, _)| name != TO_HOST);
    Ok(all)
}

/// Bytes that were copied from the GPU to the host so far.
pub fn copied_to_host() -> io::Result<u64> {
    let copies = logged()?.into_iter().filter(|(name, _)| name == TO_HOST);
    Ok(copies.map(|(_, counts)| counts.read).sum())
}

fn logged() -> io::Result<Vec<(String, Counts)>> {
    let log = std::fs::read_to_string(std::env::var_os(LOG).unwrap_or_default())?;
    let launches = log.lines().filter_map(|line| {
        let mut parts = line.split('\t');
        let name = parts.next()?.to_owned();
        let mut number = || parts.next()?.parse().ok();
        let counts = Counts {
            read: number()?,
            written: number()?,
            operations: number()?,
            // The size of the launch comes before this column.
            loaded: number().and_then(|_| number())?,
        };
        Some((name, counts))
    });
    Ok(launches.collect())
}
