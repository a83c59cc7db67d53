//! Converts the SDK's `Datum` to the trainer's [`TrainingSequence`].

use tina_trainer::{PerToken, TrainingSequence, loss::Objective};

use crate::{loss::NamedLoss, wire};

/// The maximum number of target tokens per position. There is usually one, but distillation from a
/// teacher's top-k tokens uses k.
const MAX_COLUMNS: usize = 64;

pub(crate) fn read(datum: &wire::Datum, loss: &NamedLoss) -> Result<TrainingSequence, String> {
    let mut tokens = Vec::new();
    for chunk in &datum.model_input {
        let Some(text) = &chunk.encoded_text else {
            return Err("images and audio are not supported by Tina".to_owned());
        };
        let (ids, _) = text.tokens.as_chunks::<4>();
        tokens.extend(ids.iter().map(|id| u32::from_le_bytes(*id)));
    }
    let read = |name: &str| {
        let tensor = datum.loss_fn_inputs.get(name);
        let tensor = tensor.ok_or_else(|| format!("loss_fn_inputs has no {name:?}"))?;
        let (values, columns) = tensor
            .read(tokens.len() * MAX_COLUMNS)
            .map_err(|error| format!("{name}: {error}"))?;
        if values.len() != tokens.len() * columns {
            let rows = values.len() / columns.max(1);
            return Err(format!(
                "the loss input {name} has {rows} rows, but the sequence has {} tokens; send one row per token",
                tokens.len()
            ));
        }
        Ok((values, columns))
    };
    let (targets, columns) = read("target_tokens")?;
    // Casting a negative token id to `u32` would give the valid id 0, so map it to `u32::MAX`,
    // which is rejected later.
    let id = |id: f64| if id < 0.0 { u32::MAX } else { id as u32 };
    let mut sequence = TrainingSequence {
        targets: Some(targets.into_iter().map(id).collect()),
        ..TrainingSequence::new([], &tokens[..])
    };
    for name in loss.inputs {
        let (values, own) = read(name)?;
        if own != columns {
            return Err(format!(
                "the loss input {name} has {own} columns, but target_tokens has {columns}; their shapes must match"
            ));
        }
        let values = values.into_iter().map(|value| value as f32);
        match *name {
            "weights" => sequence.weight = PerToken::Each(values.collect()),
            "logprobs" => sequence.logprobs = values.collect(),
            "advantages" => sequence.advantage = PerToken::Each(values.collect()),
            _ => sequence.ratio_mask = Some(values.map(|value| value != 0.0).collect()),
        }
    }
    // Prompt tokens have an advantage of 0 and meaningless log-probs, so mask them out of the
    // statistics.
    if let PerToken::Each(advantages) = &sequence.advantage
        && !matches!(loss.loss.objective, Objective::Quadratic { .. })
    {
        let counts = |advantage: &f32| f32::from(u8::from(*advantage != 0.0));
        sequence.weight = PerToken::Each(advantages.iter().map(counts).collect());
    }
    Ok(sequence)
}
