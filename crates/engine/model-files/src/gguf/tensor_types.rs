//! Chooses the type of each tensor in a GGUF file, as `llama-quantize` does.

use std::collections::BTreeMap;

use candle_core::quantized::GgmlDType;

use super::names::{is_convolution, layer_of};
use crate::{
    config::StoredTensor,
    stored_as::{ExportDtype, type_for_row},
};

const OUTPUT: &str = "output.weight";
const EMBEDDING: &str = "token_embd.weight";
/// Q4_K_M gives more bits to some of the tensors in each of these groups. Gated delta nets compute
/// their values in `attn_qkv`.
const SENSITIVE: [&[&str]; 2] = [
    &[".attn_v.weight", ".attn_qkv.weight"],
    &[".ffn_down.weight"],
];

/// The types of a model's tensors in an export.
pub(super) struct TensorTypes<'a> {
    stored: ExportDtype,
    /// The GGUF names of the matrices that get Q6_K in place of Q4_K.
    promoted: Vec<&'a str>,
}

impl<'a> TensorTypes<'a> {
    /// `tensors` has all tensors of the model, by their GGUF names.
    pub(super) fn new(tensors: &'a BTreeMap<String, StoredTensor>, stored: ExportDtype) -> Self {
        let mut promoted = Vec::new();
        if stored == ExportDtype::Q4KM {
            promoted = promoted_matrices(tensors.keys().map(String::as_str).collect());
        }
        Self { stored, promoted }
    }

    /// `name` is the tensor's GGUF name.
    pub(super) fn get(&self, name: &str, tensor: &StoredTensor) -> GgmlDType {
        let [_, inner] = tensor.shape[..] else {
            return GgmlDType::F32;
        };
        if is_convolution(&tensor.name) {
            GgmlDType::F32
        } else if self.promoted.contains(&name) {
            type_for_row(GgmlDType::Q6K, inner)
        } else {
            self.stored.ggml(inner)
        }
    }
}

/// Selects the LM head, and about half of the sensitive matrices.
fn promoted_matrices(mut names: Vec<&str>) -> Vec<&str> {
    names.sort_by_key(|name| layer_of(name));
    let is_tied = !names.contains(&OUTPUT);
    let mut promoted = vec![if is_tied { EMBEDDING } else { OUTPUT }];

    for endings in SENSITIVE {
        let mut group = names.clone();
        group.retain(|name| endings.iter().any(|ending| name.ends_with(ending)));
        for (index, name) in group.iter().enumerate() {
            if gets_more_bits(index, group.len()) {
                promoted.push(name);
            }
        }
    }
    promoted
}

/// This holds for the first and the last eighth of `count` matrices, and for every third in between.
fn gets_more_bits(index: usize, count: usize) -> bool {
    let middle = count / 8..7 * count / 8;
    !middle.contains(&index) || (index - middle.start) % 3 == 2
}

#[cfg(test)]
mod tests {
    use GgmlDType::{F16, F32, Q4K, Q5_0, Q6K, Q8_0};
    use serde_json::json;

    use super::{super::write::named_tensors, *};
    use crate::ModelConfig;

    /// Returns the types of a Llama with 30 layers.
    fn types(stored: ExportDtype, hidden: usize, is_tied: bool) -> BTreeMap<String, GgmlDType> {
        let json = json!({
            "model_type": "llama", "vocab_size": 512, "hidden_size": hidden, "intermediate_size": 1536,
            "num_hidden_layers": 30, "num_attention_heads": 4, "tie_word_embeddings": is_tied,
        });
        let config = ModelConfig::from_hf_json(&json.to_string()).unwrap();
        let tensors = named_tensors(&config).unwrap();
        let types = TensorTypes::new(&tensors, stored);
        let named = tensors.iter();
        named
            .map(|(name, tensor)| (name.clone(), types.get(name, tensor)))
            .collect()
    }

    #[test]
    fn q4_k_m_has_the_types_that_llama_quantize_gives_smollm2_135m() {
        const PROMOTED: [usize; 14] = [0, 1, 2, 5, 8, 11, 14, 17, 20, 23, 26, 27, 28, 29];
        let types = types(ExportDtype::Q4KM, 576, true);
        assert_eq!(types[EMBEDDING], Q8_0);
        for layer in 0..30 {
            let modules = ["attn_v", "ffn_down", "attn_q", "ffn_up", "attn_norm"];
            let found = modules.map(|module| types[&format!("blk.{layer}.{module}.weight")]);
            if PROMOTED.contains(&layer) {
                assert_eq!(found, [Q8_0, Q6K, Q5_0, Q5_0, F32], "{layer}");
            } else {
                assert_eq!(found, [Q5_0, Q4K, Q5_0, Q5_0, F32], "{layer}");
            }
        }
    }

    #[test]
    fn only_the_lm_head_of_an_untied_model_is_promoted() {
        let types = types(ExportDtype::Q4KM, 512, false);
        assert_eq!([types[EMBEDDING], types[OUTPUT]], [Q4K, Q6K]);
    }

    #[test]
    fn rows_that_fill_no_whole_blocks_get_a_type_with_smaller_ones() {
        for (hidden, expected) in [(512, Q6K), (576, Q8_0), (48, F16)] {
            let types = types(ExportDtype::Q6K, hidden, true);
            assert_eq!(types["blk.3.attn_q.weight"], expected);
            assert_eq!(types["blk.3.ffn_down.weight"], Q6K);
        }
    }
}
