//! Training on completions from constrained decoding. The learner recomputes the mask of allowed
//! tokens from the grammar, so the masks don't have to be sent.

use std::borrow::Cow;

use tina_trainer::{PerToken, TrainError, Trainer, TrainingSequence};

use crate::batch::Batch;

/// Masks out the tokens that a grammar forced. Their probability is 1 under any policy, so they
/// have no gradient and must not count in per-token means.
pub(crate) fn without_forced_tokens<'a>(
    batch: &'a Batch,
    trainer: &Trainer,
) -> Result<Cow<'a, Batch>, TrainError> {
    let imitated = batch.imitated.iter().flat_map(|group| &group.samples);
    let mut sequences = batch
        .samples()
        .chain(imitated)
        .flat_map(|sample| &sample.sequences);
    if sequences.all(|sequence| sequence.grammars.is_empty()) {
        return Ok(Cow::Borrowed(batch));
    }
    let mut trained = batch.clone();
    for sample in trained
        .groups
        .iter_mut()
        .chain(&mut trained.imitated)
        .flat_map(|group| &mut group.samples)
    {
        for sequence in &mut sample.sequences {
            mask_forced_tokens(sequence, trainer)?;
        }
        sample
            .sequences
            .retain(|sequence| sequence.target_count() > 0);
    }
    Ok(Cow::Owned(trained))
}

fn mask_forced_tokens(
    sequence: &mut TrainingSequence,
    trainer: &Trainer,
) -> Result<(), TrainError> {
    if sequence.grammars.is_empty() {
        return Ok(());
    }
    let grammars = trainer
        .options
        .grammars
        .as_ref()
        .ok_or(TrainError::NoGrammarCompiler)?;
    let allowed = sequence.allowed(grammars)?;
    let places = 0..sequence.tokens.len();
    let sampled = places.clone().filter(|at| sequence.is_trained(*at));
    let is_chosen: Vec<bool> = sampled.map(|at| !allowed[at].is_single_token()).collect();
    sequence.logprobs = select(&sequence.logprobs, &is_chosen).into();
    if let PerToken::Each(advantages) = &sequence.advantage {
        sequence.advantage = select(advantages, &is_chosen).into();
    }
    let is_target = places.map(|at| sequence.is_trained(at) && !allowed[at].is_single_token());
    sequence.is_target = Some(is_target.collect());
    Ok(())
}

fn select(values: &[f32], mask: &[bool]) -> Vec<f32> {
    let selected = values.iter().zip(mask).filter(|(_, is_kept)| **is_kept);
    selected.map(|(value, _)| *value).collect()
}

#[cfg(test)]
mod tests;
