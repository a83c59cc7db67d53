//! The checks of `tina doctor` for the PyTorch backend.

use serde_json::json;
use tina_base::device::{DeviceName, Hardware};
use tina_model::torch_self_test;
use tina_torch::Process;

use super::{Args, Finding, Status, gpus::in_own_process, model_support, without_paths};
use crate::Failure;

const NAME: &str = "PyTorch";

/// Tests each device that PyTorch finds.
pub(super) async fn check_all() -> Result<Vec<Finding>, Failure> {
    let versions = match tina_torch::installed() {
        Ok(versions) => versions,
        Err(error) => {
            let detail = format!("{error}. Only the devices torch:… need it");
            return Ok(vec![Finding::new(NAME, Status::Warning, detail)]);
        }
    };
    let listed =
        Process::start().and_then(|process| process.call("list_devices", &json!({}), &[])?.parse());
    let devices: Vec<(String, String)> = match listed {
        Ok(devices) => devices,
        Err(error) => {
            return Ok(vec![Finding::new(
                NAME,
                Status::Failed,
                without_paths(&error.to_string()),
            )]);
        }
    };
    let names: Vec<&str> = devices.iter().map(|(_, name)| name.as_str()).collect();
    let mut findings = vec![Finding::new(
        NAME,
        Status::Ok,
        format!("{versions}; finds {}", names.join(", ")),
    )];
    for (hardware, _) in &devices {
        let device = format!("torch:{hardware}");
        findings.extend(in_own_process(&device, &["--device", &device]).await?);
    }
    Ok(findings)
}

pub(super) fn check_one(hardware: Hardware, args: &Args) -> Vec<Finding> {
    let device = DeviceName::Torch(hardware);
    let name = format!("{device} self-test");
    let mut findings = vec![match torch_self_test(hardware) {
        Ok((numerics, share)) => {
            let detail = format!(
                "{numerics}: passed, with errors of up to {:.0} % of the tolerance",
                100.0 * share
            );
            Finding::new(name, Status::Ok, detail)
        }
        Err(error) => Finding::new(name, Status::Failed, without_paths(&error.to_string())),
    }];
    if args.model.is_some() {
        findings.push(model_support(device, args));
    }
    findings
}
