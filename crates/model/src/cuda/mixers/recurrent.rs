//! Recurrent layers on a GPU: the short convolution of LFM2, and the Gated DeltaNet of Qwen3.5.
//!
//! Sampling and training launch the same kernels, which process the tokens of a sequence in order.
//! In a sampling pass each sequence continues from its last state. In a training pass prompts start
//! from a zero state, and completions from the state of their prompt.

use half::bf16;

use crate::cuda::{
    gpu::{Argument, Buffer, Gpu},
    sampling::{CudaPass, Operand},
    weights::HostLinear,
};
use crate::kernels::delta_net::{Decay, DeltaHeads};
use tina_model_files::{ModelError, Result, config::ModelConfig};

/// The only key and value head dimension that the kernels support.
pub(crate) const HEAD: usize = 128;
/// The number of thread blocks across which one DeltaNet head's state is split.
pub(crate) const PARTS: usize = 4;
/// The number of channels that one thread block of the convolution kernels handles.
pub(crate) const CHANNELS: usize = 512;

/// A kernel argument with the same layout as the CUDA struct `Convolution` in `recurrent.cuh`.
#[repr(C)]
pub(crate) struct Convolution {
    x: u64,
    weight: u64,
    rows: u64,
    runs: u64,
    pitch: i32,
    channels: i32,
    taps: i32,
    state: i32,
}

/// A kernel argument with the same layout as the CUDA struct `DeltaNet` in `delta_net.cuh`.
#[repr(C)]
pub(crate) struct DeltaNet {
    x: u64,
    gates: u64,
    decay: u64,
    runs: u64,
    pitch: i32,
    keys: i32,
    values: i32,
    state: i32,
}

// SAFETY: `Convolution` is `repr(C)`, with the same fields in the same order as `Convolution` in
// `recurrent.cuh`.
unsafe impl Argument for Convolution {}
// SAFETY: `DeltaNet` is `repr(C)`, with the same fields in the same order as `DeltaNet` in
// `delta_net.cuh`.
unsafe impl Argument for DeltaNet {}

/// Encodes a sequence as the struct `Run` of `recurrent.cuh`. `rows` holds the sequence's first row
/// and row count, followed by its prompt's first row and row count. `state` is the GPU address of
/// its recurrent state.
pub(crate) fn run_words(rows: [usize; 4], state: u64) -> [i32; 6] {
    let [first, count, prompt, prompt_count] = rows.map(|n| n as i32);
    let state = [state as i32, (state >> 32) as i32];
    [first, count, prompt, prompt_count, state[0], state[1]]
}

