//! Training sequences: tokens with the per-token inputs of the loss.

use std::{ops::Range, sync::Arc};

use tina_grammar::{Grammar, GrammarCompiler, GrammarError};
use tina_model::{AllowedTokens, Distribution, Target};

use crate::{SequenceError, UnknownToken, loss::TeacherLogProbs};

/// The largest log-prob that is accepted as valid. It is slightly above 0 to allow for rounding
/// errors.
const MAX_LOGPROB: f32 = 1e-3;

/// A sequence to train on.
///
/// It is usually a completion of a prompt, as built by [`TrainingSequence::new`]. Clones share the
/// tokens, so they are cheap.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct TrainingSequence {
    /// The tokens that precede `tokens`. Completions of one prompt should be adjacent and hold
    /// clones of the same `Arc`, so that the prompt is computed once.
    pub prompt: Arc<[u32]>,
    /// The tokens that the loss is computed on.
    pub tokens: Arc<[u32]>,
    /// A positive advantage makes the tokens more likely, and a negative one less likely. It is 1
    /// for SFT examples.
    pub advantage: PerToken,
    /// The factor on each token's loss. The loss is a plain sum, so a mean over n tokens needs
    /// weights of 1/n. A sequence with weight 0 isn't computed at all.
    pub weight: PerToken,
    /// The log-probs recorded at sampling. If the list is empty, the tokens are treated as
    /// on-policy.
    pub logprobs: Arc<[f32]>,
    /// The sampling distribution (temperature, top-p and so on), which is also applied to the
    /// log-probs.
    pub distribution: Distribution,
    /// The spans that were sampled with constrained decoding. Their log-probs are normalised over
    /// the tokens that the grammar allowed.
    #[serde(rename = "forms")]
    pub grammars: Arc<[ConstrainedSpan]>,
    /// Explicit targets to predict *after* each of `tokens`, instead of the next token. There may
    /// be `k` per token, as in Tinker's API. All per-token fields then have one entry per
    /// target.
    pub targets: Option<Arc<[u32]>>,
    /// The loss mask. Masked tokens, such as tool results within a conversation, are only context,
    /// and have no entry in the per-token fields. With `None`, all tokens are trained on.
    pub is_target: Option<Arc<[bool]>>,
    /// Selects the tokens that GSPO's sequence ratio averages over. `None` selects all.
    pub ratio_mask: Option<Arc<[bool]>>,
    /// The log-probs before the first of several updates on the same sequences, or `None` during
    /// the first update. On-policy ratios and [`Importance`](crate::loss::Importance) corrections use them.
    pub start_logprobs: Option<Arc<[f32]>>,
    /// The log-probs under the reference model. With `None`, the base model's are computed if the
    /// loss needs them.
    pub base_logprobs: Option<Arc<[f32]>>,
    /// The teacher's top tokens at each target, for [`Distillation`](crate::loss::Distillation).
    pub teacher: Option<Arc<TeacherLogProbs>>,
    /// What a teacher reads in place of `prompt`. The trainer itself doesn't use it.
    #[serde(skip)]
    pub teacher_prompt: Option<Arc<[u32]>>,
}

/// A span of tokens that was sampled with constrained decoding.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct ConstrainedSpan {
    /// The span's position in the sequence's `tokens`.
    pub tokens: Range<usize>,
    #[serde(rename = "form")]
    pub grammar: Grammar,
}

/// A per-token value, stored either once for all tokens or separately for each.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub enum PerToken {
    Same(f64),
    Each(Arc<[f32]>),
}

impl PerToken {
    /// Returns the value if all tokens share one.
    pub fn same(&self) -> Option<f64> {
        match self {
            Self::Same(value) => Some(*value),
            Self::Each(_) => None,
        }
    }

