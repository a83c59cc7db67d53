//! A model's hyperparameters, validated before any memory is allocated for it.

use std::sync::Arc;

use crate::{
    error::{ModelError, Result},
    kernels::{attention::NO_WINDOW, delta_net::DeltaHeads},
    lora::LoraModule,
};

mod context;
mod families;
mod hf_json;
mod layers;
mod mixers;
mod names;
mod rope;
#[cfg(test)]
mod tests;
mod transformers;

pub use context::{ContextScaling, LongerContext, YarnFrom};
pub use families::{Architecture, FAMILIES, Multipliers, QueryScaling};
pub use hf_json::{read_json, stop_token_ids};
pub use layers::SharedKv;
pub use mixers::{LayerKind, Recurrent, SlidingWindow};
pub use names::{PER_LAYER_TABLE, StoredMatrix, StoredTensor, TensorNames, is_unused_tensor};
pub use rope::{MAX_ROPE_VARIANTS, RopeScaling, RopeVariant};
pub(crate) use rope::{unscaled_frequencies, yarn_scale};
pub use tina_kernels::rows::Activation;
pub use transformers::{CAUSAL_LM_CLASS, TransformersModel};

/// Everything that is needed to build a decoder, except its weights.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelConfig {
    pub architecture: Architecture,
    /// The number of rows of the embedding, which may exceed the number of tokens of the tokenizer.
    pub vocab_size: usize,
    /// Width of the residual stream.
    pub hidden_size: usize,
    /// The MLP's inner dimension: the output size of the up projection and the input size of the
    /// down projection. The layers of `shared_kv` have their own.
    pub intermediate_size: usize,
    pub layers: usize,
    pub heads: usize,
    /// The number of key and value heads. It divides `heads`.
    pub kv_heads: usize,
    /// The dimension of each attention head. It must be even. The layers of `window` may have their own.
    pub head_dim: usize,
    /// The number of leading dimensions of each head that RoPE applies to. It is even.
    pub rotary_dim: usize,
    /// The longest context the model is meant for, in tokens.
    pub max_positions: usize,
    /// The epsilon of every RMSNorm.
    pub rms_eps: f32,
    /// The base of the RoPE frequencies.
    pub rope_theta: f32,
    pub rope_scaling: RopeScaling,
    /// Whether the LM head shares its weights with the embedding.
    pub tied_embeddings: bool,
    pub qkv_bias: bool,
    /// Whether each head's q and k go through an RMSNorm before RoPE (QK norm).
    pub qk_norm: bool,
    /// Whether each head's values go through an RMSNorm without weights.
    pub value_norm: bool,
    /// Whether the q projection also computes gates for the attention output.
    pub attention_gate: bool,
    /// The layers that have a convolution or a gated delta net in place of attention.
    pub recurrent: Option<Recurrent>,
    /// The layers that use sliding-window attention.
    pub window: Option<SlidingWindow>,
    pub shared_kv: Option<SharedKv>,
    /// The width of the embedding that each layer gets for each token, or 0 without per-layer embeddings.
    /// After its MLP, a layer multiplies it with a GELU gate, projects it, normalizes it, and adds it to
    /// the residual stream.
    pub per_layer_input_size: usize,
    /// Whether each layer's output is multiplied by a stored scalar.
    pub layer_scalars: bool,
    /// With a cap c, the logits are `c * tanh(logits / c)`.
    pub logit_softcap: Option<f32>,
    /// The activation function of the MLP's gate.
    pub activation: Activation,
    /// Whether the outputs of attention and MLP are normalized before they are added to the
    /// residual stream.
    pub post_norms: bool,
    pub no_rope_layers: Vec<usize>,
    /// The position-dependent scaling of queries, if the model has it.
    pub query_scaling: Option<QueryScaling>,
    pub multipliers: Multipliers,
    /// This is set if only the PyTorch backend can compute the model. Of the other fields, only the
    /// sizes mean anything then.
    pub transformers: Option<Arc<TransformersModel>>,
}

impl ModelConfig {
    /// Returns the config of the same model without its vision encoder.
    pub fn for_text(&self) -> Self {
        let architecture = match self.architecture {
            Architecture::Mistral3 => Architecture::Ministral3,
            Architecture::Qwen35 => Architecture::Qwen35Text,
            Architecture::Gemma3 => Architecture::Gemma3Text,
            Architecture::Gemma4 => Architecture::Gemma4Text,
            other => other,
        };
        Self {
            architecture,
            ..self.clone()
        }
    }

