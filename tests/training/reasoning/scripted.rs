//! Writes tiny models whose replies follow a script.

use std::fs;

use candle_core::{Device, Tensor};
use serde_json::{Map, json};
use tina_model::{MapWeights, ModelConfig, ModelSource, TextModel, open_text};
use tina_reply::ThinkTags;

use crate::fixtures::Bench;

pub(crate) const END: &str = "<|im_end|>";
const WIDTH: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Template {
    /// The template knows nothing of reasoning.
    Plain,
    /// Like Qwen3's, it drops earlier reasoning, and gives the last reply a think block.
    Switchable,
    /// Like DeepSeek-R1's, it also opens the block.
    Opened,
    /// Like Qwen3's with thinking turned off.
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum TagTokens {
    Characters,
    Added,
    Special,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Scripted {
    pub(super) template: Template,
    pub(super) tags: ThinkTags<'static>,
    pub(super) tag_tokens: TagTokens,
}

impl Scripted {
    pub(super) fn new(template: Template, tag_tokens: TagTokens) -> Self {
        Self {
            template,
            tags: ThinkTags::DEFAULT,
            tag_tokens,
        }
    }

    /// Replaces the bench's model. Each piece of `script` is a token that determines the next one,
    /// so a repeated piece loops. Other text has a token for each character.
    pub(super) fn write(self, bench: &Bench, script: &[&str]) -> TextModel {
        let mut added = Vec::new();
        if self.tag_tokens != TagTokens::Characters {
            let is_special = self.tag_tokens == TagTokens::Special;
            added.extend([(self.tags.open, is_special), (self.tags.close, is_special)]);
        }
        write_model(bench, &self.template(), &added, script)
    }

    fn template(self) -> String {
        let content = match self.template {
            Template::Plain => "{{ m.content }}",
            _ => {
                "{% if m.role == 'assistant' and loop.last %}{{ '<think>\\n\\n</think>\\n\\n' }}{% endif %}\
                 {{ m.content.split('</think>')[-1] | trim }}"
            }
        };
        let prefill = match self.template {
            Template::Plain => "",
            Template::Switchable => {
                "{% if enable_thinking is false %}{{ '<think>\\n\\n</think>\\n\\n' }}{% endif %}"
            }
            Template::Opened => "{{ '<think>\\n' }}",
            Template::Closed => "{{ '<think>\\n\\n</think>\\n\\n' }}",
        };
        let parts = [
            "{% for m in messages %}<|im_start|>{{ m.role }}:",
            content,
            "<|im_end|>{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant:",
            prefill,
            "{% endif %}",
        ];
        parts
            .concat()
            .replace("<think>", self.tags.open)
            .replace("</think>", self.tags.close)
    }
}

/// Like [`Scripted::write`], for any template. `more` are added tokens, each with whether it is special.
pub(crate) fn write_model(
    bench: &Bench,
    template: &str,
    more: &[(&str, bool)],
    script: &[&str],
) -> TextModel {
    let added = [
        &[("<unk>", true), ("<|im_start|>", true), (END, true)],
        more,
    ]
    .concat();
    let mut vocabulary: Vec<String> = added.iter().map(|(text, _)| (*text).to_owned()).collect();
    vocabulary.extend((' '..='~').chain(['\n']).map(String::from));
    for piece in script {
        if !vocabulary.iter().any(|known| known == piece) {
            vocabulary.push((*piece).to_owned());
        }
    }

    let added = added.iter().enumerate().map(|(id, (text, special))| {
        json!({"id": id, "content": text, "special": special, "single_word": false, "lstrip": false,
                   "rstrip": false, "normalized": false})
    });
    let ids: Map<_, _> = vocabulary
        .iter()
        .cloned()
        .zip((0..).map(|id| json!(id)))
        .collect();
    let tokenizer = json!({
        "version": "1.0", "added_tokens": added.collect::<Vec<_>>(), "decoder": {"type": "ByteFallback"},
        "model": {"type": "BPE", "vocab": ids, "merges": [], "unk_token": "<unk>"},
    });
    let settings =
        json!({"chat_template": template, "eos_token": END, "bos_token": "<|im_start|>"});
    fs::write(bench.path("model/tokenizer.json"), tokenizer.to_string()).unwrap();
    fs::write(
        bench.path("model/tokenizer_config.json"),
        settings.to_string(),
    )
    .unwrap();

    let script: Vec<usize> = script
        .iter()
        .map(|piece| ids[*piece].as_u64().unwrap() as usize)
        .collect();
    write_weights(bench, vocabulary.len(), &script);
    open_text(&ModelSource::Folder(bench.path("model"))).unwrap()
}

/// Gives each token of the script a dimension of its own, which the output layer maps to the next
/// token. All other tokens share dimension 0, which starts the script.
fn write_weights(bench: &Bench, vocabulary: usize, script: &[usize]) {
    let config = json!({
        "model_type": "llama", "vocab_size": vocabulary, "hidden_size": WIDTH, "intermediate_size": WIDTH,
        "num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1, "rms_norm_eps": 1e-6,
        "max_position_embeddings": 16384, "rope_theta": 10000.0, "hidden_act": "silu",
        "tie_word_embeddings": false, "eos_token_id": 2, "torch_dtype": "float32",
    });
    fs::write(bench.path("model/config.json"), config.to_string()).unwrap();

    let dimension = |token| {
        script
            .iter()
            .position(|one| *one == token)
            .map_or(0, |at| at + 1)
    };
    let mut embedding = vec![0.0_f32; vocabulary * WIDTH];
    for token in 0..vocabulary {
        embedding[token * WIDTH + dimension(token)] = 1.0;
    }
    let mut head = vec![0.0_f32; vocabulary * WIDTH];
    let mut previous = 0;
    for &token in script {
        head[token * WIDTH + previous] = 4.0;
        previous = dimension(token);
    }

    let shape = ModelConfig::from_hf_json(&config.to_string()).unwrap();
    let matrix = |values: &[f32]| Tensor::from_slice(values, (vocabulary, WIDTH), &Device::Cpu);
    let tensors = MapWeights::random(&shape, 1)
        .unwrap()
        .0
        .into_iter()
        .map(|(name, random)| {
            let tensor = match &*name {
                "model.embed_tokens.weight" => matrix(&embedding),
                "lm_head.weight" => matrix(&head),
                _ if name.contains("norm") => random.ones_like(),
                _ => random * 0.01,
            };
            (name, tensor.unwrap())
        });
    candle_core::safetensors::save(&tensors.collect(), bench.path("model/model.safetensors"))
        .unwrap();
}
