//! The backward pass on a GPU, from activations that were saved or are recomputed (activation
//! checkpointing).
//!
//! LoRA is fused into each matmul: the input is `[x, t]` with t = x Aᵀ, and the weights are `[W, s
//! B]`. From the output gradient d, one matmul gives `[dx, u] = d [W, s B]`. Then dx += u A, dA =
//! uᵀ x, and dBᵀ = s tᵀ d. Frozen weights get no gradient.

use half::bf16;

use super::{
    CudaGradients, CudaLayer, CudaModel,
    dropout::StridedRows,
    gpu::{Argument, Buffer},
    matmul::{MatmulOperands, MatmulShape, OutputMode},
    sampling::CudaPass,
    training::{Activations, BackwardBuffers, CudaActivations},
    vocabulary::ScoredTargets,
    weights::{DOWN, GATE_UP, OUT, PairLayout, QKV},
};
use crate::{adapter::Adapter, cuda::mixers::CudaMixer, lock};
use tina_model_files::{Result, config::Activation};

pub(crate) struct Backward<'a, 'p> {
    pub(crate) pass: CudaPass<'p>,
    pub(crate) saved: &'a CudaActivations,
    pub(crate) at: BackwardBuffers,
    /// The gradients of the adapter's parameters, ordered by layer and module. For each module, the
    /// gradient of A precedes that of Bᵀ.
    gradients: &'a Buffer<f32>,
    /// The LoRA scale s.
    scale: f32,
}

impl CudaModel {
    /// Computes the LoRA gradients of Σ logprob_grads\[i\] · log_prob(targets\[i\]).
    pub(crate) fn backward(
        &self,
        mut saved: CudaActivations,
        scored: &ScoredTargets,
        logprob_grads: &[f32],
        adapter: &Adapter,
    ) -> Result<CudaGradients> {
        let gpu = &*self.gpu;
        let parameters = adapter.gradient_count() as usize;
        let gradients = CudaGradients::new(&self.gpu, parameters)?;
        let on_gpu = super::prepare_adapter(gpu, adapter, &self.config)?;
        let state = &mut *lock(&self.state);
        state.load_adapter(gpu, &on_gpu)?;
        // Another pass may have reallocated the RoPE tables since the forward pass.
        saved.plan.step.at.rope = state.work.rope_tables(self, saved.plan.longest)?;
        let weights = &state.weights;
        let mut back = Backward {
            pass: self.pass(&saved, Some(&on_gpu), &mut state.matmuls),
            saved: &saved,
            at: saved.work.backward,
            gradients: &gradients.values,
            scale: adapter.config().scale(),
        };
        let d = (back.at.dx, saved.plan.step.rows);
        self.log_probs_backward(scored, logprob_grads, d)?;
        back.norm(saved.last(), &weights.norm, 0, true)?;
        for (index, layer) in weights.layers.iter().enumerate().rev() {
            back.pass.step = saved.step(index);
            if index < saved.first_saved_layer {
                back.pass.layer(layer)?;
            }
            back.layer(layer, &saved.layers[index])?;
        }
        // Synchronize, so that the backward pass's time isn't attributed to the next forward pass.
        gpu.wait()?;
        Ok(gradients)
    }
}

