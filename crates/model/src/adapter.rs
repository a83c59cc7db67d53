//! LoRA adapter weights: the matrices A and B of every layer, their packed copies for the matmul
//! kernels, and loading and saving in PEFT's format.

mod embeddings;
mod folder;
mod random;

pub use folder::AdapterFolder;

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, OnceLock},
};

use candle_core::{DType, Tensor};
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use safetensors::{Dtype, SafeTensors, tensor::TensorView};

use crate::{
    cuda::{CudaAdapter, Gpu},
    kernels::scatter::mix,
    kernels::{matmul::Packed, thread_pool},
    load::Device,
};
use tina_model_files::{
    ModelError, Result,
    config::{Architecture, ModelConfig, StoredMatrix},
    lora::{LoraConfig, LoraModule},
    tensors::{cpu_tensor, with_slices},
};

/// The LoRA matrices A and B of one module. They are packed for the matmul kernels on first use.
#[derive(Clone, Debug)]
pub(crate) struct LoraPair {
    pub(crate) a: Tensor,
    pub(crate) b: Tensor,
    packed: Arc<OnceLock<PackedPair>>,
    packed_backward: Arc<OnceLock<PackedPair>>,
}

/// The LoRA matrices A and B, packed for the forward matmuls (`x Aᵀ`, `t Bᵀ`) or the backward ones
/// (`u A`, `dY B`). Here t is the LoRA down-projection of x, and u is its gradient.
#[derive(Debug)]
pub(crate) struct PackedPair {
    pub(crate) a: Packed,
    pub(crate) b: Packed,
}

impl LoraPair {
    fn new(a: Tensor, b: Tensor) -> Self {
        Self {
            a,
            b,
            packed: Arc::default(),
            packed_backward: Arc::default(),
        }
    }

    pub(crate) fn rank(&self) -> usize {
        self.a.dims()[0]
    }

    fn pack<'a>(
        &self,
        cell: &'a OnceLock<PackedPair>,
        pack: fn(&[f32], usize, usize) -> Packed,
    ) -> candle_core::Result<&'a PackedPair> {
        if let Some(packed) = cell.get() {
            return Ok(packed);
        }
        let ((rank, inner), (outer, _)) = (self.a.dims2()?, self.b.dims2()?);
        let pair = with_slices(&[&self.a, &self.b], |s| PackedPair {
            a: pack(s[0], rank, inner),
            b: pack(s[1], outer, rank),
        })?;
        // Two threads may pack the matrices at the same time. Both compute the same values, so
        // either result can be kept.
        Ok(cell.get_or_init(|| pair))
    }

    pub(crate) fn packed(&self) -> candle_core::Result<&PackedPair> {
        self.pack(&self.packed, Packed::transposed)
    }

    pub(crate) fn packed_backward(&self) -> candle_core::Result<&PackedPair> {
        self.pack(&self.packed_backward, Packed::direct)
    }
}

/// The LoRA pairs (A and B) of one layer, in the order of [`LoraModule::ALL`].
pub(crate) type LayerPairs = [Option<LoraPair>; 7];

/// A LoRA adapter: f32 matrices A `[rank, inner]` and B `[outer, rank]` for the target modules of
/// every layer. An adapter is immutable, and clones share the weights.
///
/// The parameters are the same as in PEFT. If a model fuses several modules into one matrix (such
/// as `qkv_proj`), that matrix has one A and one B. Each module's pair then holds the shared A and
/// its own rows of B.
#[derive(Clone, Debug)]
pub struct Adapter {
    pub(crate) config: Arc<LoraConfig>,
    pub(crate) layers: Arc<Vec<LayerPairs>>,
    architecture: Architecture,
    /// For each layer, the base model's weight matrices that have LoRA, as the model's files store
    /// them (some are fused, such as `qkv_proj`).
    pub(crate) matrices: Arc<Vec<Vec<StoredMatrix>>>,
    on_gpu: Arc<OnceLock<Arc<CudaAdapter>>>,
}

