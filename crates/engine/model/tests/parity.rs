//! Checks that logits match those of candle-transformers on random weights, with and without LoRA.
//! For candle, the adapter is merged into the weights.

use std::collections::HashMap;

use candle_core::{DType, Device, Tensor};
use candle_nn::VarBuilder;
use candle_transformers::models::{granitemoehybrid, llama, mistral, qwen2, qwen3, smol::smollm3};
use tina_model::{Adapter, Decoder, LoadOptions, MapWeights, ModelConfig};

const TOKENS: [u32; 11] = [1, 17, 3, 250, 99, 4, 4, 180, 63, 7, 201];

fn config(json: serde_json::Value) -> ModelConfig {
    ModelConfig::from_hf_json(&json.to_string()).unwrap()
}

fn shape(model_type: &str, tied: bool, extra: serde_json::Value) -> serde_json::Value {
    let mut json = serde_json::json!({
        "model_type": model_type, "vocab_size": 256, "hidden_size": 48, "intermediate_size": 80,
        "num_hidden_layers": 3, "num_attention_heads": 6, "num_key_value_heads": 2,
        "max_position_embeddings": 512, "rms_norm_eps": 1e-6, "rope_theta": 10000.0,
        "hidden_act": "silu", "tie_word_embeddings": tied,
    });
    for (key, value) in extra.as_object().unwrap() {
        json[key] = value.clone();
    }
    json
}

/// Merges the adapter into the weights, as W + s B A for every LoRA pair.
fn merged(weights: &MapWeights, adapter: &Adapter) -> HashMap<String, Tensor> {
    let mut map: HashMap<String, Tensor> = weights.0.clone().into_iter().collect();
    let names = adapter.parameter_names();
    let tensors = adapter.parameters();
    for pair in 0..names.len() / 2 {
        let name = names[2 * pair]
            .replace("base_model.model.", "")
            .replace(".lora_A.weight", ".weight");
        let update = tensors[2 * pair + 1].matmul(&tensors[2 * pair]).unwrap();
        let scale = f64::from(adapter.config().scale());
        let sum = (&map[&name] + (update * scale).unwrap()).unwrap();
        map.insert(name, sum);
    }
    map
}

/// Computes the logits at every position with Tina's decoder, by prefilling each prefix.
fn tina_logits(decoder: &Decoder, adapter: Option<&Adapter>) -> Vec<Vec<f32>> {
    let mut cache = decoder.new_cache(1, 64).unwrap();
    (1..=TOKENS.len())
        .map(|n| {
            decoder
                .prefill(&mut cache, &[&TOKENS[..n]], adapter)
                .unwrap()
                .remove(0)
                .1
        })
        .collect()
}

fn check(config: &ModelConfig, theirs: &dyn Fn(HashMap<String, Tensor>) -> Vec<Vec<f32>>) {
    let weights = MapWeights::random(config, 3).unwrap();
    let adapter = Adapter::random(4, config, 5).unwrap();
    let options = LoadOptions::for_sampling(tina_model::Device::Cpu);
    let decoder = Decoder::load(config, &weights, &options).unwrap();
    for lora in [None, Some(&adapter)] {
        let map = match lora {
            None => weights.0.clone().into_iter().collect(),
            Some(adapter) => merged(&weights, adapter),
        };
        for (a, b) in tina_logits(&decoder, lora).iter().zip(theirs(map)) {
            for (a, b) in a.iter().zip(b) {
                assert!((a - b).abs() <= 1e-4, "{a} against {b}");
            }
        }
    }
    assert_ne!(
        tina_logits(&decoder, None),
        tina_logits(&decoder, Some(&adapter)),
        "LoRA changes something"
    );
}

/// Candle's models return only the last position's logits, so they are run once for each prefix.
fn by_prefix(mut run: impl FnMut(&Tensor) -> Tensor) -> Vec<Vec<f32>> {
    (1..=TOKENS.len())
        .map(|n| {
            let input = Tensor::new(&TOKENS[..n], &Device::Cpu)
                .unwrap()
                .unsqueeze(0)
                .unwrap();
            run(&input).flatten_all().unwrap().to_vec1().unwrap()
        })
        .collect()
}

#[test]
fn llama_equals_candles() {
    let llama3 = serde_json::json!({
        "max_position_embeddings": 64,
        "rope_scaling": {
            "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0,
            "high_freq_factor": 4.0, "original_max_position_embeddings": 16,
        },
    });
    let theta = |theta: f64| serde_json::json!({ "rope_theta": theta });
    for (tied, extra) in [(true, theta(1e4)), (false, theta(1e5)), (true, llama3)] {
        let json = shape("llama", tied, extra);
        let reference: llama::LlamaConfig = serde_json::from_value(json.clone()).unwrap();
        let reference = reference.into_config(false);
        check(&config(json), &|map| {
            let vb = VarBuilder::from_tensors(map, DType::F32, &Device::Cpu);
            let model = llama::Llama::load(vb, &reference).unwrap();
            by_prefix(|input| {
                let mut cache =
                    llama::Cache::new(false, DType::F32, &reference, &Device::Cpu).unwrap();
                model.forward(input, 0, &mut cache).unwrap()
            })
        });
    }
}

