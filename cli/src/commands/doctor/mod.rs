//! `tina doctor`: checks this machine, and prints a report to paste into a bug report.
//!
//! - `host`: the CPU, memory, disk, the Hub and the sandbox for generated code
//! - `gpus`: the driver, each GPU's self-test, and a transfer between two GPUs
//!
//! The report must contain no token, host name, URL or path.

mod gpus;
mod host;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tina_model::Dtype;

use crate::Failure;

/// Check this machine: the CPU, memory, disk, the Hugging Face Hub, the sandbox for code, and whether each GPU computes correctly
///
/// The report contains no tokens, host names or paths, so it can be pasted into a bug report. The exit status is 1 if a check fails.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Test the GPU kernels that this model needs: hf:ORG/NAME[@REV], a folder or a .gguf file [default: those of
    /// the quickstart's model and the paper's]
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Data type or quantization of the weights in the GPU self-test: auto, bf16, q8_0, q4_1 or q4_0
    #[arg(long, default_value = "auto")]
    dtype: Dtype,
    /// Check only this GPU, such as cuda:0, and nothing else
    #[arg(long, value_name = "DEVICE")]
    device: Option<String>,
    /// Print the report as one JSON object
    #[arg(long)]
    json: bool,
    /// Check only the transfer from cuda:0 to this GPU
    #[arg(long, hide = true, value_name = "DEVICE")]
    transfer_to: Option<String>,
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
}

impl Finding {
    fn new(name: impl Into<String>, status: Status, detail: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            status,
            detail: detail.into(),
        }
    }
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let findings = match (&args.device, &args.transfer_to) {
        (_, Some(device)) => vec![gpus::transfer(device).await],
        (Some(device), None) => gpus::check_one(device, args)?,
        (None, None) => {
            let mut findings = host::check();
            findings.push(host::sandbox().await);
            findings.extend(gpus::check_all(args).await?);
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
