//! Sets the text of `tina --version`, which is the release and, in a git checkout, the commit. Also
//! sets the digest by which the processes of a run recognize the same build.

mod source_digest;

use std::{io, path::Path, process::Command};

// This gives procedural macros the binary's features of `memchr`, so that they share the regex crates' builds.
use memchr as _;

fn main() -> io::Result<()> {
    // `tina-bench` shares this script for the digest, and shouldn't be rebuilt after every commit.
    if env!("CARGO_PKG_NAME") == "tina" {
        let release = env!("CARGO_PKG_VERSION");
        let version = commit().map_or(release.to_owned(), |commit| format!("{release} ({commit})"));
        println!("cargo::rustc-env=TINA_VERSION={version}");
    }

    let root = Path::new("..");
    // Cargo watches files and not folders, so that Python's bytecode in them causes no rebuild.
    for file in source_digest::source_files(root)? {
        println!("cargo::rerun-if-changed={}", file.display());
    }
    let digest = source_digest::source_digest(root)?;
    println!("cargo::rustc-env=TINA_SOURCE_DIGEST={digest}");
    Ok(())
}

/// Returns the checked-out commit, or `None` outside a git checkout, such as in a source archive.
fn commit() -> Option<String> {
    // Without this check, a source archive unpacked inside another git repository would report that
    // repository's commit.
    if !Path::new("../.git").exists() {
        return None;
    }
    // Git appends to `logs/HEAD` on every commit and checkout, so cargo watches that file to keep
    // the version current.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    println!("cargo::rerun-if-changed={log}");
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
