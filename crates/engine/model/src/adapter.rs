//! LoRA adapter weights: the matrices A and B of every layer, their packed copies for the matmul
//! kernels, and loading and saving in PEFT's format.

mod embeddings;
mod file;
mod folder;
mod random;

pub use folder::AdapterFolder;

use std::{
    any::Any,
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, OnceLock, Weak},
};

use candle_core::{DType, Tensor};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use safetensors::{Dtype, SafeTensors, tensor::TensorView};

use crate::{
    device::Device,
    kernels::scatter::mix,
    kernels::{matmul::Packed, thread_pool},
    lock,
};
use tina_model_files::{
    LoraTarget, ModelError, Result,
    config::ModelConfig,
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

/// The LoRA pairs (A and B) of one layer, in the order of [`LoraModule::IN_LAYER`].
pub(crate) type LayerPairs = [Option<LoraPair>; LoraModule::COUNT];

/// A LoRA adapter: f32 matrices A `[rank, inner]` and B `[outer, rank]` for the target modules of
/// every layer. An adapter is immutable, and clones share the weights.
///
/// The parameters are the same as in PEFT. If a model fuses several modules into one matrix (such
/// as `qkv_proj`), that matrix has one A and one B. Each module's pair then holds the shared A and
/// its own rows of B.
#[derive(Clone, Debug)]
pub struct Adapter {
    pub(crate) config: Arc<LoraConfig>,
    pub(crate) targets: Arc<Vec<LoraTarget>>,
    /// A and B of each target.
    matrices: Arc<Vec<Tensor>>,
    /// The same weights by layer and module, as Tina's own kernels need them.
    pub(crate) layers: Arc<Vec<LayerPairs>>,
    on_devices: Arc<Mutex<Vec<DeviceCopy>>>,
}

/// Recognizes an adapter and its clones, without keeping their weights.
#[derive(Debug)]
pub(crate) struct AdapterId(Weak<Vec<Tensor>>);

impl PartialEq for AdapterId {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

/// An adapter's weights in the memory of a device.
#[derive(Debug)]
struct DeviceCopy {
    /// This tells apart the devices of one backend.
    device: u64,
    weights: Arc<dyn Any + Send + Sync>,
}

impl Adapter {
    /// Creates a new adapter as PEFT does: A uniform in ±1/√inner (Kaiming with a = √5), and B
    /// zero.
    ///
    /// # Errors
    /// Fails if `lora` is out of range.
    pub fn init(lora: &LoraConfig, model: &ModelConfig, seed: u64) -> Result<Self> {
        Self::build(lora, model, |index, target| {
            let LoraTarget { inner, outer, .. } = *target;
            let place = match target.parts.first() {
                Some(first) if !model.architecture.seeds_adapters_by_index() => {
                    (first.layer as u64) << 8 | first.module as u64
                }
                _ => index as u64,
            };
            let mut rng = ChaCha8Rng::seed_from_u64(seed ^ mix(place));
            let bound = 1.0 / (inner as f32).sqrt();
            let a: Vec<f32> = (0..lora.rank * inner)
                .map(|_| rng.random_range(-bound..bound))
                .collect();
            let b = vec![0.0; outer * lora.rank];
            Ok([
                cpu_tensor(a, (lora.rank, inner))?,
                cpu_tensor(b, (outer, lora.rank))?,
            ])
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
        let usual = |name: &str| names.with_usual_peft_prefix(&plain_name(name));
        let stored: HashMap<String, &str> = file
            .names()
            .into_iter()
            .map(|name| (usual(name), name))
            .collect();
        let adapter = Self::build(lora, model, |_, target| {
            let [a, b] = target.tensor_names().map(|name| usual(&name));
            // If the file has no LoRA weights for this layer, A and B are set to zero. They then
            // have no effect on the output, and training doesn't change them.
            let is_there =
                quirks.layers.include(target) || stored.contains_key(&a) || stored.contains_key(&b);
            let load = |name: &str, shape: [usize; 2]| {
                if !is_there {
                    return Ok(cpu_tensor(vec![0.0; shape[0] * shape[1]], &shape[..])?);
                }
                let found = stored.get(name).copied().unwrap_or(name);
                let view = file.tensor(found).map_err(|_| ModelError::MissingTensor {
                    name: name.to_owned(),
                    expected: shape.to_vec(),
                    place: "the adapter".into(),
                })?;
                read_view(name, &view, &shape)
            };
            let b = load(&b, [target.outer, lora.rank])?;
            Ok([load(&a, [lora.rank, target.inner])?, b])
        })?;
        let known: HashSet<String> = adapter
            .parameter_names()
            .iter()
            .map(|name| usual(name))
            .collect();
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
        device.prepare_adapter(&adapter, model)?;
        Ok(adapter)
    }

    /// Returns a backend's copy of the weights on one of its devices. `upload` makes it on first use.
    pub(crate) fn on_device<T: Any + Send + Sync>(
        &self,
        device: u64,
        upload: impl FnOnce() -> Result<T>,
    ) -> Result<Arc<T>> {
        let mut copies = lock(&self.on_devices);
        let mut there = copies.iter().filter(|copy| copy.device == device);
        if let Some(weights) = there.find_map(|copy| Arc::clone(&copy.weights).downcast().ok()) {
            return Ok(weights);
        }
        let uploaded = Arc::new(upload()?);
        let weights = Arc::clone(&uploaded) as Arc<dyn Any + Send + Sync>;
        copies.push(DeviceCopy { device, weights });
        Ok(uploaded)
    }

    /// Creates an adapter by calling `a_and_b` in parallel with each target and its index.
    fn build(
        lora: &LoraConfig,
        model: &ModelConfig,
        a_and_b: impl Fn(usize, &LoraTarget) -> Result<[Tensor; 2]> + Sync,
    ) -> Result<Self> {
        let targets = lora.targets(model)?;
        let found = thread_pool::map(targets.len(), |index| a_and_b(index, &targets[index]));
        let pairs: Vec<[Tensor; 2]> = found.into_iter().collect::<Result<_>>()?;
        let matrices = pairs.into_flattened();
        Ok(Self {
            config: Arc::new(lora.clone()),
            layers: Arc::new(by_layer(&targets, &matrices, model.layers)?),
            targets: Arc::new(targets),
            matrices: Arc::new(matrices),
            on_devices: Arc::default(),
        })
    }

    pub(crate) fn id(&self) -> AdapterId {
        AdapterId(Arc::downgrade(&self.matrices))
    }

    pub fn config(&self) -> &LoraConfig {
        &self.config
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (usize, LoraModule, &LoraPair)> {
        self.layers.iter().enumerate().flat_map(|(layer, pairs)| {
            let named = LoraModule::IN_LAYER.into_iter().zip(pairs);
            named.filter_map(move |(m, p)| p.as_ref().map(|p| (layer, m, p)))
        })
    }

    /// Returns all LoRA matrices, ordered by layer, then by module, with A before B.
    pub fn parameters(&self) -> Vec<Tensor> {
        self.matrices.to_vec()
    }

    /// PEFT's names for [`Adapter::parameters`].
    pub fn parameter_names(&self) -> Vec<String> {
        self.targets
            .iter()
            .flat_map(LoraTarget::tensor_names)
            .collect()
    }

    /// The number of trainable parameters.
    pub fn parameter_count(&self) -> u64 {
        let sizes = self.parameters().into_iter();
        sizes.map(|tensor| tensor.elem_count() as u64).sum()
    }

    /// The number of values in a flat gradient of Tina's own kernels. Modules that are fused into one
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
        let matrices: Vec<Tensor> = tensors
            .iter()
            .map(|tensor| tensor.detach().contiguous())
            .collect::<Result<_, _>>()?;
        Ok(Self {
            layers: Arc::new(by_layer(&self.targets, &matrices, self.layers.len())?),
            matrices: Arc::new(matrices),
            on_devices: Arc::default(),
            ..self.clone()
        })
    }

    /// Returns this adapter without the copies that devices have made of it. It shares the f32 weights.
    ///
    /// # Errors
    /// Fails if a tensor can't be created.
    pub fn without_copies(&self) -> Result<Self> {
        self.with_parameters(self.parameters())
    }
}

/// Arranges A and B of each target by layer and module. The pairs share the matrices' memory.
fn by_layer(
    targets: &[LoraTarget],
    matrices: &[Tensor],
    layer_count: usize,
) -> Result<Vec<LayerPairs>> {
    let mut layers = vec![LayerPairs::default(); layer_count];
    for (target, a_and_b) in targets.iter().zip(matrices.as_chunks::<2>().0) {
        let mut first = 0;
        for part in &target.parts {
            let b = a_and_b[1].narrow(0, first, part.rows)?;
            layers[part.layer][part.module as usize] = Some(LoraPair::new(a_and_b[0].clone(), b));
            first += part.rows;
        }
    }
    Ok(layers)
}

/// The layers for which an adapter's file must have weights.
#[derive(Default)]
enum RequiredLayers {
    #[default]
    All,
    /// These entries of PEFT's `target_modules` match the end of a layer's path.
    Named(Vec<String>),
    None,
}

impl RequiredLayers {
    fn include(&self, target: &LoraTarget) -> bool {
        match self {
            Self::All => true,
            Self::Named(names) => {
                let path = format!(".{}", target.path);
                names.iter().any(|name| path.ends_with(&format!(".{name}")))
            }
            Self::None => false,
        }
    }
}

/// The ways in which an adapter file from another program may differ from Tina's own.
#[derive(Default)]
struct Quirks {
    layers: RequiredLayers,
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
