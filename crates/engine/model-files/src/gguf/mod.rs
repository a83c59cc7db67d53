//! Reads and writes GGUF files, which contain the weights, tokenizer, chat template and
//! hyperparameters.

use std::path::Path;

use candle_core::quantized::GgmlDType;
use itertools::Itertools as _;

use self::{
    file::{GgufFile, TensorInfo},
    tokenizer::GgufVocabulary,
    weights::{GgufWeights, ROPE_FACTORS},
};
use crate::{
    chat::{TemplateDialect, named::NamedTemplates},
    config::{
        Activation, Architecture, ModelConfig, Multipliers, QueryScaling, Recurrent, RopeScaling,
        yarn_scale,
    },
    end_tokens::GGUF_ENDS,
    error::{Result, unsupported},
    kernels::delta_net::DeltaHeads,
    source::{OpenedModel, TextModel, digest},
    tokenizer::Tokenizer,
    weights::{check_tensors, renamed::RenamedWeights},
};

mod delta_net;
mod file;
mod names;
mod quantize;
mod tensor_types;
pub mod tokenizer;
mod vocabulary;
mod weights;
mod write;

pub use quantize::quantize_blocks;
pub use write::{rewrite, write};

pub fn open(path: &Path, dialect: TemplateDialect) -> Result<OpenedModel> {
    let gguf = GgufFile::open(path)?;
    // Hashing the file takes about as long as building the tokenizer, so both run in parallel.
    let files = [gguf.file.clone()];
    let (text, digest) = rayon::join(|| text(&gguf, dialect), || digest("", &files));
    let text = text?;
    let weights = GgufWeights::new(gguf, &text.config)?;
    check_tensors(&text.config, &weights.shapes(), path)?;
    Ok(OpenedModel {
        weights: Box::new(RenamedWeights::new(weights, &text.config)),
        text,
        digest,
    })
}

pub fn open_text(path: &Path, dialect: TemplateDialect) -> Result<TextModel> {
    text(&GgufFile::open(path)?, dialect)
}

fn text(gguf: &GgufFile, dialect: TemplateDialect) -> Result<TextModel> {
    if let Some(parts @ 2..) = gguf.integer("split.count")? {
        return Err(gguf.bad(format!(
            "this GGUF file is one of {parts} parts: join them with llama.cpp's `llama-gguf-split --merge`"
        )));
    }
    let mut text = TextModel {
        config: config(gguf)?,
        tokenizer: tokenizer(gguf)?,
        chat: None,
        dialect,
        special_tokens: special_tokens(gguf, dialect)?,
        stop_token_ids: stop_token_ids(gguf)?,
        end_token: None,
    };
    let templates = NamedTemplates {
        default: gguf.string("tokenizer.chat_template")?.map(str::to_owned),
        tool_use: gguf
            .string("tokenizer.chat_template.tool_use")?
            .map(str::to_owned),
    };
    if let Some(template) = templates.join(dialect) {
        text.chat = Some(text.compile_template(&template)?);
    }
    text.complete(GGUF_ENDS)
}

/// Reads the hyperparameters from the metadata keys that llama.cpp's converter writes.
fn config(gguf: &GgufFile) -> Result<ModelConfig> {
    let name = gguf.need_string("general.architecture")?;
    let architecture = Architecture::from_gguf(name)?;
    let metadata = ShapeMetadata {
        gguf,
        name,
        architecture,
    };
    metadata.config()
}

/// Reads hyperparameters from GGUF metadata. The methods prefix each key with the architecture
/// name.
struct ShapeMetadata<'a> {
    gguf: &'a GgufFile,
    name: &'a str,
    architecture: Architecture,
}