    pub fn at(&self, token: usize) -> f64 {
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
    /// A completion of a prompt, sampled by the current policy, with an advantage and a weight of
    /// 1.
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
            teacher: None,
            teacher_prompt: None,
        }
    }

    /// Checks that the lengths and options of the fields are consistent.
    pub(crate) fn check(&self) -> Result<(), SequenceError> {
        if self.prompt.is_empty() && self.targets.is_none() {
            return Err(SequenceError::NoPrompt);
        }

        let tokens = self.tokens.len();
        let targets = self.target_count();
        let fits = match &self.is_target {
            Some(is_target) => is_target.len() == tokens && self.targets.is_none(),
            None => tokens > 0 && targets.is_multiple_of(tokens),
        };
        if !fits || targets == 0 {
            return Err(SequenceError::TargetCount { targets, tokens });
        }

        if !self.grammars.is_empty() && self.targets.is_some() {
            return Err(SequenceError::TargetsWithGrammar);
        }
        let is_outside = |range: &Range<usize>| range.start > range.end || range.end > tokens;
        if self.grammars.iter().any(|span| is_outside(&span.tokens)) {
            return Err(SequenceError::SpanOutside { tokens });
        }

        if let Some(teacher) = &self.teacher
            && !teacher.top_k.has_positions(targets)
        {
            return Err(SequenceError::TeacherLogProbs { targets });
        }

        let logprobs = Some(self.logprobs.len()).filter(|count| *count > 0);
        for (field, found) in [
            ("advantages", self.advantage.value_count()),
            ("weights", self.weight.value_count()),
            ("log-probs", logprobs),
            ("ratio_mask values", length(&self.ratio_mask)),
            ("start_logprobs", length(&self.start_logprobs)),
            ("base_logprobs", length(&self.base_logprobs)),
        ] {
            if let Some(found) = found.filter(|found| *found != targets) {
                return Err(SequenceError::ValueCount {
                    field,
                    found,
                    targets,
                });
            }
        }
        Ok(())
    }

    /// Returns the number of targets, each of which has a log-prob.
    pub fn target_count(&self) -> usize {
        match &self.is_target {
            Some(is_target) => is_target.iter().filter(|flag| **flag).count(),
            None => self.targets.as_ref().unwrap_or(&self.tokens).len(),
        }
    }

    /// Returns whether the token at index `at` is trained on, as opposed to masked.
    pub fn is_trained(&self, at: usize) -> bool {
        self.is_target.as_ref().is_none_or(|mask| mask[at])
    }

    /// Returns, for each token, the set of tokens that the grammar allowed at its position.
    pub fn allowed(&self, grammars: &GrammarCompiler) -> Result<Vec<AllowedTokens>, GrammarError> {
        let mut all = vec![AllowedTokens::ALL; self.tokens.len()];
        for ConstrainedSpan { tokens, grammar } in self.grammars.iter() {
            let before = [&*self.prompt, &self.tokens[..tokens.start]].concat();
            let allowed = grammars.allowed(grammar, &before, &self.tokens[tokens.clone()])?;
            all.splice(tokens.clone(), allowed);
        }
        Ok(all)
    }

    /// Returns the allowed sets for the trained tokens only.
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

    /// Iterates over the prompt followed by the tokens.
    pub(crate) fn text(&self) -> impl Iterator<Item = u32> {
        self.prompt.iter().chain(self.tokens.iter()).copied()
    }

    /// Returns the model's input tokens. The last token predicts nothing and is omitted, unless the
    /// sequence has explicit `targets`.
    pub(crate) fn computed_text(&self) -> Vec<u32> {
        self.text().take(self.rows_after(0)).collect()
    }

    /// Returns the number of input tokens after a shared prefix of `shared` tokens. The last token
    /// is an input only if the sequence has explicit `targets`.
    pub(crate) fn rows_after(&self, shared: usize) -> usize {
        let text = self.prompt.len() + self.tokens.len();
        let last = usize::from(self.targets.is_none());
        text.saturating_sub(shared + last)
    }

    /// Returns each target token, together with the input position whose logits predict it.
    pub(crate) fn placed_targets(&self) -> impl Iterator<Item = Target> {
        let targets = self.targets.as_ref().unwrap_or(&self.tokens);
        let columns = (targets.len() / self.tokens.len().max(1)).max(1);
        // With explicit targets, position `i` predicts the targets of token `i`. Otherwise position
        // `i` predicts token `i+1`.
        let first = match self.targets {
            Some(_) => self.prompt.len(),
            None => self.prompt.len().saturating_sub(1),
        };
        let trained = (0..targets.len()).filter(|at| self.is_trained(*at));
        trained.map(move |at| Target {
            row: (first + at / columns) as u32,
            token: targets[at],
        })
    }

    /// Returns whether the sequence has weight 0, in which case it isn't computed.
    pub fn has_zero_weight(&self) -> bool {
        self.weight.same() == Some(0.0)
    }
}

fn length<T>(values: &Option<Arc<[T]>>) -> Option<usize> {
    values.as_ref().map(|values| values.len())
}

/// The limits against which sequences from other processes are validated on arrival.
#[derive(Clone, Debug, PartialEq)]
pub struct SequenceLimits {
    /// Token ids must be below this value.
    pub vocab_size: usize,
    /// The maximum length of a prompt plus its completion, in tokens.
    pub max_sequence_tokens: usize,
}

impl SequenceLimits {
    /// Validates a prompt.
    pub fn check_prompt(&self, prompt: &[u32]) -> Result<(), SequenceError> {
        if prompt.is_empty() {
            return Err(SequenceError::EmptyPrompt);
        }
        self.check_tokens(prompt)
            .map_err(SequenceError::PromptToken)
    }

    /// Validates a completion. `prompt` is the prompt's length, and `trained` is the number of
    /// tokens that must have a log-prob.
    pub fn check_completion(
        &self,
        prompt: usize,
        tokens: &[u32],
        logprobs: &[f32],
        trained: usize,
    ) -> Result<(), SequenceError> {
        self.check_completion_tokens(prompt, tokens)?;
        if logprobs.len() != trained {
            let found = logprobs.len();
            return Err(SequenceError::LogProbCount { trained, found });
        }
        let is_invalid = |p: &f32| !p.is_finite() || *p > MAX_LOGPROB;
        match logprobs.iter().position(is_invalid) {
            Some(at) => Err(SequenceError::LogProb {
                at,
                value: logprobs[at],
            }),
            None => Ok(()),
        }
    }

    /// Validates the tokens that follow a prompt of length `prompt`.
    pub(crate) fn check_completion_tokens(
        &self,
        prompt: usize,
        tokens: &[u32],
    ) -> Result<(), SequenceError> {
        let count = tokens.len();
        let max = self.max_sequence_tokens;
        if count == 0 {
            return Err(SequenceError::NoTokens);
        }
        if prompt + count > max {
            let tokens = prompt + count;
            return Err(SequenceError::TooLong { tokens, max });
        }
        Ok(self.check_tokens(tokens)?)
    }

    fn check_tokens(&self, tokens: &[u32]) -> Result<(), UnknownToken> {
        let vocab = self.vocab_size;
        match tokens.iter().position(|token| *token as usize >= vocab) {
            Some(at) => Err(UnknownToken {
                at,
                token: tokens[at],
                vocab,
            }),
            None => Ok(()),
        }
    }
}

/// Returns whether `values` are valid log-probs. Minus infinity is valid, and means probability 0.
pub(crate) fn are_log_probs(values: &[f32]) -> bool {
    // This comparison also rejects NaN.
    values.iter().all(|p| *p <= MAX_LOGPROB)
}
