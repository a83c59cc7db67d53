//! The log-prob of each token in a sequence, and the top tokens at each position, for the
//! `logprobs` fields of the inference APIs. Training uses [`Decoder::log_probs`] instead.

use crate::{
    adapter::Adapter,
    decoder::Decoder,
    kernels::distribution::{Distribution, SamplingScratch, each_row},
};
use tina_model_files::{ModelError, Result};

/// The next-token log-probs at one position, at temperature 1.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PositionLogProbs {
    /// The log-prob of the next token in the sequence, or `None` after the last token.
    pub logprob: Option<f32>,
    /// The number of tokens that are at least as likely as the next token, which includes itself.
    pub rank: Option<usize>,
    /// The most likely tokens and their log-probs, in descending order.
    pub top_tokens: Vec<(u32, f32)>,
}

impl PositionLogProbs {
    fn from_logits(
        logits: &[f32],
        next: Option<u32>,
        count: usize,
        scratch: &mut SamplingScratch,
    ) -> Self {
        let mut likeliest: Vec<(u32, f32)> = Vec::with_capacity(count + 1);
        for (id, logit) in (0..).zip(logits) {
            if likeliest.len() == count && likeliest.last().is_none_or(|last| last.1 >= *logit) {
                continue;
            }
            let at = likeliest.partition_point(|(_, other)| other >= logit);
            likeliest.insert(at, (id, *logit));
            likeliest.truncate(count);
        }
        // Every log-prob equals its logit minus the same log-sum-exp, so one known log-prob is
        // enough to convert all the logits.
        let known = next.unwrap_or_default();
        let logprob = Distribution::FULL.log_prob(logits, known, scratch).logprob;
        let all = logits[known as usize] - logprob;
        likeliest.iter_mut().for_each(|(_, value)| *value -= all);
        let rank = logits
            .iter()
            .filter(|logit| **logit >= logits[known as usize]);
        Self {
            logprob: next.map(|_| logprob),
            rank: next.map(|_| rank.count()),
            top_tokens: likeliest,
        }
    }
}

impl Decoder {
    /// Computes the next-token log-probs after each of `tokens[first..]`, with the top `count`
    /// tokens.
    ///
    /// # Errors
    /// Fails if `first` is out of range, the sequence exceeds the context length, or a token ID is
    /// unknown.
    pub fn top_log_probs(
        &self,
        tokens: &[u32],
        first: usize,
        count: usize,
        adapter: Option<&Adapter>,
    ) -> Result<Vec<PositionLogProbs>> {
        if first >= tokens.len() {
            return Err(ModelError::OutOfRange(
                "there are no tokens to compute log-probs for".into(),
            ));
        }
        let vocab = self.config().vocab_size;
        let mut ranked = Vec::with_capacity(tokens.len());
        // The closure `take` is called with the logits of each chunk of positions, in order.
        let mut take = |logits: &[f32]| {
            let places = (first + ranked.len()..).zip(logits.chunks_exact(vocab));
            let mut rows: Vec<_> = places
                .map(|place| (place, PositionLogProbs::default()))
                .collect();
            each_row(&mut rows, |((at, logits), found), scratch| {
                *found = PositionLogProbs::from_logits(
                    logits,
                    tokens.get(*at + 1).copied(),
                    count,
                    scratch,
                );
            });
            ranked.extend(rows.into_iter().map(|(_, found)| found));
        };
        self.backend
            .each_logits(self, tokens, first, adapter, &mut take)?;
        Ok(ranked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Device, LoadOptions};
    use tina_model_files::{config::ModelConfig, weights::MapWeights};

    #[test]
    fn each_position_has_the_next_tokens_log_prob_and_the_top_tokens() {
        let config = r#"{"model_type": "llama", "vocab_size": 40, "hidden_size": 64,
            "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "head_dim": 64,
            "num_key_value_heads": 1, "max_position_embeddings": 256, "rms_norm_eps": 1e-5,
            "rope_theta": 10000.0, "hidden_act": "silu", "tie_word_embeddings": false}"#;
        let config = ModelConfig::from_hf_json(config).unwrap();
        let weights = MapWeights::random(&config, 7).unwrap();
        let options = LoadOptions::for_sampling(Device::Cpu);
        let decoder = Decoder::load(&config, &weights, &options).unwrap();
        let tokens: Vec<u32> = (0..150).map(|at| at * at % 40).collect();
        let expected = decoder.sequence_log_probs(&tokens, None, &Distribution::FULL);
        let all = decoder.top_log_probs(&tokens, 0, 40, None).unwrap();
        let found: Vec<f32> = all.iter().filter_map(|place| place.logprob).collect();
        assert_eq!(found, expected.unwrap());
        assert_eq!((all.len(), all[149].logprob), (150, None));
        for (place, next) in all.iter().zip(&tokens[1..]) {
            let likeliest = &place.top_tokens;
            assert!(likeliest.is_sorted_by(|a, b| a.1 >= b.1));
            let sum: f32 = likeliest.iter().map(|(_, logprob)| logprob.exp()).sum();
            assert!((sum - 1.0).abs() < 1e-4, "{sum}");
            let own = likeliest.iter().find(|(id, _)| id == next).unwrap();
            assert!((own.1 - place.logprob.unwrap()).abs() < 1e-5);
        }
        let some = decoder.top_log_probs(&tokens, 70, 2, None).unwrap();
        assert_eq!(
            (some.len(), &some[0].top_tokens[..]),
            (80, &all[70].top_tokens[..2])
        );
        assert!(decoder.top_log_probs(&tokens, 150, 1, None).is_err());
    }
}
