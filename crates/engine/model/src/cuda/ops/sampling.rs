//! Samples tokens from logits, and masks logits for constrained decoding.

use tina_model_files::Result;

use crate::cuda::driver::{Gpu, Launch, Work};

kernels! {
    "sampling.cu";
    SampleTokens for ["sample_tokens"] { all_params: u64, sampled: u64, vocab_size: i32 }
    GatherTokens for ["gather_tokens"] { sampled: u64, tokens: u64, rows: i32 }
    ApplyTokenBitmask for ["apply_token_bitmask"] { logits: u64, allowed: u64, vocab_size: i32, words: i32 }
}

/// Describes the launch of a kernel that is built on `sampling.cuh`.
pub(super) fn block_per_row(rows: usize, vocab_size: i32, bytes_per_logit: usize) -> Launch {
    let work = Work::bytes(bytes_per_logit * rows * vocab_size as usize);
    Launch::new([rows, 1, 1], 1024, work)
}

impl SampleTokens {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        gpu.launch(
            "sample_tokens",
            self,
            block_per_row(rows, self.vocab_size, 4),
        )
    }
}

impl GatherTokens {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        let rows = self.rows as usize;
        let launch = Launch::new([rows.div_ceil(128), 1, 1], 128, Work::bytes(12 * rows));
        gpu.launch("gather_tokens", self, launch)
    }
}

impl ApplyTokenBitmask {
    pub(crate) fn new(logits: u64, allowed: u64, vocab: usize) -> Self {
        Self {
            logits,
            allowed,
            vocab_size: vocab as i32,
            words: vocab.div_ceil(u32::BITS as usize) as i32,
        }
    }

    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let vocab = self.vocab_size as usize;
        let work = Work::bytes(4 * rows * (vocab + self.words as usize));
        let launch = Launch::new([vocab.div_ceil(256), rows, 1], 256, work);
        gpu.launch("apply_token_bitmask", self, launch)
    }
}