impl Adapter {
    /// Creates a new adapter as PEFT does: A uniform in ±1/√inner (Kaiming with a = √5), and B
    /// zero.
    ///
    /// # Errors
    /// Fails if `lora` is out of range.
    pub fn init(lora: &LoraConfig, model: &ModelConfig, seed: u64) -> Result<Self> {
        Self::build(lora, model, |layer, module, matrix| {
            let (inner, outer) = model.widths(layer, module);
            // Modules that are fused into one matrix share the same A.
            let first = matrix.modules[0];
            let place = mix((layer as u64) << 8 | first as u64);
            let mut rng = ChaCha8Rng::seed_from_u64(seed ^ place);
            let bound = 1.0 / (inner as f32).sqrt();
            let a: Vec<f32> = (0..lora.rank * inner)
                .map(|_| rng.random_range(-bound..bound))
                .collect();
            let a = cpu_tensor(a, (lora.rank, inner))?;
            let b = cpu_tensor(vec![0.0; outer * lora.rank], (outer, lora.rank))?;
            Ok(LoraPair::new(a, b))
        })
    }

    /// Reads PEFT's `adapter_model.safetensors`, and prepares it for sampling on `device`.
    ///
    /// # Errors
    /// Fails if a tensor is missing, is unexpected, has the wrong shape, isn't F32, F16 or BF16, or
    /// contains NaN or infinity. The error names the tensor.
    pub fn from_safetensors(
        bytes: &[u8],
        lora: &LoraConfig,
        model: &ModelConfig,
        device: &Device,
    ) -> Result<Self> {
        Self::read(bytes, lora, model, device, &Quirks::default())
    }

    /// Like [`Adapter::from_safetensors`], but also accepts files from other programs that differ
    /// from Tina's in the ways listed in `quirks`.
    fn read(
        bytes: &[u8],
        lora: &LoraConfig,
        model: &ModelConfig,
        device: &Device,
        quirks: &Quirks,
    ) -> Result<Self> {
        let file = SafeTensors::deserialize(bytes)
            .map_err(|error| ModelError::Adapter(format!("not a safetensors file: {error}")))?;
        let names = model.architecture.family().names;
        let stored = file.names().into_iter();
        let stored: HashMap<String, &str> = stored
            .map(|name| (names.with_usual_peft_prefix(&plain_name(name)), name))
            .collect();
        let adapter = Self::build(lora, model, |layer, module, matrix| {
            let (inner, own) = model.widths(layer, module);
            let rows = |module: &LoraModule| model.widths(layer, *module).1;
            let before = matrix.modules.iter().take_while(|other| **other != module);
            let first: usize = before.map(rows).sum();
            let outer: usize = matrix.modules.iter().map(rows).sum();
            // If the file has no LoRA weights for this layer, A and B are set to zero. They then
            // have no effect on the output, and training doesn't change them.
            let has = |side| stored.contains_key(&names.in_peft(layer, &matrix.path, side));
            let is_there = !quirks.is_partial || has("A") || has("B");
            let load = |side: &str, shape: [usize; 2]| {
                let name = names.in_peft(layer, &matrix.path, side);
                if !is_there {
                    return Ok(cpu_tensor(vec![0.0; shape[0] * shape[1]], &shape[..])?);
                }
                let found = stored.get(&name).copied().unwrap_or(&name);
                let view = file.tensor(found).map_err(|_| ModelError::MissingTensor {
                    name: name.clone(),
                    expected: shape.to_vec(),
                    place: "the adapter".into(),
                })?;
                read_view(&name, &view, &shape)
            };
            let b = load("B", [outer, lora.rank])?.narrow(0, first, own)?;
            let pair = LoraPair::new(load("A", [lora.rank, inner])?, b.contiguous()?);
            if matches!(device, Device::Cpu) {
                pair.packed()?;
            }
            Ok(pair)
        })?;
        let known: HashSet<String> = adapter.parameter_names().into_iter().collect();
        let is_extra = |name: &&String| {
            !(known.contains(*name) || quirks.has_embeddings && embeddings::is_embedding(name))
        };
        if let Some(extra) = stored.keys().find(is_extra) {
            return Err(ModelError::Adapter(format!(
                "tensor `{extra}` does not belong to an adapter of rank {} on {} modules; check that the LoRA rank and target modules match the adapter file",
                lora.rank,
                lora.target_modules.len()
            )));
        }
        if let Device::Cuda(gpu) = device {
            adapter.on_gpu(gpu, model)?;
        }
        Ok(adapter)
    }

    /// Returns the weights in GPU memory. They are uploaded on first use.
    pub(crate) fn on_gpu(&self, gpu: &Gpu, model: &ModelConfig) -> Result<Arc<CudaAdapter>> {
        if let Some(there) = self.on_gpu.get() {
            return Ok(Arc::clone(there));
        }
        let made = Arc::new(CudaAdapter::new(gpu, self, model)?);
        Ok(Arc::clone(self.on_gpu.get_or_init(|| made)))
    }

