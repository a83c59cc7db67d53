//! Selects a quantization of the base weights for GPUs with little memory, if `model.dtype` is
//! `auto`.

use std::collections::BTreeSet;

use tina_base::device::DeviceName;
use tina_config::RunConfig;
use tina_model::{
    BlockFormat, Dtype, GpuMemory, ModelConfig, gpu_memory,
    gpu_plan::{CONTEXT, GpuPlan},
};

use crate::Fallbacks;

/// The weight dtypes for GPUs, from the highest precision to the lowest.
const TYPES: [Dtype; 3] = [
    Dtype::Bf16,
    Dtype::Blocks(BlockFormat::Q8_0),
    Dtype::Blocks(BlockFormat::Q4_0),
];
/// The smallest decode batch that a worker should have memory for. Each decode step reads all
/// weights regardless of the batch size, so smaller batches waste bandwidth.
const SEQUENCES: usize = 8;

/// The run doesn't fit into what other programs leave of its GPUs, but it would with fewer bits.
#[derive(Debug, thiserror::Error)]
#[error(
    "the GPU is large enough for this run with {} weights, but other programs use too much of its memory. \
     Stop them, or quantize the weights with --set model.dtype={}, which costs accuracy",
    .wanted.as_str(),
    .fitting.as_str()
)]
pub struct OccupiedGpu {
    wanted: Dtype,
    fitting: Dtype,
}

/// Quantizes the weights if the run uses local GPUs that are too small for bf16. Their free memory
/// doesn't count, because a run keeps its dtype for good, also on other GPUs. Returns a message for the
/// user if a dtype was selected here.
pub(crate) fn select_quantization(
    config: &mut RunConfig,
    model: &ModelConfig,
    longest: usize,
    begun_with: Option<Dtype>,
    fallbacks: &Fallbacks,
) -> Option<String> {
    if config.model.dtype != Dtype::Auto {
        return None;
    }
    if let Some(dtype) = begun_with {
        config.model.dtype = dtype;
        return None;
    }

    let gpus = local_gpus(config, fallbacks, |memory| memory.total);
    let chosen = widest_that_fits(config, model, longest, &gpus)?;
    if chosen == Dtype::Bf16 {
        return None;
    }

    config.model.dtype = chosen;
    Some(format!(
        "model.dtype = {}: the GPU is too small for this run with bf16 weights, so \
         they are quantized",
        chosen.as_str()
    ))
}

/// Fails if the dtype that [`select_quantization`] has left in `config` doesn't fit into the free memory,
/// and a narrower one does. The estimate has a margin, so a run without such a remedy may still try.
pub(crate) fn check_free_memory(
    config: &RunConfig,
    model: &ModelConfig,
    longest: usize,
    fallbacks: &Fallbacks,
) -> Result<(), OccupiedGpu> {
    // The CUDA context's memory counts as free, because the estimate includes one context per process.
    let free_bytes = |memory: GpuMemory| memory.total.min(memory.free + CONTEXT);
    let gpus = local_gpus(config, fallbacks, free_bytes);
    let wanted = match config.model.dtype {
        Dtype::Auto => Dtype::Bf16,
        chosen => chosen,
    };
    if concurrency(config, wanted, model, longest, &gpus) > 0 {
        return Ok(());
    }
    match widest_that_fits(config, model, longest, &gpus) {
        Some(fitting) => Err(OccupiedGpu { wanted, fitting }),
        None => Ok(()),
    }
}

/// Pairs the run's GPUs on this machine with some `bytes` of their memory. Returns none if the run uses
/// PyTorch, which doesn't compute with quantized weights.
fn local_gpus(
    config: &RunConfig,
    fallbacks: &Fallbacks,
    bytes: fn(GpuMemory) -> usize,
) -> Vec<(DeviceName, usize)> {
    let workers = config.rollout.workers.iter().map(|worker| worker.device);
    let devices: BTreeSet<DeviceName> = workers.chain([config.learner.device]).collect();
    let is_torch = |device: &DeviceName| matches!(device, DeviceName::Torch(_));
    if !fallbacks.is_empty() || devices.iter().any(is_torch) {
        return Vec::new();
    }

    let with_bytes = |device| Some((device, bytes(gpu_memory(device)?)));
    devices.into_iter().filter_map(with_bytes).collect()
}

/// Returns the highest-precision dtype with which the run fits on `gpus`, which are pairs of device
/// and memory in bytes. `longest` is the maximum sequence length in tokens.
pub fn widest_that_fits(
    config: &RunConfig,
    model: &ModelConfig,
    longest: usize,
    gpus: &[(DeviceName, usize)],
) -> Option<Dtype> {
    let room = |dtype: &Dtype| concurrency(config, *dtype, model, longest, gpus);
    let widest = |sequences| TYPES.into_iter().find(|dtype| room(dtype) >= sequences);
    widest(SEQUENCES).or_else(|| widest(1))
}

/// Returns how many sequences each of `gpus` can decode at once with `dtype`, which is 0 if the run doesn't
/// fit. A GPU with room for all of its slots sets no limit.
fn concurrency(
    config: &RunConfig,
    dtype: Dtype,
    model: &ModelConfig,
    longest: usize,
    gpus: &[(DeviceName, usize)],
) -> usize {
    let mut config = config.clone();
    config.model.dtype = dtype;

    let mut fewest = usize::MAX;
    for (device, bytes) in gpus {
        let Ok(plan) = GpuPlan::new(&config.gpu_workload(*device), model, longest) else {
            return 0;
        };
        if plan.min_gpu_bytes() > *bytes {
            return 0;
        }
        let sequences = plan.sequences(*bytes);
        if sequences < plan.slots {
            fewest = fewest.min(sequences);
        }
    }
    fewest
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tina_run::open::parse_config;

    use super::*;

    /// Returns the config of Qwen3-4B.
    fn model() -> ModelConfig {
        let json = serde_json::json!({
            "model_type": "qwen3", "vocab_size": 151_936, "hidden_size": 2560, "intermediate_size": 9728,
            "num_hidden_layers": 36, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128,
            "hidden_act": "silu", "max_position_embeddings": 40_960, "rms_norm_eps": 1e-6,
            "tie_word_embeddings": true,
        });
        ModelConfig::from_hf_json(&json.to_string()).unwrap()
    }

    #[test]
    fn small_gpus_get_fewer_bits() {
        let text = "
            run = { name = 'small', steps = 1 }
            data.source = 'arithmetic:add1'
            data.held_out = 10
            model.source = 'hf:Qwen/Qwen3-4B'
            reward = [{ kind = 'numeric' }]
            learner.device = 'cuda:0'
            rollout.workers = [{ device = 'cuda:0' }]
        ";
        let mut config = parse_config(text, "small.toml", Path::new("/"), &[]).unwrap();
        let on = |gb: usize| {
            let gpus = [(DeviceName::Cuda(0), gb * 1_000_000_000)];
            widest_that_fits(&config, &model(), 600, &gpus)
        };
        let [q8_0, q4_0] =
            [BlockFormat::Q8_0, BlockFormat::Q4_0].map(|format| Some(Dtype::Blocks(format)));
        let chosen = [4, 8, 12, 24].map(on);
        assert_eq!(chosen, [None, q4_0, q8_0, Some(Dtype::Bf16)]);
        // A resumed run keeps its dtype.
        let note = select_quantization(&mut config, &model(), 600, q8_0, &Fallbacks::default());
        assert_eq!(note, None);
        assert_eq!(Some(config.model.dtype), q8_0);
    }
}
