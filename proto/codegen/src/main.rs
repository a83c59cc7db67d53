//! Writes `proto/src/generated/` from `proto/tina/v1/*.proto`. Run it after every change there:
//!
//!     cargo run -p tina-proto-codegen
//!
//! The generated files are committed, because compiling the generator would slow down the first
//! build.

use std::{error::Error, fs, path::Path};

use prost::Message as _;

const FILES: [&str; 7] = [
    "tina/v1/common.proto",
    "tina/v1/rollouts.proto",
    "tina/v1/learning.proto",
    "tina/v1/adapters.proto",
    "tina/v1/models.proto",
    "tina/v1/ranks.proto",
    "tina/v1/status.proto",
];

/// The status messages, which are also serialized as JSON.
const REPORTED: [&str; 24] = [
    "RunStatus",
    "RunEnd",
    "RunChange",
    "StatusEvent",
    "WorkerStatus",
    "LearnerStatus",
    "QueueDepths",
    "StepRecord",
    "StepMetrics",
    "RewardRecord",
    "CommonAnswer",
    "WorkerShare",
    "WorkerActivity",
    "PhaseTimes",
    "EvalRecord",
    "LabelRecord",
    "TaskMetric",
    "SourceAccuracy",
    "SourceReward",
    "SuiteRecord",
    "PassAtK",
    "MeanReward",
    "PolicyVersion",
    "DeviceInfo",
];

fn main() -> Result<(), Box<dyn Error>> {
    generate(&proto().join("src/generated"))
}

/// The folder of the crate `tina-proto`.
fn proto() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// Writes the Rust code and the descriptors, which gRPC server reflection serves, into a folder.
fn generate(folder: &Path) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(FILES, [proto()])?;
    fs::write(
        folder.join("tina_descriptor.bin"),
        descriptors.encode_to_vec(),
    )?;
    let hex = "#[serde(serialize_with = \"crate::version::serialize_hex\")]";
    let mut config = tonic_prost_build::configure()
        .out_dir(folder)
        .field_attribute("PolicyVersion.digest", hex)
        .field_attribute("EvalRecord.reward_range", "#[serde(skip)]")
        .field_attribute("EvalRecord.own_reward", "#[serde(skip)]")
        .field_attribute("SuiteRecord.first_group", "#[serde(skip)]")
        .field_attribute("SuiteRecord.groups", "#[serde(skip)]")
        .field_attribute("SuiteRecord.digest", "#[serde(skip)]")
        .field_attribute("RewardRecord.graded", "#[serde(skip)]")
        .field_attribute("RewardRecord.spread", "#[serde(skip)]")
        .field_attribute("RunStatus.summary", "#[serde(skip)]")
        .field_attribute("RunStatus.curve", "#[serde(skip)]")
        .field_attribute("RunStatus.completions", "#[serde(skip)]")
        .field_attribute("StepRecord.reward_range", "#[serde(skip)]")
        .field_attribute("StepRecord.max_tokens_limit", "#[serde(skip)]")
        .field_attribute("WorkerStatus.state_code", "#[serde(skip)]")
        .field_attribute("StepRecord.other_metrics", "#[serde(skip)]")
        .field_attribute("EvalRecord.other_metrics", "#[serde(skip)]")
        .field_attribute("StepRecord.no_signal", "#[serde(skip)]")
        .field_attribute("StepRecord.timeline", "#[serde(skip)]");
    for message in REPORTED {
        config = config.message_attribute(message, "#[derive(serde::Serialize)]");
    }
    // The journal's counters store the phase times as JSON.
    config = config.message_attribute("PhaseTimes", "#[derive(serde::Deserialize)]");
    config.compile_fds(descriptors)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generated_files_are_what_the_proto_files_give() {
        let folder = tempfile::tempdir().unwrap();
        generate(folder.path()).unwrap();
        for name in ["tina.v1.rs", "tina_descriptor.bin"] {
            let new = fs::read(folder.path().join(name)).unwrap();
            let old = fs::read(proto().join("src/generated").join(name)).unwrap();
            assert!(
                new == old,
                "{name} is outdated: cargo run -p tina-proto-codegen"
            );
        }
    }
}
