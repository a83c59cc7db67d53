//! Fuzz targets that load models, tokenizers and adapters in the same way as a training run.

use std::collections::BTreeMap;

use candle_core::{
    DType, Device, Tensor,
    quantized::{GgmlDType, QTensor, gguf_file},
};
use serde_json::{Value, json};
use tina_model::{
    Adapter, LoraConfig, LoraModule, MapWeights, ModelConfig, ModelSource, Tokenizer, open,
    stop_token_ids,
};

use crate::{file, place, texts};

/// The vocabulary size of the tiny model.
const VOCABULARY: usize = 32;

/// Returns the `config.json` of a tiny two-layer model.
fn config() -> Value {
    json!({
        "model_type": "llama", "architectures": ["LlamaForCausalLM"], "vocab_size": VOCABULARY,
        "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2,
        "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 64,
        "rms_norm_eps": 1e-5, "rope_theta": 10000.0, "hidden_act": "silu",
        "tie_word_embeddings": false, "eos_token_id": 2,
    })
}

/// Returns the tiny model's parsed config.
fn shape() -> ModelConfig {
    ModelConfig::from_hf_json(&config().to_string()).expect("a config")
}

/// Returns the vocabulary: the letters, two special tokens, GPT-2's space symbol and three merged
/// tokens.
fn tokens() -> Vec<String> {
    let letters = (b'a'..=b'z').map(|letter| char::from(letter).to_string());
    let others = ["<|end|>", "<|start|>", "\u{120}", "ab", "cd", "abcd"].map(str::to_owned);
    letters.chain(others).collect()
}

const MERGES: [&str; 3] = ["a b", "c d", "ab cd"];

fn tokenizer_json() -> Value {
    let tokens = tokens();
    let vocab: BTreeMap<&str, usize> = tokens.iter().map(String::as_str).zip(0..).collect();
    json!({
        "version": "1.0", "truncation": null, "padding": null,
        "added_tokens": [{
            "id": 26, "content": "<|end|>", "single_word": false, "lstrip": false,
            "rstrip": false, "normalized": false, "special": true,
        }],
        "normalizer": null,
        "pre_tokenizer": { "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true,
                           "use_regex": true },
        "post_processor": null,
        "decoder": { "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true,
                     "use_regex": true },
        "model": { "type": "BPE", "vocab": vocab, "merges": MERGES, "unk_token": null },
    })
}

fn safetensors_of(tensors: BTreeMap<String, Tensor>) -> Vec<u8> {
    let path = file("seed.safetensors", &[]);
    candle_core::safetensors::save(&tensors.into_iter().collect(), &path).expect("saved");
    std::fs::read(path).expect("read")
}

/// Opens a model, and reads every one of its weights.
fn read_whole(source: &ModelSource) -> Option<()> {
    let model = open(source).ok()?;
    for (name, shape) in model.text.config.tensors() {
        let _ = model.weights.load(&name, &shape);
    }
    let _ = model.text.tokenizer.encode("abcd ab<|end|>");
    Some(())
}

/// Loads the input as a GGUF model, including its metadata, tokenizer, chat template and tensors.
pub fn gguf(bytes: &[u8]) -> Option<()> {
    read_whole(&ModelSource::Gguf(file("model.gguf", bytes)))
}

/// Returns a Llama model with 4-bit and 8-bit quantization, and a Qwen model with float weights.
pub fn gguf_seeds() -> Vec<Vec<u8>> {
    use GgmlDType as T;
    vec![
        seed("llama", &[T::Q4_0, T::Q8_0]),
        seed("qwen2", &[T::F32, T::BF16, T::F16]),
    ]
}

