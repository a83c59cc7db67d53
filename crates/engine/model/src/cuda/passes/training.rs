//! Training passes on a GPU: a forward pass over packed sequences, with the same kernels as
//! sampling. It saves activations for the backward pass, or only a layer's input with activation
//! checkpointing.
//!
//! A pass uses a single allocation, whose size and layout follow from the pass's shape.

use std::sync::{Arc, Mutex};

use half::bf16;

use crate::cuda::{
    CudaAdapter, CudaModel, GpuState,
    driver::{Buffer, Gpu, address},
    ops::linear_input::{BLOCK_COLUMNS, BLOCK_ROWS, MAX_FUSED_MODULES},
    ops::matmul::Matmuls,
    passes::dropout::CudaDropout,
    passes::forward::CudaPass,
    passes::packed::TrainingPlan,
    passes::top_k::ScoredTopK,
    passes::vocabulary::ScoredTargets,
    passes::workspace::{Addresses, Step},
    weights::{
        DOWN, FUSED_MODULES, MATMULS, OUT, ROW_ALIGNMENT, lora_columns, matmul_columns,
        mixer_columns,
    },
};
use crate::{
    adapter::Adapter,
    attention::KvSharing,
    cuda::memory::gpu_weight_bytes,
    cuda::passes::mixers::recurrent::{RecurrentRows, RecurrentWidths},
    cuda::passes::mixers::recurrent_backward::RecurrentGradients,
    dropout::Dropout,
    kernels::attention::{Heads, PAGE},
    lock,
    memory::{PassMemory, PassShape},
    packed_rows::PackedRows,
    training::LayersToSave,
};
use tina_model_files::{Dtype, Result, config::ModelConfig, lora::LoraConfig};

/// The saved activations of a forward pass, and everything else that its backward pass needs.
#[derive(Debug)]
pub(crate) struct CudaActivations {
    /// Whether a backward pass is possible. Without an adapter there are no gradients.
    pub(crate) requires_grad: bool,
    pub(crate) scored: Option<Scored>,
    pub(crate) plan: TrainingPlan,
    /// The address of each layer's input, `[rows, hidden]` in f32, and then that of the last
    /// layer's output.
    pub(crate) stream: Vec<u64>,
    /// The activations of each layer. Layers before `first_saved_layer` share one set of buffers,
    /// and are recomputed in the backward pass.
    pub(crate) layers: Vec<Activations>,
    pub(crate) first_saved_layer: usize,
    kv_sharing: Vec<KvSharing>,
    pub(crate) work: SharedBuffers,
    pub(crate) dropout: Option<CudaDropout>,
    memory: Lease,
}

/// The log-probs that were last computed from a pass.
#[derive(Debug)]
pub(crate) enum Scored {
    Targets(ScoredTargets),
    TopK(ScoredTopK),
}

/// A bump allocator for GPU memory. The field is the next free address.
#[derive(Debug)]
pub(crate) struct Arena(pub(crate) u64);

impl Arena {
    pub(crate) fn take<T>(&mut self, n: usize) -> u64 {
        let at = self.0;
        self.0 = (at + (n * size_of::<T>()) as u64).next_multiple_of(256);
        at
    }

    fn take_slots<T>(&mut self, count: usize, n: usize) -> Slots {
        let slots = Slots {
            start: self.0,
            stride: Self::measure(|arena| arena.take::<T>(n)),
            count,
        };
        self.take::<u8>(slots.bytes());
        slots
    }

    /// Returns the number of bytes that `lay_out` allocates.
    pub(crate) fn measure<T>(lay_out: impl FnOnce(&mut Self) -> T) -> usize {
        let mut arena = Self(0);
        lay_out(&mut arena);
        arena.0 as usize
    }
}

/// Consecutive buffers of equal size.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Slots {
    start: u64,
    stride: usize,
    count: usize,
}

impl Slots {
    pub(crate) fn at(&self, index: usize) -> u64 {
        self.start + (index * self.stride) as u64
    }

    pub(crate) fn bytes(&self) -> usize {
        self.count * self.stride
    }
}

