//! What is trained on: texts with what their loss takes of each token.

use std::{ops::Range, sync::Arc};

use tina_grammar::{Grammar, GrammarCompiler, GrammarError};
use tina_model::{AllowedTokens, Distribution, Target};

/// Log-probs may be above 0 by a rounding error, but not by more than this.
const MAX_LOGPROB: f32 = 1e-3;

/// A text to train on.
///
/// Mostly it is a completion of a prompt: [`TrainingSequence::new`] makes one, and the fields say how much each of its
/// tokens counts. Clones share the tokens, so they cost little.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct TrainingSequence {
    /// What the model reads before `tokens`. The completions of one prompt should hold clones of the same `Arc` and
    /// follow each other: their prompt is then computed once.
    pub prompt: Arc<[u32]>,
    /// What the model learns to say, or not to say.
    pub tokens: Arc<[u32]>,
    /// How much better this text is than expected: a positive advantage makes it likelier, a negative one less likely.
    /// 1 for examples to imitate.
    pub advantage: PerToken,
    /// What the loss of a token is multiplied by. The loss is a plain sum over all tokens, so for a mean over n tokens
    /// each has a weight of 1/n. A sequence of weight 0 isn't computed at all.
    pub weight: PerToken,
    /// Log-probs of the tokens as they were recorded at sampling. Empty: the current policy sampled them.
    pub logprobs: Arc<[f32]>,
    /// What the tokens were sampled from. Log-probs are computed under the same distribution.
    pub distribution: Distribution,
    /// The answers among the tokens that had to have a form. Log-probs are computed among the tokens that it allowed.
    #[serde(rename = "forms")]
    pub grammars: Arc<[ConstrainedSpan]>,
    /// What is to be predicted *after* each of `tokens`, where that isn't simply the next one: `k` candidates for each
    /// token, as distillation takes a teacher's likeliest ones. All that is per token is then per candidate.
    pub targets: Option<Arc<[u32]>>,
    /// Which of `tokens` are learnt. The others are only read, like what a tool answers in the middle of a conversation, and
    /// have no log-prob, weight or advantage: all that is per token is then per learnt token. `None`: all are learnt.
    pub is_target: Option<Arc<[bool]>>,
    /// GSPO's ratio of the sequence is a mean over these tokens. `None`: over all of them.
    pub ratio_mask: Option<Arc<[bool]>>,
    /// Log-probs before the first of several updates on the same sequences; only [`Importance`](crate::loss::Importance)
    /// corrections use them. `None`: this is the first update.
    pub start_logprobs: Option<Arc<[f32]>>,
    /// Log-probs under the base model. `None`: they are computed if the loss needs them.
    pub base_logprobs: Option<Arc<[f32]>>,
}

/// An answer that had to have a form.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct ConstrainedSpan {
    /// Its place among the tokens of the sequence.
    pub tokens: Range<usize>,
    #[serde(rename = "form")]
    pub grammar: Grammar,
}

/// A number for each token of a sequence: the same for all, or one each.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub enum PerToken {
    Same(f64),
    Each(Arc<[f32]>),
}

impl PerToken {
    /// The number that all tokens share.
    pub fn same(&self) -> Option<f64> {
        match self {
            Self::Same(value) => Some(*value),
            Self::Each(_) => None,
        }
    }

    pub(crate) fn at(&self, token: usize) -> f64 {
        match self {
            Self::Same(value) => *value,
            Self::Each(values) => f64::from(values[token]),
        }
    }

    /// Returns the number of values, or `None` if all tokens share one value.
    fn value_count(&self) -> Option<usize> {
        match self {
            Self::Same(_) => None,
            Self::Each(values) => Some(values.len()),
        }
    }
}

impl From<f64> for PerToken {
    fn from(value: f64) -> Self {
        Self::Same(value)
    }
}

impl From<Vec<f32>> for PerToken {
    fn from(values: Vec<f32>) -> Self {
        Self::Each(values.into())
    }
}

