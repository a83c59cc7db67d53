//! SwiGLU and GeGLU.

use tina_model_files::{Result, config::Activation};

use super::{linear_input::LinearInput, lora_backward::LoraBackwardArgs};
use crate::cuda::Gpu;

kernels! {
    "activation.cu";
    ActAndMul for ["silu_and_mul", "gelu_and_mul"] { gate_up: u64, out: LinearInput }
    ActAndMulBackward for ["silu_and_mul_backward", "gelu_and_mul_backward"] { gate_up: u64, args: LoraBackwardArgs }
}

impl ActAndMul {
    pub(crate) fn launch(&self, gpu: &Gpu, activation: Activation) -> Result<()> {
        let kernel = match activation {
            Activation::Silu => "silu_and_mul",
            Activation::Gelu => "gelu_and_mul",
        };
        gpu.launch(kernel, self, self.out.launch(4))
    }
}

impl ActAndMulBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, activation: Activation) -> Result<()> {
        let kernel = match activation {
            Activation::Silu => "silu_and_mul_backward",
            Activation::Gelu => "gelu_and_mul_backward",
        };
        gpu.launch(kernel, self, self.args.launch(10))
    }
}
