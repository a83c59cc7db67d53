//! Recurrent layers on a GPU: the short convolution of LFM2, and the Gated DeltaNet of Qwen3.5.
//!
//! Sampling and training launch the same kernels, which process the tokens of a sequence in order.
//! In a sampling pass each sequence continues from its last state. In a training pass prompts start
//! from a zero state, and completions from the state of their prompt.

use half::bf16;
use tina_model_files::{ModelError, Result, config::ModelConfig};

use crate::{
    cuda::{
        driver::{Buffer, Gpu},
        ops::{
            delta_net::{
                DELTA_HEAD_DIM, DeltaNetArgs, DeltaNetConv, DeltaNetSaveInputs, GatedDeltaRule,
                GatedRmsNorm,
            },
            linear_input::LinearInput,
            short_conv::{CausalConv1d, ConvStateUpdate, ShortConvInput, ShortConvOutput},
        },
        passes::forward::CudaPass,
        weights::HostLinear,
    },
    kernels::delta_net::{Decay, DeltaHeads, MAX_SPECULATIVE_TOKENS, Speculation},
};

/// A sequence's recurrent state in one pass.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GpuSequenceState {
    pub(crate) address: u64,
    pub(crate) speculation: Speculation,
}

/// Encodes a sequence as the struct `SequenceRows` of `recurrent.cuh`. `rows` holds the sequence's first row
/// and row count, followed by its prompt's first row and row count.
pub(crate) fn encode_sequence(rows: [usize; 4], state: GpuSequenceState) -> [i32; 8] {
    let [first, count, prompt, prompt_count] = rows.map(|n| n as i32);
    let Speculation { accepted, tokens } = state.speculation;
    let [low, high] = [state.address as i32, (state.address >> 32) as i32];
    [
        first,
        count,
        prompt,
        prompt_count,
        low,
        high,
        accepted as i32,
        tokens as i32,
    ]
}

/// The recurrent part of a layer that will be copied to the GPU.
pub(crate) struct HostRecurrent {
    /// The weight of the convolution, `[channels, kernel_size]`.
    pub(crate) weight: Vec<f32>,
    pub(crate) kernel_size: usize,
    /// The layer's offset in a sequence's recurrent state, in floats.
    pub(crate) state: usize,
    pub(crate) net: Option<HostDeltaNet>,
}

/// The weights of a DeltaNet layer before they are uploaded to the GPU.
pub(crate) struct HostDeltaNet {
    pub(crate) heads: DeltaHeads,
    /// The concatenated projections for the output gate, the decay and beta.
    pub(crate) gates: HostLinear,
    pub(crate) decay: Decay,
    /// The weight of the RMSNorm on each head's output.
    pub(crate) norm: Vec<bf16>,
}

/// The weights of a recurrent layer on a GPU, except for its linear projections.
#[derive(Debug)]
pub(crate) struct CudaRecurrent {
    /// The weight of the convolution, `[kernel_size, channels]`.
    weight: Buffer<f32>,
    kernel_size: usize,
    pub(crate) channels: usize,
    state: usize,
    pub(crate) net: Option<CudaDeltaNet>,
}

/// The weights of the DeltaNet that follows a layer's convolution.
#[derive(Debug)]
pub(crate) struct CudaDeltaNet {
    pub(crate) heads: DeltaHeads,
    /// exp(`A_log`) of each value head, followed by the `dt_bias` of each.
    decay: Buffer<f32>,
    pub(crate) norm: Buffer<bf16>,
}

impl CudaRecurrent {
    pub(crate) fn new(gpu: &Gpu, host: &HostRecurrent) -> Result<Self> {
        let channels = host.weight.len() / host.kernel_size;
        let tap = |tap: usize| (0..channels).map(move |c| host.weight[c * host.kernel_size + tap]);
        let weight: Vec<f32> = (0..host.kernel_size).flat_map(tap).collect();
        let net = host.net.as_ref().map(|net| {
            Ok::<_, ModelError>(CudaDeltaNet {
                heads: net.heads,
                decay: Buffer::from_slice(gpu, &[&net.decay.factor[..], &net.decay.bias].concat())?,
                norm: Buffer::from_slice(gpu, &net.norm)?,
            })
        });
        Ok(Self {
            weight: Buffer::from_slice(gpu, &weight)?,
            kernel_size: host.kernel_size,
            channels,
            state: host.state,
            net: net.transpose()?,
        })
    }

    /// Rejects DeltaNet shapes that the kernels don't support.
    pub(crate) fn check(config: &ModelConfig) -> Result<()> {
        let Some(heads) = config.delta_heads() else {
            return Ok(());
        };
        if [heads.key_width, heads.value_width] == [DELTA_HEAD_DIM; 2]
            && heads.values.is_multiple_of(4)
        {
            return Ok(());
        }
        Err(ModelError::Unsupported(format!(
            "this model's DeltaNet has {} value heads, value dimension {} and key dimension {}. The GPU \
             kernels need dimensions of {DELTA_HEAD_DIM} and a multiple of 4 value heads",
            heads.values, heads.value_width, heads.key_width
        )))
    }
}

/// The number of floats per token in each buffer of the recurrent layers. The widths are 0 if the
/// model has no recurrent layers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecurrentWidths {
    pub(crate) convolved: usize,
    /// The width of DeltaNet's output.
    pub(crate) results: usize,
}

