//! The embedding lookup.

use tina_model_files::Result;

use super::quantized_matmul::{QuantizedMatrix, kernel_name};
use crate::{
    cuda::driver::{Gpu, Launch, Work},
    kernels::blocks::Bits,
};

kernels! {
    "embedding.cu";
    Embedding for ["embedding"] { tokens: u64, table: u64, h: u64, hidden: i32, scale: f32 }
    QuantizedEmbedding for ["embedding_q4", "embedding_q8"] { tokens: u64, w: QuantizedMatrix, h: u64, scale: f32 }
}

impl Embedding {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let work = Work::bytes(6 * rows * self.hidden as usize);
        gpu.launch("embedding", self, Launch::new([rows, 1, 1], 128, work))
    }
}

impl QuantizedEmbedding {
    pub(crate) fn launch(&self, gpu: &Gpu, bits: Bits, rows: usize) -> Result<()> {
        let work = Work::bytes(4 * rows * self.w.in_features as usize + self.w.bytes(bits, rows));
        let launch = Launch::new([rows, 1, 1], 128, work);
        gpu.launch(&kernel_name("embedding", bits), self, launch)
    }
}
