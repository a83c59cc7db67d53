//! Counts the kernel launches and memory reads of a decode step in the GPU emulator. Extra work
//! makes a step slower without changing its tokens, so other tests wouldn't notice it.

use tina_gpu_emulator::{launched, with_gpu};
use tina_model::{
    Adapter, AllowedTokens, BlockFormat, Decoder, Distribution, Dtype, LoadOptions, MapWeights,
    ModelConfig, SampleSpec,
};

fn model() -> ModelConfig {
    let json = serde_json::json!({
        "model_type": "qwen2", "vocab_size": 1000, "hidden_size": 320, "intermediate_size": 704,
        "num_hidden_layers": 2, "num_attention_heads": 6, "num_key_value_heads": 2, "head_dim": 64,
        "max_position_embeddings": 512, "rms_norm_eps": 1e-6, "hidden_act": "silu", "tie_word_embeddings": true,
    });
    ModelConfig::from_hf_json(&json.to_string()).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_decoding_step_reads_each_weight_once() -> Result<(), String> {
    with_gpu(|| {
        let [bf16, eight, four] = [
            Dtype::Bf16,
            Dtype::Blocks(BlockFormat::Q8_0),
            Dtype::Blocks(BlockFormat::Q4_0),
        ]
        .map(bytes_read);
        assert!((1.0..1.15).contains(&bf16), "{bf16} times the weights");
        // Reads of the adapter, the KV cache and the activations are the same for every weight
        // dtype, so they are subtracted as overhead.
        let overhead = bf16 - 1.0;
        assert!(
            eight - overhead < 0.55,
            "{eight}, of which {overhead} is overhead"
        );
        assert!(
            four - overhead < 0.35,
            "{four}, of which {overhead} is overhead"
        );
    })
}

/// Checks the launch count of a decode step, and returns the bytes that it reads relative to the
/// size of the bf16 weights.
fn bytes_read(dtype: Dtype) -> f64 {
    let model = model();
    let weights = MapWeights::random(&model, 1).unwrap();
    let options = LoadOptions {
        dtype,
        ..LoadOptions::for_sampling(
            tina_model::Device::open(tina_model::DeviceName::Cuda(0)).unwrap(),
        )
    };
    let decoder = Decoder::load(&model, &weights, &options).unwrap();
    let adapter = Adapter::random(4, &model, 1).unwrap();
    let mut cache = decoder.new_cache(1, 64).unwrap();
    let prompts = decoder.prefill(&mut cache, &[&[1, 2, 3]], Some(&adapter));
    cache.attach(0, &prompts.unwrap()[0].0).unwrap();

    let before = launched().unwrap().len();
    let params = SampleSpec {
        distribution: Distribution::FULL,
        allowed: AllowedTokens::ALL,
        uniform: 0.5,
    };
    let slots: [(usize, &[u32]); 1] = [(0, &[7])];
    let logits = &mut Vec::new();
    decoder
        .next_tokens(
            &mut cache,
            &mut [],
            &slots,
            &[&[params]],
            Some(&adapter),
            logits,
        )
        .unwrap();
    let step = launched().unwrap().split_off(before);

    // The four extra launches are the embedding, the final norm, the LM head, and token sampling.
    assert_eq!(step.len(), 9 * model.layers + 4);
    let read: u64 = step.iter().map(|(_, counts)| counts.read).sum();
    read as f64 / (2 * model.parameter_count()) as f64
}

/// Checks that a long decoding sequence uses the decode attention kernel even in a batch that also
/// has prefill. The decode kernel splits the keys across thread blocks, while the prefill kernel
/// would read them all in one block.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_long_sequence_that_decodes_during_a_prefill_is_read_by_many_blocks() -> Result<(), String> {
    with_gpu(|| {
        let model = model();
        let weights = MapWeights::random(&model, 1).unwrap();
        let options = LoadOptions::for_sampling(
            tina_model::Device::open(tina_model::DeviceName::Cuda(0)).unwrap(),
        );
        let decoder = Decoder::load(&model, &weights, &options).unwrap();
        let mut cache = decoder.new_cache(1, 512).unwrap();
        let prompts = decoder.prefill(&mut cache, &[&[3; 500]], None);
        cache.attach(0, &prompts.unwrap()[0].0).unwrap();

        let mut work_of_prompts = |slots: &[(usize, &[u32])]| {
            let before = launched().unwrap().len();
            let mut prompt = decoder.open_prompt(&mut cache, &[5; 20]).unwrap();
            let (mut prompts, logits) = ([(&mut prompt, 20)], &mut Vec::new());
            decoder
                .advance(&mut cache, &mut prompts, slots, None, logits)
                .unwrap();
            let launches = launched().unwrap().split_off(before);
            let (prompts, rest): (Vec<_>, Vec<_>) = launches
                .into_iter()
                .partition(|(name, _)| name.contains("flash_attention"));
            let decoding = rest
                .iter()
                .filter(|(name, _)| name.contains("decode_attention"));
            let operations = prompts.iter().map(|(_, counts)| counts.operations);
            (operations.sum::<u64>(), decoding.count())
        };
        let (alone, _) = work_of_prompts(&[]);
        assert!(alone > 0);
        assert_eq!(work_of_prompts(&[(0, &[7])]), (alone, model.layers));
    })
}
