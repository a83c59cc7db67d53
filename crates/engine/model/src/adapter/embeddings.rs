//! Checks that the embeddings in an adapter file equal the base model's. PEFT saves the embeddings
//! with an adapter when it can't determine whether they were trained.

use candle_core::DType;
use safetensors::{SafeTensors, tensor::TensorView};

use super::{float_type, read_view};
use tina_model_files::{
    ModelError, Result,
    config::ModelConfig,
    source::{self, ModelSource},
    weights::Weights as _,
};

/// Advice for users whose adapter has its own embeddings.
const HELP: &str = "Tina doesn't support trained embeddings. Merge the adapter in PEFT (merge_and_unload, \
                    then save_pretrained), and use the merged model";

/// Returns the embedding and LM head tensors in an adapter's safetensors file.
pub(super) fn find(file: &[u8]) -> Vec<(String, TensorView<'_>)> {
    let file = SafeTensors::deserialize(file);
    let all = file.map(|file| file.tensors()).unwrap_or_default();
    all.into_iter()
        .filter(|(name, _)| is_embedding(name))
        .collect()
}

/// Whether a tensor name is that of the embedding or the LM head.
pub(super) fn is_embedding(name: &str) -> bool {
    ["embed_tokens.weight", "lm_head.weight"]
        .iter()
        .any(|end| name.ends_with(end))
}

/// Rejects embeddings that differ from the base model's.
pub(super) fn check(
    own: &[(String, TensorView<'_>)],
    base: impl FnOnce() -> Result<ModelSource>,
    model: &ModelConfig,
) -> Result<()> {
    let names = model.architecture.family().names;
    let weights = base().and_then(|base| source::stored_weights(&base, names));
    let weights = weights.map_err(|error| {
        ModelError::Adapter(format!(
            "the adapter includes embeddings, and the base model can't be read to check that they are \
             unchanged: {error}. Correct \
             base_model_name_or_path in its adapter_config.json, or save it with save_embedding_layers=False"
        ))
    })?;
    let [embedding, head] = names.embedding_and_head();
    for (name, view) in own {
        let is_head = name.ends_with("lm_head.weight") && weights.shapes().contains_key(&*head);
        let stored = if is_head { &head } else { &embedding };
        let shape = [model.vocab_size, model.hidden_size];
        let differs = || -> Result<bool> {
            let own = read_view(name, view, &shape)?;
            let (base, own_type) = (weights.load(stored, &shape)?, float_type(name, view)?);
            let base = base.to_dtype(own_type)?.to_dtype(DType::F32)?;
            let different = own.ne(&base)?.to_dtype(DType::U32)?.sum_all()?;
            Ok(different.to_scalar::<u32>()? > 0)
        };
        let message = match differs() {
            Ok(false) => continue,
            Ok(true) => {
                format!("tensor `{name}` was trained too: it differs from the base model's")
            }
            Err(error) => error.to_string(),
        };
        return Err(ModelError::Adapter(format!("{message}. {HELP}")));
    }
    Ok(())
}
