//! Finds the Python interpreter, and NVIDIA's libraries wherever pip, conda or the CUDA toolkit has
//! put them.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// The environment variable that names the Python whose packages Tina uses.
pub const PYTHON_VARIABLE: &str = "TINA_PYTHON";
/// Describes the search of [`nvidia_libraries`]. It has no path of the user's, so that it can be
/// part of a bug report.
pub const SEARCHED_PLACES: &str = "the library path, the environments of Tina and of the folders on PATH, \
     VIRTUAL_ENV, CONDA_PREFIX, CUDA_HOME, CUDA_PATH, the CUDA toolkit's usual folder, and the packages of \
     TINA_PYTHON or python3";
const PREFIX_VARIABLES: [&str; 4] = ["VIRTUAL_ENV", "CONDA_PREFIX", "CUDA_HOME", "CUDA_PATH"];
const TOOLKIT: &str = "/usr/local/cuda";

/// Returns the interpreter that the user has named, or else that of the environment into which pip
/// has installed Tina, or else the one on `PATH`.
pub fn python() -> PathBuf {
    let named = env::var_os(PYTHON_VARIABLE).filter(|name| !name.is_empty());
    let own = own_folder().map(|folder| folder.join("python3"));
    let own = own.filter(|python| python.is_file());
    named
        .map(PathBuf::from)
        .or(own)
        .unwrap_or_else(|| "python3".into())
}

fn own_folder() -> Option<PathBuf> {
    Some(env::current_exe().ok()?.parent()?.to_owned())
}

/// Yields the places from which a library may be loaded: first the bare `names`, which the loader
/// looks up, and then the files with these names in the places of [`SEARCHED_PLACES`].
pub fn nvidia_libraries(names: &[&str]) -> impl Iterator<Item = PathBuf> {
    let mut programs = Vec::from_iter(own_folder());
    programs.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    let mut prefixes: Vec<PathBuf> = programs
        .iter()
        .filter_map(|folder| Some(folder.parent()?.to_owned()))
        .collect();
    prefixes.extend(
        PREFIX_VARIABLES
            .iter()
            .filter_map(env::var_os)
            .map(PathBuf::from),
    );
    prefixes.push(TOOLKIT.into());
    let in_prefixes = prefixes
        .into_iter()
        .flat_map(|prefix| library_folders(&prefix));
    // Asking Python is the slowest way, so it happens only if the others haven't found the library.
    let of_python = std::iter::once_with(python_packages).flatten();
    let folders = in_prefixes.chain(of_python.flat_map(|packages| wheel_folders(&packages)));
    let files = folders.flat_map(move |folder| names.iter().map(move |name| folder.join(name)));
    names
        .iter()
        .map(PathBuf::from)
        .chain(files.filter(|file| file.exists()))
}

/// Lists the folders of an installation that may hold NVIDIA's libraries.
fn library_folders(prefix: &Path) -> Vec<PathBuf> {
    let mut folders = vec![prefix.join("lib"), prefix.join("lib64")];
    for python in entries(&prefix.join("lib")) {
        if python
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("python"))
        {
            folders.extend(wheel_folders(&python.join("site-packages")));
            folders.extend(wheel_folders(&python.join("dist-packages")));
        }
    }
    folders
}

/// NVIDIA's wheels install into `nvidia/cu13/lib`, or into a folder for each library.
fn wheel_folders(packages: &Path) -> Vec<PathBuf> {
    let wheels = entries(&packages.join("nvidia"));
    wheels.iter().map(|wheel| wheel.join("lib")).collect()
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Only the interpreter knows its packages if it is behind a shim, as with pyenv.
fn python_packages() -> Vec<PathBuf> {
    let mut command = Command::new(python());
    command.args([
        "-c",
        "import sys; print(*filter(None, sys.path), sep='\\n')",
    ]);
    let output = command.stdin(Stdio::null()).output();
    let text = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&text)
        .lines()
        .map(PathBuf::from)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_installation_has_libraries_of_conda_of_the_toolkit_and_of_wheels() {
        let prefix = tempfile::tempdir().unwrap();
        let expected = [
            "lib",
            "lib64",
            "lib/python3.12/site-packages/nvidia/cu13/lib",
            "lib/python3.12/site-packages/nvidia/cublas/lib",
        ];
        let expected = expected.map(|folder| prefix.path().join(folder));
        for folder in &expected {
            std::fs::create_dir_all(folder).unwrap();
        }
        assert_eq!(library_folders(prefix.path()), expected);
    }
}
