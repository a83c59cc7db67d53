//! A tiny random model with a byte-level tokenizer, for tests.

use std::{collections::HashMap, fs, path::Path, sync::Arc};

use candle_core::Tensor;
use serde_json::{Map, Value, json};
use tina_grammar::{Grammar, GrammarCompiler};
use tina_model::{
    Adapter, Decoder, LoadOptions, LoraConfig, LoraModule, MapWeights, ModelConfig, ModelSource,
    TextModel, Tokenizer,
};
use tina_proto::v1::SamplingParams;

use crate::{ChatFormat, ServedModel, request::GenerationRequest};

/// The id of the end-of-turn token. Ids 0 to 255 are the bytes, and id 256 is the start-of-turn
/// token.
pub(crate) const END: u32 = 257;

const TEMPLATE: &str = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n\
                        {% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}";

/// Builds a tokenizer. `marks` are special tokens in addition to those that begin and end a turn.
fn tokenizer_json(marks: &[&str]) -> Value {
    // In GPT-2's byte alphabet, printable bytes map to themselves and the others to characters from
    // U+0100 upwards.
    let mut others = 0x100..;
    let mut character = |byte: u8| match byte {
        b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff => char::from(byte),
        _ => others.next().and_then(char::from_u32).unwrap(),
    };
    let vocab = (0..=255).map(|byte| (character(byte).to_string(), json!(byte)));
    let level = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false});
    let special = |id: u32, content: &str| {
        json!({"id": id, "content": content, "special": true, "single_word": false, "lstrip": false,
            "rstrip": false, "normalized": false})
    };
    let added = (256..).zip(["<|im_start|>", "<|im_end|>"].iter().chain(marks));
    json!({
        "version": "1.0",
        "added_tokens": added.map(|(id, content)| special(id, content)).collect::<Value>(),
        "pre_tokenizer": level, "decoder": level,
        "model": {"type": "BPE", "vocab": vocab.collect::<Map<_, _>>(), "merges": []},
    })
}

/// Returns a tokenizer with one token per byte.
pub(crate) fn tokenizer() -> Tokenizer {
    tokenizer_with(&[])
}

/// Returns a tokenizer with one token per byte and `marks` as special tokens.
pub(crate) fn tokenizer_with(marks: &[&str]) -> Tokenizer {
    Tokenizer::from_json(tokenizer_json(marks).to_string().as_bytes()).unwrap()
}

/// Returns a model without weights or a chat template, whose tokenizer is [`tokenizer_with`].
pub(crate) fn text_model_with(marks: &[&str]) -> TextModel {
    let mut config = config();
    config.vocab_size += marks.len();
    TextModel {
        config,
        tokenizer: tokenizer_with(marks),
        chat: None,
        dialect: tina_model::TemplateDialect::Transformers,
        special_tokens: Vec::new(),
        stop_token_ids: Vec::new(),
        end_token: None,
    }
}

fn config_json() -> Value {
    json!({
        "model_type": "llama", "vocab_size": 258, "hidden_size": 64, "intermediate_size": 64,
        "num_hidden_layers": 2, "num_attention_heads": 2, "head_dim": 64, "num_key_value_heads": 1,
        "max_position_embeddings": 4096, "rms_norm_eps": 1e-5, "rope_theta": 10000.0,
        "hidden_act": "silu", "tie_word_embeddings": false, "eos_token_id": END,
    })
}

fn config() -> ModelConfig {
    ModelConfig::from_hf_json(&config_json().to_string()).unwrap()
}

/// Loads the tiny model as `tina serve` would. It decodes greedily by default.
pub(crate) fn served() -> ServedModel {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    fs::write(file("tokenizer.json"), tokenizer_json(&[]).to_string()).unwrap();
    fs::write(file("config.json"), config_json().to_string()).unwrap();
    let about = json!({"chat_template": TEMPLATE, "eos_token": "<|im_end|>"});
    fs::write(file("tokenizer_config.json"), about.to_string()).unwrap();
    let weights = MapWeights::random(&config(), 7).unwrap().0;
    let weights: HashMap<String, Tensor> = weights.into_iter().collect();
    candle_core::safetensors::save(&weights, file("model.safetensors")).unwrap();
    let model = tina_model::open(&ModelSource::Folder(folder.path().to_owned())).unwrap();
    let options = LoadOptions::for_sampling(tina_model::Device::Cpu);
    let decoder = Decoder::load(&model.text.config, &*model.weights, &options).unwrap();
    ServedModel {
        default_adapter: None,
        draft_tokens: tina_sampler::speculation::DEFAULT_DRAFT_TOKENS,
        format: ChatFormat {
            sampling: SamplingParams {
                top_p: 1.0,
                stop_token_ids: model.text.stop_token_ids.clone(),
                ..SamplingParams::default()
            },
            text: model.text,
            system: None,
            tools: Vec::new(),
            reasoning: Default::default(),
            checked: Default::default(),
        },
        decoder: Arc::new(decoder),
        run: None,
        adapters: None,
        prompt_template: None,
        feedback: None,
    }
}

/// Returns a completion whose tokens are sampled uniformly from those that the request's grammar
/// allows.
pub(crate) fn random_answer(text: &TextModel, plan: &GenerationRequest, seed: u64) -> Vec<u32> {
    let grammar = Grammar::from_wire(&plan.params.form).expect("the request has a grammar");
    let mut state = GrammarCompiler::new(text)
        .start(&grammar, &plan.prompts[0])
        .unwrap();
    let (mut tokens, mut random) = (Vec::new(), (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    while !state.is_complete() && tokens.last() != Some(&END) {
        let bits = state.allowed().unwrap().to_bits(text.config.vocab_size);
        let ids = 0..text.config.vocab_size;
        let allowed: Vec<usize> = ids
            .filter(|id| bits[id / 32] >> (id % 32) & 1 == 1)
            .collect();
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        let token = allowed[(random >> 33) as usize % allowed.len()] as u32;
        state.push(token).unwrap();
        tokens.push(token);
    }
    tokens
}

/// Writes an adapter that changes the model's output.
pub(crate) fn write_adapter(folder: &Path, shift: f64) {
    let lora = LoraConfig {
        rank: 2,
        alpha: 4.0,
        dropout: 0.0,
        rslora: false,
        target_modules: LoraModule::ALL.to_vec(),
    };
    let fresh = Adapter::init(&lora, &config(), 3).unwrap();
    let moved = fresh
        .parameters()
        .iter()
        .map(|p| (p + shift).unwrap())
        .collect();
    let weights = fresh
        .with_parameters(moved)
        .unwrap()
        .to_safetensors()
        .unwrap();
    fs::create_dir_all(folder).unwrap();
    fs::write(folder.join("adapter_model.safetensors"), weights).unwrap();
    let source = ModelSource::Folder("tiny".into());
    fs::write(
        folder.join("adapter_config.json"),
        lora.peft_json(&source, &config()),
    )
    .unwrap();
}
