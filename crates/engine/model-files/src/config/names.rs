//! Maps tensor names between each architecture's checkpoints and Llama's names, such as
//! `model.layers.0.mlp.gate_proj.weight`, which all other code uses.

use itertools::Itertools as _;

use super::{LayerKind, ModelConfig};
use crate::lora::LoraModule::{self, Down, Gate, K, O, Q, Up, V};

/// The prefix of module names in PEFT adapters.
const PEFT: &str = "base_model.model.";
const HEAD: &str = "lm_head.weight";
/// The per-layer embeddings of all tokens, `[vocab, layers * per_layer_input_size]`.
pub const PER_LAYER_TABLE: &str = "model.embed_tokens_per_layer.weight";

/// Whether a tensor belongs to a component that Tina doesn't load: a vision or audio encoder, or the
/// multi-token prediction head.
pub fn is_unused_tensor(stored: &str) -> bool {
    let bare = stored.strip_prefix("model.").unwrap_or(stored);
    let parts = [
        "vision_tower.",
        "multi_modal_projector.",
        "visual.",
        "mtp.",
        "audio_tower.",
        "embed_vision.",
        "embed_audio.",
    ];
    parts.iter().any(|start| bare.starts_with(start))
}

/// Strips everything before `layers`, `embed_tokens` or `norm` from a tensor name. That prefix
/// depends on the model class that saved the file and on the version of `transformers`.
fn without_prefix(name: &str) -> Option<&str> {
    let bodies = ["language_model.model.", "model.language_model.", "model."];
    let rest = bodies.iter().find_map(|body| name.strip_prefix(body))?;
    let parts = [
        "layers.",
        "embed_tokens.",
        "norm.",
        "embedding_norm.",
        "embed_tokens_per_layer.",
        "per_layer_",
    ];
    let is_known = parts.iter().any(|part| rest.starts_with(part));
    is_known.then_some(rest)
}

/// The path of a weight matrix within a checkpoint's layer, and the linear modules (q, k, v and so
/// on) whose weights it contains.
type NamedMatrix = (&'static str, &'static [LoraModule]);

/// Describes how the tensor names in an architecture's checkpoints differ from Llama's.
#[derive(Clone, Copy, Debug)]
pub struct TensorNames {
    /// The prefix of `layers`, `embed_tokens` and `norm`.
    body: &'static str,
    /// The prefix of `lm_head`.
    head: &'static str,
    /// The prefix of `layers` in the module names of `transformers`, which PEFT uses.
    modules: &'static str,
    /// The weight matrices of attention layers that are named differently than in Llama, or that
    /// concatenate several modules along their rows (such as a fused QKV projection).
    matrices: &'static [NamedMatrix],
    /// The weight matrices of recurrent layers that are named differently than in Llama, or that
    /// fuse several modules.
    recurrent_matrices: &'static [NamedMatrix],
    /// Other renamed path segments, as pairs of Llama's name and this family's name.
    words: &'static [(&'static str, &'static str)],
    /// Whether norm weights are stored as `weight - 1` (zero-centred RMSNorm).
    norms_less_one: bool,
}

pub struct StoredTensor {
    pub name: String,
    pub shape: Vec<usize>,
    /// The Llama names and shapes of the tensors that this stored tensor contains, concatenated
    /// along its rows. A fused QKV projection has three.
    pub parts: Vec<(String, Vec<usize>)>,
}

/// A weight matrix that LoRA can target, as a checkpoint stores it. It may fuse several modules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMatrix {
    /// The path in a layer, such as `mlp.gate_proj`.
    pub path: String,
    /// The modules whose weights are concatenated along the matrix's rows.
    pub modules: Vec<LoraModule>,
}

impl StoredMatrix {
    /// The name of this matrix in PEFT's `target_modules`.
    pub fn name(&self) -> &str {
        self.path.rsplit('.').next().unwrap_or(&self.path)
    }
}

