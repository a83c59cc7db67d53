//! The rings of docs/architecture.md: the core and what it stands on can be read without any door.

use std::process::Command;

use serde_json::Value;

const CORE: [&str; 5] = [
    "scheduler",
    "rollout-worker",
    "sampler",
    "learner",
    "trainer",
];
/// The coordinator is among them, because it also serves environments and evaluates.
const DOORS: [&str; 8] = [
    "tina",
    "coordinator",
    "serve",
    "tinker",
    "page",
    "http",
    "writer",
    "bench",
];

#[test]
fn no_crate_depends_on_an_outer_ring() {
    let mut cargo = Command::new(env!("CARGO"));
    let metadata = cargo
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .output()
        .unwrap();
    let metadata: Value = serde_json::from_slice(&metadata.stdout).unwrap();
    let name = |package: &Value| {
        package["name"]
            .as_str()
            .unwrap()
            .trim_start_matches("tina-")
            .to_owned()
    };
    let packages = metadata["packages"].as_array().unwrap();
    for listed in CORE.iter().chain(&DOORS) {
        assert!(
            packages.iter().any(|package| name(package) == *listed),
            "there is no crate {listed}"
        );
    }
    let is_product =
        |package: &&Value| !DOORS.contains(&&*name(package)) && name(package) != "fuzz";
    for package in packages.iter().filter(is_product) {
        let dependencies = package["dependencies"].as_array().unwrap().iter();
        let own = dependencies
            .filter(|dependency| dependency["path"].is_string() && dependency["kind"].is_null());
        for (user, used) in own.map(|dependency| (name(package), name(dependency))) {
            assert!(!DOORS.contains(&&*used), "{user} imports the door {used}");
            assert!(
                CORE.contains(&&*user) || !CORE.contains(&&*used),
                "{user} imports {used} of the core"
            );
        }
    }
}
