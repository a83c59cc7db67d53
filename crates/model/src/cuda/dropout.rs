//! LoRA dropout on a GPU. The kernels that write a linear layer's input, and
//! those that backpropagate through it, compute the masks from the arguments that are built here.

use super::{
    CudaLayer,
    gpu::{Buffer, Gpu},
    sampling::CudaPass,
};
use crate::dropout::{DropMask, Dropout};
use tina_model_files::Result;

/// `q_proj`, `k_proj` and `v_proj` share their input.
pub(super) const MAX_FUSED_MODULES: usize = 3;

/// The dropout of one training pass.
#[derive(Debug)]
pub(super) struct CudaDropout {
    settings: Dropout,
    row_keys: Buffer<u64>,
}

impl CudaDropout {
    pub(super) fn new(gpu: &Gpu, settings: Dropout, row_keys: &[u64]) -> Result<Self> {
        let row_keys = Buffer::from_slice(gpu, row_keys)?;
        Ok(Self { settings, row_keys })
    }
}

/// The masks of one fused linear layer. It mirrors the struct `LoraDropout` in `dropout.cuh`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct LoraDropout {
    row_keys: u64,
    seeds: [u64; MAX_FUSED_MODULES],
    ends: [i32; MAX_FUSED_MODULES],
    modules: i32,
    threshold: u32,
    pub(super) scale: f32,
}

impl LoraDropout {
    pub(super) const NO_MODULES: Self = Self {
        row_keys: 0,
        seeds: [0; MAX_FUSED_MODULES],
        ends: [0; MAX_FUSED_MODULES],
        modules: 0,
        threshold: 0,
        scale: 1.0,
    };

    pub(super) fn is_active(&self) -> bool {
        self.row_keys != 0
    }
}

impl CudaPass<'_> {
    /// Describes the LoRA modules of one of a layer's matmuls, with their masks if there is dropout.
    pub(super) fn lora_dropout(&self, layer: &CudaLayer, which: usize) -> LoraDropout {
        let mut args = LoraDropout::NO_MODULES;
        let Some(adapter) = self.adapter else {
            return args;
        };

        for (index, pair) in adapter.pairs(layer.index, which).iter().enumerate() {
            args.modules += 1;
            args.ends[index] = pair.end_column() as i32;
            if let Some(dropout) = self.dropout {
                let mask = DropMask::new(dropout.settings, &[], layer.index, pair.module as usize);
                args.row_keys = dropout.row_keys.at(0);
                args.seeds[index] = mask.seed;
                args.threshold = mask.threshold;
                args.scale = mask.keep_scale;
            }
        }
        args
    }
}
