//! Sets the text of `tina --version`: the release and, in a git checkout, the commit.

use std::{path::Path, process::Command};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let release = env!("CARGO_PKG_VERSION");
    let version = commit().map_or(release.to_owned(), |commit| format!("{release} ({commit})"));
    println!("cargo::rustc-env=TINA_VERSION={version}");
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
