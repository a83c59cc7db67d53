//! The fused cross-entropy of training.

use tina_model_files::Result;

use super::sampling::block_per_row;
use crate::cuda::driver::{Gpu, Launch, Work};

kernels! {
    "logprobs.cu";
    TokenLogprobs for ["token_logprobs"] {
        logits: u64, temperature: f32, top_p: f32, min_p: f32, top_k: i32, tokens: u64, out: u64, d_logits: u64,
        vocab_size: i32, stride: i32,
    }
    TokenLogprobsBackward for ["token_logprobs_backward"] {
        hidden_grads: u64, logprob_grads: u64, starts: u64, d: u64, hidden: i32,
    }
}

impl TokenLogprobs {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let bytes_per_logit = if self.d_logits == 0 { 4 } else { 6 };
        let launch = block_per_row(rows, self.vocab_size, bytes_per_logit);
        gpu.launch("token_logprobs", self, launch)
    }
}

impl TokenLogprobsBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let work = Work::bytes(6 * rows * self.hidden as usize);
        gpu.launch(
            "token_logprobs_backward",
            self,
            Launch::new([rows, 1, 1], 128, work),
        )
    }
}
