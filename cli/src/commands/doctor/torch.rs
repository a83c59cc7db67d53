//! The checks of `tina doctor` for the PyTorch backend.

use serde_json::json;
use tina_base::device::{DeviceName, Hardware};
use tina_model::torch_self_test;
use tina_torch::Process;

use super::{
    Args, Finding, Status,
    gpus::{TIMEOUT, in_own_process},
    model_support,
};
use crate::Failure;

const NAME: &str = "PyTorch";

/// Tests each device that PyTorch finds, unless `earlier` has its self-test. Also returns the devices.
pub(super) async fn check_all(
    earlier: &[Finding],
) -> Result<(Vec<Finding>, Vec<DeviceName>), Failure> {
    let (finding, devices) = list_devices();
    let mut findings = vec![finding];
    for &device in &devices {
        if earlier.iter().any(|one| one.name == self_test_name(device)) {
            continue;
        }
        let device = device.to_string();
        findings.extend(in_own_process(&device, &["--device", &device], TIMEOUT).await?);
    }
    Ok((findings, devices))
}

/// Reports the packages' versions, and returns the devices that PyTorch finds.
pub(super) fn list_devices() -> (Finding, Vec<DeviceName>) {
    let versions = match tina_torch::installed() {
        Ok(versions) => versions,
        Err(error) => {
            let detail = format!(
                "{error}. Only the devices torch:… need it, and cards or models that Tina's own kernels don't support"
            );
            return (Finding::new(NAME, Status::Warning, detail), Vec::new());
        }
    };
    let listed =
        Process::start().and_then(|process| process.call("list_devices", &json!({}), &[])?.parse());
    let found: Vec<(String, String)> = match listed {
        Ok(found) => found,
        Err(error) => {
            let finding = Finding::new(NAME, Status::Failed, error.to_string());
            return (finding, Vec::new());
        }
    };

    let names: Vec<&str> = found.iter().map(|(_, name)| name.as_str()).collect();
    let detail = format!("{versions}; finds {}", names.join(", "));
    let devices = found
        .iter()
        .map(|(hardware, _)| format!("torch:{hardware}"));
    let devices = devices.filter_map(|name| name.parse().ok()).collect();
    (Finding::new(NAME, Status::Ok, detail), devices)
}

pub(super) fn check_one(hardware: Hardware, args: &Args) -> Vec<Finding> {
    let mut findings = vec![run_self_test(hardware)];
    if args.model.is_some() {
        findings.push(model_support(DeviceName::Torch(hardware), args));
    }
    findings
}

fn self_test_name(device: DeviceName) -> String {
    format!("{device} self-test")
}

pub(super) fn run_self_test(hardware: Hardware) -> Finding {
    let name = self_test_name(DeviceName::Torch(hardware));
    match torch_self_test(hardware) {
        Ok((numerics, share)) => {
            let detail = format!(
                "{numerics}: passed, with errors of up to {:.0} % of the tolerance",
                100.0 * share
            );
            Finding::new(name, Status::Ok, detail)
        }
        Err(error) => Finding::new(name, Status::Failed, error.to_string()),
    }
}