fn seed(architecture: &str, types: &[GgmlDType]) -> Vec<u8> {
    use gguf_file::Value as V;
    let text = |text: &str| V::String(text.to_owned());
    let tokens = tokens().iter().map(|token| text(token)).collect();
    let kinds = (0..VOCABULARY).map(|id| V::I32(if id == 26 || id == 27 { 3 } else { 1 }));
    let template = "{% for m in messages %}{{ m.content }}{% endfor %}";
    // Keys that start with a dot get the architecture's name as a prefix.
    let metadata = [
        ("general.architecture", text(architecture)),
        ("general.alignment", V::U32(32)),
        (".embedding_length", V::U32(32)),
        (".feed_forward_length", V::U32(64)),
        (".block_count", V::U32(2)),
        (".attention.head_count", V::U32(4)),
        (".attention.head_count_kv", V::U32(2)),
        (".context_length", V::U32(64)),
        (".attention.layer_norm_rms_epsilon", V::F32(1e-5)),
        (".rope.freq_base", V::F32(1e4)),
        ("tokenizer.ggml.model", text("gpt2")),
        ("tokenizer.ggml.pre", text("qwen2")),
        ("tokenizer.ggml.tokens", V::Array(tokens)),
        ("tokenizer.ggml.token_type", V::Array(kinds.collect())),
        ("tokenizer.ggml.merges", V::Array(MERGES.map(text).to_vec())),
        ("tokenizer.ggml.eos_token_id", V::U32(26)),
        ("tokenizer.ggml.add_bos_token", V::Bool(false)),
        ("tokenizer.chat_template", text(template)),
    ];
    let metadata = metadata.map(|(key, value)| {
        if key.starts_with('.') {
            (format!("{architecture}{key}"), value)
        } else {
            (key.to_owned(), value)
        }
    });
    let metadata = metadata.each_ref().map(|(key, value)| (&key[..], value));
    let shape = ModelConfig {
        qkv_bias: architecture == "qwen2",
        ..shape()
    };
    let weights = MapWeights::random(&shape, 3).expect("weights").0;
    let stored = weights.iter().enumerate().map(|(at, (name, tensor))| {
        let plain = tensor.to_dtype(DType::F32).expect("floats");
        let dtype = match tensor.rank() {
            1 => GgmlDType::F32,
            _ => types[at % types.len()],
        };
        let stored = QTensor::quantize(&plain, dtype).expect("quantised");
        (gguf_name(name), stored)
    });
    let stored: Vec<(String, QTensor)> = stored.collect();
    let tensors: Vec<(&str, &QTensor)> = stored.iter().map(|(n, t)| (&n[..], t)).collect();
    let mut out = std::io::Cursor::new(Vec::new());
    gguf_file::write(&mut out, &metadata, &tensors).expect("written");
    out.into_inner()
}

fn gguf_name(name: &str) -> String {
    let pairs = [
        ("model.embed_tokens", "token_embd"),
        ("model.norm", "output_norm"),
        ("lm_head", "output"),
        ("model.layers", "blk"),
        ("post_attention_layernorm", "ffn_norm"),
        ("input_layernorm", "attn_norm"),
        ("self_attn.q_proj", "attn_q"),
        ("self_attn.k_proj", "attn_k"),
        ("self_attn.v_proj", "attn_v"),
        ("self_attn.o_proj", "attn_output"),
        ("mlp.gate_proj", "ffn_gate"),
        ("mlp.up_proj", "ffn_up"),
        ("mlp.down_proj", "ffn_down"),
    ];
    pairs
        .iter()
        .fold(name.to_owned(), |name, (from, to)| name.replace(from, to))
}

/// Writes `bytes` as the file `name` into a temporary model folder in the Hugging Face layout.
fn folder(of: &str, name: &str, bytes: &[u8]) -> ModelSource {
    let there = format!("{of}/config.json");
    if !place(&there).exists() {
        file(&there, config().to_string().as_bytes());
        let tokenizer = tokenizer_json().to_string();
        file(&format!("{of}/tokenizer.json"), tokenizer.as_bytes());
    }
    file(&format!("{of}/{name}"), bytes);
    ModelSource::Folder(place(of))
}

/// Loads the input as the `model.safetensors` of an otherwise valid model folder.
pub fn safetensors(bytes: &[u8]) -> Option<()> {
    read_whole(&folder("plain", "model.safetensors", bytes))
}

/// Returns the seed inputs: the tiny model's weights in f32 and in bf16, and a file with a single
/// tensor.
pub fn safetensors_seeds() -> Vec<Vec<u8>> {
    let weights = MapWeights::random(&shape(), 5).expect("weights").0;
    let narrow = weights
        .iter()
        .map(|(name, tensor)| (name.clone(), tensor.to_dtype(DType::BF16).expect("narrow")))
        .collect();
    let one = Tensor::zeros((2, 3), DType::F32, &Device::Cpu).expect("a tensor");
    let small = BTreeMap::from([("model.norm.weight".to_owned(), one)]);
    [weights, narrow, small].map(safetensors_of).to_vec()
}

/// Loads the input as the `model.safetensors.index.json` of a model folder with one shard.
pub fn shard_index(bytes: &[u8]) -> Option<()> {
    if !place("sharded/one.safetensors").exists() {
        let weights = MapWeights::random(&shape(), 5).expect("weights").0;
        folder("sharded", "one.safetensors", &safetensors_of(weights));
    }
    read_whole(&folder("sharded", "model.safetensors.index.json", bytes))
}

/// Returns the seed inputs: a complete and an incomplete `model.safetensors.index.json`, both for a
/// single shard.
pub fn shard_index_seeds() -> Vec<Vec<u8>> {
    let names = shape().tensors().into_iter().map(|(name, _)| name);
    let map: BTreeMap<String, &str> = names.map(|name| (name, "one.safetensors")).collect();
    let few: BTreeMap<_, _> = map.iter().take(2).collect();
    texts([
        json!({ "weight_map": map }),
        json!({ "metadata": {}, "weight_map": few }),
    ])
}

