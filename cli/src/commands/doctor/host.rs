//! The checks of `tina doctor` that need no GPU.

use std::env::consts::{ARCH, OS};

use tina_model::kernels::{
    matmul::{self, MatrixUnit},
    simd_level,
    thread_pool::{self, ThreadCount},
};
use tina_reward::code::Code;
use tina_scoring::sandbox::{OpenError, Sandbox};

use super::{Finding, Status};

/// The quickstart needs this much memory, and about this much disk space for its model and its run.
const QUICKSTART_MEMORY: u64 = 2_000_000_000;
const QUICKSTART_DISK: u64 = 1_000_000_000;
const PUBLIC_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";

pub(super) fn check() -> Vec<Finding> {
    let memory = tina_model::cpu_available().map(|bytes| bytes as u64);
    let disk = rustix::fs::statvfs(".")
        .ok()
        .map(|disk| disk.f_bavail * disk.f_frsize);
    vec![
        cpu(),
        threads(),
        space("memory", memory, QUICKSTART_MEMORY, "available"),
        space("disk", disk, QUICKSTART_DISK, "free in the current folder"),
        hub(),
    ]
}

fn cpu() -> Finding {
    let name = tina_net::device_info(
        tina_base::device::DeviceName::Cpu,
        None,
        String::new(),
        thread_pool::max_threads(),
    )
    .name;
    let level = simd_level().name();
    let mut detail = format!("{name}, {OS} on {ARCH}; kernels: {level}");
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx512vnni") || is_x86_feature_detected!("avxvnni") {
        detail += "; has VNNI";
    }
    if let Some(fallback) = matmul::amx_fallback() {
        return Finding::new("CPU", Status::Warning, format!("{detail}. {fallback}"));
    }
    detail += match matmul::matrix_unit() {
        Some(MatrixUnit::Amx(_)) => "; bf16 matmuls use AMX, which passed its self-test",
        Some(MatrixUnit::Emulated) => "; bf16 matmuls use an emulation of AMX",
        None if matmul::has_amx_instructions() => "; has AMX, which TINA_CPU switches off",
        None => "",
    };
    if level == "portable" && ARCH == "x86_64" {
        return Finding::new(
            "CPU",
            Status::Warning,
            detail + ". Without AVX2, training is slow",
        );
    }
    Finding::new("CPU", Status::Ok, detail)
}

fn threads() -> Finding {
    let count = ThreadCount::new(None);
    let cpus = thread_pool::available_cpus();
    if let Err(malformed) = thread_pool::threads_in_environment() {
        return Finding::new("threads", Status::Warning, format!("{count}. {malformed}"));
    }
    if count.threads > cpus {
        let detail =
            format!("{count}, but only {cpus} can run at a time; lower or unset the variable");
        return Finding::new("threads", Status::Warning, detail);
    }
    Finding::new("threads", Status::Ok, count.to_string())
}

fn space(name: &str, bytes: Option<u64>, needed: u64, state: &str) -> Finding {
    let Some(bytes) = bytes else {
        return Finding::new(name, Status::Warning, "can't be measured on this system");
    };
    let detail = format!("{:.1} GB {state}", bytes as f64 / 1e9);
    if bytes < needed {
        let advice = format!(
            "{detail}; even the quickstart needs {:.0} GB",
            needed as f64 / 1e9
        );
        return Finding::new(name, Status::Warning, advice);
    }
    Finding::new(name, Status::Ok, detail)
}

/// The errors of the sandbox may name paths, so only their kind is reported.
pub(super) async fn sandbox() -> Finding {
    let (status, detail) = match Sandbox::open(&Code::default()).await {
        Ok(_) => (
            Status::Ok,
            "bubblewrap isolates the code of the `code` reward",
        ),
        Err(OpenError::Interpreter(_)) => (
            Status::Warning,
            "the `code` reward needs python3, version 3.10 or later",
        ),
        Err(OpenError::NoBubblewrap) => (
            Status::Warning,
            "none, so the `code` reward refuses to start: install bubblewrap",
        ),
        Err(OpenError::NoNamespaces(_)) => {
            let advice = tina_scoring::sandbox::namespace_advice();
            let detail = format!("none, so the `code` reward refuses to start. {advice}");
            return Finding::new("sandbox", Status::Warning, detail);
        }
        Err(OpenError::SelfTest(_)) => (
            Status::Warning,
            "python3 fails in it, so the `code` reward needs another interpreter (docs/code.md)",
        ),
    };
    Finding::new("sandbox", status, detail)
}

fn hub() -> Finding {
    let hub = tina_http_client::hub::reachability(PUBLIC_MODEL);
    let server = if hub.is_mirror {
        "a mirror (HF_ENDPOINT)"
    } else {
        "huggingface.co"
    };
    let token = if hub.has_token {
        "with a token"
    } else {
        "without a token"
    };
    let (status, state) = match hub.problem {
        _ if hub.is_offline => (
            Status::Ok,
            "not asked, because HF_HUB_OFFLINE is set".to_owned(),
        ),
        None => (Status::Ok, "it answers".to_owned()),
        Some(problem) => (
            Status::Warning,
            format!("{problem}. Only cached and local models can be used"),
        ),
    };
    Finding::new("Hub", status, format!("{server}, {token}: {state}"))
}
