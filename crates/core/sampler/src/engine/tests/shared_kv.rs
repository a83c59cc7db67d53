//! Tests drafts, prefix caching and queued passes with Gemma 4, whose layers share keys and values,
//! have heads of two sizes, and read per-layer embeddings from the host.

use tina_gpu_emulator::with_gpu;
use tina_model::ModelConfig;

use super::{
    drafts::compare_with_and_without_drafts,
    gpu::launches_of,
    turns::{Conversations, without_reuse},
    *,
};
use crate::testing::{VOCAB, decoder_of};

fn gemma4() -> Arc<Decoder> {
    let json = format!(
        r#"{{"model_type": "gemma4_text", "vocab_size": {VOCAB}, "hidden_size": 64,
        "intermediate_size": 64, "num_hidden_layers": 3, "num_attention_heads": 1, "head_dim": 64,
        "global_head_dim": 128, "num_key_value_heads": 1, "max_position_embeddings": 1024,
        "rms_norm_eps": 1e-5, "hidden_activation": "gelu_pytorch_tanh", "tie_word_embeddings": false,
        "layer_types": ["full_attention", "sliding_attention", "full_attention"], "sliding_window": 12,
        "num_kv_shared_layers": 1, "hidden_size_per_layer_input": 64,
        "vocab_size_per_layer_input": {VOCAB}, "final_logit_softcapping": 30.0}}"#
    );
    decoder_of(&ModelConfig::from_hf_json(&json).unwrap())
}

#[test]
pub(super) fn drafts_change_no_bit() {
    compare_with_and_without_drafts(&gemma4(), 1);
}

#[test]
fn cached_turns_change_no_bit() {
    let decoder = gemma4();
    let expected = without_reuse(&decoder, 2, 2);
    // With one slot, a GPU queues no pass for the first conversation, because the second waits.
    let mut fixture = EngineFixture::with(&decoder, long(1));
    let mut conversations = Conversations::new(2);
    for (turn, (completions, all)) in expected.into_iter().enumerate() {
        let (found, rows) = conversations.turn(&mut fixture);
        assert_eq!(found, completions, "turn {turn}");
        assert!(turn == 0 || rows < all, "{rows} of {all} rows");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn cached_turns_and_queued_passes_change_no_bit_on_a_gpu() -> Result<(), String> {
    with_gpu(|| {
        cached_turns_change_no_bit();
        assert!(launches_of("gather_tokens") > 0);
    })
}
