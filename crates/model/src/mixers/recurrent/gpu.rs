//! Recurrent layers on a GPU: the short convolution of LFM2, and the gated delta net of Qwen3.5 with a convolution
//! before it.
//!
//! Sampling and learning launch the same kernels, which compute the rows of a sequence in order. In a sampling pass
//! each sequence continues from its last state. In a learning pass sequences begin with zeros, and completions with the
//! state of their prompt.

use half::bf16;

use crate::cuda::{
    gpu::{Argument, Buffer, Gpu},
    sampling::{CudaPass, Operand},
    weights::HostLinear,
};
use crate::kernels::delta_net::{Decay, DeltaHeads};
use tina_model_files::{ModelError, Result, config::ModelConfig};

/// The widths of keys and values that the kernels support.
pub(crate) const HEAD: usize = 128;
/// The number of blocks that share the state of a head.
pub(crate) const PARTS: usize = 4;
/// The number of channels of a row in a block of the convolution kernels.
pub(crate) const CHANNELS: usize = 512;

/// `Convolution` of `recurrent.cuh`.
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

/// `DeltaNet` of `delta_net.cuh`.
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

// SAFETY: these are the fields of the C struct, in the same order.
unsafe impl Argument for Convolution {}
// SAFETY: as above.
unsafe impl Argument for DeltaNet {}

/// The words of a `Run` in `recurrent.cuh`: the first row and number of rows of a sequence, the same for its prompt,
/// and the address of the state.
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
    /// The layer's first float in the state of a sequence.
    pub(crate) state: usize,
    pub(crate) net: Option<HostDeltaNet>,
}

/// A delta net that will be copied to the GPU.
pub(crate) struct HostDeltaNet {
    pub(crate) heads: DeltaHeads,
    /// The projections to gates on the result, to decays and to rates.
    pub(crate) gates: HostLinear,
    pub(crate) decay: Decay,
    /// The weight of the norm on each head's result.
    pub(crate) norm: Vec<bf16>,
}

/// The recurrent part of a layer, without its products.
#[derive(Debug)]
pub(crate) struct CudaRecurrent {
    /// `[taps, channels]`
    weight: Buffer<f32>,
    taps: usize,
    pub(crate) channels: usize,
    state: usize,
    pub(crate) net: Option<CudaDeltaNet>,
}

/// The delta net that follows a convolution.
#[derive(Debug)]
pub(crate) struct CudaDeltaNet {
    pub(crate) heads: DeltaHeads,
    /// The factors of the value heads, then the biases before the softplus.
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
                decay: Buffer::of(gpu, &[&net.decay.factor[..], &net.decay.bias].concat())?,
                norm: Buffer::of(gpu, &net.norm)?,
            })
        });
        Ok(Self {
            weight: Buffer::of(gpu, &weight)?,
            taps: host.taps,
            channels,
            state: host.state,
            net: net.transpose()?,
        })
    }

    /// Refuses delta nets that the kernels don't support.
    pub(crate) fn check(config: &ModelConfig) -> Result<()> {
        let Some(heads) = config.delta_heads() else {
            return Ok(());
        };
        if [heads.key_width, heads.value_width] == [HEAD; 2] && heads.values.is_multiple_of(4) {
            return Ok(());
        }
        Err(ModelError::Unsupported(format!(
            "on a GPU, a delta net with {} value heads of {} and keys of {}; the widths are {HEAD} there, and the heads a \
             multiple of 4",
            heads.values, heads.value_width, heads.key_width
        )))
    }
}

/// The number of floats for a row in the buffers of recurrent layers, or 0 if the model has none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecurrentWidths {
    pub(crate) convolved: usize,
    /// The results of a delta net.
    pub(crate) results: usize,
}

impl RecurrentWidths {
    pub(crate) fn of(config: &ModelConfig) -> Self {
        let Some(net) = &config.recurrent else {
            return Self::default();
        };
        Self {
            convolved: net.channels(config.hidden_size),
            results: net.heads.map_or(0, |heads| heads.value_row()),
        }
    }
}

/// The addresses of these buffers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RecurrentRows {
    pub(crate) convolved: u64,
    pub(crate) results: u64,
}

impl CudaPass<'_> {
    /// Computes the input of the next product from the first one, whose rows have `pitch` floats.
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
            // No pass continues from a learning pass.
            return Ok(());
        }
        let grid = [layer.channels.div_ceil(128), self.step.runs, 1];
        self.gpu.launch("remember", grid, 128, &[&convolution])
    }

    /// The convolution over the first product, or over b * x in LFM2.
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

    /// The layer's first float in the state of a sequence.
    fn state(&self, layer: &CudaRecurrent) -> usize {
        // A learning pass has the states of one layer at a time.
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

    /// Computes b * x for LFM2.
    pub(crate) fn gate_inputs(&self, layer: &CudaRecurrent) -> Result<()> {
        let (at, width) = (&self.step.at, layer.channels);
        let convolved = at.recurrent.convolved;
        self.begin_states()?;
        let arguments: [&dyn Argument; 4] = [&at.qkv, &at.places, &convolved, &(width as i32)];
        let grid = [self.step.rows, width.div_ceil(CHANNELS), 1];
        self.gpu.launch("gate_inputs", grid, 128, &arguments)
    }

    /// Computes the results of a delta net's heads. For a backward pass, `kept` and `read` are addresses for the values
    /// that `delta` stores.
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

    /// Sets the states to zero in a learning pass, whose sequences begin with that.
    fn begin_states(&self) -> Result<()> {
        match self.step.prompt_states {
            (_, 0) => Ok(()),
            (at, bytes) => self.gpu.zero(at, bytes),
        }
    }
}
