//! One running completion: its tokens, their log-probs, and when it ends.

use std::{sync::Arc, time::Instant};

use tina_grammar::{GrammarError, GrammarState};
use tina_model::{AllowedTokens, NextToken, SampleSpec, SamplingScratch};
use tina_proto::v1::{Completion, FinishReason, PolicyVersion, RunningSample, VersionSpan};

use crate::{
    SampleError,
    request::{Request, sampling_distribution},
    seed::Uniforms,
    speculation::DraftContext,
    stop::{StopScan, TokenText},
};

/// The state of one completion while it is being sampled.
pub(crate) struct Sequence {
    pub(crate) request: Arc<Request>,
    /// The index of the completion in its request.
    pub(crate) index: u32,
    tokens: Vec<u32>,
    /// The number of tokens that have already been streamed to the caller.
    reported: usize,
    logprobs: Vec<f32>,
    /// The policy version that sampled each span of tokens.
    versions: Vec<VersionSpan>,
    /// The distribution, token mask and random number for sampling the next token.
    sampling_input: SampleSpec,
    uniforms: Uniforms,
    draft_context: DraftContext,
    stop_scan: StopScan,
    /// The grammar state, if the completion uses constrained decoding.
    grammar: Option<GrammarState>,
    /// The number of tokens at which the completion ends.
    max_tokens: usize,
    started: Instant,
    end: Option<Result<FinishReason, SampleError>>,
}

impl Sequence {
    /// Creates a completion without tokens. `max_sequence_tokens` limits prompt and completion
    /// together.
    pub(crate) fn new(
        request: Arc<Request>,
        index: u32,
        mut uniforms: Uniforms,
        max_sequence_tokens: usize,
    ) -> Self {
        let params = &request.params;
        let room = max_sequence_tokens.saturating_sub(request.prompt.len());
        Self {
            index,
            tokens: Vec::new(),
            reported: 0,
            logprobs: Vec::new(),
            versions: Vec::new(),
            sampling_input: SampleSpec {
                distribution: sampling_distribution(params),
                allowed: AllowedTokens::ALL,
                uniform: uniforms.next_uniform(),
            },
            uniforms,
            draft_context: DraftContext::new(&request.prompt),
            stop_scan: StopScan::new(&params.stop),
            grammar: None,
            max_tokens: room.min(params.max_tokens as usize),
            started: Instant::now(),
            end: None,
            request,
        }
    }

    /// Constrains the completion to `grammar`.
    pub(crate) fn with_grammar(mut self, mut grammar: GrammarState) -> Result<Self, GrammarError> {
        self.sampling_input.allowed = grammar.allowed()?;
        self.grammar = Some(grammar);
        Ok(self)
    }

    /// Advances the grammar by one token and updates the token mask. Returns whether the grammar is
    /// complete.
    fn advance_grammar(&mut self, token: u32) -> Result<bool, GrammarError> {
        let Some(grammar) = &mut self.grammar else {
            return Ok(false);
        };
        grammar.push(token)?;
        if !grammar.is_complete() {
            self.sampling_input.allowed = grammar.allowed()?;
        }
        Ok(grammar.is_complete())
    }

    /// Returns the tokens that are not in the KV cache yet, given that the cache holds the first
    /// `cached` tokens of the prompt followed by the completion.
    pub(crate) fn uncached(&self, cached: usize) -> &[u32] {
        let of_completion = cached.saturating_sub(self.request.prompt.len());
        self.tokens.get(of_completion..).unwrap_or_default()
    }

    /// Returns a key made of the request and the tokens so far. Sequences with equal keys have the
    /// same next-token distribution.
    pub(crate) fn text(&self) -> (*const Request, &[u32]) {
        (Arc::as_ptr(&self.request), &self.tokens)
    }

    /// The number of tokens of the completion so far.
    pub(crate) fn tokens(&self) -> usize {
        self.tokens.len()
    }

    /// Returns the tokens that were sampled since this method was last called, or `None` if there
    /// are none.
    pub(crate) fn take_unreported(&mut self) -> Option<Vec<u32>> {
        let new = self.tokens[self.reported..].to_vec();
        self.reported = self.tokens.len();
        (!new.is_empty()).then_some(new)
    }

    /// Returns whether the completion has finished or failed.
    pub(crate) fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    /// Ends the sequence with an error.
    pub(crate) fn fail(&mut self, error: SampleError) {
        self.end = Some(Err(error));
    }

    /// Returns the inputs for sampling the next token.
    pub(crate) fn sampling_input(&self) -> SampleSpec {
        self.sampling_input.clone()
    }