#[test]
fn qwen2_equals_candles() {
    for tied in [true, false] {
        let extra = serde_json::json!({
            "use_sliding_window": false, "sliding_window": 512, "max_window_layers": 3,
        });
        let json = shape("qwen2", tied, extra);
        let reference: qwen2::Config = serde_json::from_value(json.clone()).unwrap();
        check(&config(json), &|map| {
            let vb = VarBuilder::from_tensors(map, DType::F32, &Device::Cpu);
            let mut model = qwen2::ModelForCausalLM::new(&reference, vb).unwrap();
            by_prefix(|input| {
                model.clear_kv_cache();
                model.forward(input, 0).unwrap()
            })
        });
    }
}

#[test]
fn qwen3_equals_candles() {
    for tied in [true, false] {
        let extra = serde_json::json!({
            "head_dim": 16, "attention_bias": false, "use_sliding_window": false,
            "sliding_window": null, "max_window_layers": 3,
        });
        let json = shape("qwen3", tied, extra);
        let reference: qwen3::Config = serde_json::from_value(json.clone()).unwrap();
        check(&config(json), &|map| {
            let vb = VarBuilder::from_tensors(map, DType::F32, &Device::Cpu);
            let mut model = qwen3::ModelForCausalLM::new(&reference, vb).unwrap();
            by_prefix(|input| {
                model.clear_kv_cache();
                model.forward(input, 0).unwrap()
            })
        });
    }
}

#[test]
fn smollm3_equals_candles() {
    let extra = serde_json::json!({ "no_rope_layer_interval": 2 });
    let json = shape("smollm3", true, extra);
    let reference: smollm3::Config = serde_json::from_value(json.clone()).unwrap();
    check(&config(json), &|map| {
        let vb = VarBuilder::from_tensors(map, DType::F32, &Device::Cpu);
        let mut model = smollm3::ModelForCausalLM::new(&reference, vb).unwrap();
        by_prefix(|input| {
            model.clear_kv_cache();
            model.forward(input, 0).unwrap()
        })
    });
}

#[test]
fn mistral_equals_candles() {
    let extra = serde_json::json!({ "sliding_window": null });
    let json = shape("mistral", false, extra);
    let reference: mistral::Config = serde_json::from_value(json.clone()).unwrap();
    check(&config(json), &|map| {
        let vb = VarBuilder::from_tensors(map, DType::F32, &Device::Cpu);
        let mut model = mistral::Model::new(&reference, vb).unwrap();
        by_prefix(|input| {
            model.clear_kv_cache();
            model.forward(input, 0).unwrap()
        })
    });
}

#[test]
fn granite_equals_candles() {
    let extra = serde_json::json!({
        "embedding_multiplier": 12.0, "attention_multiplier": 0.2, "residual_multiplier": 0.22,
        "logits_scaling": 4.0,
    });
    let json = shape("granite", true, extra);
    let reference: granitemoehybrid::GraniteMoeHybridConfig =
        serde_json::from_value(json.clone()).unwrap();
    let reference = reference.into_config(false);
    check(&config(json), &|mut map| {
        // Candle's Granite 4 is Granite 3 under other names.
        for layer in 0..reference.num_hidden_layers {
            let mut take = |name: &str| {
                map.remove(&format!("model.layers.{layer}.mlp.{name}.weight"))
                    .unwrap()
            };
            let (gate, up, down) = (take("gate_proj"), take("up_proj"), take("down_proj"));
            let path = format!("model.layers.{layer}.shared_mlp");
            map.insert(
                format!("{path}.input_linear.weight"),
                Tensor::cat(&[gate, up], 0).unwrap(),
            );
            map.insert(format!("{path}.output_linear.weight"), down);
        }
        let vb = VarBuilder::from_tensors(map, DType::F32, &Device::Cpu);
        let model = granitemoehybrid::GraniteMoeHybrid::load(vb, &reference).unwrap();
        by_prefix(|input| {
            let mut cache = granitemoehybrid::GraniteMoeHybridCache::new(
                false,
                DType::F32,
                &reference,
                &Device::Cpu,
            )
            .unwrap();
            model.forward(input, 0, &mut cache).unwrap()
        })
    });
}
