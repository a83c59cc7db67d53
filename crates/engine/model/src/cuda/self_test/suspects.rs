//! Names the kernels that can have made a check fail.
//!
//! Kernels that earlier checks ran with correct results are cleared. The check is then repeated
//! with parts of the layers switched off, to find the part that the error comes from.

use std::{collections::BTreeSet, sync::Arc};

use tina_model_files::{LoraModule, Result};

use super::{
    Suite,
    checks::{self, CheckResult},
};
use crate::{
    Gpu, LoadOptions,
    cuda::{GRAPH, MATMUL},
};

/// These kernels leave a recurrent state for the next pass, so a correct result in one check doesn't
/// clear them.
const STATE_WRITERS: [&str; 3] = [
    "conv_state_update",
    "delta_net_save_inputs",
    "gated_delta_rule",
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// The embedding, the final norm and the LM head, which every result depends on.
    Trunk,
    Mlp,
    /// Attention and the recurrent layers.
    Mixer,
    Sampling,
}

/// Returns the parts through which a kernel's error can first show.
fn parts_of(kernel: &str) -> &'static [Part] {
    let is_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| kernel.starts_with(prefix));
    if is_any(&["sample_tokens", "apply_token_bitmask", "gather_tokens"]) {
        &[Part::Sampling]
    } else if is_any(&["embedding", "add_gradients"]) || kernel == "token_logprobs" {
        &[Part::Trunk]
    } else if is_any(&["per_layer", "round_residual", "scale_residual", "softcap"]) {
        // These stay in use when attention and the MLP are off, but may then get no gradient to pass on.
        &[Part::Trunk, Part::Mlp, Part::Mixer]
    } else if is_any(&["dequantize", "quantized_matmul", "sliced_matmul", MATMUL]) {
        &[Part::Trunk, Part::Mlp, Part::Mixer]
    } else if is_any(&["select_top_k", "top_k_logprobs", "sum_squares", "adamw"]) {
        // Each of these is the only new kernel of its check, wherever the error seems to come from.
        &[Part::Trunk, Part::Mlp, Part::Mixer]
    } else if is_any(&["rms_norm", "token_logprobs_backward"]) {
        // Some errors of these only show if a layer passes them on.
        &[Part::Trunk, Part::Mlp]
    } else if is_any(&[
        "silu_and_mul",
        "gelu_and_mul",
        "linear_output_silu",
        "linear_output_gelu",
    ]) {
        &[Part::Mlp]
    } else if is_any(&["linear_output_residual"]) {
        // It passes the residual stream on, even if a layer adds nothing.
        &[Part::Trunk, Part::Mlp, Part::Mixer]
    } else if is_any(&["lora_dropout", "copy_columns"]) {
        &[Part::Mlp, Part::Mixer]
    } else {
        &[Part::Mixer]
    }
}

/// Describes the likely cause of the failure of the last check in `results`, which is one of `suite`.
pub(super) fn describe(
    gpu: &Arc<Gpu>,
    suite: &Suite,
    options: &LoadOptions,
    results: &[CheckResult],
) -> Result<String> {
    let parts = match results.last() {
        Some(failed) if !failed.is_about_sampling() => locate(gpu, suite, options, failed)?,
        _ => vec![Part::Sampling],
    };
    let names: Vec<String> = suspects(results, &parts)
        .iter()
        .map(|name| format!("`{name}`"))
        .collect();
    Ok(match names.as_slice() {
        [only] => format!("The likely cause is the kernel {only}"),
        _ => format!(
            "The likely cause is one of the kernels {}",
            names.join(", ")
        ),
    })
}

/// Repeats the checks up to `failed` with parts of the layers switched off, and returns the parts
/// that the error can come from.
fn locate(
    gpu: &Arc<Gpu>,
    suite: &Suite,
    options: &LoadOptions,
    failed: &CheckResult,
) -> Result<Vec<Part>> {
    let earlier = suite
        .checks
        .iter()
        .take_while(|check| check.name() != failed.name);
    let checks = &suite.checks[..=earlier.count()];
    let trials: [(&[LoraModule], Part); 2] = [
        (&[LoraModule::O, LoraModule::Down], Part::Trunk),
        (&[LoraModule::O], Part::Mlp),
    ];
    for (muted, part) in trials {
        let repeated = checks::run(
            gpu,
            failed.reference,
            &suite.miniature.without(muted)?,
            options,
            checks,
        )?;
        match repeated.last() {
            // NaN times zero is still NaN, so no part can be switched off.
            Some(check) if check.error.is_nan() => {
                return Ok(vec![Part::Trunk, Part::Mlp, Part::Mixer]);
            }
            Some(check) if !check.has_passed() => return Ok(vec![part]),
            _ => {}
        }
    }
    Ok(vec![Part::Mixer])
}

/// Returns the kernels of the failed check that belong to `parts` and are new in it. If there are
/// none, a kernel is wrong only for some inputs, and the conditions are relaxed.
fn suspects<'a>(results: &'a [CheckResult], parts: &[Part]) -> Vec<&'a str> {
    let Some((failed, passed)) = results.split_last() else {
        return Vec::new();
    };
    let launched = |check: &'a CheckResult| check.launched.iter().map(String::as_str);
    let mut cleared: BTreeSet<&str> = passed.iter().flat_map(launched).collect();
    let mut all: Vec<&str> = launched(failed).filter(|name| *name != GRAPH).collect();
    // The forward pass launches `softcap_backward`, but only the first check of a gradient sees its result.
    if all.contains(&"token_logprobs_backward") && !cleared.contains("token_logprobs_backward") {
        all.extend(cleared.take("softcap_backward"));
    }
    let in_part: Vec<&str> = all
        .iter()
        .copied()
        .filter(|name| parts_of(name).iter().any(|part| parts.contains(part)))
        .collect();
    let new: Vec<&str> = in_part
        .iter()
        .copied()
        .filter(|name| !cleared.contains(name) || STATE_WRITERS.contains(name))
        .collect();
    let narrowest = [new, in_part].into_iter().find(|names| !names.is_empty());
    narrowest.unwrap_or(all)
}