/// The largest sizes of any layer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Widths {
    pub(crate) hidden: usize,
    pub(crate) intermediate: usize,
    pub(crate) heads: Heads,
    /// The output width of the fused QKV projection, whose buffers also hold the gate of a per-layer
    /// embedding. `attn_width` is the width of the attention output.
    pub(crate) qkv: usize,
    attn_width: usize,
    pub(crate) recurrent: RecurrentWidths,
    /// Whether the backward pass needs the output of the QKV projection.
    saves_qkv: bool,
    /// Whether attention has an output gate. The backward pass then also needs the ungated output.
    gated: bool,
    output_norms: bool,
    /// The width of a per-layer embedding, and that of a token's embeddings for all layers.
    per_layer: usize,
    pub(crate) per_layer_row: usize,
    /// The number of layers whose keys and values other layers attend to.
    kv_sources: usize,
    /// For each of a layer's matmuls, the number of extra input columns that hold the LoRA
    /// down-projection x Aᵀ.
    lora_cols: [usize; MATMULS],
}

impl Widths {
    pub(crate) fn new(config: &ModelConfig, lora: Option<&LoraConfig>) -> Self {
        let [qkv, attn_width] = mixer_columns(config);
        Self {
            hidden: config.hidden_size,
            intermediate: config.max_intermediate_size(),
            heads: config.shape_of_heads(),
            qkv: qkv.max(config.per_layer_input_size),
            attn_width,
            recurrent: RecurrentWidths::new(config),
            saves_qkv: config.qk_norm || config.value_norm || config.recurrent.is_some(),
            gated: config.attention_gate,
            output_norms: config.post_norms,
            per_layer: config.per_layer_input_size,
            per_layer_row: config.per_layer_input_row(),
            kv_sources: config.kv_sources().len(),
            // The first layer has every module.
            lora_cols: lora_columns(lora, config, 0),
        }
    }

    pub(crate) fn has_output_norms(&self) -> bool {
        self.output_norms || self.per_layer > 0
    }

    /// The largest number of LoRA columns in any matmul.
    pub(crate) fn max_lora_cols(&self) -> usize {
        self.lora_cols.into_iter().max().unwrap_or(0)
    }

    /// The width of the widest matmul input, without its LoRA columns.
    pub(crate) fn widest(&self) -> usize {
        self.hidden
            .max(self.intermediate)
            .max(self.attn_width)
            .max(self.per_layer)
    }
}

/// The addresses of a layer's activations for its backward pass, `[rows, ...]`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Activations {
    /// The residual stream after attention.
    pub(crate) post_attn_residual: u64,
    /// The output of the QKV projection, if the backward pass needs it.
    pub(crate) qkv: Option<u64>,
    pub(crate) q: u64,
    kv: u64,
    pub(crate) lse: u64,
    pub(crate) attn_output: u64,
    /// `attn_output` before the output gate.
    pub(crate) ungated: u64,
    pub(crate) gate_up: u64,
    /// The LoRA columns of `down_proj`'s input. Saving these few values spares the backward pass
    /// a second read of `gate_up`.
    pub(crate) down_lora: u64,
    /// The outputs of attention, the MLP and the per-layer embedding before their output norms.
    pub(crate) results: [u64; 3],
    post_mlp_residual: u64,
    per_layer_gate: u64,
}

impl Activations {
    /// Lays out one layer's activation buffers. Every layer gets buffers of the same size, so that
    /// checkpointed layers can share one set.
    fn new(arena: &mut Arena, widths: &Widths, rows: usize) -> Self {
        let Heads { queries, .. } = widths.heads;
        let (q, k) = (widths.heads.query_row(), widths.heads.key_row());
        let attn_width = rows * (widths.attn_width + widths.lora_cols[OUT]);
        let attn_output = arena.take::<bf16>(attn_width);
        let normed = usize::from(widths.output_norms) * rows * widths.hidden;
        let with_per_layer = usize::from(widths.per_layer > 0) * rows * widths.hidden;
        Self {
            post_attn_residual: arena.take::<f32>(rows * widths.hidden),
            qkv: (widths.saves_qkv).then(|| arena.take::<f32>(rows * widths.qkv)),
            q: arena.take::<bf16>(rows * q),
            kv: arena.take::<bf16>(rows * 2 * k),
            lse: arena.take::<f32>(rows * queries),
            attn_output,
            ungated: if widths.gated {
                arena.take::<bf16>(attn_width)
            } else {
                attn_output
            },
            gate_up: arena.take::<bf16>(rows * 2 * widths.intermediate),
            down_lora: arena.take::<bf16>(rows * widths.lora_cols[DOWN]),
            results: [normed, normed, with_per_layer].map(|len| arena.take::<f32>(len)),
            post_mlp_residual: arena.take::<f32>(with_per_layer),
            per_layer_gate: arena.take::<f32>(rows * widths.per_layer),
        }
    }
}