impl TensorNames {
    pub const LLAMA: Self = Self {
        body: "model.",
        head: "",
        modules: "model.",
        matrices: &[],
        recurrent_matrices: &[],
        words: &[],
        norms_less_one: false,
    };
    /// The tensor names of a model with a vision encoder.
    pub const MULTIMODAL: Self = Self {
        body: "language_model.model.",
        head: "language_model.",
        modules: "model.language_model.",
        ..Self::LLAMA
    };
    pub const PHI: Self = Self {
        matrices: &[
            ("self_attn.qkv_proj", &[Q, K, V]),
            ("mlp.gate_up_proj", &[Gate, Up]),
        ],
        ..Self::LLAMA
    };
    pub const SHARED_MLP: Self = Self {
        matrices: &[
            ("shared_mlp.input_linear", &[Gate, Up]),
            ("shared_mlp.output_linear", &[Down]),
        ],
        ..Self::LLAMA
    };

    pub const QWEN35: Self = Self {
        recurrent_matrices: &[
            ("linear_attn.in_proj_qkv", &[Q, K, V]),
            ("linear_attn.out_proj", &[O]),
        ],
        norms_less_one: true,
        ..Self::LLAMA
    };
    pub const QWEN35_MULTIMODAL: Self = Self {
        body: "model.language_model.",
        modules: "model.language_model.",
        ..Self::QWEN35
    };

    pub const LFM2: Self = Self {
        matrices: &[
            ("self_attn.out_proj", &[O]),
            ("feed_forward.w1", &[Gate]),
            ("feed_forward.w3", &[Up]),
            ("feed_forward.w2", &[Down]),
        ],
        recurrent_matrices: &[
            ("conv.in_proj", &[Q, K, V]),
            ("conv.out_proj", &[O]),
            ("feed_forward.w1", &[Gate]),
            ("feed_forward.w3", &[Up]),
            ("feed_forward.w2", &[Down]),
        ],
        words: &[
            ("norm", "embedding_norm"),
            ("input_layernorm", "operator_norm"),
            ("post_attention_layernorm", "ffn_norm"),
            ("q_norm", "q_layernorm"),
            ("k_norm", "k_layernorm"),
        ],
        ..Self::LLAMA
    };
    pub const GEMMA3: Self = Self {
        words: &[
            ("post_attention_layernorm", "pre_feedforward_layernorm"),
            ("attention_result_norm", "post_attention_layernorm"),
            ("mlp_result_norm", "post_feedforward_layernorm"),
        ],
        norms_less_one: true,
        ..Self::LLAMA
    };
    pub const GEMMA3_MULTIMODAL: Self = Self {
        words: Self::GEMMA3.words,
        norms_less_one: true,
        ..Self::MULTIMODAL
    };
    pub const GEMMA4: Self = Self {
        norms_less_one: false,
        ..Self::GEMMA3
    };
    pub const GEMMA4_MULTIMODAL: Self = Self {
        body: "model.language_model.",
        modules: "model.language_model.",
        ..Self::GEMMA4
    };

    /// Whether checkpoints store a tensor as `weight - 1`. `name` is the Llama name.
    pub fn is_stored_minus_one(&self, name: &str) -> bool {
        self.norms_less_one && name.ends_with("norm.weight") && !name.contains("linear_attn")
    }

    /// Rewrites the part of a tensor name before `layers`, `embed_tokens`, `norm` or `lm_head` to
    /// the standard prefix of this architecture. See `without_prefix`.
    pub fn with_usual_prefix(&self, stored: &str) -> String {
        match without_prefix(stored) {
            Some(rest) => format!("{}{rest}", self.body),
            None if stored.strip_prefix("language_model.").unwrap_or(stored) == HEAD => {
                format!("{}{HEAD}", self.head)
            }
            None => stored.to_owned(),
        }
    }

    /// Rewrites the prefix of a tensor name in a PEFT adapter to the standard prefix of this
    /// architecture. See `without_prefix`.
    pub fn with_usual_peft_prefix(&self, stored: &str) -> String {
        let rest = stored.strip_prefix(PEFT).and_then(without_prefix);
        rest.map_or(stored.to_owned(), |rest| {
            format!("{PEFT}{}{rest}", self.modules)
        })
    }

    /// The names of the embedding and the LM head in this family's checkpoints.
    pub fn embedding_and_head(&self) -> [String; 2] {
        [
            format!("{}embed_tokens.weight", self.body),
            format!("{}{HEAD}", self.head),
        ]
    }