impl TrainingSequence {
    /// A completion of a prompt, sampled by the current policy, with an advantage and a weight of 1.
    pub fn new(prompt: impl Into<Arc<[u32]>>, tokens: impl Into<Arc<[u32]>>) -> Self {
        Self {
            prompt: prompt.into(),
            tokens: tokens.into(),
            advantage: PerToken::Same(1.0),
            weight: PerToken::Same(1.0),
            logprobs: Arc::default(),
            distribution: Distribution::FULL,
            grammars: Arc::default(),
            targets: None,
            is_target: None,
            ratio_mask: None,
            start_logprobs: None,
            base_logprobs: None,
        }
    }

    /// Says which of its parts doesn't fit the others.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.prompt.is_empty() && self.targets.is_none() {
            return Err("without a prompt there is nothing to predict its first token from".into());
        }
        let tokens = self.tokens.len();
        let targets = self.target_count();
        let fits = match &self.is_target {
            Some(is_target) => is_target.len() == tokens && self.targets.is_none(),
            None => tokens > 0 && targets % tokens == 0,
        };
        if !fits || targets == 0 {
            return Err(format!("{targets} targets for {tokens} tokens"));
        }
        if !self.grammars.is_empty() && self.targets.is_some() {
            return Err("explicit targets can't be combined with a grammar".into());
        }
        let is_outside = |range: &Range<usize>| range.start > range.end || range.end > tokens;
        if self.grammars.iter().any(|span| is_outside(&span.tokens)) {
            return Err(format!(
                "a constrained span lies outside the sequence's {tokens} tokens"
            ));
        }

        let logprobs = Some(self.logprobs.len()).filter(|count| *count > 0);
        for (what, found) in [
            ("advantages", self.advantage.value_count()),
            ("weights", self.weight.value_count()),
            ("log-probs", logprobs),
            ("ratio_mask values", length(&self.ratio_mask)),
            ("start_logprobs", length(&self.start_logprobs)),
            ("base_logprobs", length(&self.base_logprobs)),
        ] {
            if let Some(found) = found.filter(|found| *found != targets) {
                return Err(format!("{found} {what} for {targets} tokens to predict"));
            }
        }
        Ok(())
    }

    /// How many log-probs it has.
    pub fn target_count(&self) -> usize {
        match &self.is_target {
            Some(is_target) => is_target.iter().filter(|flag| **flag).count(),
            None => self.targets.as_ref().unwrap_or(&self.tokens).len(),
        }
    }

    /// Whether the token at this place is learnt, and not only read.
    pub fn is_learnt(&self, at: usize) -> bool {
        self.is_target.as_ref().is_none_or(|mask| mask[at])
    }

    /// For each of the tokens those among which it was chosen.
    pub fn allowed(&self, grammars: &GrammarCompiler) -> Result<Vec<AllowedTokens>, GrammarError> {
        let mut all = vec![AllowedTokens::ALL; self.tokens.len()];
        for ConstrainedSpan { tokens, grammar } in self.grammars.iter() {
            let before = [&*self.prompt, &self.tokens[..tokens.start]].concat();
            let allowed = grammars.allowed(grammar, &before, &self.tokens[tokens.clone()])?;
            all.splice(tokens.clone(), allowed);
        }
        Ok(all)
    }

    /// The same for each learnt token.
    pub(crate) fn allowed_for_targets(
        &self,
        grammars: &GrammarCompiler,
    ) -> Result<Vec<AllowedTokens>, GrammarError> {
        let mut allowed = self.allowed(grammars)?;
        if let Some(is_target) = &self.is_target {
            let mut mask = is_target.iter();
            allowed.retain(|_| mask.next() == Some(&true));
        }
        Ok(allowed)
    }

    /// Prompt and tokens.
    pub(crate) fn text(&self) -> impl Iterator<Item = u32> {
        self.prompt.iter().chain(self.tokens.iter()).copied()
    }

    /// The tokens that get rows: nothing follows the last one, unless there are targets for it.
    pub(crate) fn computed_text(&self) -> Vec<u32> {
        self.text().take(self.rows_after(0)).collect()
    }

    /// Rows that a pass computes for it if `shared` tokens at its beginning are another's. Nothing follows the last
    /// token, unless there are targets for it.
    pub(crate) fn rows_after(&self, shared: usize) -> usize {
        let text = self.prompt.len() + self.tokens.len();
        let last = usize::from(self.targets.is_none());
        text.saturating_sub(shared + last)
    }

    /// Each target with the position in the text that predicts it.
    pub(crate) fn placed_targets(&self) -> impl Iterator<Item = Target> {
        let targets = self.targets.as_ref().unwrap_or(&self.tokens);
        let columns = (targets.len() / self.tokens.len().max(1)).max(1);
        // The row of a token predicts its targets; without any, the row before predicts the token.
        let first = match self.targets {
            Some(_) => self.prompt.len(),
            None => self.prompt.len().saturating_sub(1),
        };
        let learnt = (0..targets.len()).filter(|at| self.is_learnt(*at));
        learnt.map(move |at| Target {
            row: (first + at / columns) as u32,
            token: targets[at],
        })
    }

    /// Whether it has a weight of 0, and so isn't computed.
    pub fn is_left_out(&self) -> bool {
        self.weight.same() == Some(0.0)
    }
}

