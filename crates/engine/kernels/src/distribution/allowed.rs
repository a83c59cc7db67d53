//! The token mask for constrained decoding, which is applied before any other sampling step.

use std::sync::Arc;

/// The logit of a masked token. Its probability is 0, and it is finite so that multiplying it by 0
/// doesn't give NaN.
const FORBIDDEN: f32 = -1e20;

/// The set of tokens that constrained decoding allows next. The default allows every token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedTokens(Option<Arc<[u32]>>);

impl AllowedTokens {
    /// Every token is allowed.
    pub const ALL: Self = Self(None);

    /// Creates a mask from a bitset. Token i is allowed if bit `i % 32` of word `i / 32` is set.
    pub fn from_bits(words: &[u32]) -> Self {
        Self(Some(words.into()))
    }

    /// Allows the tokens whose ids are below `count`.
    pub fn first(count: usize) -> Self {
        let bits = u32::BITS as usize;
        let mut words = vec![u32::MAX; count / bits];
        words.push((1 << (count % bits)) - 1);
        Self::from_bits(&words)
    }

    pub fn contains(&self, token: u32) -> bool {
        let Some(words) = &self.0 else { return true };
        let word = words.get((token / u32::BITS) as usize);
        word.is_some_and(|word| word >> (token % u32::BITS) & 1 == 1)
    }

    /// Whether exactly one token is allowed.
    pub fn is_single_token(&self) -> bool {
        let count = |words: &Arc<[u32]>| words.iter().map(|word| word.count_ones()).sum::<u32>();
        self.0.as_ref().is_some_and(|words| count(words) == 1)
    }

    /// Returns the mask as a bitset for a vocabulary of `count` tokens.
    pub fn to_bits(&self, count: usize) -> Vec<u32> {
        let (known, rest) = match &self.0 {
            Some(words) => (&words[..], 0),
            None => (&[][..], u32::MAX),
        };
        let words = known.iter().copied().chain(std::iter::repeat(rest));
        words.take(count.div_ceil(u32::BITS as usize)).collect()
    }

    /// Masks the logits of all tokens that are not allowed, so that their probability is 0.
    pub fn mask_logits(&self, logits: &mut [f32]) {
        let Some(words) = &self.0 else { return };
        let known = logits.len().min(words.len() * u32::BITS as usize);
        logits[known..].fill(FORBIDDEN);
        for (logits, word) in logits.chunks_mut(u32::BITS as usize).zip(words.iter()) {
            match *word {
                u32::MAX => {}
                0 => logits.fill(FORBIDDEN),
                word => {
                    for (bit, logit) in logits.iter_mut().enumerate() {
                        let is_allowed = word >> bit & 1 == 1;
                        *logit = if is_allowed { *logit } else { FORBIDDEN };
                    }
                }
            }
        }
    }
}
