//! Frozen weights and adapters on a GPU, in bf16.
//!
//! Linear layers with the same input (Q, K and V; gate and up) are fused into one matmul, together
//! with their LoRA. The weights are `[W, s B]` and the input is `[x, x Aᵀ]`, so the output is `W x
//! + s B A x`, accumulated in f32 and rounded once.

use half::bf16;

use super::{
    CudaModel,
    driver::{Buffer, Gpu, resize_buffer},
    ops::copy::copy_columns,
    quantized::QuantizedWeights,
};
use crate::{
    adapter::{Adapter, LayerPairs},
    attention::Attention,
    cuda::passes::mixers::CudaMixer,
    cuda::passes::mixers::recurrent::{CudaRecurrent, HostRecurrent},
    gradients::another_adapter,
    kernels::{
        bf16::{round, to_bf16},
        blocks::Blocks,
        thread_pool,
    },
    load::{LayerLinears, LayerNorms, RmsNorm},
};
use tina_model_files::{
    LoraPart, Result,
    config::ModelConfig,
    lora::{
        LoraConfig,
        LoraModule::{self, Down, Gate, K, O, PerLayerGate, PerLayerProjection, Q, Up, V},
    },
    tensors::with_slices,
};

/// The modules that are fused into each matmul that a layer may have. The constants below index this
/// array.
pub(super) const FUSED_MODULES: [&[LoraModule]; MATMULS] = [
    &[Q, K, V],
    &[O],
    &[Gate, Up],
    &[Down],
    &[PerLayerGate],
    &[PerLayerProjection],
];
pub(super) const MATMULS: usize = 6;
pub(crate) const QKV: usize = 0;
pub(super) const OUT: usize = 1;
pub(super) const GATE_UP: usize = 2;
pub(super) const DOWN: usize = 3;
pub(super) const PER_LAYER_GATE: usize = 4;
pub(super) const PER_LAYER_PROJECTION: usize = 5;
/// The number of LoRA columns (x Aᵀ) is padded to a multiple of `LORA_ALIGNMENT`. In bf16 that is
/// one 32-byte memory sector.
const LORA_ALIGNMENT: usize = 16;
/// Rows of weights start at multiples of 128 bytes, so that a tile's row is one line of the cache.
pub(super) const ROW_ALIGNMENT: usize = 64;
/// Each module's LoRA columns (x Aᵀ) start at a multiple of `PAIR_ALIGNMENT` columns, which is 16
/// bytes in bf16.
const PAIR_ALIGNMENT: usize = 8;

/// The part of [`FUSED_MODULES`] that this model's layers have.
pub(super) fn fused_modules(model: &ModelConfig) -> &'static [&'static [LoraModule]] {
    if model.per_layer_input_size > 0 {
        return &FUSED_MODULES;
    }
    &FUSED_MODULES[..PER_LAYER_GATE]
}

/// The frozen weights of one layer.
#[derive(Debug)]
pub(crate) struct CudaLayer {
    pub(super) index: usize,
    /// The weight of the RMSNorm before attention. Norm weights are f32, because some model
    /// families store the weight minus 1, and adding the 1 in bf16 would lose half of the digits.
    pub(super) input_norm: Buffer<f32>,
    pub(super) post_norm: Buffer<f32>,
    pub(crate) q_norm: Option<Buffer<f32>>,
    pub(crate) k_norm: Option<Buffer<f32>>,
    /// The biases of q, k and v.
    pub(crate) bias: Option<Buffer<bf16>>,
    /// The fused linear layers, in the order of [`fused_modules`].
    pub(crate) linears: Vec<CudaLinear>,
    /// The norms on the outputs of attention, the MLP and the per-layer embedding, if the model has them.
    pub(super) output_norms: [Option<Buffer<f32>>; 3],
    /// The factor by which the layer's output is multiplied.
    pub(super) scalar: Option<f32>,
    pub(super) mixer: CudaMixer,
}