/// The recurrent part of a layer that will be copied to the GPU.
pub(crate) struct HostRecurrent {
    /// The weight of the convolution, `[channels, taps]`.
    pub(crate) weight: Vec<f32>,
    pub(crate) taps: usize,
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
    /// The weight of the convolution, `[taps, channels]`.
    weight: Buffer<f32>,
    taps: usize,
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
        let channels = host.weight.len() / host.taps;
        let tap = |tap: usize| (0..channels).map(move |c| host.weight[c * host.taps + tap]);
        let weight: Vec<f32> = (0..host.taps).flat_map(tap).collect();
        let net = host.net.as_ref().map(|net| {
            Ok::<_, ModelError>(CudaDeltaNet {
                heads: net.heads,
                decay: Buffer::from_slice(gpu, &[&net.decay.factor[..], &net.decay.bias].concat())?,
                norm: Buffer::from_slice(gpu, &net.norm)?,
            })
        });
        Ok(Self {
            weight: Buffer::from_slice(gpu, &weight)?,
            taps: host.taps,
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
        if [heads.key_width, heads.value_width] == [HEAD; 2] && heads.values.is_multiple_of(4) {
            return Ok(());
        }
        Err(ModelError::Unsupported(format!(
            "this model's DeltaNet has {} value heads, value dimension {} and key dimension {}. The GPU \
             kernels need dimensions of {HEAD} and a multiple of 4 value heads. Use PyTorch on this GPU \
             with `--device torch:cuda:N`, or `--device cpu`",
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
    /// Runs a recurrent layer between its input and output projections. `pitch` is the row stride
    /// of the input projection's output, in floats.
    pub(crate) fn recurrent(
        &self,
        layer: &CudaRecurrent,
        pitch: usize,
        out: Operand,
    ) -> Result<()> {
        let at = &self.step.at;
        let convolution = self.convolution(layer, pitch);
        match &layer.net {
            None => {
                self.gate_inputs(layer)?;
                self.write("gated_convolution", out, &[&convolution, &at.qkv])?;
            }
            Some(net) => {
                self.delta_net(layer, net, pitch, [0, 0])?;
                let gates = at.qkv + (layer.channels * size_of::<f32>()) as u64;
                let arguments: [&dyn Argument; 6] = [
                    &at.recurrent.results,
                    &net.norm.at(0),
                    &self.config.rms_eps,
                    &gates,
                    &(pitch as i32),
                    &at.places,
                ];
                self.write("gate_results", out, &arguments)?;
            }
        }
        if self.step.prompt_states.1 > 0 {
            // No later pass continues from a training pass, so the convolution state isn't stored.
            return Ok(());
        }
        let grid = [layer.channels.div_ceil(128), self.step.runs, 1];
        self.gpu.launch("remember", grid, 128, &[&convolution])
    }

    /// Builds the arguments for the convolution over the input projection, or over b * x in LFM2.
    pub(crate) fn convolution(&self, layer: &CudaRecurrent, pitch: usize) -> Convolution {
        let at = &self.step.at;
        let (x, pitch) = match layer.net {
            Some(_) => (at.qkv, pitch),
            None => (at.recurrent.convolved, layer.channels),
        };
        Convolution {
            x,
            weight: layer.weight.at(0),
            rows: at.places,
            runs: at.runs,
            pitch: pitch as i32,
            channels: layer.channels as i32,
            taps: layer.taps as i32,
            state: self.state(layer) as i32,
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

    pub(crate) fn heads_of_net(
        &self,
        layer: &CudaRecurrent,
        net: &CudaDeltaNet,
        pitch: usize,
    ) -> DeltaNet {
        let at = &self.step.at;
        let gates = layer.channels + net.heads.value_row();
        DeltaNet {
            x: at.recurrent.convolved,
            gates: at.qkv + (gates * size_of::<f32>()) as u64,
            decay: net.decay.at(0),
            runs: at.runs,
            pitch: pitch as i32,
            keys: net.heads.keys as i32,
            values: net.heads.values as i32,
            state: (self.state(layer) + (layer.taps - 1) * layer.channels) as i32,
        }
    }

    /// Computes the element-wise product b * x, which is the input of LFM2's gated convolution.
    pub(crate) fn gate_inputs(&self, layer: &CudaRecurrent) -> Result<()> {
        let (at, width) = (&self.step.at, layer.channels);
        let convolved = at.recurrent.convolved;
        self.begin_states()?;
        let arguments: [&dyn Argument; 4] = [&at.qkv, &at.places, &convolved, &(width as i32)];
        let grid = [self.step.rows, width.div_ceil(CHANNELS), 1];
        self.gpu.launch("gate_inputs", grid, 128, &arguments)
    }

    /// Computes the outputs of DeltaNet's heads. In a backward pass, `kept` and `read` are the
    /// addresses at which the `delta` kernel saves intermediate values; otherwise they are 0.
    pub(crate) fn delta_net(
        &self,
        layer: &CudaRecurrent,
        net: &CudaDeltaNet,
        pitch: usize,
        [kept, read]: [u64; 2],
    ) -> Result<()> {
        let (at, rows) = (&self.step.at, self.step.rows);
        let RecurrentRows { convolved, results } = at.recurrent;
        self.begin_states()?;
        let convolution = self.convolution(layer, pitch);
        let (keys, rows_i) = (net.heads.keys as i32, rows as i32);
        let arguments: [&dyn Argument; 4] = [&convolution, &keys, &convolved, &rows_i];
        let grid = [(rows * layer.channels).div_ceil(CHANNELS), 1, 1];
        self.gpu.launch("convolve", grid, 128, &arguments)?;

        let heads = self.heads_of_net(layer, net, pitch);
        let grid = [PARTS * net.heads.values, self.step.runs, 1];
        let phases = if self.step.prompt_states.1 > 0 { 2 } else { 1 };
        for completions in 0..phases {
            let arguments: [&dyn Argument; 5] = [&heads, &results, &kept, &read, &completions];
            self.gpu.launch("delta", grid, 128, &arguments)?;
        }
        Ok(())
    }

    /// Zeroes the recurrent states at the start of a layer, if this is a training pass.
    fn begin_states(&self) -> Result<()> {
        match self.step.prompt_states {
            (_, 0) => Ok(()),
            (at, bytes) => self.gpu.zero(at, bytes),
        }
    }
}
