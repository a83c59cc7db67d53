//! Logit softcapping.

use tina_model_files::Result;

use crate::cuda::driver::{Gpu, Launch, Work};

kernels! {
    "softcap.cu";
    Softcap for ["softcap"] { logits: u64, cap: f32, slopes: u64, vocab_size: i32, stride: i32 }
    SoftcapBackward for ["softcap_backward"] { d_logits: u64, slopes: u64, vocab_size: i32, stride: i32 }
}

fn over_logits(rows: usize, vocab_size: i32, bytes_per_logit: usize) -> Launch {
    let vocab = vocab_size as usize;
    let work = Work::bytes(bytes_per_logit * rows * vocab);
    Launch::new([vocab.div_ceil(1024), rows, 1], 256, work)
}

impl Softcap {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let bytes_per_logit = if self.slopes == 0 { 8 } else { 10 };
        gpu.launch(
            "softcap",
            self,
            over_logits(rows, self.vocab_size, bytes_per_logit),
        )
    }
}

impl SoftcapBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        gpu.launch(
            "softcap_backward",
            self,
            over_logits(rows, self.vocab_size, 6),
        )
    }
}
