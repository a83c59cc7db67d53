//! Checks that the dependencies between crates follow the layers of docs/architecture.md.

use std::process::Command;

use serde_json::Value;

const CORE: [&str; 6] = [
    "coordinator",
    "scheduler",
    "rollout-worker",
    "sampler",
    "learner",
    "trainer",
];
const FRONTENDS: [&str; 6] = [
    "tina",
    "serve",
    "tinker",
    "dashboard",
    "http",
    "synthetic-data",
];
const DEVELOPER_TOOLS: [&str; 2] = ["bench", "fuzz"];
/// The dependencies that may violate the layering. The coordinator needs the HTTP and serving
/// crates, because it serves the chat API through which RL environments call the model.
const EXCEPTIONS: [(&str, &str); 2] = [("coordinator", "http"), ("coordinator", "serve")];

/// The architectural layers, from lowest to highest. A crate may depend on its own layer and on
/// lower ones.
#[derive(Debug, PartialEq, PartialOrd)]
enum Layer {
    Library,
    Core,
    Frontend,
    DeveloperTool,
}

fn layer(name: &str) -> Layer {
    if DEVELOPER_TOOLS.contains(&name) {
        Layer::DeveloperTool
    } else if FRONTENDS.contains(&name) {
        Layer::Frontend
    } else if CORE.contains(&name) {
        Layer::Core
    } else {
        Layer::Library
    }
}

fn short_name(package: &Value) -> &str {
    let name = package["name"].as_str().unwrap();
    name.trim_start_matches("tina-")
}

#[test]
fn no_crate_depends_on_a_higher_layer() {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .output()
        .unwrap();
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    for &listed in CORE.iter().chain(&FRONTENDS).chain(&DEVELOPER_TOOLS) {
        assert!(
            packages.iter().any(|package| short_name(package) == listed),
            "there is no crate {listed}"
        );
    }
    for package in packages {
        let name = short_name(package);
        for dependency in package["dependencies"].as_array().unwrap() {
            let in_workspace = dependency["path"].is_string();
            let is_normal = dependency["kind"].is_null();
            let used = short_name(dependency);
            if !in_workspace || !is_normal || EXCEPTIONS.contains(&(name, used)) {
                continue;
            }
            assert!(
                layer(used) <= layer(name),
                "{name} ({:?}) depends on {used} ({:?})",
                layer(name),
                layer(used)
            );
        }
    }
}
