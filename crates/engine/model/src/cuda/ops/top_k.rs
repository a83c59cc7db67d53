//! Distillation's log-probs of k tokens and of the rest.

use tina_model_files::Result;

use super::sampling::block_per_row;
use crate::cuda::Gpu;

kernels! {
    "top_k.cu";
    SelectTopK for ["select_top_k"] { logits: u64, tokens: u64, k: i32, vocab_size: i32 }
    TopKLogprobs for ["top_k_logprobs"] {
        logits: u64, temperature: f32, tokens: u64, logprobs: u64, k: i32, vocab_size: i32,
    }
    TopKLogprobsBackward for ["top_k_logprobs_backward"] {
        logits: u64, temperature: f32, tokens: u64, token_grads: u64, row_grads: u64, d_logits: u64, k: i32,
        vocab_size: i32, stride: i32,
    }
}

impl SelectTopK {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        gpu.launch(
            "select_top_k",
            self,
            block_per_row(rows, self.vocab_size, 4),
        )
    }
}

impl TopKLogprobs {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        gpu.launch(
            "top_k_logprobs",
            self,
            block_per_row(rows, self.vocab_size, 4),
        )
    }
}

impl TopKLogprobsBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let launch = block_per_row(rows, self.vocab_size, 6);
        gpu.launch("top_k_logprobs_backward", self, launch)
    }
}
