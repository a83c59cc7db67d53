//! Forbids two idioms that disguise a plain `if`. Clippy has no lint for them.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Each idiom is split in two here, so that this file doesn't contain it.
const IDIOMS: [&str; 2] = [concat!(".filter(", "|_|"), concat!("match ", "() {")];

const SOURCE_FOLDERS: [&str; 10] = [
    "bench",
    "cli",
    "coordinator",
    "crates",
    "examples",
    "fuzz",
    "learner",
    "proto",
    "rollout-worker",
    "tests",
];

fn add_rust_files(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let path = entry.path();
        if entry.file_type().unwrap().is_dir() && entry.file_name() != "target" {
            add_rust_files(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

#[test]
fn conditions_are_written_with_if() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut files = Vec::new();
    for folder in SOURCE_FOLDERS {
        add_rust_files(&root.join(folder), &mut files);
    }
    assert!(!files.is_empty());
    let mut found = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        for (line, number) in text.lines().zip(1..) {
            if IDIOMS.iter().any(|idiom| line.contains(idiom)) {
                found.push(format!("{}:{number}: {}", file.display(), line.trim()));
            }
        }
    }
    assert!(
        found.is_empty(),
        "use `if` or an early return instead:\n{}",
        found.join("\n")
    );
}
