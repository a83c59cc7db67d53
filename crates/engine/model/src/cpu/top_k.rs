//! [`Decoder::top_k_log_probs`](crate::Decoder::top_k_log_probs) and its gradient. The backward pass
//! computes each chunk's logits again, so memory doesn't grow with the vocabulary times the targets.

use super::{CpuActivations, CpuModel, training::ScoredTargets, vocabulary::score_chunk};
use crate::{
    TopK, TopKRequest,
    kernels::{
        distribution::{TokenLogProb, TopKClasses, each_row, likeliest_tokens},
        thread_pool,
    },
};

/// The classes whose log-probs were computed at each target's row.
#[derive(Debug)]
pub(crate) struct ScoredTopK {
    k: usize,
    temperature: f32,
    tokens: Vec<u32>,
}

impl CpuModel {
    pub(crate) fn top_k_log_probs(
        &self,
        saved: &mut CpuActivations,
        request: &TopKRequest<'_>,
    ) -> (Vec<TokenLogProb>, TopK) {
        let TopKRequest { k, temperature, .. } = *request;
        let count = request.targets.len();
        let vocab = self.output().forward.columns();
        let mut scored = Vec::with_capacity(count);
        let mut top_k = TopK {
            k,
            tokens: request.tokens.map_or_else(|| vec![0; count * k], Vec::from),
            logprobs: vec![0.0; count * (k + 1)],
        };

        self.with_workspace(|w| {
            let _hot = thread_pool::keep_awake();
            for chunk in self.chunks(request.targets, request.allowed) {
                self.stored_or_new_logits(saved, chunk, w);
                let distribution = &request.distribution;
                scored.extend(score_chunk(chunk, distribution, &mut w.logits, None));

                let tokens = top_k.tokens[chunk.range(k)].chunks_exact_mut(k);
                let logprobs = top_k.logprobs[chunk.range(k + 1)].chunks_exact_mut(k + 1);
                let rows = w.logits.chunks_exact(vocab).zip(tokens).zip(logprobs);
                let mut rows: Vec<_> = rows.collect();
                each_row(&mut rows, |((logits, tokens), logprobs), scratch| {
                    if request.tokens.is_none() {
                        likeliest_tokens(logits, tokens, scratch);
                    }
                    let classes = TopKClasses {
                        tokens,
                        temperature,
                    };
                    classes.log_probs(logits, logprobs, scratch);
                });
            }
        });

        if saved.requires_grad {
            let mut targets =
                ScoredTargets::new(request.targets, request.allowed, request.distribution);
            targets.top_k = Some(ScoredTopK {
                k,
                temperature,
                tokens: top_k.tokens.clone(),
            });
            saved.scored = Some(targets);
        }
        (scored, top_k)
    }

    /// Computes the gradient of the hidden states, `[rows, hidden]`. `logprob_grads` has the derivatives
    /// for the targets, followed by those for their classes.
    pub(crate) fn top_k_backward(
        &self,
        hidden: &[f32],
        scored: &ScoredTargets,
        top_k: &ScoredTopK,
        logprob_grads: &[f32],
    ) -> Vec<f32> {
        let ScoredTopK { k, temperature, .. } = *top_k;
        let (target_grads, class_grads) = logprob_grads.split_at(scored.targets.len());
        let vocab = self.output().forward.columns();
        let mut d_hidden = vec![0f32; hidden.len()];

        self.with_workspace(|w| {
            let _hot = thread_pool::keep_awake();
            let mut transposed = w.scratch.weight.take();
            let w_out = self.output().for_gradients(&mut transposed);
            for chunk in self.chunks(&scored.targets, &scored.allowed) {
                self.masked_logits(hidden, chunk, w);

                let rows = w.logits.chunks_exact_mut(vocab);
                let mut rows: Vec<_> = rows.zip(chunk.range(1)).collect();
                each_row(&mut rows, |(logits, index), scratch| {
                    let classes = TopKClasses {
                        tokens: &top_k.tokens[*index * k..][..k],
                        temperature,
                    };
                    let grads = &class_grads[*index * (k + 1)..][..k + 1];
                    let (token, grad) = (scored.targets[*index].token, target_grads[*index]);
                    self.backward_through_softcap(logits, |logits| {
                        classes.gradient_in_place(logits, grads, scratch, |logits, scratch| {
                            scored.dist.log_prob_gradient(logits, token, grad, scratch);
                        });
                    });
                });

                self.lm_head_backward(w_out, w);
                self.add_to_rows(chunk, &w.next, &mut d_hidden);
            }
            w.scratch.weight = transposed;
        });
        d_hidden
    }
}
