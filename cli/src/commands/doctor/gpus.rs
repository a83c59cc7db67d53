//! The checks of `tina doctor` that use GPUs.
//!
//! Each GPU is checked in a process of its own, so that the report survives a driver that crashes
//! or a kernel that never ends.

use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;
use tina_base::digest::sha256;
use tina_model::{
    BackendNeeds, Device, DeviceName, Gpu, LoadOptions, ModelConfig, ModelSource, TorchFallback,
    self_test,
};
use tina_net::gpu_link::{INTERFACE_VARIABLE, NcclTransport};
use tokio::process::Command;

use super::{Args, Finding, Status, torch};
use crate::Failure;

/// The time limit of one GPU's checks. It includes compiling the kernels from PTX.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);
/// The size of the transfer between two GPUs, which is that of a small adapter.
const TRANSFER_BYTES: usize = 16 << 20;
/// The number of lines that the report quotes from the error output of a check that has crashed.
const QUOTED_LINES: usize = 3;

pub(super) async fn check_all(args: &Args) -> Result<Vec<Finding>, Failure> {
    // A mistyped model is an error of the command, and not something to blame on each GPU.
    models(args)?;
    let count = match Gpu::count() {
        Ok(0) => {
            return Ok(vec![Finding::new(
                "GPUs",
                Status::Warning,
                "the NVIDIA driver finds none",
            )]);
        }
        Ok(count) => count,
        Err(reason) => {
            let detail =
                format!("{reason}. Training on the CPU or with PyTorch needs none of this");
            return Ok(vec![Finding::new("GPUs", Status::Warning, detail)]);
        }
    };
    let mut findings = Vec::from_iter(driver());
    for ordinal in 0..count {
        findings.extend(check_in_own_process(DeviceName::Cuda(ordinal as u16), args).await?);
    }
    if count >= 2 {
        findings.extend(in_own_process("transfer", &["--transfer-to", "cuda:1"], TIMEOUT).await?);
    }
    Ok(findings)
}

/// The driver's API tells only its CUDA version, whereas bugs are known by its release.
pub(super) fn driver() -> Option<Finding> {
    let text = std::fs::read_to_string("/sys/module/nvidia/version").ok()?;
    Some(Finding::new("NVIDIA driver", Status::Ok, text.trim()))
}

/// Runs the self-test of one device.
pub(super) async fn check_in_own_process(
    device: DeviceName,
    args: &Args,
) -> Result<Vec<Finding>, Failure> {
    let device = device.to_string();
    let mut options = vec!["--device", &device, "--dtype", args.dtype.as_str()];
    if let Some(model) = &args.model {
        options.extend(["--model", model]);
    }
    in_own_process(&device, &options, TIMEOUT).await
}

/// Runs `tina doctor` with `options`, and returns its findings. If it gives none, that is the
/// finding, under `name`.
pub(super) async fn in_own_process(
    name: &str,
    options: &[&str],
    limit: Duration,
) -> Result<Vec<Finding>, Failure> {
    #[derive(Deserialize)]
    struct Report {
        checks: Vec<Finding>,
    }
    let mut command = Command::from(tina_base::executable::own_command()?);
    command
        .args(["doctor", "--json"])
        .args(options)
        .kill_on_drop(true);
    // NCCL would otherwise listen on an interface that other machines can reach.
    command.env(INTERFACE_VARIABLE, "lo");
    let detail = match tokio::time::timeout(limit, command.output()).await {
        Err(_) => format!("the check didn't end within {} s", limit.as_secs()),
        Ok(output) => {
            let output = output?;
            let stdout = String::from_utf8_lossy(&output.stdout);
            // NCCL and the driver may print lines of their own.
            let report = stdout
                .lines()
                .find_map(|line| serde_json::from_str::<Report>(line).ok());
            match report {
                Some(report) => return Ok(report.checks),
                None => {
                    let errors = String::from_utf8_lossy(&output.stderr);
                    let lines: Vec<&str> = errors.lines().collect();
                    let last = lines[lines.len().saturating_sub(QUOTED_LINES)..].join(" ");
                    format!("the check crashed ({}). {last}", output.status)
                }
            }
        }
    };
    Ok(vec![Finding::new(name, Status::Failed, detail)])
}

/// Opens one GPU, and runs its self-test for each model.
pub(super) fn check_one(device: DeviceName, args: &Args) -> Result<Vec<Finding>, Failure> {
    let name = device.to_string();
    if device.native_gpu().is_none() {
        return Err(format!(
            "--device {name}: expected a GPU, such as cuda:0, or a device of PyTorch"
        )
        .into());
    }
    let models = models(args)?;
    if let Some(finding) = fallback(device, &models, args) {
        if finding.status == Status::Failed {
            return Ok(vec![finding]);
        }
        return Ok(vec![finding, torch::run_self_test(device.hardware())]);
    }
    let opened = Device::open(device).and_then(|device| match device {
        Device::Cuda(gpu) => Ok((gpu.describe()?, gpu)),
        Device::Cpu | Device::Torch(_) => unreachable!("the name is that of a native GPU"),
    });
    let (description, gpu) = match opened {
        Ok(opened) => opened,
        Err(error) => return Ok(vec![Finding::new(name, Status::Failed, error.to_string())]),
    };
    let free = gpu.free_bytes().unwrap_or(0) as f64 / 1e9;
    let mut findings = vec![Finding::new(
        &name,
        Status::Ok,
        format!("{description}; {free:.1} GB free"),
    )];
    let options = LoadOptions {
        dtype: args.dtype,
        ..LoadOptions::for_training(Device::Cuda(gpu.clone()))
    };
    for config in &models {
        let (status, result) = run_self_test(&gpu, config, &options);
        let model = format!(
            "{:?} with heads of {}",
            config.architecture, config.head_dim
        );
        findings.push(Finding::new(
            format!("{name} self-test"),
            status,
            format!("{model}: {result}"),
        ));
        if status == Status::Failed {
            break;
        }
    }
    Ok(findings)
}