fn length<T>(values: &Option<Arc<[T]>>) -> Option<usize> {
    values.as_ref().map(|values| values.len())
}

/// What sequences from elsewhere are checked against, once, where they arrive.
#[derive(Clone, Debug, PartialEq)]
pub struct SequenceLimits {
    /// Tokens are below this.
    pub vocab_size: usize,
    /// Prompt and completion together are at most this long.
    pub max_sequence_tokens: usize,
}

impl SequenceLimits {
    /// Says what is wrong with a prompt.
    pub fn check_prompt(&self, prompt: &[u32]) -> Result<(), String> {
        if prompt.is_empty() {
            return Err("its prompt is empty".to_owned());
        }
        self.check_tokens(prompt)
            .map_err(|problem| format!("prompt: {problem}"))
    }

    /// Says what is wrong with a completion of a prompt of so many tokens. `learnt`: how many of its tokens have a log-prob.
    pub fn check_completion(
        &self,
        prompt: usize,
        tokens: &[u32],
        logprobs: &[f32],
        learnt: usize,
    ) -> Result<(), String> {
        let count = tokens.len();
        let most = self.max_sequence_tokens;
        if count == 0 {
            return Err("it has no tokens".to_owned());
        }
        if prompt + count > most {
            let all = prompt + count;
            return Err(format!(
                "prompt and completion have {all} tokens; the run's limit is {most}"
            ));
        }
        self.check_tokens(tokens)?;
        if logprobs.len() != learnt {
            let found = logprobs.len();
            return Err(format!("{learnt} tokens, but {found} log-probs"));
        }
        let is_invalid = |p: &f32| !p.is_finite() || *p > MAX_LOGPROB;
        match logprobs.iter().position(is_invalid) {
            Some(at) => Err(format!("the log-prob of token {at} is {}", logprobs[at])),
            None => Ok(()),
        }
    }

    fn check_tokens(&self, tokens: &[u32]) -> Result<(), String> {
        let vocab = self.vocab_size;
        match tokens.iter().position(|token| *token as usize >= vocab) {
            Some(at) => Err(format!(
                "token {at} is {}; the vocabulary has {vocab}",
                tokens[at]
            )),
            None => Ok(()),
        }
    }
}

/// Whether these can be log-probs that a policy computed: one that can't draw a token gives minus infinity.
pub(crate) fn are_log_probs(values: &[f32]) -> bool {
    // No comparison holds of NaN.
    values.iter().all(|p| *p <= MAX_LOGPROB)
}
