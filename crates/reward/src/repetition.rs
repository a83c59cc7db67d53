//! `repetition_penalty`: repeated n-grams cost ("Demystifying Long Chain-of-Thought Reasoning", arXiv
//! 2502.03373, appendix C.2).
//!
//! `r = max_penalty * (1 - distinct / all)` over the n-grams; fewer than n items: 0. The paper and TRL
//! (`get_repetition_penalty_reward`) take n-grams of tokens; Tina and Open-R1 those of lower-cased
//! words between white space. (Open-R1's segmentation of Chinese words, by jieba, is not here: tokens
//! serve every language.)

use std::{collections::HashSet, hash::Hash};

use tina_config_schema::section;

use crate::{Compat, CompletionView, Finding, Needs, Rule, Tokens, Verdict};

section! {
    /// Penalty for repeated n-grams.
    RepetitionPenalty {
        /// Length of an n-gram in tokens; in words with the `compat` values `tina`, `open-r1` and `open-r1-base`.
        #[range = 1..]
        ngram: u32 = 3;
        /// Value if a single n-gram is repeated endlessly; 0 or less.
        #[check = no_bonus]
        max_penalty: f64 = -1.0;
        /// Reproduce the results of this published code: `tina`, `open-r1`, `open-r1-base`, `trl`.
        #[check = Compat::early_or_trl]
        compat: Option<Compat> = None;
    }
}

fn no_bonus(value: &f64) -> Option<String> {
    let wrong = "must be 0 or less: it is added to the other rewards";
    (*value > 0.0).then(|| format!("max_penalty is {value}: {wrong}"))
}

impl Rule for RepetitionPenalty {
    fn needs(&self) -> Needs {
        if Compat::is_early(self.compat) {
            Needs::Text
        } else {
            Needs::Ids
        }
    }

    fn score(&self, completion: &CompletionView<'_>) -> Finding {
        if Compat::is_early(self.compat) {
            let text = completion.text.to_lowercase();
            let words = text.split(is_python_space);
            let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
            return Verdict::Scored(self.penalty(&words)).into();
        }
        match completion.tokens {
            Tokens::Ids(tokens) => Verdict::Scored(self.penalty(tokens)).into(),
            _ => Verdict::NotJudged("its tokens are not known".to_owned()).into(),
        }
    }
}

impl RepetitionPenalty {
    fn penalty<T: Hash + Eq>(&self, items: &[T]) -> f64 {
        let ngram = self.ngram as usize;
        let all = (items.len() + 1).saturating_sub(ngram);
        let distinct: HashSet<&[T]> = items.windows(ngram).collect();
        if distinct.len() == all {
            return 0.0;
        }
        (1.0 - distinct.len() as f64 / all as f64) * self.max_penalty
    }
}

/// What Python's `str.split` splits at: Unicode's white space, and four separators of ASCII.
fn is_python_space(c: char) -> bool {
    c.is_whitespace() || ('\u{1c}'..='\u{1f}').contains(&c)
}