/// The addresses of buffers that all layers use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedBuffers {
    /// The address and size of the memory that must be zeroed first, which holds the KV pages and
    /// the tile counters.
    zeroed: (u64, usize),
    /// Each layer whose keys and values are shared keeps its own pages. All others use the last ones.
    pages: Slots,
    counters: u64,
    /// These layers also keep their keys and values by row, for the backward pass of their readers.
    shared_kv: Slots,
    per_layer_inputs: u64,
    pub(crate) x: u64,
    qkv: u64,
    lora_partials: u64,
    per_layer_projection: u64,

    recurrent: RecurrentRows,
    pub(crate) backward: BackwardBuffers,
    /// The size of all buffers from `x` on. They hold nothing between the forward and the backward
    /// pass, so the logits can use their memory.
    pub(crate) scratch_bytes: usize,
}

/// The addresses of buffers for the backward pass.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackwardBuffers {
    /// The gradient of the residual stream in f32 and bf16.
    pub(crate) dh: u64,
    pub(crate) dh_bf16: u64,
    /// The gradient of a matmul's input.
    pub(crate) dx: u64,
    /// Each LoRA module's input after its dropout mask, `[modules, rows, in_features]`.
    pub(crate) masked_x: u64,
    /// The gradients of queries, keys and values for each query head, in bf16.
    pub(crate) heads: [u64; 3],
    pub(crate) lse_delta: u64,
    /// The gradients of shared keys and values in f32, summed over their readers.
    pub(crate) shared_kv: Slots,
    /// The gradient of the QKV projection's output.
    pub(crate) qkv: u64,
    pub(crate) recurrent: RecurrentGradients,
}

impl SharedBuffers {
    /// Lays out the buffers for `rows` rows in `sequences` sequences with `pages` pages.
    pub(crate) fn new(
        arena: &mut Arena,
        widths: &Widths,
        [rows, sequences, pages]: [usize; 3],
    ) -> Self {
        let Heads { queries, .. } = widths.heads;
        let (q, k) = (widths.heads.query_row(), widths.heads.key_row());
        let widest = widths.widest() + widths.max_lora_cols();
        let start = arena.0;
        let pages = arena.take_slots::<bf16>(widths.kv_sources + 1, pages * 2 * PAGE * k);
        let counters = arena.take::<u32>(rows.div_ceil(BLOCK_ROWS));
        let zeroed = (start, (arena.0 - start) as usize);
        let shared_kv = arena.take_slots::<bf16>(widths.kv_sources, rows * 2 * k);
        let per_layer_inputs = arena.take::<bf16>(rows * widths.per_layer_row);
        let scratch_start = arena.0;
        Self {
            zeroed,
            shared_kv,
            per_layer_inputs,
            pages,
            counters,
            x: arena.take::<bf16>(rows * widest),
            qkv: arena.take::<f32>(rows * widths.qkv),
            lora_partials: arena
                .take::<f32>(widest.div_ceil(BLOCK_COLUMNS) * rows * widths.max_lora_cols()),
            per_layer_projection: arena.take::<f32>(rows * widths.per_layer_row),

            recurrent: RecurrentRows {
                convolved: arena.take::<f32>(rows * widths.recurrent.convolved),
                results: arena.take::<f32>(rows * widths.recurrent.results),
            },
            backward: BackwardBuffers {
                dh: arena.take::<f32>(rows * widths.hidden),
                dh_bf16: arena.take::<bf16>(rows * widths.hidden),
                dx: arena.take::<bf16>(rows * widest),
                masked_x: arena.take::<bf16>(rows * widest.max(MAX_FUSED_MODULES * widths.hidden)),
                heads: [(); 3].map(|()| arena.take::<bf16>(rows * q)),
                lse_delta: arena.take::<f32>(2 * rows * queries),
                shared_kv: arena.take_slots::<f32>(widths.kv_sources, rows * 2 * k),
                qkv: arena.take::<bf16>(rows * widths.qkv),
                recurrent: RecurrentGradients::new(arena, &widths.recurrent, rows, sequences),
            },
            scratch_bytes: (arena.0 - scratch_start) as usize,
        }
    }
}

/// The memory of a training pass. When it is dropped, the memory is cached for the next pass.
#[derive(Debug)]
struct Lease {
    memory: Option<Buffer<u8>>,
    home: Spare,
}