/// A linear layer that will be copied to the GPU.
pub(crate) struct HostLinear {
    /// The weight matrix, `[out_features, in_features]` (output features by input features).
    pub(crate) weight: HostWeight,
    pub(crate) in_features: usize,
    pub(crate) bias: Option<Vec<bf16>>,
}

/// The weights of a linear layer. Layers that are fused must use the same variant.
pub(crate) enum HostWeight {
    Bf16(Vec<bf16>),
    Blocks(Blocks),
}

impl CudaLayer {
    /// Copies layer `index` to the GPU.
    pub(crate) fn new(
        gpu: &Gpu,
        config: &ModelConfig,
        index: usize,
        norms: &LayerNorms,
        linears: &LayerLinears<HostLinear>,
        recurrent: Option<&HostRecurrent>,
    ) -> Result<Self> {
        let bias: Vec<bf16> = (linears.iter())
            .flat_map(|linear| linear.bias.iter().flatten().copied())
            .collect();
        let has_bias = !bias.is_empty();
        let norm = |norm: &RmsNorm| Buffer::from_slice(gpu, &norm.weight);
        let optional = |own: &Option<RmsNorm>| own.as_ref().map(norm).transpose();
        let fused = fused_modules(config).iter().map(|modules| {
            let mut parts: Vec<&HostLinear> = modules
                .iter()
                .filter_map(|module| linears.get(*module))
                .collect();
            if modules.contains(&Q) {
                let net = recurrent.and_then(|layer| layer.net.as_ref());
                parts.extend(net.map(|net| &net.gates));
            }
            CudaLinear::new(gpu, &parts)
        });
        let [attention, mlp, per_layer] = norms.results.each_ref().map(optional);
        Ok(Self {
            index,
            input_norm: norm(&norms.input)?,
            post_norm: norm(&norms.post_attention)?,
            q_norm: optional(&norms.q)?,
            k_norm: optional(&norms.k)?,
            bias: has_bias
                .then(|| Buffer::from_slice(gpu, &bias))
                .transpose()?,
            linears: fused.collect::<Result<_>>()?,
            output_norms: [attention?, mlp?, per_layer?],
            scalar: norms.scalar,
            mixer: match recurrent {
                Some(layer) => CudaMixer::Recurrent(CudaRecurrent::new(gpu, layer)?),
                None => CudaMixer::Attention(Attention::new(config, index)),
            },
        })
    }

    pub(super) fn has_per_layer_input(&self) -> bool {
        self.linears.len() > PER_LAYER_GATE
    }
}

/// A frozen matrix W `[out_features, in_features]`.
#[derive(Debug)]
pub(crate) struct CudaLinear {
    pub(super) weights: CudaWeights,
    pub(crate) out_features: usize,
    pub(super) in_features: usize,
    /// The stacked A matrices of the loaded adapter, `[lora_cols, in_features]`. Every adapter is copied
    /// to the same addresses, so that CUDA graphs stay valid.
    pub(super) lora_a: Option<Buffer<bf16>>,
}

#[derive(Debug)]
pub(super) enum CudaWeights {
    /// Unquantized weights, `[out_features, in_features + room]`. The last `room` columns are reserved for an
    /// adapter's B matrix, multiplied by the LoRA scale.
    Bf16 {
        values: Buffer<bf16>,
        room: usize,
    },
    Blocks(QuantizedWeights),
}

impl CudaLinear {
    /// Uploads layers that have the same input, concatenated along the output dimension.
    pub(crate) fn new(gpu: &Gpu, parts: &[&HostLinear]) -> Result<Self> {
        let in_features = parts.first().map_or(1, |part| part.in_features);
        let (mut values, mut blocks) = (Vec::new(), Vec::new());
        for part in parts {
            match &part.weight {
                HostWeight::Bf16(own) => values.push(&own[..]),
                HostWeight::Blocks(own) => blocks.push(own),
            }
        }
        let (out_features, weights) = if blocks.is_empty() {
            let all: Vec<bf16>;
            let values = match values[..] {
                [one] => one,
                _ => {
                    all = values.concat();
                    &all
                }
            };
            let (values, len) = (Buffer::from_slice(gpu, values)?, values.len());
            (len / in_features, CudaWeights::Bf16 { values, room: 0 })
        } else {
            let out_features = blocks.iter().map(|part| part.rows).sum();
            (
                out_features,
                CudaWeights::Blocks(QuantizedWeights::new(gpu, &blocks)?),
            )
        };
        Ok(Self {
            weights,
            out_features,
            in_features,
            lora_a: None,
        })
    }

