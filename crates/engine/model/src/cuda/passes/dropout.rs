//! LoRA dropout on a GPU. The kernels that write a linear layer's input, and
//! those that backpropagate through it, compute the masks from the arguments that are built here.

use tina_model_files::Result;

use super::forward::CudaPass;
use crate::{
    cuda::{
        CudaLayer,
        driver::{Buffer, Gpu},
        ops::linear_input::LoraDropout,
    },
    dropout::{DropMask, Dropout},
};

/// The dropout of one training pass.
#[derive(Debug)]
pub(crate) struct CudaDropout {
    settings: Dropout,
    row_keys: Buffer<u64>,
}

impl CudaDropout {
    pub(crate) fn new(gpu: &Gpu, settings: Dropout, row_keys: &[u64]) -> Result<Self> {
        let row_keys = Buffer::from_slice(gpu, row_keys)?;
        Ok(Self { settings, row_keys })
    }
}

impl CudaPass<'_> {
    /// Describes the LoRA modules of one of a layer's matmuls, with their masks if there is dropout.
    pub(crate) fn lora_dropout(&self, layer: &CudaLayer, which: usize) -> LoraDropout {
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
