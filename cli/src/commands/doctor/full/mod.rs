//! `tina doctor --full`: proves that this machine's devices train a real model.
//!
//! - `real_size` checks the model on each device alone.
//! - `training` runs GRPO on all of them, until `trend` finds that the reward has risen.
//! - `speed` compares the time of that run's steps with the forecast.
//! - `settings` has the config and the dataset.

pub(super) mod real_size;
mod settings;
mod speed;
mod training;
mod trend;

use tina_base::{device::DeviceName, threads};
use tina_config::Backend;
use tina_model::{Gpu, ModelSource, TextModel};

use self::training::Trial;
use super::{
    Args, gpus, host,
    report::{Finding, Status, has_failure},
    torch,
};
use crate::Failure;

pub(super) async fn check_all(args: &Args) -> Result<Vec<Finding>, Failure> {
    let source = settings::model_source(args);
    let model = source.parse::<ModelSource>()?;
    // A mistyped `--set` is reported before anything takes time.
    let backend = Trial::new(&[DeviceName::Cpu], args)?.backend();

    eprintln!("checking the machine");
    let mut findings = host::check();
    findings.push(host::sandbox().await);
    let (devices, is_usable) = check_devices(args, backend, &mut findings).await?;

    eprintln!("{}", tina_prepare::opening_note(source));
    let opening = model.clone();
    let text = match threads::run_blocking(move || tina_model::open(&opening)).await? {
        Ok(opened) => opened.text,
        Err(error) => {
            findings.push(Finding::new("model", Status::Failed, error.to_string()));
            return Ok(findings);
        }
    };
    findings.push(describe_model(&model, &text));
    if !is_usable {
        findings.push(skipped_training());
        return Ok(findings);
    }

    let mut at_real_size = Vec::new();
    for &device in &devices {
        eprintln!("checking {device} at real size");
        at_real_size.extend(real_size::in_own_process(device, args).await?);
    }
    let is_correct = !has_failure(&at_real_size);
    findings.extend(at_real_size);
    if !is_correct {
        findings.push(skipped_training());
        return Ok(findings);
    }

    let trial = Trial::new(&devices, args)?;
    findings.extend(trial.run(&text).await?);
    Ok(findings)
}

/// Runs the self-tests. Returns the devices to train on, and whether they have passed.
async fn check_devices(
    args: &Args,
    backend: Backend,
    findings: &mut Vec<Finding>,
) -> Result<(Vec<DeviceName>, bool), Failure> {
    if let Some(mut device) = args.device {
        if backend == Backend::Torch {
            device = device.with_torch();
        }
        let mut own = Vec::new();
        if device != DeviceName::Cpu {
            own = gpus::check_in_own_process(device, args).await?;
        }
        let has_passed = !has_failure(&own);
        findings.extend(own);
        findings.push(torch::list_devices().0);
        return Ok((vec![device], has_passed));
    }

    // Users choose PyTorch where Tina's own kernels fail, so those aren't tested then.
    let of_nvidia = if backend == Backend::Torch {
        Vec::from_iter(gpus::driver())
    } else {
        gpus::check_all(args).await?
    };
    let (of_torch, mut devices) = torch::check_all(&of_nvidia).await?;
    devices.retain(|device| device.is_gpu());
    let mut has_passed = devices.is_empty() || !has_failure(&of_torch);

    // A card with an old driver counts too, so that training on the CPU can't hide it.
    let present = (0..u16::MAX).take_while(|&index| Gpu::is_present(index.into()));
    let nvidia = Vec::from_iter(present.map(DeviceName::Cuda));
    if !nvidia.is_empty() {
        devices = nvidia;
        has_passed = !has_failure(&of_nvidia);
    }
    if devices.is_empty() {
        devices.push(DeviceName::Cpu);
    }
    if backend == Backend::Torch {
        devices = devices.into_iter().map(DeviceName::with_torch).collect();
        has_passed = !has_failure(&of_torch);
    }

    findings.extend(of_nvidia);
    findings.extend(of_torch);
    Ok((devices, has_passed))
}

fn describe_model(source: &ModelSource, text: &TextModel) -> Finding {
    let name = match source {
        ModelSource::Folder(_) | ModelSource::Gguf(_) => "a local model".to_owned(),
        ModelSource::Hub { .. } | ModelSource::Wheel { .. } => source.to_string(),
    };
    let config = &text.config;
    let detail = format!(
        "{name}: {:?} with {:.1} M parameters, {} layers and heads of {}",
        config.architecture,
        config.parameter_count() as f64 / 1e6,
        config.layers,
        config.head_dim
    );
    Finding::new("model", Status::Ok, detail)
}

fn skipped_training() -> Finding {
    let detail = "not started, because a device has failed a check";
    Finding::new(training::NAME, Status::Warning, detail)
}
