//! Exports tiny models with a merged adapter, and checks that they give the log-probs of the base
//! model with that adapter.

use std::{collections::HashMap, path::Path};

use candle_core::{DType, Tensor};
use serde_json::{Value, json};
use tina_model::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, Adapter, AdapterFolder, Decoder, Device, Distribution, Dtype,
    Export, ExportDtype, LoadOptions, MapWeights, ModelConfig, ModelSource, open,
};

const TOKENS: [u32; 12] = [3, 1, 4, 1, 5, 9, 2, 6, 5, 3, 5, 8];

fn config(family: &str) -> Value {
    json!({
        "model_type": family, "vocab_size": 48, "hidden_size": 64, "intermediate_size": 96,
        "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 16,
        "max_position_embeddings": 64, "rms_norm_eps": 1e-5, "rope_theta": 5e5, "hidden_act": "silu",
        "tie_word_embeddings": family == "llama", "eos_token_id": 1,
        "rope_scaling": match family {
            "llama" => json!({"rope_type": "llama3", "factor": 32.0,
                "low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}),
            "ministral3" => json!({"rope_type": "yarn", "factor": 16.0, "original_max_position_embeddings": 4,
                "mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.5}),
            _ => Value::Null,
        },
    })
}

/// Writes a model with random weights of `dtype` to a folder.
pub(super) fn write_model(folder: &Path, family: &str, dtype: DType) {
    write_model_of(folder, &config(family), dtype);
}

/// Writes a Llama whose MLP has whole blocks of a K-quant, and whose other rows need a fallback.
pub(super) fn write_wide_model(folder: &Path) {
    let mut config = config("llama");
    config["intermediate_size"] = 256.into();
    write_model_of(folder, &config, DType::F32);
}

fn write_model_of(folder: &Path, config: &Value, dtype: DType) {
    std::fs::create_dir_all(folder).unwrap();
    let json = config.to_string();
    let letters = ('a'..='z').chain('0'..='9').map(String::from);
    let tokens = ["<s>", "<e>", "<|im_end|>"].map(str::to_owned).into_iter();
    let tokens = tokens.chain(letters).chain(["Ġ", "ab"].map(str::to_owned));
    let vocabulary: HashMap<String, usize> = tokens.zip(0..).collect();
    let added = |id: usize, text: &str| {
        json!({"id": id, "content": text, "single_word": false, "lstrip": false, "rstrip": false,
               "normalized": false, "special": true})
    };
    let bytes = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true,
                       "use_regex": true});
    let tokenizer = json!({
        "version": "1.0", "added_tokens": [added(0, "<s>"), added(1, "<e>"), added(2, "<|im_end|>")],
        "pre_tokenizer": bytes, "decoder": bytes,
        "model": {"type": "BPE", "vocab": vocabulary, "merges": [["a", "b"]]},
    });
    let chat = "{% for m in messages %}{{ m.role }}: {{ m.content }}<|im_end|>{% endfor %}";
    let about = json!({"bos_token": "<s>", "eos_token": "<e>", "chat_template": chat});
    for (name, text) in [
        ("config.json", json.clone()),
        ("tokenizer.json", tokenizer.to_string()),
        ("tokenizer_config.json", about.to_string()),
    ] {
        std::fs::write(folder.join(name), text).unwrap();
    }
    let weights = MapWeights::random(&ModelConfig::from_hf_json(&json).unwrap(), 5).unwrap();
    let weights = weights.0.into_iter();
    let weights: HashMap<String, Tensor> = weights
        .map(|(name, tensor)| (name, tensor.to_dtype(dtype).unwrap()))
        .collect();
    candle_core::safetensors::save(&weights, folder.join("model.safetensors")).unwrap();
}

/// Writes a random adapter for a model to a folder in PEFT's format.
pub(super) fn write_adapter(folder: &Path, source: &ModelSource) -> AdapterFolder {
    std::fs::create_dir_all(folder).unwrap();
    let model = open(source).unwrap().text.config;
    let adapter = Adapter::random(4, &model, 7).unwrap();
    let config = adapter.config().peft_json(source, &model);
    std::fs::write(folder.join(ADAPTER_CONFIG), config).unwrap();
    std::fs::write(
        folder.join(ADAPTER_WEIGHTS),
        adapter.to_safetensors().unwrap(),
    )
    .unwrap();
    AdapterFolder::open(folder).unwrap()
}

/// Computes the log-probs of `TOKENS` in f32.
pub(super) fn log_probs(source: &ModelSource, adapter: Option<&AdapterFolder>) -> Vec<f32> {
    let model = open(source).unwrap();
    let config = &model.text.config;
    let adapter = adapter.map(|adapter| adapter.load(config, &Device::Cpu).unwrap());
    let mut options = LoadOptions::for_sampling(Device::Cpu);
    options.dtype = Dtype::F32;
    let decoder = Decoder::load(config, model.weights.as_ref(), &options).unwrap();
    decoder
        .sequence_log_probs(&TOKENS, adapter.as_ref(), &Distribution::FULL)
        .unwrap()
}

/// The largest difference between log-probs, relative to the largest magnitude.
fn relative_error(one: &[f32], other: &[f32]) -> f32 {
    let largest = one
        .iter()
        .fold(0.0, |most: f32, value| most.max(value.abs()));
    let both = one.iter().zip(other);
    both.map(|(a, b)| (a - b).abs()).fold(0.0, f32::max) / largest
}

/// The tolerance is four times the rounding error of a weight, which is 2^-11 in f16, and 2^-8 in
/// bf16 and q8_0. In f32 it covers differences in summation order.
fn bound(stored: ExportDtype) -> f32 {
    2f32.powi(match stored {
        ExportDtype::F32 => -19,
        ExportDtype::F16 => -9,
        _ => -6,
    })
}

#[test]
fn an_exported_model_matches_the_base_model_with_its_adapter() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    for family in [
        "llama",
        "qwen2",
        "qwen3",
        "smollm3",
        "ministral3",
        "granite",
    ] {
        write_model(&at(family), family, DType::F32);
        let source = ModelSource::Folder(at(family));
        let adapter = write_adapter(&at("adapter"), &source);
        let expected = log_probs(&source, Some(&adapter));
        let base = log_probs(&source, None);
        assert!(
            relative_error(&base, &expected) > 0.04,
            "the adapter has an effect"
        );

        for stored in [
            ExportDtype::F32,
            ExportDtype::F16,
            ExportDtype::Bf16,
            ExportDtype::Q8_0,
        ] {
            let export = Export::open(&source, Some(&adapter), Some(stored)).unwrap();
            let check = |written: ModelSource| {
                let relative_error = relative_error(&log_probs(&written, None), &expected);
                assert!(
                    relative_error < bound(stored),
                    "{family} {stored}: {relative_error}"
                );
                let (own, text) = (open(&source).unwrap().text, open(&written).unwrap().text);
                let words = "ab ba 12<|im_end|>";
                let ids = own.tokenizer.encode(words).unwrap();
                assert_eq!(text.tokenizer.encode(words).unwrap(), ids);
                assert_eq!(text.stop_token_ids, own.stop_token_ids);
                assert_eq!(text.chat.unwrap().text(), own.chat.unwrap().text());
                written
            };
            let file = at(&format!("{family}-{stored}.gguf"));
            export.write_gguf(&file, "tiny").unwrap();
            let gguf = check(ModelSource::Gguf(file));
            // Export the GGUF file again as a Hugging Face folder, to check the conversion in that
            // direction.
            let again = Export::open(&gguf, None, Some(ExportDtype::F32)).unwrap();
            let out = at(&format!("{family}-{stored}"));
            std::fs::create_dir(&out).unwrap();
            again.write_folder(&out).unwrap();
            check(ModelSource::Folder(out.clone()));
            match export.write_folder(&out) {
                Ok(()) => drop(check(ModelSource::Folder(out))),
                Err(error) => {
                    assert_eq!(stored, ExportDtype::Q8_0);
                    assert!(
                        error.to_string().contains("GGUF-only quantization"),
                        "{error}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_gguf_file_keeps_what_no_adapter_touches() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    write_model(&at("model"), "llama", DType::F32);
    let first = Export::open(
        &ModelSource::Folder(at("model")),
        None,
        Some(ExportDtype::Q8_0),
    );
    first.unwrap().write_gguf(&at("q8.gguf"), "tiny").unwrap();

    let source = ModelSource::Gguf(at("q8.gguf"));
    let same = Export::open(&source, None, None).unwrap();
    same.write_gguf(&at("same.gguf"), "other").unwrap();
    assert_eq!(
        std::fs::read(at("same.gguf")).unwrap(),
        std::fs::read(at("q8.gguf")).unwrap()
    );

    // The base model is quantized, so merged matrices become f16.
    let adapter = write_adapter(&at("adapter"), &source);
    let export = Export::open(&source, Some(&adapter), None).unwrap();
    assert_eq!(export.stored(), ExportDtype::F16);
    export.write_gguf(&at("merged.gguf"), "other").unwrap();
    let merged = ModelSource::Gguf(at("merged.gguf"));
    let (expected, found) = (log_probs(&source, Some(&adapter)), log_probs(&merged, None));
    assert!(relative_error(&expected, &found) < bound(ExportDtype::F16));
    let (before, after) = (open(&source).unwrap(), open(&merged).unwrap());
    for (name, quantised) in [
        ("model.embed_tokens.weight", true),
        ("model.layers.0.self_attn.q_proj.weight", false),
    ] {
        assert!(before.weights.is_quantised(name));
        assert_eq!(after.weights.is_quantised(name), quantised, "{name}");
    }
}

#[test]
fn a_model_stays_in_its_own_type() {
    let folder = tempfile::tempdir().unwrap();
    for (dtype, stored) in [
        (DType::F32, ExportDtype::F32),
        (DType::F16, ExportDtype::F16),
        (DType::BF16, ExportDtype::Bf16),
    ] {
        let (model, out) = (folder.path().join("model"), folder.path().join("out"));
        std::fs::create_dir_all(&out).unwrap();
        write_model(&model, "qwen3", dtype);
        let export = Export::open(&ModelSource::Folder(model.clone()), None, None).unwrap();
        assert_eq!(export.stored(), stored);
        export.write_folder(&out).unwrap();
        // Without an adapter, the exported weights equal the original ones.
        let read = |folder: &Path| {
            let file = folder.join("model.safetensors");
            candle_core::safetensors::load(file, &candle_core::Device::Cpu).unwrap()
        };
        let (before, after) = (read(&model), read(&out));
        assert_eq!(before.len(), after.len());
        for (name, tensor) in before {
            let values = |t: &Tensor| {
                let t = t.to_dtype(DType::F32).unwrap().flatten_all().unwrap();
                t.to_vec1::<f32>().unwrap()
            };
            assert_eq!(after[&name].dtype(), dtype);
            assert_eq!(values(&after[&name]), values(&tensor), "{name}");
        }
    }
}

#[test]
fn an_export_that_the_dtype_or_format_cannot_represent_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    write_model(&at("model"), "qwen2", DType::F32);
    let source = ModelSource::Folder(at("model"));
    let change = |file: &str, from: &str, to: &str| {
        let text = std::fs::read_to_string(at("model").join(file)).unwrap();
        assert!(text.contains(from), "{text}");
        std::fs::write(at("model").join(file), text.replace(from, to)).unwrap();
    };
    let refused = || {
        let export = Export::open(&source, None, None).unwrap();
        let error = export.write_gguf(&at("out.gguf"), "tiny").unwrap_err();
        error.to_string()
    };
    let yarn = "\"rope_scaling\":{\"rope_type\":\"yarn\",\"factor\":4.0,\"attention_factor\":2.0}";
    change("config.json", "\"rope_scaling\":null", yarn);
    assert!(refused().contains("YaRN with an attention factor of 2"));
    change("config.json", yarn, "\"rope_scaling\":null");
    let path = at("model").join("tokenizer.json");
    let mut tokenizer: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    tokenizer["pre_tokenizer"] = Value::Null;
    std::fs::write(&path, tokenizer.to_string()).unwrap();
    assert!(refused().contains("its tokenizer isn't a byte-level BPE"));

    let mut tensors = MapWeights::random(
        &ModelConfig::from_hf_json(&config("qwen2").to_string()).unwrap(),
        5,
    )
    .unwrap()
    .0;
    let name = "model.layers.1.mlp.up_proj.weight";
    let large = (tensors[name].ones_like().unwrap() * 1e5).unwrap();
    tensors.insert(name.to_owned(), large);
    let tensors: HashMap<String, Tensor> = tensors.into_iter().collect();
    candle_core::safetensors::save(&tensors, at("model").join("model.safetensors")).unwrap();
    let export = Export::open(&source, None, Some(ExportDtype::F16)).unwrap();
    let error = export.write_folder(folder.path()).unwrap_err().to_string();
    assert!(
        error.contains(name) && error.contains("use bf16"),
        "{error}"
    );
}

#[test]
fn exports_keep_the_tool_use_template_and_the_special_tokens() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    write_model(&at("base"), "llama", DType::F32);
    std::fs::create_dir(at("base/additional_chat_templates")).unwrap();
    for (name, text) in [
        ("chat_template.jinja", "a\r\n{{ mask_token }}"),
        ("additional_chat_templates/tool_use.jinja", "b"),
        ("special_tokens_map.json", r#"{"mask_token": "<|im_end|>"}"#),
    ] {
        std::fs::write(at("base").join(name), text).unwrap();
    }

    let export = Export::open(&ModelSource::Folder(at("base")), None, None).unwrap();
    std::fs::create_dir(at("merged")).unwrap();
    export.write_folder(&at("merged")).unwrap();
    export.write_gguf(&at("merged.gguf"), "tiny").unwrap();

    for written in [
        ModelSource::Folder(at("merged")),
        ModelSource::Gguf(at("merged.gguf")),
    ] {
        let chat = open(&written).unwrap().text.chat.unwrap();
        let render = |variables: Value| chat.render_with(&[], variables.as_object().unwrap(), true);
        assert_eq!(render(json!({})).unwrap(), "a\n<|im_end|>", "{written}");
        assert_eq!(render(json!({"tools": [1]})).unwrap(), "b", "{written}");
    }
}
