//! Converts the SDK's `Datum` to the trainer's [`TrainingSequence`].

use tina_trainer::{PerToken, TrainingSequence, loss::Objective};

use crate::{loss::NamedLoss, wire};

/// The maximum number of target tokens per position. There is usually one, but distillation from a
/// teacher's top-k tokens uses k.
const MAX_COLUMNS: usize = 64;

/// Why a datum can't be trained on. `name` is a key of its `loss_fn_inputs`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DatumError {
    #[error("images and audio are not supported by Tina")]
    Media,
    #[error("loss_fn_inputs has no {0:?}")]
    MissingInput(&'static str),
    #[error("{name}: {source}")]
    Tensor {
        name: &'static str,
        source: wire::TensorError,
    },
    #[error(
        "the loss input {name} has {rows} rows, but the sequence has {tokens} tokens; send one row \
         per token"
    )]
    RowCount {
        name: &'static str,
        rows: usize,
        tokens: usize,
    },
    #[error(
        "the loss input {name} has {columns} columns, but target_tokens has {target_columns}; their \
         shapes must match"
    )]
    ColumnCount {
        name: &'static str,
        columns: usize,
        target_columns: usize,
    },
}

pub(crate) fn read(datum: &wire::Datum, loss: &NamedLoss) -> Result<TrainingSequence, DatumError> {
    let mut tokens = Vec::new();
    for chunk in &datum.model_input {
        let Some(text) = &chunk.encoded_text else {
            return Err(DatumError::Media);
        };
        let (ids, _) = text.tokens.as_chunks::<4>();
        tokens.extend(ids.iter().map(|id| u32::from_le_bytes(*id)));
    }
    let read = |name: &'static str| {
        let tensor = datum.loss_fn_inputs.get(name);
        let tensor = tensor.ok_or(DatumError::MissingInput(name))?;
        let (values, columns) = tensor
            .read(tokens.len() * MAX_COLUMNS)
            .map_err(|source| DatumError::Tensor { name, source })?;
        if values.len() != tokens.len() * columns {
            let rows = values.len() / columns.max(1);
            return Err(DatumError::RowCount {
                name,
                rows,
                tokens: tokens.len(),
            });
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
            return Err(DatumError::ColumnCount {
                name,
                columns: own,
                target_columns: columns,
            });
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