impl RecurrentWidths {
    pub(crate) fn new(config: &ModelConfig) -> Self {
        let Some(net) = &config.recurrent else {
            return Self::default();
        };
        Self {
            convolved: net.channels(config.hidden_size),
            results: net.heads.map_or(0, |heads| heads.value_row()),
        }
    }
}

/// The addresses of the buffers whose widths [`RecurrentWidths`] gives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RecurrentRows {
    pub(crate) convolved: u64,
    pub(crate) results: u64,
}

impl CudaPass<'_> {
    /// Runs a recurrent layer between its input and output projections. `stride` is the row stride
    /// of the input projection's output, in floats.
    pub(crate) fn recurrent(
        &self,
        layer: &CudaRecurrent,
        stride: usize,
        out: LinearInput,
    ) -> Result<()> {
        let at = &self.step.at;
        let conv = self.convolution(layer, stride);
        match &layer.net {
            None => {
                self.short_conv_input(layer)?;
                ShortConvOutput {
                    conv,
                    projected: at.qkv,
                    out,
                }
                .launch(self.gpu)?;
            }
            Some(net) => {
                self.delta_net(layer, net, stride, [0, 0])?;
                let gates = at.qkv + (layer.channels * size_of::<f32>()) as u64;
                GatedRmsNorm {
                    head_outputs: at.recurrent.results,
                    norm: net.norm.at(0),
                    eps: self.config.rms_eps,
                    gates,
                    stride: stride as i32,
                    positions: at.positions,
                    out,
                }
                .launch(self.gpu)?;
            }
        }
        if self.step.prompt_states.1 > 0 {
            // No later pass continues from a training pass, so the convolution state isn't stored.
            return Ok(());
        }
        if let Some(net) = &layer.net {
            let net = self.delta_net_args(layer, net, stride);
            DeltaNetSaveInputs { net }.launch(self.gpu, self.step.sequences)?;
        }
        ConvStateUpdate { conv }.launch(self.gpu, self.step.sequences)
    }

    /// Builds the arguments for the convolution over the input projection, or over b * x in LFM2.
    pub(crate) fn convolution(&self, layer: &CudaRecurrent, stride: usize) -> CausalConv1d {
        let at = &self.step.at;
        let (x, stride) = match layer.net {
            Some(_) => (at.qkv, stride),
            None => (at.recurrent.convolved, layer.channels),
        };
        CausalConv1d {
            x,
            weight: layer.weight.at(0),
            positions: at.positions,
            sequences: at.sequences,
            stride: stride as i32,
            channels: layer.channels as i32,
            kernel_size: layer.kernel_size as i32,
            state_offset: self.state(layer) as i32,
        }
    }

    /// The layer's offset in a sequence's recurrent state, in floats.
    fn state(&self, layer: &CudaRecurrent) -> usize {
        // A training pass holds the states of only one layer at a time.
        match self.step.prompt_states.1 {
            0 => layer.state,
            _ => 0,
        }
    }

    pub(crate) fn delta_net_args(
        &self,
        layer: &CudaRecurrent,
        net: &CudaDeltaNet,
        stride: usize,
    ) -> DeltaNetArgs {
        let at = &self.step.at;
        let gates = layer.channels + net.heads.value_row();
        let inputs = (layer.kernel_size - 1 + MAX_SPECULATIVE_TOKENS) * layer.channels;
        DeltaNetArgs {
            x: at.recurrent.convolved,
            gates: at.qkv + (gates * size_of::<f32>()) as u64,
            decay: net.decay.at(0),
            sequences: at.sequences,
            stride: stride as i32,
            key_heads: net.heads.keys as i32,
            value_heads: net.heads.values as i32,
            state_offset: (self.state(layer) + inputs) as i32,
        }
    }

    /// Computes the element-wise product b * x, which is the input of LFM2's gated convolution.
    pub(crate) fn short_conv_input(&self, layer: &CudaRecurrent) -> Result<()> {
        let at = &self.step.at;
        self.zero_states()?;
        ShortConvInput {
            projected: at.qkv,
            positions: at.positions,
            out: at.recurrent.convolved,
            width: layer.channels as i32,
        }
        .launch(self.gpu, self.step.rows)
    }

    /// Computes the outputs of DeltaNet's heads. In a backward pass, `checkpoints` and `retrieved` are the
    /// addresses at which the `gated_delta_rule` kernel saves intermediate values; otherwise they are 0.
    pub(crate) fn delta_net(
        &self,
        layer: &CudaRecurrent,
        net: &CudaDeltaNet,
        stride: usize,
        [checkpoints, retrieved]: [u64; 2],
    ) -> Result<()> {
        let (at, rows) = (&self.step.at, self.step.rows);
        let RecurrentRows { convolved, results } = at.recurrent;
        self.zero_states()?;
        let conv = self.convolution(layer, stride);
        DeltaNetConv {
            conv,
            key_heads: net.heads.keys as i32,
            out: convolved,
            rows: rows as i32,
        }
        .launch(self.gpu)?;

        let net = self.delta_net_args(layer, net, stride);
        let phases = if self.step.prompt_states.1 > 0 { 2 } else { 1 };
        for completions in 0..phases {
            GatedDeltaRule {
                net,
                out: results,
                checkpoints,
                retrieved,
                completions,
            }
            .launch(self.gpu, rows, self.step.sequences)?;
        }
        Ok(())
    }

    /// Zeroes the recurrent states at the start of a layer, if this is a training pass.
    fn zero_states(&self) -> Result<()> {
        match self.step.prompt_states {
            (_, 0) => Ok(()),
            (at, bytes) => self.gpu.zero(at, bytes),
        }
    }
}
