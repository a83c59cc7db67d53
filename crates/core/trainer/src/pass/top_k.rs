//! The two passes of top-k distillation over a micro-batch: the teacher's, which finds its top tokens,
//! and the policy's, which is compared with them.

use std::time::Instant;

use tina_model::{
    AllowedTokens, Decoder, ForwardOptions, SavedActivations, TokenLogProb, TopKRequest,
};

use super::{Pass, PassOutcome, packed::PackedPass};
use crate::{
    TrainError,
    loss::{Distillation, LossStats, TeacherLogProbs},
    ranks::{RankModel, TopKSettings},
};

/// Finds the likeliest tokens of `model` at each target, at the temperature of sampling.
pub(crate) fn teacher_top_k(
    model: &RankModel<'_>,
    settings: &TopKSettings,
    pass: &Pass,
) -> Result<PassOutcome, TrainError> {
    let started = Instant::now();
    let decoder = model.decoder;
    let mut packed = PackedPass::new(pass, model.grammars, decoder)?;

    // Models of one family may pad their vocabulary to different sizes.
    if decoder.config().vocab_size > settings.vocab_size {
        let known = AllowedTokens::first(settings.vocab_size);
        packed
            .allowed
            .resize(packed.targets.len(), AllowedTokens::ALL);
        for allowed in &mut packed.allowed {
            if *allowed == AllowedTokens::ALL {
                *allowed = known.clone();
            }
        }
    }

    let request = TopKRequest {
        targets: &packed.targets,
        allowed: &packed.allowed,
        distribution: packed.distribution,
        temperature: packed.distribution.scored().temperature,
        k: settings.k,
        tokens: None,
    };
    let mut tape = decoder.forward(&packed.rows, model.adapter, &ForwardOptions::default())?;
    let (scored, top_k) = decoder.top_k_log_probs(&mut tape, &request)?;

    Ok(PassOutcome {
        logprobs: packed.log_probs(&scored),
        top_k: Some(top_k.select(packed.places.iter().copied())),
        rows: packed.rows.len() as u64,
        flops: packed.flops(decoder, model.adapter).forward,
        seconds_forward: started.elapsed().as_secs_f64(),
        ..PassOutcome::default()
    })
}

/// Returns the policy's log-probs of the targets, and the derivatives of the divergence with respect to
/// its log-probs of the teacher's classes. The divergence is added to `stats`.
pub(super) fn distill(
    distillation: &Distillation,
    decoder: &Decoder,
    tape: &mut SavedActivations,
    pass: &Pass,
    packed: &PackedPass,
    stats: &mut LossStats,
) -> Result<(Vec<TokenLogProb>, Vec<f32>), TrainError> {
    // These sequences share no targets, so the packed targets are theirs, one after another.
    let teachers = teacher_log_probs(pass).ok_or(TrainError::NoTeacherLogProbs)?;
    let tokens = teachers.iter().flat_map(|teacher| &teacher.top_k.tokens);
    let tokens: Vec<u32> = tokens.copied().collect();
    let request = TopKRequest {
        targets: &packed.targets,
        allowed: &packed.allowed,
        distribution: packed.distribution,
        temperature: teachers[0].temperature,
        k: teachers[0].top_k.k,
        tokens: Some(&tokens),
    };
    let (scored, policy) = decoder.top_k_log_probs(tape, &request)?;

    let mut grads = Vec::with_capacity(policy.logprobs.len());
    for (sequence, teacher) in pass.sequences().zip(teachers) {
        let own = &policy.logprobs[grads.len()..][..teacher.top_k.logprobs.len()];
        grads.extend(distillation.logprob_grads(sequence, own, &teacher.top_k, stats));
    }
    Ok((scored, grads))
}

/// Returns the teacher's log-probs of each sequence, if there is one and they can share a request.
fn teacher_log_probs(pass: &Pass) -> Option<Vec<&TeacherLogProbs>> {
    let teachers = pass.sequences().map(|sequence| sequence.teacher.as_deref());
    let teachers: Vec<&TeacherLogProbs> = teachers.collect::<Option<_>>()?;
    let first = teachers.first()?;
    let is_alike = |other: &&TeacherLogProbs| {
        other.top_k.k == first.top_k.k && other.temperature == first.temperature
    };
    teachers.iter().all(is_alike).then_some(teachers)
}