impl Backward<'_, '_> {
    /// Backpropagates through one layer. The buffers `dh` (f32) and `dh_bf16` (bf16) hold the gradient
    /// of its output before the call, and that of its input afterwards.
    fn layer(&mut self, layer: &CudaLayer, own: &Activations) -> Result<()> {
        let (at, in_features) = (self.pass.step.at, layer.linears[DOWN].in_features);
        let (
            BackwardBuffers {
                dh_bf16, dx, qkv, ..
            },
            rows,
        ) = (self.at, self.pass.step.rows);

        let gate_up = own.gate_up;
        let out = self.pass.linear_input(layer, DOWN);
        self.pass.activate(out, gate_up)?;
        self.output_norm(layer, DOWN)?;
        let lora_cols = self.linear(layer, DOWN, at.x, dh_bf16)?;
        let arguments: [&dyn Argument; 4] =
            [&gate_up, &dx, &(in_features as i32), &(lora_cols as i32)];
        let grid = [rows, in_features.div_ceil(1024), 1];
        let kernel = match self.pass.config.activation {
            Activation::Silu => "silu_and_mul_backward",
            Activation::Gelu => "gelu_and_mul_backward",
        };
        self.pass.gpu.launch(kernel, grid, 128, &arguments)?;

        let out = self.pass.linear_input(layer, GATE_UP);
        self.pass
            .norm((own.post_attn_residual, 0), &layer.post_norm, out)?;
        let lora_cols = self.linear(layer, GATE_UP, at.x, gate_up)?;
        self.norm(own.post_attn_residual, &layer.post_norm, lora_cols, false)?;

        self.output_norm(layer, OUT)?;
        let lora_cols = self.linear(layer, OUT, own.attn_output, dh_bf16)?;
        match &layer.mixer {
            CudaMixer::Attention(attention) => self.attention(attention, layer, own, lora_cols)?,
            CudaMixer::Recurrent(recurrent) => {
                let [first, second, ..] = &layer.linears;
                self.recurrent(
                    recurrent,
                    first.out_features,
                    second.in_features + lora_cols,
                )?;
            }
        }

        let out = self.pass.linear_input(layer, QKV);
        self.pass.norm((at.h, 0), &layer.input_norm, out)?;
        let lora_cols = self.linear(layer, QKV, at.x, qkv)?;
        self.norm(at.h, &layer.input_norm, lora_cols, false)
    }

    /// Backpropagates through the norm on a matmul's output, if the layer has one (Gemma). The bf16
    /// gradient buffer `dh_bf16` then holds the gradient of the norm's input.
    fn output_norm(&self, layer: &CudaLayer, which: usize) -> Result<()> {
        let Some((norm, result)) = self.pass.output_norm(layer, which) else {
            return Ok(());
        };
        let (rows, hidden) = (self.pass.step.rows, norm.len());
        let arguments: [&dyn Argument; 7] = [
            &result,
            &norm.at(0),
            &self.pass.config.rms_eps,
            &self.at.dh,
            &self.at.dh_bf16,
            &(rows as i32),
            &(hidden as i32),
        ];
        let grid = [rows.div_ceil(4), 1, 1];
        self.pass
            .gpu
            .launch("rms_norm_residual_backward", grid, 128, &arguments)
    }

    /// Backpropagates through the RMSNorm of h, and adds the result to the residual stream's
    /// gradient.
    fn norm(&self, h: u64, weight: &Buffer<f32>, lora_cols: usize, overwrites: bool) -> Result<()> {
        let (rows, hidden) = (self.pass.step.rows, weight.len());
        let BackwardBuffers {
            dh, dh_bf16, dx, ..
        } = self.at;
        let arguments: [&dyn Argument; 10] = [
            &h,
            &weight.at(0),
            &self.pass.config.stream_eps(),
            &dx,
            &(lora_cols as i32),
            &dh,
            &dh_bf16,
            &(rows as i32),
            &(hidden as i32),
            &i32::from(overwrites),
        ];
        let grid = [rows.div_ceil(4), 1, 1];
        self.pass
            .gpu
            .launch("rms_norm_backward", grid, 128, &arguments)
    }

    /// Backpropagates the output gradient `d` through a fused linear layer into `dx`, and computes
    /// the layer's LoRA gradients. Returns the number of extra columns after each row of x that
    /// hold the LoRA down-projection x Aᵀ.
    fn linear(&mut self, layer: &CudaLayer, which: usize, x: u64, d: u64) -> Result<usize> {
        let linear = &layer.linears[which];
        let (in_features, out_features, dx) = (linear.in_features, linear.out_features, self.at.dx);
        let (a, lora_cols) = self.pass.lora_a(layer, which);
        let stride_with_lora = in_features + lora_cols;
        let (w, stride) = (self.pass.matmuls).bf16_weights(
            self.pass.gpu,
            linear,
            (0, out_features),
            lora_cols,
        )?;
        let sizes = [self.pass.step.rows, out_features, stride_with_lora];
        self.matmul(
            sizes,
            [stride, out_features, stride_with_lora],
            [w, d, dx],
            OutputMode::Bf16,
        )?;
        let adapter = self.pass.adapter;
        for pair in adapter.map_or(&[][..], |a| a.pairs(layer.index, which)) {
            self.pair(layer, which, pair, [x, d, a])?;
        }
        if lora_cols > 0 && self.pass.dropout.is_none() {
            let sizes = [self.pass.step.rows, lora_cols, in_features];
            let u = bf16_at(dx, in_features);
            self.matmul(
                sizes,
                [in_features, stride_with_lora, stride_with_lora],
                [a, u, dx],
                OutputMode::AccumulateBf16,
            )?;
        }
        Ok(lora_cols)
    }