    /// Copies A, and copies B into the columns after the frozen weights.
    fn adapt(&mut self, gpu: &Gpu, adapter: &Buffer<bf16>, layout: &FusedLoraLayout) -> Result<()> {
        let (out_features, in_features) = (self.out_features, self.in_features);
        let lora_cols = layout.lora_cols;
        let a = resize_buffer(gpu, &mut self.lora_a, lora_cols * in_features)?;
        copy_columns(
            gpu,
            (adapter.at(layout.a), in_features),
            (a, in_features),
            in_features,
            lora_cols,
        )?;

        let b = match &mut self.weights {
            CudaWeights::Bf16 { values, room } => {
                if lora_cols > *room {
                    let stride = in_features + lora_cols.next_multiple_of(ROW_ALIGNMENT);
                    let wider = Buffer::new(gpu, out_features * stride)?;
                    let from = (values.at(0), in_features + *room);
                    copy_columns(gpu, from, (wider.at(0), stride), in_features, out_features)?;
                    (*values, *room) = (wider, stride - in_features);
                }
                (values.at(in_features), in_features + *room)
            }
            CudaWeights::Blocks(blocks) => (
                resize_buffer(gpu, &mut blocks.b, out_features * lora_cols)?,
                lora_cols,
            ),
        };
        copy_columns(
            gpu,
            (adapter.at(layout.b), lora_cols),
            b,
            lora_cols,
            out_features,
        )
    }
}

/// The weights of an adapter on a GPU.
#[derive(Debug)]
pub(crate) struct CudaAdapter {
    weights: Buffer<bf16>,
    /// The offsets into `weights`, by layer and matmul.
    pub(super) layout: AdapterLayout,
}

/// Adapters with the same layout need the same kernel launches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AdapterLayout(Vec<[FusedLoraLayout; MATMULS]>);

/// The offsets of one fused matmul's LoRA weights in the adapter's buffer: the stacked A
/// `[lora_cols, in_features]`, and B times the LoRA scale `[out_features, lora_cols]`. The modules' A matrices
/// are concatenated by rows, so their B matrices form a block-diagonal matrix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FusedLoraLayout {
    a: usize,
    b: usize,
    lora_cols: usize,
    pairs: Vec<PairLayout>,
}

/// The position of one module's LoRA pair within its fused matmul.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PairLayout {
    pub(super) module: LoraModule,
    pub(super) rank: usize,
    /// The module's first column in x Aᵀ, which is a multiple of [`PAIR_ALIGNMENT`].
    pub(super) column: usize,
    /// The module's first row in the fused weight matrix. `out_features` is its number of rows.
    pub(super) first: usize,
    pub(super) out_features: usize,
    /// The offset of the module's gradients in the flat gradient buffer. The gradient of A precedes
    /// that of Bᵀ.
    pub(super) parameter: usize,
}

/// The GPU addresses of one module's A and B, and the offset of their gradients.
pub(super) struct PairPlace {
    pub(super) a: u64,
    pub(super) b: u64,
    pub(super) b_stride: usize,
    pub(super) gradient: usize,
}

impl PairLayout {
    /// The column of x Aᵀ at which the next module starts.
    pub(super) fn end_column(&self) -> usize {
        self.column + self.rank.next_multiple_of(PAIR_ALIGNMENT)
    }
}

