//! Sets up sequences with random prompts for decoding measurements.

use tina_model::{
    Adapter, AllowedTokens, Decoder, Distribution, KvCache, NextToken, PREFILL_ROWS,
    PendingPrefill, PromptKv, SampleSpec, Sampled,
};

use crate::Result;

/// The number of tokens per KV cache page. Each sequence's last page has room for `PAGE` decoding
/// steps, so no page has to be copied during a measurement.
const PAGE: usize = 16;
const SAMPLE_SPEC: SampleSpec = SampleSpec {
    distribution: Distribution::FULL,
    allowed: AllowedTokens::ALL,
    uniform: 0.5,
};

/// A decoder with an adapter, and prompts of equal length in its KV cache.
pub(super) struct Decoding<'a> {
    decoder: &'a Decoder,
    adapter: Option<&'a Adapter>,
    cache: KvCache,
    prompts: Vec<PromptKv>,
    /// The number of tokens in each prompt.
    pub(super) prompt: usize,
}

impl<'a> Decoding<'a> {
    /// Allocates a KV cache for `most` sequences of `context` tokens.
    pub(super) fn new(
        decoder: &'a Decoder,
        adapter: Option<&'a Adapter>,
        most: usize,
        context: usize,
    ) -> Result<Self> {
        let context = context.next_multiple_of(PAGE).max(2 * PAGE);
        Ok(Self {
            decoder,
            adapter,
            cache: decoder.new_cache(most, context)?,
            prompts: Vec::new(),
            prompt: context - PAGE,
        })
    }

    /// Prefills prompts until `count` of them are cached.
    pub(super) fn fill(&mut self, count: usize) -> Result<()> {
        for number in self.prompts.len()..count {
            let tokens = tokens(self.decoder, self.prompt, number);
            let mut open: PendingPrefill = self.decoder.open_prompt(&mut self.cache, &tokens)?;
            while open.remaining() > 0 {
                let rows = open.remaining().min(PREFILL_ROWS);
                let (cache, logits) = (&mut self.cache, &mut Vec::new());
                self.decoder.next_tokens(
                    cache,
                    &mut [(&mut open, rows)],
                    &[],
                    &[],
                    self.adapter,
                    logits,
                )?;
            }
            self.prompts.push(open.finish()?);
        }
        // Sampling a token for the last prompt waits until the GPU has finished.
        let last = self.prompts.last().map(|prompt| (prompt, SAMPLE_SPEC));
        self.decoder.first_tokens(last.as_slice())?;
        Ok(())
    }

    /// Rewinds the first `count` sequences to the end of their prompts, discarding the decoded
    /// tokens.
    pub(super) fn restart(&mut self, count: usize) -> Result<()> {
        for (slot, prompt) in self.prompts.iter().enumerate().take(count) {
            self.cache.release(slot);
            self.cache.attach(slot, prompt)?;
        }
        Ok(())
    }

    /// Samples the next token of each of the first `count` sequences.
    pub(super) fn step(&mut self, count: usize) -> Result<Vec<Sampled>> {
        let mut logits = Vec::new();
        let tokens = tokens(self.decoder, count, 0);
        let single = tokens.iter().map(std::slice::from_ref);
        let slots: Vec<(usize, &[u32])> = single.enumerate().collect();
        let next = self.decoder.next_tokens(
            &mut self.cache,
            &mut [],
            &slots,
            &vec![&[SAMPLE_SPEC][..]; count],
            self.adapter,
            &mut logits,
        )?;
        let sampled_tokens = next.into_iter().filter_map(|next| match next {
            NextToken::Sampled(sampled) => Some(sampled),
            NextToken::Logits(_) => None,
        });
        Ok(sampled_tokens.collect())
    }

    /// Checks batch invariance. For each power-of-two batch size up to `most`, counts the sequences
    /// whose results differ bitwise from their results in a batch of half that size.
    pub(super) fn batch_size_mismatches(&mut self, most: usize) -> Result<Vec<(usize, usize)>> {
        let mut found = Vec::new();
        let mut before: Vec<Sampled> = Vec::new();
        for batch in (0..)
            .map(|power| 1 << power)
            .take_while(|batch| *batch <= most)
        {
            self.restart(batch)?;
            let sampled_tokens = self.step(batch)?;
            let others = before.iter().zip(&sampled_tokens).filter(|(a, b)| a != b);
            found.push((batch, others.count()));
            before = sampled_tokens;
        }
        Ok(found)
    }
}

/// Returns deterministic pseudo-random token ids.
pub(super) fn tokens(decoder: &Decoder, count: usize, seed: usize) -> Vec<u32> {
    let vocab = decoder.config().vocab_size;
    let token = |i: usize| ((i * 7919 + seed * 104_729 + i * i * 31) % vocab) as u32;
    (0..count).map(token).collect()
}