/// The cached memory of the previous training pass.
pub(crate) type Spare = Arc<Mutex<Option<Buffer<u8>>>>;

impl Lease {
    fn new(gpu: &Gpu, home: &Spare, bytes: usize) -> Result<Self> {
        let spare = lock(home).take().filter(|spare| spare.len() >= bytes);
        let memory = match spare {
            Some(spare) => spare,
            None => Buffer::new(gpu, bytes)?,
        };
        Ok(Self {
            memory: Some(memory),
            home: Arc::clone(home),
        })
    }

    /// Copies `words` from the host to an address within this memory.
    fn write(&mut self, at: u64, words: &[i32]) -> Result<()> {
        let offset = (at - address(&self.memory)) as usize;
        match &mut self.memory {
            Some(memory) => memory.write(offset, bytemuck::cast_slice(words)),
            None => Ok(()),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut home = lock(&self.home);
        if home.is_none() {
            *home = self.memory.take();
        }
    }
}

impl CudaModel {
    pub(crate) fn pass_memory(
        config: &ModelConfig,
        dtype: Dtype,
        lora: Option<&LoraConfig>,
        shape: &PassShape,
    ) -> PassMemory {
        let rows = shape.rows;
        let widths = Widths::new(config, lora);
        let input = Arena::measure(|arena| arena.take::<f32>(rows * widths.hidden));
        let layer = Arena::measure(|arena| Activations::new(arena, &widths, rows));
        // This estimate assumes completions of at least 16 tokens, each with at most one extra
        // page.
        let (pages, sequences) = (rows / 8 + 1, rows / 16 + 1);
        let state = config
            .recurrent
            .as_ref()
            .map_or(0, |net| net.state_floats(config.hidden_size));
        let working = Arena::measure(|arena| {
            SharedBuffers::new(arena, &widths, [rows, sequences, pages]);
            // The estimate assumes that each prompt has eight completions.
            arena.take::<f32>(sequences.div_ceil(8) * state);
        });
        let lora_weights = (0..config.layers).flat_map(|layer| {
            let matmuls = lora_columns(lora, config, layer)
                .into_iter()
                .zip(FUSED_MODULES);
            matmuls.map(move |(lora_cols, modules)| {
                let b = lora_cols.next_multiple_of(ROW_ALIGNMENT)
                    * matmul_columns(config, layer, modules);
                b + lora_cols * config.widths(layer, modules[0]).0
            })
        });
        let columns = lora_weights.sum::<usize>();
        PassMemory {
            weights: gpu_weight_bytes(config, dtype) + size_of::<bf16>() * columns,
            layers: config.layers,
            layer: layer + input,
            input,
            working: working + input,
            vocabulary: Self::vocabulary_bytes(config, shape.targets),
        }
    }

    /// Allocates the memory that the next training passes share.
    pub(crate) fn reserve_training_memory(&self, bytes: usize) -> Result<()> {
        Lease::new(&self.gpu, &lock(&self.state).spare, bytes).map(drop)
    }

    /// Frees the buffers that the last training pass cached for the next one.
    pub(crate) fn free_training_memory(&self) {
        let state = &mut *lock(&self.state);
        state.vocabulary = None;
        *lock(&state.spare) = None;
        // Querying the free memory also trims this process's memory pool.
        self.gpu.free_bytes();
    }

    /// Runs the forward pass over packed sequences.
    pub(crate) fn forward(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        dropout: Option<Dropout>,
        keep: Option<LayersToSave>,
    ) -> Result<CudaActivations> {
        let gpu = &*self.gpu;
        let on_gpu = adapter
            .map(|a| crate::cuda::prepare_adapter(gpu, a, &self.config))
            .transpose()?;
        let lora = adapter.map(Adapter::config);
        let state = &mut *lock(&self.state);
        let keep = if adapter.is_some() { keep } else { None };
        let plan = TrainingPlan::new(gpu, &self.config, rows)?;
        let mut saved = self.allocate_saved(state, plan, lora, keep)?;
        if let Some(dropout) = dropout.filter(|d| d.p > 0.0 && adapter.is_some()) {
            saved.dropout = Some(CudaDropout::new(gpu, dropout, &rows.keys)?);
        }
        if let Some(adapter) = &on_gpu {
            state.load_adapter(gpu, adapter)?;
        }
        saved.plan.step.at.rope = state.work.rope_tables(self, saved.plan.longest)?;
        let weights = &state.weights;
        if let Some(per_layer) = &weights.per_layer {
            let words = per_layer.look_up(&rows.tokens, rows.len());
            saved.memory.write(saved.work.per_layer_inputs, &words)?;
        }
        let mut pass = self.pass(&saved, on_gpu.as_deref(), &mut state.matmuls);
        pass.embed(weights)?;
        for (index, layer) in weights.layers.iter().enumerate() {
            pass.step = saved.step(index);
            pass.layer(layer)?;
        }
        Ok(saved)
    }

