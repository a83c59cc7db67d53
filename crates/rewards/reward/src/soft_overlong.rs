//! The `soft_overlong` reward: DAPO's soft overlong punishment, which grows over the last tokens
//! before a length limit (arXiv 2503.14476, equation 13).
//!
//! The reward is 0 up to `max_len - cache`, then `((max_len - cache) - len) / cache`, and -1 from
//! `max_len` on. Lengths are in tokens, as in Open-R1 and TRL (`get_soft_overlong_punishment`).

use tina_config_schema::section;

use crate::{CompletionView, Rule, RuleOutput, TokenNeeds};

section! {
    /// DAPO's overlong penalty, which grows from 0 to -1 over the last tokens before a length
    /// limit.
    SoftOverlong {
        /// The length limit of the overlong penalty. Unset: sampling.max_tokens.
        #[unit = "tokens"]
        max_len: Option<u64> = None;
        /// Number of tokens before the limit over which the penalty grows. Unset: a quarter of max_len.
        #[unit = "tokens"]
        cache: Option<u64> = None;
    }
}

impl Rule for SoftOverlong {
    fn needs(&self) -> TokenNeeds {
        TokenNeeds::Count
    }

    fn apply_defaults(&mut self, max_tokens: u64) {
        let max_len = *self.max_len.get_or_insert(max_tokens);
        self.cache.get_or_insert(max_len / 4);
    }

    fn validate(&self) -> Option<(&'static str, &'static str)> {
        let too_much = self.max_len.is_some() && self.cache > self.max_len;
        too_much.then_some(("cache", "must not be more than max_len"))
    }

    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        let (max_len, cache) = (self.max_len.unwrap_or(0), self.cache.unwrap_or(0));
        let value = |length| value(max_len, cache, length);
        completion.length().map(value).into()
    }
}

fn value(max_len: u64, cache: u64, length: u64) -> f64 {
    let free = max_len.saturating_sub(cache);
    if length <= free {
        0.0
    } else if length <= max_len {
        -((length - free) as f64) / cache as f64
    } else {
        -1.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_penalty_rises_in_the_buffer_zone_and_saturates_at_the_limit() {
        let of = |length| value(100, 20, length);
        assert_eq!(
            [of(0), of(80), of(90), of(100), of(101)],
            [0.0, 0.0, -0.5, -1.0, -1.0]
        );
        assert_eq!([value(100, 0, 100), value(100, 0, 101)], [0.0, -1.0]);
    }
}