/// The output width of a fused matmul. The LoRA modules come first, and then DeltaNet's gate
/// projections, which have no adapter.
pub(super) fn matmul_columns(model: &ModelConfig, layer: usize, modules: &[LoraModule]) -> usize {
    let gates = match model.recurrent_of(layer).and_then(|net| net.heads) {
        Some(heads) if modules.contains(&Q) => heads.value_row() + 2 * heads.values,
        _ => 0,
    };
    let columns = modules.iter().map(|module| model.widths(layer, *module).1);
    columns.sum::<usize>() + gates
}

/// Returns the largest QKV output width and the largest `o_proj` input width over all layers.
pub(super) fn mixer_columns(model: &ModelConfig) -> [usize; 2] {
    let first = (0..model.layers).map(|l| matmul_columns(model, l, FUSED_MODULES[QKV]));
    let second = (0..model.layers).map(|l| model.widths(l, O).0);
    [first.max().unwrap_or(0), second.max().unwrap_or(0)]
}

impl CudaModel {
    /// The number of weights in the largest matrix of a layer.
    pub(crate) fn largest_matrix(config: &ModelConfig) -> usize {
        let of_layer = |layer| {
            let size = |modules: &[LoraModule]| {
                config.widths(layer, modules[0]).0 * matmul_columns(config, layer, modules)
            };
            FUSED_MODULES.map(size).into_iter().max()
        };
        (0..config.layers).filter_map(of_layer).max().unwrap_or(0)
    }
}

/// The padded number of LoRA columns (x Aᵀ) in each of a layer's matmuls.
pub(super) fn lora_columns(
    lora: Option<&LoraConfig>,
    model: &ModelConfig,
    layer: usize,
) -> [usize; MATMULS] {
    let Some(lora) = lora else {
        return [0; MATMULS];
    };
    FUSED_MODULES.map(|modules| {
        let is_adapted =
            |module: &&LoraModule| lora.adapts(**module) && model.has_module(layer, **module);
        let columns =
            modules.iter().filter(is_adapted).count() * lora.rank.next_multiple_of(PAIR_ALIGNMENT);
        columns.next_multiple_of(LORA_ALIGNMENT)
    })
}

impl CudaAdapter {
    pub(crate) fn new(gpu: &Gpu, adapter: &Adapter, model: &ModelConfig) -> Result<Self> {
        let packed = thread_pool::map(adapter.layers.len(), |index| {
            pack_layer(adapter, model, index)
        });
        let packed: Vec<_> = packed.into_iter().collect::<Result<_>>()?;
        let mut weights = Buffer::new(gpu, packed.iter().map(|(_, values)| values.len()).sum())?;

        let mut layouts = Vec::with_capacity(packed.len());
        let (mut start, mut parameter) = (0, 0);
        for (index, (mut layer, values)) in packed.into_iter().enumerate() {
            weights.write(start, &values)?;
            for layout in &mut layer {
                layout.a += start;
                layout.b += start;
                for pair in &mut layout.pairs {
                    pair.parameter = parameter;
                    parameter +=
                        pair.rank * (model.widths(index, pair.module).0 + pair.out_features);
                }
            }
            start += values.len();
            layouts.push(layer);
        }
        Ok(Self {
            weights,
            layout: AdapterLayout(layouts),
        })
    }

    /// Allocates an adapter with this layout, whose matrices a kernel then writes.
    pub(super) fn zeros_like(&self, gpu: &Gpu) -> Result<Self> {
        Ok(Self {
            weights: Buffer::zeros(gpu, self.weights.len())?,
            layout: self.layout.clone(),
        })
    }

    /// Fails if the adapter doesn't adapt this module.
    pub(super) fn place_of(&self, part: &LoraPart) -> Result<PairPlace> {
        for layout in &self.layout.0[part.layer] {
            if let Some(pair) = layout.pairs.iter().find(|pair| pair.module == part.module) {
                let in_features = (layout.b - layout.a) / layout.lora_cols;
                let b = layout.b + pair.first * layout.lora_cols + pair.column;
                return Ok(PairPlace {
                    a: self.weights.at(layout.a + pair.column * in_features),
                    b: self.weights.at(b),
                    b_stride: layout.lora_cols,
                    gradient: pair.parameter,
                });
            }
        }
        Err(another_adapter())
    }