/// Parses the input as `config.json`, and derives the stop tokens, RoPE frequencies and parameter
/// count from it.
pub fn hf_config(bytes: &[u8]) -> Option<()> {
    let text = std::str::from_utf8(bytes).ok()?;
    let _ = stop_token_ids(text, Some(text));
    let config = ModelConfig::from_hf_json(text).ok()?;
    let (frequencies, _) = config.rope_frequencies();
    assert_eq!(frequencies.len(), config.rotary_dim / 2);
    assert!(config.parameter_count() > 0);
    Some(())
}

/// Returns Llama configs with each type of RoPE scaling, and a Qwen3 config.
pub fn hf_config_seeds() -> Vec<Vec<u8>> {
    let ropes = [
        Value::Null,
        json!({ "rope_type": "linear", "factor": 2.0 }),
        json!({ "rope_type": "llama3", "factor": 32.0, "low_freq_factor": 1.0,
                "high_freq_factor": 4.0, "original_max_position_embeddings": 32 }),
        json!({ "type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16,
                "beta_fast": 32.0, "beta_slow": 1.0 }),
    ];
    let with = |rope: Value| {
        let mut config = config();
        config["rope_scaling"] = rope;
        config["eos_token_id"] = json!([2, 3]);
        config
    };
    let mut all: Vec<Value> = ropes.into_iter().map(with).collect();
    let mut qwen = config();
    qwen["model_type"] = json!("qwen3");
    qwen["architectures"] = json!(["Qwen3ForCausalLM"]);
    qwen["head_dim"] = json!(8);
    qwen["use_sliding_window"] = json!(false);
    all.push(qwen);
    texts(all)
}

/// Loads the input as `tokenizer.json`, and encodes and decodes a text with it.
pub fn tokenizer(bytes: &[u8]) -> Option<()> {
    let tokenizer = Tokenizer::from_json(bytes).ok()?;
    if let Ok(ids) = tokenizer.encode("abcd ab\u{e9}\u{1f600}<|end|> zz") {
        let _ = tokenizer.decode(&ids, true);
    }
    let _ = tokenizer.decode(&[0, 31, u32::MAX], false);
    let _ = tokenizer.encode_document("ab");
    Some(())
}

/// Returns a byte-level BPE tokenizer and a word-level tokenizer.
pub fn tokenizer_seeds() -> Vec<Vec<u8>> {
    let mut words = tokenizer_json();
    words["model"] = json!({ "type": "WordLevel", "vocab": { "ab": 0, "?": 1 }, "unk_token": "?" });
    words["pre_tokenizer"] = json!({ "type": "Whitespace" });
    words["decoder"] = json!({ "type": "Fuse" });
    texts([tokenizer_json(), words])
}

/// Returns the LoRA config of the tiny adapter.
fn lora() -> LoraConfig {
    LoraConfig {
        rank: 2,
        alpha: 4.0,
        dropout: 0.0,
        rslora: false,
        target_modules: vec![LoraModule::Q, LoraModule::V],
    }
}

/// Loads the input as PEFT's `adapter_model.safetensors`, the format that weight sync also uses. An
/// accepted adapter must survive a round trip unchanged.
pub fn adapter(bytes: &[u8]) -> Option<()> {
    let read = |bytes: &[u8]| {
        Adapter::from_safetensors(bytes, &lora(), &shape(), &tina_model::Device::Cpu)
    };
    let adapter = read(bytes).ok()?;
    let written = adapter
        .to_safetensors()
        .expect("what was read can be written");
    let again = read(&written).expect("what was written can be read");
    assert_eq!(again.to_safetensors().ok(), Some(written));
    Some(())
}

/// Returns a freshly initialized adapter in f32 and in bf16.
pub fn adapter_seeds() -> Vec<Vec<u8>> {
    let fresh = Adapter::init(&lora(), &shape(), 1).expect("an adapter");
    let names = fresh.parameter_names().into_iter();
    let narrow = names
        .zip(fresh.parameters())
        .map(|(name, tensor)| (name, tensor.to_dtype(DType::BF16).expect("narrow")))
        .collect();
    vec![
        fresh.to_safetensors().expect("written"),
        safetensors_of(narrow),
    ]
}

/// Parses the input as PEFT's `adapter_config.json`. An accepted config must survive a round trip
/// unchanged.
pub fn adapter_config(bytes: &[u8]) -> Option<()> {
    let config = LoraConfig::from_peft_json(std::str::from_utf8(bytes).ok()?).ok()?;
    let again = LoraConfig::from_peft_json(&config.peft_json(&base(), &shape()));
    assert_eq!(again.ok(), Some(config));
    Some(())
}

fn base() -> ModelSource {
    "hf:acme/tiny@v1".parse().expect("a source")
}

/// Returns an adapter config as Tina writes it.
pub fn adapter_config_seeds() -> Vec<Vec<u8>> {
    vec![lora().peft_json(&base(), &shape()).into_bytes()]
}