    /// Creates an adapter by calling the closure `pair` in parallel for each target module. The
    /// closure receives the layer, the module and the base model's matrix that contains the module,
    /// and returns A and B.
    fn build(
        lora: &LoraConfig,
        model: &ModelConfig,
        pair: impl Fn(usize, LoraModule, &StoredMatrix) -> Result<LoraPair> + Sync,
    ) -> Result<Self> {
        lora.check()?;
        let names = model.architecture.family().names;
        let adapted = |module: &LoraModule| lora.target_modules.contains(module);
        let of_layer = |layer| {
            let mut matrices = names.matrices(model.kind_of(layer));
            matrices.retain(|matrix| matrix.modules.iter().any(adapted));
            matrices
        };
        let matrices: Vec<Vec<StoredMatrix>> = (0..model.layers).map(of_layer).collect();
        let mut all = matrices.iter().flatten();
        if let Some(matrix) = all.find(|m| !m.modules.iter().all(adapted)) {
            let names: Vec<_> = matrix.modules.iter().map(|m| m.name()).collect();
            return Err(ModelError::Adapter(format!(
                "{} are fused into one matrix in this model ({}): list all of them in lora.target_modules, or none",
                names.join(" and "),
                matrix.path
            )));
        }
        let modules = LoraModule::ALL;
        let mut found: Vec<Result<Option<LoraPair>>> = Vec::new();
        found.resize_with(model.layers * modules.len(), || Ok(None));
        thread_pool::for_each_chunk(&mut found, 1, |i, place| {
            let (layer, module) = (i / modules.len(), modules[i % modules.len()]);
            let matrix = matrices[layer].iter().find(|m| m.modules.contains(&module));
            place[0] = matrix.map(|matrix| pair(layer, module, matrix)).transpose();
        });
        let mut layers = vec![LayerPairs::default(); model.layers];
        for (slot, pair) in layers.iter_mut().flatten().zip(found) {
            *slot = pair?;
        }
        Ok(Self {
            config: Arc::new(lora.clone()),
            layers: Arc::new(layers),
            architecture: model.architecture,
            matrices: Arc::new(matrices),
            on_gpu: Arc::default(),
        })
    }