    pub(super) fn to_values(&self) -> Result<Vec<f32>> {
        let mut values = vec![bf16::ZERO; self.weights.len()];
        self.weights.read(0, &mut values)?;
        Ok(values.into_iter().map(bf16::to_f32).collect())
    }

    /// Copies the adapter's matrices into `layers`.
    pub(super) fn load_adapter(&self, gpu: &Gpu, layers: &mut [CudaLayer]) -> Result<()> {
        for (layer, layouts) in layers.iter_mut().zip(&self.layout.0) {
            for (linear, layout) in layer.linears.iter_mut().zip(layouts) {
                if layout.lora_cols > 0 {
                    linear.adapt(gpu, &self.weights, layout)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn lora_cols(&self, layer: usize, matmul: usize) -> usize {
        self.layout.0[layer][matmul].lora_cols
    }

    pub(super) fn pairs(&self, layer: usize, matmul: usize) -> &[PairLayout] {
        &self.layout.0[layer][matmul].pairs
    }

    /// The largest number of LoRA columns in any matmul.
    pub(super) fn widest(&self) -> usize {
        let all = self.layout.0.iter().flatten();
        all.map(|layout| layout.lora_cols).max().unwrap_or(0)
    }
}

/// Returns a layer's LoRA matrices in bf16, with their offsets in these values.
fn pack_layer(
    adapter: &Adapter,
    model: &ModelConfig,
    index: usize,
) -> Result<([FusedLoraLayout; MATMULS], Vec<bf16>)> {
    let mut layer: [FusedLoraLayout; MATMULS] = Default::default();
    let mut values = Vec::new();
    let all_lora_cols = lora_columns(Some(&adapter.config), model, index);
    for ((layout, modules), lora_cols) in layer.iter_mut().zip(FUSED_MODULES).zip(all_lora_cols) {
        layout.lora_cols = lora_cols;
        layout.stack(
            &adapter.layers[index],
            modules,
            adapter.config.scale(),
            (model, index),
            &mut values,
        )?;
    }
    Ok((layer, values))
}

impl FusedLoraLayout {
    /// Appends the LoRA matrices of `modules` to `values`, stacked for one fused matmul.
    fn stack(
        &mut self,
        pairs: &LayerPairs,
        modules: &[LoraModule],
        scale: f32,
        (model, layer): (&ModelConfig, usize),
        values: &mut Vec<bf16>,
    ) -> Result<()> {
        let lora_cols = self.lora_cols;
        let in_features = model.widths(layer, modules[0]).0;
        let all = matmul_columns(model, layer, modules);
        self.a = values.len();
        self.b = self.a + lora_cols * in_features;
        values.resize(self.b + all * lora_cols, bf16::ZERO);
        let (mut column, mut first) = (0, 0);
        for module in modules {
            let out_features = model.widths(layer, *module).1;
            if let Some(pair) = &pairs[*module as usize] {
                let rank = pair.rank();
                with_slices(&[&pair.a, &pair.b], |s| {
                    let a = &mut values[self.a + column * in_features..][..rank * in_features];
                    to_bf16(s[0], a);
                    let rows = values[self.b + first * lora_cols..].chunks_exact_mut(lora_cols);
                    for (to, from) in rows.zip(s[1].chunks_exact(rank)) {
                        let to = to[column..].iter_mut().zip(from);
                        to.for_each(|(to, from)| *to = round(scale * from));
                    }
                })?;
                self.pairs.push(PairLayout {
                    module: *module,
                    rank,
                    column,
                    first,
                    out_features,
                    parameter: 0,
                });
                column += rank.next_multiple_of(PAIR_ALIGNMENT);
            }
            first += out_features;
        }
        Ok(())
    }
}