impl ShapeMetadata<'_> {
    fn key(&self, key: &str) -> String {
        format!("{}.{key}", self.name)
    }

    fn float(&self, key: &str) -> Result<Option<f32>> {
        self.gguf.float(&self.key(key))
    }

    fn size(&self, key: &str) -> Result<Option<usize>> {
        let key = self.key(key);
        let negative = |value: i64| self.gguf.bad(format!("{key} is {value}"));
        let size = |value| usize::try_from(value).map_err(|_| negative(value));
        self.gguf.integer(&key)?.map(size).transpose()
    }

    fn need(&self, key: &str) -> Result<usize> {
        self.size(key)?
            .ok_or_else(|| self.gguf.missing_key_error(&self.key(key)))
    }

    fn config(&self) -> Result<ModelConfig> {
        let (gguf, architecture) = (self.gguf, self.architecture);
        self.check_supported()?;
        let embedding = gguf.tensors.get("token_embd.weight");
        let Some(&vocab_size) = embedding.and_then(|info| info.shape.first()) else {
            return Err(gguf.bad("tensor `token_embd.weight` is missing"));
        };
        let heads = self.need("attention.head_count")?;
        let hidden_size = self.need("embedding_length")?;
        let (head_dim, rotary_dim) = self.head_widths(hidden_size, heads)?;
        let heads_of_layers = self.key_heads_of_layers()?;
        // Trailing multi-token prediction layers aren't loaded.
        let extra_layers = self.size("nextn_predict_layers")?.unwrap_or(0);
        let layers = self.need("block_count")?.saturating_sub(extra_layers);
        let max_positions = self.need("context_length")?;
        ModelConfig {
            transformers: None,
            architecture,
            vocab_size,
            hidden_size,
            intermediate_size: self.need("feed_forward_length")?,
            layers,
            heads,
            kv_heads: match heads_of_layers.iter().max() {
                Some(most) => usize::try_from(*most).unwrap_or(0),
                None => self.size("attention.head_count_kv")?.unwrap_or(heads),
            },
            head_dim,
            rotary_dim,
            max_positions,
            rms_eps: self
                .float("attention.layer_norm_rms_epsilon")?
                .ok_or_else(|| {
                    gguf.missing_key_error(&self.key("attention.layer_norm_rms_epsilon"))
                })?,
            rope_theta: self.float("rope.freq_base")?.unwrap_or(1e4),
            rope_scaling: self.rope_scaling(head_dim, max_positions)?,
            tied_embeddings: !gguf.tensors.contains_key("output.weight"),
            qkv_bias: ["blk.0.attn_q.bias", "blk.0.attn_qkv.bias"]
                .iter()
                .any(|name| gguf.tensors.contains_key(*name)),
            qk_norm: architecture.has_qk_norm(),
            attention_gate: architecture.is_qwen35(),
            window: None,
            activation: Activation::Silu,
            post_norms: false,
            value_norm: false,
            shared_kv: None,
            per_layer_input_size: 0,
            layer_scalars: false,
            logit_softcap: None,
            recurrent: self.recurrent(layers, &heads_of_layers)?,
            // GGUF doesn't store which layers have no RoPE, so use the default, as llama.cpp does.
            no_rope_layers: architecture.family().no_rope_layers(layers),
            query_scaling: self.query_scaling()?,
            multipliers: self.multipliers()?,
        }
        .check()
    }

    fn check_supported(&self) -> Result<()> {
        if self.size("expert_count")?.unwrap_or(0) > 0 {
            let key = self.key("expert_count");
            return unsupported(format!("{key}: mixtures of experts"));
        }
        if let Some(window) = self.size("attention.sliding_window")? {
            return unsupported(format!("sliding-window attention ({window} tokens)"));
        }
        Ok(())
    }

    /// Returns the number of KV heads in each layer of an LFM2 model, which is 0 for layers without
    /// attention. For other architectures, which store one number for all layers, the list is
    /// empty.
    fn key_heads_of_layers(&self) -> Result<Vec<i64>> {
        let heads = match self.architecture {
            Architecture::Lfm2 => self.gguf.integers(&self.key("attention.head_count_kv"))?,
            _ => None,
        };
        Ok(heads.unwrap_or_default())
    }

    /// Returns the head dimension and the number of dimensions that RoPE applies to.
    fn head_widths(&self, hidden: usize, heads: usize) -> Result<(usize, usize)> {
        let head_dim = match self.size("attention.key_length")? {
            Some(head_dim) => head_dim,
            None if heads > 0 && hidden.is_multiple_of(heads) => hidden / heads,
            None => {
                let message = format!("the hidden size {hidden} is not divisible by {heads} heads");
                return Err(self.gguf.bad(message));
            }
        };
        let rotary_dim = self.size("rope.dimension_count")?.unwrap_or(head_dim);
        let value_dim = self.size("attention.value_length")?.unwrap_or(head_dim);
        for (key, dim) in [
            ("attention.value_length", value_dim),
            ("rope.dimension_count", rotary_dim),
        ] {
            if dim != head_dim && !(self.architecture.is_qwen35() && dim == rotary_dim) {
                let key = self.key(key);
                return unsupported(format!(
                    "{key} is {dim}, but the head dimension is {head_dim}"
                ));
            }
        }
        Ok((head_dim, rotary_dim))
    }

    fn recurrent(&self, layers: usize, heads_of_layers: &[i64]) -> Result<Option<Recurrent>> {
        match self.architecture {
            Architecture::Qwen35Text => self.delta_net(layers).map(Some),
            Architecture::Lfm2 => Ok(Some(Recurrent {
                layers: (0..layers)
                    .filter(|layer| heads_of_layers.get(*layer) == Some(&0))
                    .collect(),
                conv_kernel_size: self.need("shortconv.l_cache")?,
                heads: None,
            })),
            _ => Ok(None),
        }
    }

    fn delta_net(&self, layers: usize) -> Result<Recurrent> {
        let interval = self.size("full_attention_interval")?.unwrap_or(4);
        let recurrent = self.gguf.bools(&self.key("attention.recurrent_layers"))?;
        let is_recurrent = |layer: &usize| match &recurrent {
            Some(recurrent) => recurrent.get(*layer) == Some(&true),
            None => !(layer + 1).is_multiple_of(interval.max(1)),
        };
        let values = self.need("ssm.time_step_rank")?;
        let width = self.need("ssm.state_size")?;
        Ok(Recurrent {
            layers: (0..layers).filter(is_recurrent).collect(),
            heads: Some(DeltaHeads {
                keys: self.need("ssm.group_count")?,
                values,
                key_width: width,
                value_width: width,
            }),
            conv_kernel_size: self.need("ssm.conv_kernel")?,
        })
    }

    fn query_scaling(&self) -> Result<Option<QueryScaling>> {
        let beta = self.float("attention.temperature_scale")?;
        let Some(beta) = beta.filter(|beta| *beta != 0.0) else {
            return Ok(None);
        };
        let original = self.need("rope.scaling.original_context_length")?;
        Ok(Some(QueryScaling {
            beta,
            original_max_positions: original.max(1),
        }))
    }

    fn multipliers(&self) -> Result<Multipliers> {
        if self.architecture != Architecture::Granite {
            return Ok(Multipliers::default());
        }
        Ok(Multipliers {
            embedding: self.float("embedding_scale")?.unwrap_or(1.0),
            attention: self.float("attention.scale")?,
            residual: self.float("residual_scale")?.unwrap_or(1.0),
            logits: self.float("logit_scale")?.unwrap_or(1.0),
        })
    }

    fn rope_scaling(&self, head_dim: usize, max_positions: usize) -> Result<RopeScaling> {
        let gguf = self.gguf;
        if let Some(info) = gguf.tensors.get(ROPE_FACTORS) {
            return rope_factors(gguf, info, head_dim / 2);
        }
        let factor = || match self.float("rope.scaling.factor")? {
            Some(factor) if factor.is_finite() && factor > 0.0 => Ok(factor),
            other => Err(gguf.bad(format!("{} is {other:?}", self.key("rope.scaling.factor")))),
        };
        let scaling_type = self.key("rope.scaling.type");
        match gguf.string(&scaling_type)?.unwrap_or("none") {
            "none" => Ok(RopeScaling::None),
            "linear" => Ok(RopeScaling::Linear { factor: factor()? }),
            "yarn" => {
                let factor = factor()?;
                let float = |name: &str| self.float(&format!("rope.scaling.{name}"));
                let multiplier = float("yarn_log_multiplier")?.unwrap_or(0.0);
                Ok(RopeScaling::Yarn {
                    factor,
                    beta_fast: float("yarn_beta_fast")?.unwrap_or(32.0),
                    beta_slow: float("yarn_beta_slow")?.unwrap_or(1.0),
                    attention_factor: yarn_scale(factor, 1.0) / yarn_scale(factor, multiplier),
                    original_max_positions: self
                        .size("rope.scaling.original_context_length")?
                        .unwrap_or(max_positions)
                        .max(1),
                })
            }
            other => unsupported(format!(
                "{scaling_type} `{other}` in a GGUF file of {max_positions} positions; supported \
                 types: none, linear, yarn and Llama 3's frequency factors"
            )),
        }
    }
}