    /// Computes the gradients of one module's LoRA matrices. `x`, `d` and `a` are the GPU addresses
    /// of the input, the output gradient and A. With dropout, the LoRA term of the input gradient
    /// is also added to `dx`.
    fn pair(
        &mut self,
        layer: &CudaLayer,
        which: usize,
        pair: &PairLayout,
        [x, d, a]: [u64; 3],
    ) -> Result<()> {
        let (linear, rows) = (&layer.linears[which], self.pass.step.rows);
        let (in_features, rank, dx) = (linear.in_features, pair.rank, self.at.dx);
        let stride_with_lora = in_features + self.pass.lora_a(layer, which).1;
        let [t, u] = [x, dx].map(|rows| bf16_at(rows, in_features + pair.column));
        let dropout = self.pass.dropout;
        let (mut from, mut stride) = (x, stride_with_lora);
        if let Some(drops) = dropout {
            self.pass.apply_pair_dropout(drops, layer, which, pair, x)?;
            (from, stride) = (drops.rows, in_features);
        }
        let grad_a = self.gradients.at(pair.parameter);
        let grad_b = self.gradients.at(pair.parameter + rank * in_features);
        self.weight_gradient(
            [rank, in_features],
            [stride, stride_with_lora],
            [from, u, grad_a],
            1.0,
        )?;
        let own = bf16_at(d, pair.first);
        let strides = [linear.out_features, stride_with_lora];
        self.weight_gradient(
            [rank, pair.out_features],
            strides,
            [own, t, grad_b],
            self.scale,
        )?;
        if let Some(drops) = dropout {
            let a = bf16_at(a, pair.column * in_features);
            let sizes = [rows, rank, in_features];
            self.matmul(
                sizes,
                [in_features, stride_with_lora, in_features],
                [a, u, drops.rows],
                OutputMode::Bf16,
            )?;
            let rows = [
                StridedRows::new(drops.rows, in_features),
                StridedRows::new(dx, stride_with_lora),
            ];
            drops.run(self.pass.gpu, layer.index, pair, rows, in_features, true)?;
        }
        Ok(())
    }

    /// Computes y `[rows, out_features]` = x `[rows, in_features]` W `[in_features, out_features]`.
    fn matmul(
        &mut self,
        [rows, in_features, out_features]: [usize; 3],
        strides: [usize; 3],
        [w, x, y]: [u64; 3],
        out: OutputMode,
    ) -> Result<()> {
        let shape = MatmulShape {
            rows,
            in_features,
            out_features,
            strides,
            transposed: [true, false],
            out,
        };
        let operands = MatmulOperands::new(w, x, y);
        self.pass.matmuls.run(self.pass.gpu, shape, operands)
    }

    /// Computes y `[lora_cols, out_features]` = `scale` · tᵀ w, with t `[rows, lora_cols]` and w `[rows,
    /// out_features]`.
    fn weight_gradient(
        &mut self,
        [lora_cols, out_features]: [usize; 2],
        [w_stride, t_stride]: [usize; 2],
        [w, t, y]: [u64; 3],
        scale: f32,
    ) -> Result<()> {
        let shape = MatmulShape {
            rows: lora_cols,
            in_features: self.pass.step.rows,
            out_features,
            strides: [w_stride, t_stride, out_features],
            transposed: [true, true],
            out: OutputMode::F32,
        };
        let operands = MatmulOperands {
            scale,
            ..MatmulOperands::new(w, t, y)
        };
        self.pass.matmuls.run(self.pass.gpu, shape, operands)
    }
}

/// The address of element `index` in a bf16 array at `start`.
pub(crate) fn bf16_at(start: u64, index: usize) -> u64 {
    start + (index * size_of::<bf16>()) as u64
}