/// Reports a GPU on which runs don't use Tina's own kernels.
fn fallback(device: DeviceName, models: &[ModelConfig], args: &Args) -> Option<Finding> {
    let needs = BackendNeeds {
        model: models.first(),
        dtype: args.dtype,
        ..BackendNeeds::default()
    };
    let name = device.to_string();
    let (mut finding, reason) = match TorchFallback::choose(device, &needs) {
        Ok(fallback) => {
            let fallback = fallback?;
            let finding = Finding::new(name, Status::Warning, fallback.to_string());
            (finding, fallback.reason)
        }
        Err(error) => {
            let detail = error.to_string();
            (Finding::new(name, Status::Failed, detail), error.reason)
        }
    };
    finding.fallback_reason = Some(reason.to_string());
    Some(finding)
}

fn run_self_test(gpu: &Gpu, config: &ModelConfig, options: &LoadOptions) -> (Status, String) {
    let earlier_warnings = gpu.warnings().len();
    let report = match self_test(config, options) {
        Ok(report) => report,
        Err(error) => return (Status::Failed, error.to_string()),
    };
    let shares = report
        .checks
        .iter()
        .map(|check| check.error / check.tolerance);
    let mut result = format!(
        "passed in {:.1} s, with errors of up to {:.0} % of the tolerance; {}, {} CUDA graphs",
        report.seconds,
        100.0 * shares.fold(0.0, f32::max),
        if gpu.uses_machine_code() {
            "precompiled kernels"
        } else {
            "PTX"
        },
        if gpu.uses_graphs() { "with" } else { "without" },
    );
    for name in gpu.optional_kernels() {
        result += &format!(", {name}");
    }
    match &gpu.warnings()[earlier_warnings..] {
        [] => (Status::Ok, result),
        warnings => (
            Status::Warning,
            format!("{result}. At first {}", warnings.join("; ")),
        ),
    }
}

/// Returns the models whose kernels are tested. The self-test keeps their kinds of layers and their
/// heads, and uses their sizes only for cuBLASLt's batch invariance.
fn models(args: &Args) -> Result<Vec<ModelConfig>, Failure> {
    if let Some(source) = &args.model {
        return Ok(vec![
            tina_model::open_text(&source.parse::<ModelSource>()?)?.config,
        ]);
    }
    // These are the heads of SmolLM2-135M and of DeepSeek-R1-Distill-Qwen-1.5B.
    let shapes = [("llama", 9, 3, 64), ("qwen2", 12, 2, 128)];
    let configs = shapes.map(|(family, heads, kv_heads, head_dim)| {
        let config = json!({
            "model_type": family, "num_attention_heads": heads, "num_key_value_heads": kv_heads,
            "head_dim": head_dim, "hidden_size": heads * head_dim, "intermediate_size": 1536,
            "num_hidden_layers": 2, "vocab_size": 49152, "max_position_embeddings": 8192,
            "rms_norm_eps": 1e-6, "hidden_act": "silu",
        });
        ModelConfig::from_hf_json(&config.to_string())
    });
    Ok(configs.into_iter().collect::<Result<_, _>>()?)
}

/// Sends bytes from cuda:0 to another GPU over NCCL, as weight sync does.
pub(super) async fn transfer(device: DeviceName) -> Finding {
    let (sender, receiver) = (
        NcclTransport::on_device(DeviceName::Cuda(0)),
        NcclTransport::on_device(device),
    );
    let link = receiver.unique_id().await;
    if link.is_empty() {
        let detail = "NCCL (libnccl.so.2) is missing or doesn't start. Adapters then go over gRPC, which is the default";
        return Finding::new("transfer", Status::Warning, detail);
    }
    let bytes: Vec<u8> = (0..251).collect::<Vec<u8>>().repeat(TRANSFER_BYTES / 251);
    let (length, digest) = (bytes.len() as u64, sha256(&bytes));
    let started = Instant::now();
    match tokio::join!(
        sender.send(&link, bytes),
        receiver.receive(&link, length, &digest)
    ) {
        (Ok(()), Ok(_)) => {
            let seconds = started.elapsed().as_secs_f64();
            let detail = format!(
                "{:.0} MB arrived intact from cuda:0 at {device} over NCCL, in {seconds:.1} s with its setup",
                length as f64 / 1e6
            );
            Finding::new("transfer", Status::Ok, detail)
        }
        (Err(error), _) | (_, Err(error)) => {
            let detail = format!(
                "from cuda:0 to {device} over NCCL: {error}. Keep cluster.adapter_transport = \"grpc\""
            );
            Finding::new("transfer", Status::Warning, detail)
        }
    }
}