    /// Returns the random number for the token after the next one.
    pub(crate) fn later_uniform(&self) -> f64 {
        self.uniforms.clone().next_uniform()
    }

    pub(crate) fn progress(&self) -> RunningSample {
        RunningSample {
            group_id: self.request.id,
            sample_index: self.index,
            tokens: self.tokens.len() as u32,
        }
    }

    pub(crate) fn draft_context(&self) -> &DraftContext {
        &self.draft_context
    }

    /// The most tokens that can be drafted. A pass samples one token more than that.
    pub(crate) fn draft_limit(&self) -> usize {
        self.max_tokens.saturating_sub(self.tokens.len() + 1)
    }

    /// Returns the tokens of `draft` after which the completion could go on, each with the inputs for
    /// sampling the token after it. A GPU needs those before the pass.
    pub(crate) fn check_draft(&self, draft: &[u32]) -> Vec<(u32, SampleSpec)> {
        let mut checked = Vec::with_capacity(draft.len());
        if draft.is_empty() {
            return checked;
        }
        let (mut uniforms, mut grammar) = (self.uniforms.clone(), self.grammar.clone());
        let mut input = self.sampling_input.clone();
        for &token in draft {
            if self.request.params.stop_token_ids.contains(&token) || !input.allowed.contains(token)
            {
                break;
            }
            if let Some(grammar) = &mut grammar {
                if grammar.push(token).is_err() || grammar.is_complete() {
                    break;
                }
                // If the model really samples this token, `extend` reports the error.
                let Ok(allowed) = grammar.allowed() else {
                    break;
                };
                input.allowed = allowed;
            }
            input.uniform = uniforms.next_uniform();
            checked.push((token, input.clone()));
        }
        checked
    }

    /// Appends the next token, and records that policy version `version` sampled it.
    pub(crate) fn extend(
        &mut self,
        next: NextToken<'_>,
        version: &PolicyVersion,
        decode: &dyn TokenText,
        scratch: &mut SamplingScratch,
    ) {
        let sampled = next.token(&self.sampling_input, scratch);
        self.sampling_input.uniform = self.uniforms.next_uniform();
        if !sampled.logprob.is_finite() {
            self.fail(SampleError::NotFinite {
                position: self.tokens.len(),
                logprob: sampled.logprob,
            });
            return;
        }

        let span = self.versions.last().and_then(|span| span.version.as_ref());
        if span.is_none_or(|last| last.digest != version.digest) {
            // Several training steps may have produced identical weights under different policy
            // versions. If the requested version has the loaded weights, report that version.
            let requested = self
                .request
                .version
                .as_ref()
                .filter(|requested| requested.digest == version.digest);
            self.versions.push(VersionSpan {
                start: self.tokens.len() as u32,
                version: Some(requested.unwrap_or(version).clone()),
            });
        }

        self.tokens.push(sampled.token);
        self.draft_context.push(sampled.token);
        self.logprobs.push(sampled.logprob);
        self.end = self.end_after(sampled.token, decode).transpose();
    }

    /// Whether each token goes through a grammar or a search for stop strings.
    pub(crate) fn checks_text(&self) -> bool {
        self.grammar.is_some() || self.stop_scan.has_stops()
    }

    /// Advances the grammar and the stop string search by `token`. Returns the finish reason, or
    /// `None` if the completion continues.
    fn end_after(
        &mut self,
        token: u32,
        decode: &dyn TokenText,
    ) -> Result<Option<FinishReason>, SampleError> {
        if self.request.params.stop_token_ids.contains(&token) {
            return Ok(Some(FinishReason::Stop));
        }
        if self.advance_grammar(token)? {
            return Ok(Some(FinishReason::Stop));
        }
        let reached = self.stop_scan.reached(&self.tokens, decode);
        if reached.map_err(|error| SampleError::StopScan(Box::new(error)))? {
            return Ok(Some(FinishReason::Stop));
        }
        Ok((self.tokens.len() >= self.max_tokens).then_some(FinishReason::Length))
    }