/// Reads the tensor that has one divisor per RoPE frequency.
fn rope_factors(gguf: &GgufFile, info: &TensorInfo, frequencies: usize) -> Result<RopeScaling> {
    if info.dtype != GgmlDType::F32 || info.shape != [frequencies] {
        return Err(gguf.bad(format!(
            "tensor `{ROPE_FACTORS}` is {:?} of shape {:?}, expected F32 of shape [{frequencies}]",
            info.dtype, info.shape,
        )));
    }
    let (floats, _) = gguf.bytes(info).as_chunks::<4>();
    let factors: Vec<f32> = floats.iter().copied().map(f32::from_le_bytes).collect();
    let is_positive = |factor: &f32| factor.is_finite() && *factor > 0.0;
    if !factors.iter().all(is_positive) {
        return Err(gguf.bad(format!(
            "tensor `{ROPE_FACTORS}` has a value that is not positive"
        )));
    }
    Ok(RopeScaling::Factors { factors })
}

/// Computes the `rope.scaling.yarn_log_multiplier` that yields `attention_factor`. 0 selects YaRN's
/// default.
fn yarn_log_multiplier(factor: f32, attention_factor: f32) -> f32 {
    let by = yarn_scale(factor, 1.0) / attention_factor - 1.0;
    if by.abs() < 1e-5 {
        return 0.0;
    }
    by / (yarn_scale(factor, 1.0) - 1.0)
}

