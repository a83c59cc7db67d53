//! The `repetition_penalty` reward penalizes repeated n-grams ("Demystifying Long Chain-of-Thought
//! Reasoning", arXiv 2502.03373, appendix C.2).
//!
//! `r = max_penalty * (1 - distinct / all)` over the n-grams, or 0 if there are fewer than n items.
//! That paper and TRL (`get_repetition_penalty_reward`) use n-grams of tokens. The Tina paper's
//! code and Open-R1 use lowercased, whitespace-separated words. Open-R1's jieba segmentation for
//! Chinese is not implemented, because tokens work for every language.

use tina_config_schema::section;
use tina_verifier::similarity::{repeated_token_ngrams, repeated_word_ngrams};

use crate::{Compat, CompletionTokens, CompletionView, RewardScore, Rule, RuleOutput, TokenNeeds};

section! {
    /// Penalty for repeated n-grams.
    RepetitionPenalty {
        /// Length of an n-gram in tokens; in words with the `compat` values `tina`, `open-r1` and `open-r1-base`.
        #[range = 1..]
        ngram: u32 = 3;
        /// Reward of a completion that repeats a single n-gram endlessly; 0 or less.
        #[check = no_bonus]
        max_penalty: f64 = -1.0;
        /// Reproduce the scores of this published implementation: `tina`, `open-r1`,
        /// `open-r1-base`, `trl`.
        #[check = Compat::early_or_trl]
        compat: Option<Compat> = None;
    }
}

fn no_bonus(value: &f64) -> Option<String> {
    let wrong = "must be 0 or less, because the penalty is added to the other rewards";
    (*value > 0.0).then(|| format!("max_penalty is {value}: {wrong}"))
}

impl Rule for RepetitionPenalty {
    fn needs(&self) -> TokenNeeds {
        if Compat::is_early(self.compat) {
            TokenNeeds::Text
        } else {
            TokenNeeds::Ids
        }
    }

    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        let n = self.ngram as usize;
        if Compat::is_early(self.compat) {
            let text = completion.reply.text().to_lowercase();
            let words = text.split(is_python_space);
            let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
            return self.penalty(repeated_word_ngrams(&words, n));
        }
        match completion.tokens {
            CompletionTokens::Ids(tokens) => self.penalty(repeated_token_ngrams(tokens, n)),
            _ => RewardScore::Unscored("the completion's token ids are unknown".to_owned()).into(),
        }
    }
}

impl RepetitionPenalty {
    fn penalty(&self, repeated_fraction: f64) -> RuleOutput {
        // The product would be -0.0, which is printed with its sign.
        if repeated_fraction == 0.0 {
            return RewardScore::Scored(0.0).into();
        }
        RewardScore::Scored(repeated_fraction * self.max_penalty).into()
    }
}

/// Returns whether Python's `str.split` splits at this character: Unicode whitespace, or one of
/// four ASCII separators.
fn is_python_space(c: char) -> bool {
    c.is_whitespace() || ('\u{1c}'..='\u{1f}').contains(&c)
}
