//! Rules for the source code that clippy has no lint for.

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

fn rust_files() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut files = Vec::new();
    for folder in SOURCE_FOLDERS {
        add_rust_files(&root.join(folder), &mut files);
    }
    assert!(!files.is_empty());
    files
}

#[test]
fn conditions_are_written_with_if() {
    let mut found = Vec::new();
    for file in rust_files() {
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

/// Returns whether a doc comment has a fenced code block that rustdoc would compile.
fn has_doctest(source: &str) -> bool {
    let fences = source.lines().filter_map(|line| {
        let line = line.trim_start();
        let comment = line.strip_prefix("///").or(line.strip_prefix("//!"))?;
        comment.trim().strip_prefix("```")
    });
    // Every second fence closes a block.
    fences
        .step_by(2)
        .any(|language| !["text", "toml", "json", "sh", "ignore"].contains(&language))
}

/// Most crates set `doctest = false`, because cargo starts rustdoc even if there is nothing to test.
#[test]
fn a_crate_with_a_doctest_runs_it() {
    let mut files = rust_files();
    files.retain(|file| has_doctest(&fs::read_to_string(file).unwrap()));
    assert!(
        files
            .iter()
            .any(|file| file.ends_with("trainer/src/lib.rs"))
    );

    for file in files {
        let mut manifests = file.ancestors().map(|folder| folder.join("Cargo.toml"));
        let manifest = manifests.find(|manifest| manifest.is_file()).unwrap();
        assert!(
            !fs::read_to_string(&manifest)
                .unwrap()
                .contains("doctest = false"),
            "{} has a doctest: remove `doctest = false` from {}",
            file.display(),
            manifest.display()
        );
    }
}