fn tokenizer(gguf: &GgufFile) -> Result<Tokenizer> {
    let model = gguf.need_string("tokenizer.ggml.model")?;
    if model != "gpt2" {
        return unsupported(format!(
            "tokenizer.ggml.model `{model}`: only GGUF files with byte-level BPE (`gpt2`) can be \
             loaded, not those with SentencePiece, such as Llama 2 and Mistral 7B. Use the \
             model's repository or folder in Hugging Face layout, which has a tokenizer.json"
        ));
    }
    let pre = gguf.need_string("tokenizer.ggml.pre")?;
    // Older Llama 3 files don't say whether to add a BOS token. llama.cpp adds one by default.
    let llama3 = ["llama-bpe", "llama3", "llama-v3"].contains(&pre);
    let added = |name: &str, default: bool| {
        let add = gguf.bool(&format!("tokenizer.ggml.add_{name}_token"))?;
        if add.unwrap_or(default) {
            gguf.token(name)
        } else {
            Ok(None)
        }
    };
    Tokenizer::from_gguf(&GgufVocabulary {
        pre,
        tokens: &gguf.strings("tokenizer.ggml.tokens")?,
        kinds: &(gguf.integers("tokenizer.ggml.token_type")?).unwrap_or_default(),
        merges: &gguf.strings("tokenizer.ggml.merges")?,
        bos: added("bos", llama3)?,
        eos: added("eos", false)?,
    })
}

/// The names that chat templates use for special tokens, with their texts.
fn special_tokens(gguf: &GgufFile, dialect: TemplateDialect) -> Result<Vec<(String, String)>> {
    let tokens = gguf.strings("tokenizer.ggml.tokens")?;
    let mut names = vec![
        ("bos_token", "bos"),
        ("eos_token", "eos"),
        ("unk_token", "unknown"),
        ("pad_token", "padding"),
    ];
    if dialect.has_all_special_tokens() {
        // The misspelling is part of the format.
        names.extend([("sep_token", "seperator"), ("mask_token", "mask")]);
    }

    let mut special = Vec::new();
    for (name, key) in names {
        if let Some(text) = gguf.token(key)?.and_then(|id| tokens.get(id as usize)) {
            special.push((name.to_owned(), (*text).to_owned()));
        }
    }
    Ok(special)
}

/// Returns the ids of the tokens that stop generation: end of text, end of turn and end of message.
fn stop_token_ids(gguf: &GgufFile) -> Result<Vec<u32>> {
    let ids = [gguf.token("eos")?, gguf.token("eot")?, gguf.token("eom")?];
    Ok(ids.into_iter().flatten().sorted().dedup().collect())
}

#[cfg(test)]
mod tests {
    use candle_core::quantized::gguf_file::{Value, write};

    use super::*;

    #[test]
    fn a_split_gguf_file_is_rejected_with_advice_to_join_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model-00001-of-00002.gguf");
        let parts = [("split.count", &Value::U16(2))];
        write(&mut std::fs::File::create(&path).unwrap(), &parts, &[]).unwrap();
        let error = open_text(&path, TemplateDialect::Transformers)
            .unwrap_err()
            .to_string();
        assert!(error.contains("one of 2 parts: join them"), "{error}");
    }
}