    /// Returns the completion, or an error if it failed or has not ended.
    pub(crate) fn into_completion(self) -> Result<Completion, SampleError> {
        let reason = self.end.unwrap_or(Err(SampleError::Unfinished))?;
        Ok(Completion {
            group_id: self.request.id,
            sample_index: self.index,
            tokens: self.tokens,
            logprobs: self.logprobs,
            finish_reason: reason.into(),
            versions: self.versions,
            decode_seconds: self.started.elapsed().as_secs_f64(),
            prompt_key: self.request.prompt_key.to_vec(),
            episode: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use tina_model::ModelError;
    use tina_proto::v1::{PolicyVersion, SamplingParams};

    use super::*;

    /// A tokenizer in which token 0 is "a", token 1 is "b", and so on.
    struct Letters;

    impl TokenText for Letters {
        fn text(&self, tokens: &[u32]) -> Result<String, ModelError> {
            Ok(tokens
                .iter()
                .map(|&token| char::from(b'a' + token as u8))
                .collect())
        }
    }

    /// Decodes greedily from one-hot logits, so the completion follows `forced` until it stops.
    fn run(
        params: SamplingParams,
        prompt: usize,
        max_sequence: usize,
        forced: &[u32],
    ) -> Completion {
        let request = Arc::new(Request {
            id: 5,
            prompt: vec![0; prompt],
            prompt_key: [0; 32],
            params,
            version: Some(PolicyVersion::from_bytes(2, b"adapter")),
            exact: false,
        });
        let version = request.version.clone().unwrap();
        let uniforms = Uniforms::new(0, &[0; 32], 1, &[0; 32]);
        let mut sequence = Sequence::new(request, 1, uniforms, max_sequence);
        for (i, &token) in forced.iter().enumerate() {
            let mut logits = [0.0; 8];
            logits[token as usize] = 10.0;
            let next = NextToken::Logits(&logits);
            sequence.extend(next, &version, &Letters, &mut SamplingScratch::default());
            assert_eq!(sequence.uncached(prompt + i), [token]);
            if sequence.has_ended() {
                break;
            }
        }
        sequence.into_completion().unwrap()
    }

    fn greedy(max_tokens: u32) -> SamplingParams {
        SamplingParams {
            temperature: 0.0,
            top_p: 1.0,
            max_tokens,
            ..SamplingParams::default()
        }
    }

    #[test]
    fn a_stop_token_ends_the_completion_and_belongs_to_it() {
        let params = SamplingParams {
            stop_token_ids: vec![7, 3],
            ..greedy(10)
        };
        let completion = run(params, 2, 100, &[1, 2, 3, 4]);
        assert_eq!(completion.tokens, [1, 2, 3]);
        assert_eq!(completion.finish_reason(), FinishReason::Stop);
        assert_eq!(completion.logprobs.len(), 3);
        let span = &completion.versions[..];
        assert_eq!(span.len(), 1);
        assert_eq!(
            span[0].version,
            Some(PolicyVersion::from_bytes(2, b"adapter"))
        );
        assert_eq!((completion.group_id, completion.sample_index), (5, 1));
    }

    #[test]
    fn a_stop_string_ends_the_completion() {
        let params = SamplingParams {
            stop: vec!["cd".to_owned()],
            ..greedy(10)
        };
        let completion = run(params, 2, 100, &[2, 1, 2, 3, 4]);
        assert_eq!(completion.tokens, [2, 1, 2, 3]);
        assert_eq!(completion.finish_reason(), FinishReason::Stop);
    }

    #[test]
    fn the_token_limit_and_the_sequence_limit_end_it() {
        let completion = run(greedy(3), 2, 100, &[1; 9]);
        assert_eq!(completion.tokens.len(), 3);
        assert_eq!(completion.finish_reason(), FinishReason::Length);
        let completion = run(greedy(50), 2, 7, &[1; 9]);
        assert_eq!(completion.tokens.len(), 5);
        assert_eq!(completion.finish_reason(), FinishReason::Length);
    }

    #[test]
    fn a_stop_token_at_the_length_limit_has_finish_reason_stop() {
        let params = SamplingParams {
            stop_token_ids: vec![3],
            ..greedy(3)
        };
        let completion = run(params, 2, 100, &[1, 2, 3]);
        assert_eq!(completion.finish_reason(), FinishReason::Stop);
    }

    #[test]
    fn logits_that_are_no_numbers_fail_the_sample() {
        let request = Arc::new(Request {
            id: 5,
            prompt: vec![0],
            prompt_key: [0; 32],
            params: SamplingParams {
                temperature: 1.0,
                ..greedy(3)
            },
            version: Some(PolicyVersion::from_bytes(2, b"adapter")),
            exact: false,
        });
        let version = request.version.clone().unwrap();
        let uniforms = Uniforms::new(0, &[0; 32], 1, &[0; 32]);
        let mut sequence = Sequence::new(request, 1, uniforms, 10);
        let next = NextToken::Logits(&[f32::NAN; 8]);
        sequence.extend(next, &version, &Letters, &mut SamplingScratch::default());
        assert!(sequence.has_ended());
        let error = sequence.into_completion().unwrap_err().to_string();
        assert!(error.contains("not finite"), "{error}");
    }
}