    /// Whether the model has fewer than 400M parameters. Such small models rarely get step-by-step
    /// arithmetic correct.
    pub fn is_small(&self) -> bool {
        self.parameter_count() < 400_000_000
    }

    /// The number of parameters. A tied LM head isn't counted twice.
    pub fn parameter_count(&self) -> u64 {
        if let Some(model) = &self.transformers {
            return model.parameters;
        }
        let size = |shape: &[usize]| shape.iter().map(|n| *n as u64).product::<u64>();
        self.tensors().iter().map(|(_, shape)| size(shape)).sum()
    }

    /// The number of parameters that Tina's own backends load. The table of per-layer embeddings stays
    /// in its file.
    pub fn loaded_parameter_count(&self) -> u64 {
        self.parameter_count() - self.vocab_size as u64 * self.per_layer_input_row() as u64
    }

    /// The name and shape of every weight. Llama's tensor names are used for every architecture.
    pub fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        let mut tensors = self.non_layer_tensors();
        tensors.extend((0..self.layers).flat_map(|layer| self.tensors_of(layer)));
        tensors
    }

    /// The names and shapes of the weights outside the decoder layers, such as the embedding and
    /// the final norm.
    fn non_layer_tensors(&self) -> Vec<(String, Vec<usize>)> {
        let embedding = vec![self.vocab_size, self.hidden_size];
        let mut tensors = vec![
            ("model.embed_tokens.weight".to_owned(), embedding.clone()),
            ("model.norm.weight".to_owned(), vec![self.hidden_size]),
        ];
        if !self.tied_embeddings {
            tensors.push(("lm_head.weight".to_owned(), embedding));
        }
        if self.per_layer_input_size > 0 {
            let row = self.per_layer_input_row();
            let mut add =
                |name: &str, shape: &[usize]| tensors.push((name.to_owned(), shape.to_vec()));
            add(PER_LAYER_TABLE, &[self.vocab_size, row]);
            add(
                "model.per_layer_model_projection.weight",
                &[row, self.hidden_size],
            );
            add(
                "model.per_layer_projection_norm.weight",
                &[self.per_layer_input_size],
            );
        }
        tensors
    }

    /// The names and shapes of the weights of one decoder layer.
    fn tensors_of(&self, layer: usize) -> Vec<(String, Vec<usize>)> {
        let hidden = self.hidden_size;
        let mut tensors = Vec::new();
        let mut add = |name: &str, shape: &[usize]| {
            tensors.push((format!("model.layers.{layer}.{name}"), shape.to_vec()));
        };
        add("input_layernorm.weight", &[hidden]);
        add("post_attention_layernorm.weight", &[hidden]);
        if self.post_norms {
            add("attention_result_norm.weight", &[hidden]);
            add("mlp_result_norm.weight", &[hidden]);
        }
        if self.per_layer_input_size > 0 {
            add("post_per_layer_input_norm.weight", &[hidden]);
        }
        if self.layer_scalars {
            add("layer_scalar", &[1]);
        }
        for module in self.modules_of(layer) {
            let (inner, outer) = self.widths(layer, module);
            add(&format!("{}.weight", module.path()), &[outer, inner]);
        }
        if let Some(net) = self.recurrent_of(layer) {
            for (name, shape) in net.tensors(hidden) {
                add(name, &shape);
            }
            return tensors;
        }
        if self.qkv_bias {
            for module in self
                .modules_of(layer)
                .filter(|module| *module <= LoraModule::V)
            {
                let (_, outer) = self.widths(layer, module);
                add(&format!("{}.bias", module.path()), &[outer]);
            }
        }
        if self.qk_norm {
            let width = self.heads_of(layer).width;
            add("self_attn.q_norm.weight", &[width]);
            if self.has_module(layer, LoraModule::K) {
                add("self_attn.k_norm.weight", &[width]);
            }
        }
        tensors
    }

    /// The configuration of the layer's convolution or gated delta net, or `None` if it is an
    /// attention layer.
    pub fn recurrent_of(&self, layer: usize) -> Option<&Recurrent> {
        let recurrent = self.recurrent.as_ref();
        recurrent.filter(|recurrent| recurrent.layers.contains(&layer))
    }

    pub fn kind_of(&self, layer: usize) -> LayerKind {
        match self.recurrent_of(layer) {
            Some(_) => LayerKind::Recurrent,
            None => LayerKind::Attention,
        }
    }

    /// Returns a layer's index counting only layers of the same kind (attention or recurrent). For
    /// example, the first attention layer has index 0 even if recurrent layers precede it. The
    /// recurrent states are indexed this way.
    pub fn index_in_kind(&self, layer: usize) -> usize {
        let kind = self.kind_of(layer);
        let before = (0..layer).filter(|other| self.kind_of(*other) == kind);
        before.count()
    }

    /// The head configuration of the gated delta nets, if the model has any.
    pub fn delta_heads(&self) -> Option<DeltaHeads> {
        self.recurrent.as_ref()?.heads
    }

    /// The sliding window size of an attention layer, including the current token, or `NO_WINDOW`.
    pub fn window_of(&self, layer: usize) -> usize {
        let window = self.window_at(layer);
        window.map_or(NO_WINDOW, |window| window.tokens)
    }

    fn window_at(&self, layer: usize) -> Option<&SlidingWindow> {
        let window = self.window.as_ref();
        window.filter(|window| window.layers.contains(&layer))
    }

    /// The number of floats in a sequence's recurrent state, over all layers.
    pub fn state_floats(&self) -> usize {
        let in_all_layers = |net: &Recurrent| net.layers.len() * net.state_floats(self.hidden_size);
        self.recurrent.as_ref().map_or(0, in_all_layers)
    }

    /// The factor by which token embeddings are scaled.
    ///
    /// Tina's decoder stores the residual stream divided by the model's `residual_multiplier`
    /// (Granite has one), so that attention and MLP outputs can be added unscaled, as in other
    /// models. RMSNorm is invariant to that scale, except for its epsilon.
    pub fn embedding_scale(&self) -> f32 {
        self.multipliers.embedding / self.multipliers.residual
    }

    /// The epsilon for RMSNorms of the rescaled residual stream; see
    /// [`ModelConfig::embedding_scale`].
    pub fn stream_eps(&self) -> f32 {
        self.rms_eps / self.multipliers.residual.powi(2)
    }

    /// Rejects implausible sizes, so that later size computations neither overflow nor exhaust
    /// memory.
    ///
    /// # Errors
    /// The error names the first invalid value.
    pub fn check(self) -> Result<Self> {
        within("vocab_size", self.vocab_size, 1 << 24)?;
        within("hidden_size", self.hidden_size, 1 << 17)?;
        within("intermediate_size", self.intermediate_size, 1 << 20)?;
        within("num_hidden_layers", self.layers, 1 << 10)?;
        within("num_attention_heads", self.heads, 1 << 10)?;
        within("num_key_value_heads", self.kv_heads, 1 << 10)?;
        within("head_dim", self.head_dim, 1 << 12)?;
        within("max_position_embeddings", self.max_positions, 1 << 28)?;
        if !self.heads.is_multiple_of(self.kv_heads) {
            return bad(format!(
                "num_attention_heads is {}, which num_key_value_heads, {}, does not divide; the number of attention heads must be a multiple of the number of KV heads",
                self.heads, self.kv_heads
            ));
        }
        let (rotary, head) = (self.rotary_dim, self.head_dim);
        if !head.is_multiple_of(2) {
            return bad(format!("head_dim is {head}, expected an even number"));
        }
        if rotary == 0 || rotary > head || !rotary.is_multiple_of(2) {
            return bad(format!(
                "RoPE applies to {rotary} of {head} head dimensions, expected an even number from \
                 2 to head_dim"
            ));
        }
        if let RopeScaling::Long { factors, .. } = &self.rope_scaling
            && factors.len() != rotary / 2
        {
            return bad(format!(
                "rope_scaling.short_factor has {} numbers, expected {}",
                factors.len(),
                rotary / 2
            ));
        }
        positive("rms_norm_eps", self.rms_eps)?;
        positive("rope_theta", self.rope_theta)?;
        self.multipliers.check()?;
        positive("final_logit_softcapping", self.logit_softcap.unwrap_or(1.0))?;
        self.check_layers()?;
        if let Some(net) = &self.recurrent {
            net.check()?;
        }
        Ok(self)
    }
}

fn within(key: &str, value: usize, most: usize) -> Result<()> {
    if (1..=most).contains(&value) {
        return Ok(());
    }
    bad(format!("{key} is {value}, expected 1 to {most}"))
}

fn positive(key: &str, value: f32) -> Result<f32> {
    if value.is_finite() && value > 0.0 {
        return Ok(value);
    }
    bad(format!("{key} is {value}, expected a number above 0"))
}

fn bad<T>(message: String) -> Result<T> {
    Err(ModelError::Config(message))
}