    pub fn matrices(&self, kind: LayerKind) -> Vec<StoredMatrix> {
        let matrix = |module: LoraModule| {
            let (path, modules) = match self.matrix_of(module, kind) {
                Some((path, held)) => (path.to_owned(), held.to_vec()),
                None => (module.path(), vec![module]),
            };
            // A fused matrix contains several modules, so list it only for the first of them.
            (modules[0] == module).then_some(StoredMatrix { path, modules })
        };
        LoraModule::ALL.into_iter().filter_map(matrix).collect()
    }

    /// The matrices of every kind of layer that the family has.
    pub fn all_matrices(&self) -> Vec<StoredMatrix> {
        let mut all = self.matrices(LayerKind::Attention);
        if !self.recurrent_matrices.is_empty() {
            let others = self.matrices(LayerKind::Recurrent).into_iter();
            all.extend(others.filter(|matrix| matrix.path != matrix.modules[0].path()));
        }
        all
    }

    /// The stored matrix that holds a module, or `None` if it is stored under Llama's name.
    fn matrix_of(&self, module: LoraModule, kind: LayerKind) -> Option<NamedMatrix> {
        let named = match kind {
            LayerKind::Recurrent => self.recurrent_matrices,
            LayerKind::Attention => self.matrices,
        };
        let found = named.iter().find(|(_, held)| held.contains(&module));
        found.copied()
    }

    /// The module name in `transformers` of the matrix at `path` within a layer.
    pub fn in_transformers(&self, layer: usize, path: &str) -> String {
        format!("{}layers.{layer}.{path}", self.modules)
    }

    /// Converts the Llama tensor name `name` to the name in this architecture's checkpoints.
    fn stored(&self, name: &str, kind: LayerKind) -> String {
        let Some(rest) = name.strip_prefix("model.") else {
            return format!("{}{name}", self.head);
        };
        for module in LoraModule::ALL {
            if let Some((path, _)) = self.matrix_of(module, kind)
                && let Some((before, after)) = rest.split_once(&module.path())
            {
                return format!("{}{before}{path}{after}", self.body);
            }
        }
        let mut parts = rest.split('.').map(|part| {
            let own = self.words.iter().find(|(llama, _)| *llama == part);
            own.map_or(part, |(_, own)| own)
        });
        format!("{}{}", self.body, parts.join("."))
    }
}

impl ModelConfig {
    /// Whether a stored tensor is for the keys or values of a layer that attends to another layer's.
    /// Published checkpoints have such tensors, and transformers ignores them too.
    pub(crate) fn is_replaced_by_shared_kv(&self, stored: &str) -> bool {
        let in_layer = without_prefix(stored).and_then(|name| name.strip_prefix("layers."));
        let Some((layer, name)) = in_layer.and_then(|name| name.split_once(".self_attn.")) else {
            return false;
        };
        let is_shared = |layer| layer < self.layers && self.kv_source(layer).is_some();
        let parts = ["k_proj.", "v_proj.", "k_norm.", "v_norm."];
        layer.parse().is_ok_and(is_shared) && parts.iter().any(|part| name.starts_with(part))
    }

    pub fn stored_tensors(&self) -> Vec<StoredTensor> {
        let names = self.architecture.family().names;
        let outside = self.non_layer_tensors().into_iter();
        let outside = outside.map(|tensor| (LayerKind::Attention, tensor));
        let layers = (0..self.layers).flat_map(|layer| {
            let kind = self.kind_of(layer);
            let tensors = self.tensors_of(layer).into_iter();
            tensors.map(move |tensor| (kind, tensor))
        });
        let mut all: Vec<StoredTensor> = Vec::new();
        for (kind, (part, shape)) in outside.chain(layers) {
            let name = names.stored(&part, kind);
            // The tensors that make up a fused tensor are listed consecutively, so only the last
            // entry has to be checked.
            match all.last_mut().filter(|last| last.name == name) {
                Some(last) => {
                    last.shape[0] += shape[0];
                    last.parts.push((part, shape));
                }
                None => all.push(StoredTensor {
                    name,
                    shape: shape.clone(),
                    parts: vec![(part, shape)],
                }),
            }
        }
        all
    }
}