    pub fn config(&self) -> &LoraConfig {
        &self.config
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (usize, LoraModule, &LoraPair)> {
        self.layers.iter().enumerate().flat_map(|(layer, pairs)| {
            let named = LoraModule::ALL.into_iter().zip(pairs);
            named.filter_map(move |(m, p)| p.as_ref().map(|p| (layer, m, p)))
        })
    }

    /// Returns all LoRA matrices, ordered by layer, then by module, with A before B.
    pub fn parameters(&self) -> Vec<Tensor> {
        let mut all = Vec::new();
        for (pairs, matrices) in self.layers.iter().zip(self.matrices.iter()) {
            for matrix in matrices {
                let own = matrix.modules.iter();
                let own: Vec<&LoraPair> = own.filter_map(|m| pairs[*m as usize].as_ref()).collect();
                let [first, rest @ ..] = &own[..] else {
                    continue;
                };
                all.push(first.a.clone());
                let b: Vec<&Tensor> = own.iter().map(|pair| &pair.b).collect();
                // Concatenating matrices of the same width can't fail.
                let joined = (!rest.is_empty())
                    .then(|| Tensor::cat(&b, 0).ok())
                    .flatten();
                all.push(joined.unwrap_or_else(|| first.b.clone()));
            }
        }
        all
    }

    /// PEFT's names for [`Adapter::parameters`].
    pub fn parameter_names(&self) -> Vec<String> {
        let names = self.architecture.family().names;
        let mut all = Vec::new();
        for (layer, matrices) in self.matrices.iter().enumerate() {
            for matrix in matrices {
                all.extend(["A", "B"].map(|side| names.in_peft(layer, &matrix.path, side)));
            }
        }
        all
    }

    /// The number of trainable parameters.
    pub fn parameter_count(&self) -> u64 {
        let sizes = self.parameters().into_iter();
        sizes.map(|tensor| tensor.elem_count() as u64).sum()
    }

    /// The number of values in the adapter's flattened gradient. Modules that are fused into one
    /// matrix share one A, but each has its own gradient for it, so the result can exceed
    /// [`Adapter::parameter_count`].
    pub fn gradient_count(&self) -> u64 {
        self.pairs()
            .map(|(_, _, p)| (p.a.elem_count() + p.b.elem_count()) as u64)
            .sum()
    }

    /// Returns this adapter with new matrices, given in the order of [`Adapter::parameters`].
    ///
    /// # Errors
    /// Fails if the number of matrices or one of their shapes is wrong.
    pub fn with_parameters(&self, tensors: Vec<Tensor>) -> Result<Self> {
        let names = self.parameter_names();
        if tensors.len() != names.len() {
            return Err(ModelError::Adapter(format!(
                "{} matrices were given, expected {} (the number of LoRA matrices in the adapter)",
                tensors.len(),
                names.len()
            )));
        }
        let both = tensors.iter().zip(self.parameters()).zip(names);
        for ((new, old), name) in both {
            tina_model_files::weights::check_shape(&name, new.dims(), old.dims())?;
        }
        let mut given = tensors.chunks_exact(2);
        let mut layers = Vec::with_capacity(self.layers.len());
        for (pairs, matrices) in self.layers.iter().zip(self.matrices.iter()) {
            let mut renewed = LayerPairs::default();
            for (matrix, given) in matrices.iter().zip(&mut given) {
                let mut first = 0;
                for module in matrix.modules.iter().map(|module| *module as usize) {
                    let Some(old) = &pairs[module] else { continue };
                    let rows = old.b.dims()[0];
                    let b = given[1].narrow(0, first, rows)?.contiguous()?;
                    renewed[module] = Some(LoraPair::new(given[0].detach(), b.detach()));
                    first += rows;
                }
            }
            layers.push(renewed);
        }
        Ok(Self {
            layers: Arc::new(layers),
            on_gpu: Arc::default(),
            ..self.clone()
        })
    }

    /// Writes PEFT's `adapter_model.safetensors`. The same weights give the same bytes.
    ///
    /// # Errors
    /// Fails if the weights can't be copied from their device.
    pub fn to_safetensors(&self) -> Result<Vec<u8>> {
        let tensors = self.parameter_names().into_iter().zip(self.parameters());
        let metadata = HashMap::from([("format".to_owned(), "pt".to_owned())]);
        safetensors::serialize(tensors, Some(metadata))
            .map_err(|error| ModelError::Adapter(format!("cannot be written: {error}")))
    }
}

/// The ways in which an adapter file from another program may differ from Tina's own.
#[derive(Default)]
struct Quirks {
    /// Whether the file has LoRA weights for only some of the layers.
    is_partial: bool,
    /// Whether the file also contains an unchanged copy of the base model's embeddings.
    has_embeddings: bool,
}

/// Removes PEFT's adapter name, which some programs leave in tensor names: `lora_A.default.weight`
/// becomes `lora_A.weight`.
fn plain_name(name: &str) -> String {
    for side in [".lora_A.", ".lora_B."] {
        if let Some((module, rest)) = name.split_once(side) {
            let last = rest.rsplit('.').next().unwrap_or(rest);
            return format!("{module}{side}{last}");
        }
    }
    name.to_owned()
}

fn float_type(name: &str, view: &TensorView<'_>) -> Result<DType> {
    match view.dtype() {
        Dtype::F32 => Ok(DType::F32),
        Dtype::F16 => Ok(DType::F16),
        Dtype::BF16 => Ok(DType::BF16),
        other => Err(ModelError::Adapter(format!(
            "tensor `{name}` has dtype {other:?}, not a float dtype (F32, F16 or BF16)"
        ))),
    }
}

fn read_view(name: &str, view: &TensorView<'_>, shape: &[usize; 2]) -> Result<Tensor> {
    tina_model_files::weights::check_shape(name, view.shape(), shape)?;
    let dtype = float_type(name, view)?;
    let tensor = Tensor::from_raw_buffer(view.data(), dtype, shape, &candle_core::Device::Cpu)?
        .to_dtype(DType::F32)?;
    // The fold doesn't short-circuit, so that the compiler can vectorize it.
    let finite = |values: &[f32]| values.iter().fold(true, |all, v| all & v.is_finite());
    if !with_slices(&[&tensor], |s| finite(s[0]))? {
        return Err(ModelError::Adapter(format!(
            "tensor `{name}` contains a value that is not finite (NaN or infinity)"
        )));
    }
    Ok(tensor)
}
