//! Checks that the dependencies between crates follow docs/architecture.md.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

/// The architectural layers, from lowest to highest. A crate may depend on its own layer and on
/// lower ones.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Layer {
    Base,
    Library,
    Core,
    Frontend,
    DeveloperTool,
}

/// Every crate is listed, so that adding one is a decision.
const LAYERS: [(Layer, &str); 5] = [
    (Layer::Base, "base config-schema"),
    (
        Layer::Library,
        "chat config data detect grammar http-client kernels metrics model model-files net \
         prepare proto remote-store reply results reward run run-store scoring torch trackers verifier",
    ),
    (
        Layer::Core,
        "batch coordinator environment records scheduler rollout-worker sampler learner trainer",
    ),
    (
        Layer::Frontend,
        "tina eval export forecast improve sweep serve tinker dashboard",
    ),
    (
        Layer::DeveloperTool,
        "bench fuzz gpu-emulator proto-codegen test-support",
    ),
];

/// RL environments call the model through the chat API.
const EXCEPTIONS: [(&str, &str); 1] = [("environment", "serve")];

/// Each crate must not depend on the other crates in its row, not even through a third one.
const UNREACHABLE: [(&str, &str); 12] = [
    // Computing needs no connection between processes.
    ("config", "net proto"),
    ("data", "net proto"),
    ("run", "net"),
    ("scoring", "net"),
    ("sampler", "net"),
    ("trainer", "net"),
    // The scheduler is a pure state machine.
    ("scheduler", "net run rusqlite"),
    // A conversation doesn't depend on how it is scored.
    ("chat", "reward"),
    // The three services only meet over gRPC.
    ("rollout-worker", "trainer learner coordinator"),
    ("learner", "rollout-worker coordinator"),
    ("coordinator", "rollout-worker learner"),
    // Commands check a config without a cluster.
    ("prepare", "net"),
];

/// Only these run a coordinator. Code that another crate needs from it belongs in a library.
const COORDINATOR_USERS: [&str; 2] = ["eval", "tina"];

/// The coordinator only coordinates. If it outgrows this, move a job of its own into a crate.
const MAX_COORDINATOR_LINES: usize = 12_000;

/// The normal dependencies of each crate of the workspace, by their names without `tina-`.
struct Workspace(BTreeMap<String, Vec<Value>>);

fn packages() -> Vec<Value> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .output()
        .unwrap();
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

impl Workspace {
    fn read() -> Self {
        let mut crates = BTreeMap::new();
        for package in &packages() {
            let mut dependencies = package["dependencies"].as_array().unwrap().clone();
            dependencies.retain(|dependency| dependency["kind"].is_null());
            crates.insert(short_name(package).to_owned(), dependencies);
        }
        Self(crates)
    }

    /// Returns what `name` depends on, directly or through other crates of the workspace.
    fn reachable(&self, name: &str) -> BTreeSet<&str> {
        let mut found = BTreeSet::new();
        let mut pending: Vec<&Value> = self.0[name].iter().collect();
        while let Some(dependency) = pending.pop() {
            let used = short_name(dependency);
            if found.insert(used) && is_in_workspace(dependency) {
                pending.extend(&self.0[used]);
            }
        }
        found
    }
}

fn short_name(package: &Value) -> &str {
    let name = package["name"].as_str().unwrap();
    name.trim_start_matches("tina-")
}

fn is_in_workspace(dependency: &Value) -> bool {
    dependency["path"].is_string()
}

fn layers() -> BTreeMap<&'static str, Layer> {
    let mut layers = BTreeMap::new();
    for (layer, names) in LAYERS {
        layers.extend(names.split_whitespace().map(|name| (name, layer)));
    }
    layers
}

#[test]
fn no_crate_depends_on_a_higher_layer() {
    let workspace = Workspace::read();
    let layers = layers();
    assert_eq!(
        workspace.0.keys().collect::<Vec<_>>(),
        layers.keys().collect::<Vec<_>>(),
        "LAYERS must list the crates of the workspace"
    );

    for (name, dependencies) in &workspace.0 {
        for dependency in dependencies {
            let used = short_name(dependency);
            if !is_in_workspace(dependency) || EXCEPTIONS.contains(&(name, used)) {
                continue;
            }
            let own_layer = layers[name.as_str()];
            assert!(
                layers[used] <= own_layer,
                "{name} ({own_layer:?}) depends on {used} ({:?})",
                layers[used]
            );
        }
    }
}

