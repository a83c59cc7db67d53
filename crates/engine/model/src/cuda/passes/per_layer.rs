//! Per-layer embeddings and layer scalars on a GPU.
//!
//! The table stays in its file on the host, because it is as large as the rest of the model. A pass uploads
//! the rows of its tokens.

use tina_model_files::{Result, weights::Table};

use super::{backward::Backward, forward::CudaPass, training::BackwardBuffers};
use crate::{
    cuda::{
        Buffer, CudaLayer, CudaLinear, Gpu, HostLinear,
        ops::{
            bf16_at,
            linear_input::LinearInput,
            matmul::OutputMode,
            per_layer::{
                PerLayerGate, PerLayerGateBackward, PerLayerInputs, RoundResidual,
                RoundResidualBackward, ScaleResidual,
            },
        },
        weights::{PER_LAYER_GATE, PER_LAYER_PROJECTION},
    },
    kernels::{bf16::round, task_size::rows_per_task, thread_pool},
    load::PerLayerEmbedding,
};

/// See [`PerLayerEmbedding`].
#[derive(Debug)]
pub(crate) struct CudaPerLayer {
    table: Table,
    table_scale: f32,
    pub(crate) projection: CudaLinear,
    norm: Buffer<f32>,
    eps: f32,
}

impl CudaPerLayer {
    pub(crate) fn new(gpu: &Gpu, host: PerLayerEmbedding<HostLinear>) -> Result<Self> {
        Ok(Self {
            table: host.table,
            table_scale: host.table_scale,
            projection: CudaLinear::new(gpu, &[&host.projection])?,
            norm: Buffer::from_slice(gpu, &host.norm.weight)?,
            eps: host.norm.eps,
        })
    }

    /// Returns the table's rows for `tokens` as pairs of bf16, padded with zeros to this many `rows`.
    pub(crate) fn look_up(&self, tokens: &[u32], rows: usize) -> Vec<i32> {
        let pairs = self.table.width() / 2;
        let mut words = vec![0; rows * pairs];
        let task_rows = rows_per_task(rows, 2 * pairs);
        let used = &mut words[..tokens.len() * pairs];
        thread_pool::for_each_chunk(used, task_rows * pairs, |task, words| {
            let mut values = vec![0.0; 2 * pairs];
            for (words, token) in words
                .chunks_exact_mut(pairs)
                .zip(&tokens[task * task_rows..])
            {
                self.table.read_row(*token as usize, &mut values);
                for (word, pair) in words.iter_mut().zip(values.as_chunks::<2>().0) {
                    let [low, high] = pair.map(|value| i32::from(round(value).to_bits()));
                    *word = low | high << 16;
                }
            }
        });
        words
    }
}

impl CudaPass<'_> {
    /// Turns the uploaded rows of the table into the per-layer embeddings. h has the token embeddings.
    pub(super) fn embed_per_layer(&mut self, weights: &CudaPerLayer) -> Result<()> {
        let (at, rows) = (self.step.at, self.step.rows);
        let out = self.matmul_input(rows, self.config.hidden_size, (0, 0));
        RoundResidual { h: at.h, out }.launch(self.gpu)?;
        self.project_without_lora(&weights.projection, rows, at.per_layer_projection)?;
        PerLayerInputs {
            projection: at.per_layer_projection,
            weight: weights.norm.at(0),
            eps: weights.eps,
            table_scale: weights.table_scale,
            inputs: at.per_layer_inputs,
            rows: (rows * self.config.layers) as i32,
            width: self.config.per_layer_input_size as i32,
        }
        .launch(self.gpu)
    }

    /// Adds the layer's gated embedding to `post_mlp_residual`, and writes the sum to `next`.
    pub(super) fn add_per_layer_input(&mut self, layer: &CudaLayer) -> Result<()> {
        let at = self.step.at;
        self.round_post_mlp_residual(self.linear_input(layer, PER_LAYER_GATE))?;
        self.linear(
            layer,
            PER_LAYER_GATE,
            [at.x, 0, at.per_layer_gate],
            OutputMode::F32,
        )?;
        self.gate_per_layer_input(layer, self.linear_input(layer, PER_LAYER_PROJECTION))?;
        self.add_to_residual(
            layer,
            PER_LAYER_PROJECTION,
            [at.x, at.post_mlp_residual, at.next],
        )
    }

    pub(super) fn round_post_mlp_residual(&self, out: LinearInput) -> Result<()> {
        let h = self.step.at.post_mlp_residual;
        RoundResidual { h, out }.launch(self.gpu)
    }

    pub(super) fn gate_per_layer_input(&self, layer: &CudaLayer, out: LinearInput) -> Result<()> {
        PerLayerGate {
            gate: self.step.at.per_layer_gate,
            inputs: self.per_layer_inputs(layer),
            stride: self.config.per_layer_input_row() as i32,
            out,
        }
        .launch(self.gpu)
    }

    fn per_layer_inputs(&self, layer: &CudaLayer) -> u64 {
        let first = layer.index * self.config.per_layer_input_size;
        bf16_at(self.step.at.per_layer_inputs, first)
    }

    /// Multiplies the residual stream or its gradient at `h` by the layer's scalar, if it has one.
    /// `rounded` gets a copy in bf16, unless it is 0.
    pub(super) fn apply_scalar(&self, layer: &CudaLayer, h: u64, rounded: u64) -> Result<()> {
        let Some(scalar) = layer.scalar else {
            return Ok(());
        };
        ScaleResidual {
            h,
            rounded,
            scalar,
            count: (self.step.rows * self.config.hidden_size) as i32,
        }
        .launch(self.gpu)
    }
}

impl Backward<'_, '_> {
    /// Turns `dh` and `dh_bf16` into the gradient of `post_mlp_residual`.
    pub(super) fn per_layer_input(&mut self, layer: &CudaLayer) -> Result<()> {
        let (gpu, config, step) = (self.pass.gpu, self.pass.config, self.pass.step);
        let BackwardBuffers {
            dh,
            dh_bf16,
            dx,
            qkv: d_gate,
            ..
        } = self.at;

        self.output_norm(layer, PER_LAYER_PROJECTION)?;
        let out = self.pass.linear_input(layer, PER_LAYER_PROJECTION);
        self.pass.gate_per_layer_input(layer, out)?;
        let lora_cols = self.linear(layer, PER_LAYER_PROJECTION, step.at.x, dh_bf16)?;
        PerLayerGateBackward {
            gate: step.at.per_layer_gate,
            inputs: self.pass.per_layer_inputs(layer),
            stride: config.per_layer_input_row() as i32,
            dx,
            lora_cols: lora_cols as i32,
            d_gate,
            width: config.per_layer_input_size as i32,
        }
        .launch(gpu, step.rows)?;

        let out = self.pass.linear_input(layer, PER_LAYER_GATE);
        self.pass.round_post_mlp_residual(out)?;
        let lora_cols = self.linear(layer, PER_LAYER_GATE, step.at.x, d_gate)?;
        RoundResidualBackward {
            dx,
            lora_cols: lora_cols as i32,
            dh,
            dh_bf16,
            hidden: config.hidden_size as i32,
        }
        .launch(gpu, step.rows)
    }
}
