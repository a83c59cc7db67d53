//! `tina doctor`: checks this machine, and prints a report to paste into a bug report.
//!
//! - `host`: the CPU, memory, disk, the Hub and the sandbox for generated code
//! - `gpus`: the driver, each GPU's self-test, and a transfer between two GPUs
//! - `torch`: the PyTorch backend on each of its devices
//!
//! The report must contain no token, host name, URL or path.

mod gpus;
mod host;
mod torch;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tina_base::device::DeviceName;
use tina_model::Dtype;

use crate::Failure;

/// Check this machine: the CPU, memory, disk, the Hugging Face Hub, the sandbox for code, and whether each GPU computes correctly
///
/// The report contains no tokens, host names or paths, so it can be pasted into a bug report. The exit status is 1 if a check fails.
#[derive(Debug, clap::Args)]
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
pub(crate) struct Args {
    /// Test the GPU kernels that this model needs: hf:ORG/NAME[@REV], a folder or a .gguf file [default: those of
    /// the quickstart's model and the paper's]
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Data type or quantization of the weights in the GPU self-test: auto, bf16, q8_0, q4_1 or q4_0
    #[arg(long, default_value = "auto")]
    dtype: Dtype,
    /// Check only this device, such as cuda:0 or torch:mps, and nothing else
    #[arg(long, value_name = "DEVICE")]
    device: Option<DeviceName>,
    /// Print the report as one JSON object
    #[arg(long)]
    json: bool,
    /// Check only the transfer from cuda:0 to this GPU
    #[arg(long, hide = true, value_name = "DEVICE")]
    transfer_to: Option<DeviceName>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    /// Tina works, but more slowly or without some feature.
    Warning,
    Failed,
}

/// One line of the report.
#[derive(Debug, Serialize, Deserialize)]
struct Finding {
    name: String,
    status: Status,
    detail: String,
    /// Why runs use PyTorch on this GPU, if they do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fallback_reason: Option<String>,
}

impl Finding {
    fn new(name: impl Into<String>, status: Status, detail: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            status,
            detail: detail.into(),
            fallback_reason: None,
        }
    }
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let findings = match (args.device, args.transfer_to) {
        (_, Some(device)) => vec![gpus::transfer(device).await],
        (Some(DeviceName::Torch(hardware)), None) => torch::check_one(hardware, args),
        (Some(DeviceName::Cpu), None) if args.model.is_some() => {
            vec![model_support(DeviceName::Cpu, args)]
        }
        (Some(device), None) => gpus::check_one(device, args)?,
        (None, None) => {
            let mut findings = host::check();
            findings.push(host::sandbox().await);
            findings.extend(gpus::check_all(args).await?);
            findings.extend(torch::check_all().await?);
            findings
        }
    };
    let failed = findings
        .iter()
        .filter(|finding| finding.status == Status::Failed)
        .count();
    if args.json {
        let report =
            json!({ "version": env!("TINA_VERSION"), "ok": failed == 0, "checks": findings });
        println!("{report}");
    } else {
        print!("{}", as_text(&findings));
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
        Err(error) => Finding::new("model", Status::Failed, without_paths(&error.to_string())),
    }
}

/// Replaces each word that is an absolute path, because paths contain the user's name.
fn without_paths(text: &str) -> String {
    let is_path = |word: &str| {
        word.trim_start_matches(|c: char| !c.is_alphanumeric() && c != '/')
            .starts_with('/')
    };
    let words = text
        .split(' ')
        .map(|word| if is_path(word) { "…" } else { word });
    Vec::from_iter(words).join(" ")
}

fn as_text(findings: &[Finding]) -> String {
    let width = findings
        .iter()
        .map(|finding| finding.name.len())
        .max()
        .unwrap_or(0);
    let mut text = format!("tina {}\n", env!("TINA_VERSION"));
    for Finding {
        name,
        status,
        detail,
        ..
    } in findings
    {
        let status = match status {
            Status::Ok => "ok",
            Status::Warning => "warning",
            Status::Failed => "FAILED",
        };
        text += &format!("{status:8} {name:width$}  {detail}\n");
    }
    text
}