#[test]
fn no_crate_depends_on_what_its_job_doesnt_need() {
    let workspace = Workspace::read();
    let needed_by_cli = workspace.reachable("tina");
    for (name, forbidden) in UNREACHABLE {
        let reachable = workspace.reachable(name);
        for other in forbidden.split_whitespace() {
            assert!(needed_by_cli.contains(other), "there is no crate {other}");
            assert!(!reachable.contains(other), "{name} depends on {other}");
        }
    }

    let mut of_sweep = workspace.0["sweep"].iter().map(short_name);
    assert!(!of_sweep.any(|used| used == "proto"), "sweep uses proto");
}

#[test]
fn only_crates_that_run_a_coordinator_depend_on_it() {
    let workspace = Workspace::read();
    let mut users = Vec::new();
    for (name, layer) in layers() {
        if layer != Layer::DeveloperTool && workspace.reachable(name).contains("coordinator") {
            users.push(name);
        }
    }
    assert_eq!(users, COORDINATOR_USERS);
}

fn rust_lines(folder: &Path) -> usize {
    let mut lines = 0;
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            lines += rust_lines(&path);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            lines += fs::read_to_string(path).unwrap().lines().count();
        }
    }
    lines
}

#[test]
fn the_coordinator_stays_small() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../coordinator");
    let lines = rust_lines(Path::new(folder));
    assert!(
        (1..=MAX_COORDINATOR_LINES).contains(&lines),
        "the coordinator has {lines} lines of Rust, with its tests"
    );
}

/// `cargo test -p CRATE` must run them, and `test = false` or `autotests = false` would silently leave
/// them out.
#[test]
fn every_crate_builds_its_own_tests() {
    let source = |target: &Value| Path::new(target["src_path"].as_str().unwrap()).canonicalize();
    for package in packages() {
        let targets = package["targets"].as_array().unwrap().iter();
        let tested: BTreeSet<PathBuf> = targets
            .filter(|target| target["test"] == true)
            .map(|target| source(target).unwrap())
            .collect();

        let folder = Path::new(package["manifest_path"].as_str().unwrap()).with_file_name("");
        let mut roots = vec![folder.join("src/lib.rs"), folder.join("tests/main.rs")];
        for entry in fs::read_dir(folder.join("tests")).into_iter().flatten() {
            roots.push(entry.unwrap().path().join("main.rs"));
        }

        for root in roots.iter().filter_map(|root| root.canonicalize().ok()) {
            assert!(
                tested.contains(&root),
                "no test target of its own crate builds {}",
                root.display()
            );
        }
    }
}

/// The binary has tokio's `test-util`, to share its build with the tests. Clippy forbids
/// `tokio::time::pause`, but can't tell the runtime builder's option from that of `#[tokio::test]`.
#[test]
fn the_product_cant_pause_its_clock() {
    let output = Command::new("grep")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .args(["-rn", "--include=*.rs", "start_paused"])
        .args(["cli", "coordinator", "crates", "learner", "rollout-worker"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    for line in String::from_utf8(output.stdout).unwrap().lines() {
        assert!(line.contains("#[tokio::test("), "{line}");
    }
}

/// Returns a line for each package that cargo would build, with its version and features.
fn package_builds(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--prefix=none", "--format={p} {f}"])
        .args(selection)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn the_tests_reuse_every_dependency_of_the_binary() {
    let binary = package_builds(&["--package=tina", "--edges=normal,build"]);
    let tests = package_builds(&["--workspace", "--edges=normal,build,dev"]);
    assert!(binary.iter().any(|line| line.starts_with("tokio ")));

    let compiled_twice: Vec<_> = binary.difference(&tests).collect();
    assert!(
        compiled_twice.is_empty(),
        "the tests need more features of {compiled_twice:?}: enable them for the binary too"
    );
}
