//! `tina doctor`: checks this machine, and prints a report to paste into a bug report.
//!
//! - `host`: the CPU, memory, disk, the Hub and the sandbox for generated code
//! - `gpus`: the driver, each GPU's self-test, and a transfer between two GPUs
//! - `torch`: the PyTorch backend on each of its devices
//! - `full`: a real model on all devices, for `--full`
//! - `report`: the findings, and what must not appear in them

mod full;
mod gpus;
mod host;
mod report;
mod torch;

use serde_json::json;
use tina_base::device::DeviceName;
use tina_model::Dtype;

use self::report::{Finding, Status};
use crate::Failure;

/// Check this machine: the CPU, memory, disk, the Hugging Face Hub, the sandbox for code, and whether each GPU computes correctly
///
/// The report contains no tokens, host names or paths, so it can be pasted into a bug report. The exit status is 1 if a check fails.
#[derive(Debug, clap::Args)]
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
pub(crate) struct Args {
    /// Also prove that this machine trains: check a real model on each GPU, run GRPO on all of them (or else on the
    /// CPU) until the reward rises, and compare the speed with the forecast. This downloads the model, and takes minutes
    #[arg(long)]
    full: bool,
    /// Test the GPU kernels that this model needs, and with --full train it: hf:ORG/NAME[@REV], a folder or a .gguf file
    /// [default: the kernels of the quickstart's model and the paper's; --full trains the quickstart's]
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Data type or quantization of the weights in the GPU self-test and with --full: auto, bf16, f16 (PyTorch), q8_0, q4_1 or q4_0
    #[arg(long, default_value = "auto")]
    dtype: Dtype,
    /// Check only this device, such as cuda:0 or torch:mps, and without --full nothing else
    #[arg(long, value_name = "DEVICE")]
    device: Option<DeviceName>,
    /// Override a config key of the run of --full: section.key=value, e.g. sampling.max_tokens=1024
    #[arg(long = "set", value_name = "KEY=VALUE", requires = "full")]
    sets: Vec<String>,
    /// Print the report as one JSON object
    #[arg(long)]
    json: bool,
    /// Check only the transfer from cuda:0 to this GPU
    #[arg(long, hide = true, value_name = "DEVICE")]
    transfer_to: Option<DeviceName>,
    /// Run only the check at real size, on this device
    #[arg(long, hide = true, value_name = "DEVICE", requires = "full")]
    real_size_on: Option<DeviceName>,
}

async fn check(args: &Args) -> Result<Vec<Finding>, Failure> {
    if let Some(device) = args.transfer_to {
        return Ok(vec![gpus::transfer(device).await]);
    }
    if let Some(device) = args.real_size_on {
        return full::real_size::check_one(device, args);
    }
    if args.full {
        return full::check_all(args).await;
    }

    match args.device {
        Some(DeviceName::Torch(hardware)) => Ok(torch::check_one(hardware, args)),
        Some(DeviceName::Cpu) if args.model.is_some() => {
            Ok(vec![model_support(DeviceName::Cpu, args)])
        }
        Some(device) => gpus::check_one(device, args),
        None => {
            let mut findings = host::check();
            findings.push(host::sandbox().await);
            findings.extend(gpus::check_all(args).await?);
            findings.extend(torch::check_all(&findings).await?.0);
            Ok(findings)
        }
    }
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let mut findings = check(args).await?;
    let secrets = report::secrets(args.model.as_deref());
    for finding in &mut findings {
        finding.redact(&secrets);
    }

    let failed = findings
        .iter()
        .filter(|finding| finding.status == Status::Failed)
        .count();
    if args.json {
        let report =
            json!({ "version": env!("TINA_VERSION"), "ok": failed == 0, "checks": findings });
        println!("{report}");
    } else {
        print!("{}", report::as_text(&findings));
    }
    if failed > 0 {
        return Err(format!("{failed} of {} checks failed", findings.len()).into());
    }
    Ok(())
}

/// Says whether the backend of a device supports the model of `--model`.
fn model_support(device: DeviceName, args: &Args) -> Finding {
    let source = args.model.as_deref().unwrap_or_default().parse();
    let text = source.and_then(|source| tina_model::open_text(&source));
    match text.and_then(|text| tina_model::Device::check_model(device, &text.config)) {
        Ok(()) => Finding::new("model", Status::Ok, format!("{device} supports it")),
        Err(error) => Finding::new("model", Status::Failed, error.to_string()),
    }
}