    /// Prepares the launches of a pass.
    pub(crate) fn pass<'a>(
        &'a self,
        saved: &'a CudaActivations,
        adapter: Option<&'a CudaAdapter>,
        matmuls: &'a mut Matmuls,
    ) -> CudaPass<'a> {
        matmuls.clear_plans_if_full();
        CudaPass {
            gpu: &self.gpu,
            config: &self.config,
            adapter,
            step: saved.step(0),
            attended: saved.plan.attended,
            dropout: saved.dropout.as_ref(),
            is_sliced: self.is_sliced,
            is_packed: self.is_packed,
            matmuls,
            max_fused_dequant_rows: crate::cuda::quantized::MAX_FUSED_DEQUANT_ROWS,
        }
    }

    /// Allocates and lays out the memory of a training pass.
    fn allocate_saved(
        &self,
        state: &GpuState,
        plan: TrainingPlan,
        lora: Option<&LoraConfig>,
        keep: Option<LayersToSave>,
    ) -> Result<CudaActivations> {
        let (widths, layers) = (Widths::new(&self.config, lora), self.config.layers);
        let rows = plan.step.rows;
        let first_saved_layer = layers - keep.map_or(0, |keep| keep.layers.min(layers));
        let lay_out = |arena: &mut Arena| {
            let work = SharedBuffers::new(arena, &widths, [rows, plan.step.sequences, plan.pages]);
            let mut stream = |_| arena.take::<f32>(rows * widths.hidden);
            let stream: Vec<u64> = if keep.is_some() {
                (0..=layers).map(stream).collect()
            } else {
                let alternating = [0, 1].map(&mut stream);
                (0..=layers).map(|layer| alternating[layer % 2]).collect()
            };
            let mut all = Vec::with_capacity(layers);
            for index in 0..layers {
                if index > 0 && index < first_saved_layer {
                    all.push(all[0]);
                } else {
                    all.push(Activations::new(arena, &widths, rows));
                }
            }
            (work, stream, all)
        };
        let memory = Lease::new(&self.gpu, &state.spare, Arena::measure(lay_out))?;
        let start = address(&memory.memory);
        let (work, stream, all) = lay_out(&mut Arena(start));
        self.gpu.zero(work.zeroed.0, work.zeroed.1)?;
        Ok(CudaActivations {
            requires_grad: keep.is_some(),
            scored: None,
            plan,
            stream,
            layers: all,
            first_saved_layer,
            kv_sharing: (0..layers)
                .map(|layer| KvSharing::new(&self.config, layer))
                .collect(),
            work,
            dropout: None,
            memory,
        })
    }
}

impl CudaActivations {
    /// Returns the launch parameters for layer `index`.
    pub(crate) fn step(&self, index: usize) -> Step {
        let (step, own, work) = (self.plan.step, &self.layers[index], &self.work);
        let source = self.kv_sharing[index].index();
        Step {
            at: Addresses {
                h: self.stream[index],
                post_attn_residual: own.post_attn_residual,
                next: self.stream[index + 1],
                x: work.x,
                attn_output: own.attn_output,
                ungated: own.ungated,
                recurrent: work.recurrent,
                qkv: own.qkv.unwrap_or(work.qkv),
                q: own.q,
                pages: work.pages.at(source.unwrap_or(work.shared_kv.count)),
                kv: source.map_or(own.kv, |source| work.shared_kv.at(source)),
                lse: own.lse,
                gate_up: own.gate_up,
                down_lora: if self.requires_grad { own.down_lora } else { 0 },
                results: own.results,
                post_mlp_residual: own.post_mlp_residual,
                per_layer_inputs: work.per_layer_inputs,
                per_layer_projection: work.per_layer_projection,
                per_layer_gate: own.per_layer_gate,
                lora_partials: work.lora_partials,
                counters: work.counters,
                ..step.at
            },
            ..step
        }
    }

    pub(crate) fn last(&self) -> u64 {
        self.stream[self.stream.len() - 1]
    }
}
