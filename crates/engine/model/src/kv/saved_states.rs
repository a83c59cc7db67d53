//! Prefix caching for recurrent layers. Keys and values can be reused up to any token, but a state only
//! at the token where it was saved. States are large, so they are saved only where a prompt is likely to
//! go on:
//!
//! - where a prompt leaves the prefix that it shares with others
//! - in conversations, at the end of each completion and shortly before the end of each prompt

use tina_model_files::Result;

use super::{KvCache, PendingPrefill, Slot, pool::Lease, prefix::PrefixWithState};
use crate::kernels::attention::PAGE;

/// The next turn may differ in this many tokens at the end of a prompt, because chat templates drop
/// the reasoning of earlier turns together with its opening tag.
const GENERATION_PROMPT_TOKENS: usize = 8;

impl PendingPrefill {
    /// Saves the state after the last full page of the first `tokens` tokens, unless prefill is past that.
    pub fn save_state_at(&mut self, tokens: usize) {
        let position = tokens / PAGE * PAGE;
        if (self.computed() + 1..self.kv.len()).contains(&position) {
            self.state_positions.insert(position);
        }
    }

    /// The number of tokens that the next pass can prefill without passing a state that is to be saved.
    pub fn next_rows(&self) -> usize {
        let mut later = self.state_positions.range(self.computed() + 1..);
        later.next().unwrap_or(&self.kv.len()) - self.computed()
    }
}

impl KvCache {
    /// Saves the states of conversations from the first turn on. Otherwise that begins once a prompt has
    /// continued a completion.
    pub fn expect_conversations(&mut self) {
        self.expects_conversations = true;
    }

    fn saves_conversations(&self) -> bool {
        self.expects_conversations || self.pool.has_conversations()
    }

    /// Allocates pages for a prompt, which continues from the longest saved state within `reusable`.
    pub(super) fn open_with_state(
        &mut self,
        tokens: &[u32],
        reusable: &[u32],
    ) -> Result<PendingPrefill> {
        // The cached pages are referenced first, so that the new ones don't evict them.
        let (cached, found) = self.pool.lease_saved_state(reusable, 0);
        let mut lease = self.pool.lease();
        if let Some(prefix) = &found {
            self.pool
                .share(&mut lease, &prefix.pages.pages()[..prefix.tokens / PAGE]);
        }
        let mut prompt = self.open_after(tokens, lease)?;
        if let Some(prefix) = found {
            self.continue_with_state(&mut prompt, prefix);
        }
        self.plan_saved_states(&mut prompt, cached);
        Ok(prompt)
    }

    /// Lets `prompt` continue from a state that was saved since it was opened, if that is further than its
    /// own prefill.
    pub fn reuse_state(&mut self, prompt: &mut PendingPrefill) {
        let reusable = &prompt.kv.tokens[..prompt.kv.len() - 1];
        if let (_, Some(prefix)) = self.pool.lease_saved_state(reusable, prompt.computed()) {
            self.continue_with_state(prompt, prefix);
        }
    }

    fn continue_with_state(&mut self, prompt: &mut PendingPrefill, prefix: PrefixWithState<Lease>) {
        self.continue_from(prompt, &prefix.pages, prefix.tokens);
        prompt.kv.state = Some(prefix.state);
    }

    /// Chooses the states that a new prompt saves. `cached` of its tokens were seen before.
    fn plan_saved_states(&self, prompt: &mut PendingPrefill, cached: usize) {
        let mut wanted = vec![cached];
        if self.saves_conversations() {
            wanted.push(prompt.kv.len().saturating_sub(GENERATION_PROMPT_TOKENS));
        }
        for tokens in wanted {
            // A saved state costs a copy and a pass, which a few tokens aren't worth.
            if tokens / PAGE * PAGE >= prompt.computed() + PAGE {
                prompt.save_state_at(tokens);
            }
        }
    }

    /// Adds a prompt's state to the prefix cache, if prefill has just reached one that is to be saved.
    pub(super) fn save_prompt_state(&self, prompt: &PendingPrefill) {
        let done = prompt.computed();
        if let Some(state) = &prompt.kv.state
            && prompt.state_positions.contains(&done)
        {
            let (tokens, pages) = (&prompt.kv.tokens[..done], prompt.kv.pages.pages());
            self.pool.save_state(tokens, done, pages, state);
        }
    }

    /// Adds the state of a finished sequence to the prefix cache. `tokens` are those that it has computed,
    /// of which the first `prompt` are its prompt.
    pub(super) fn save_final_state(&self, place: &Slot, tokens: &[u32], prompt: usize) {
        if let Some(state) = &place.state
            && state.certain <= tokens.len()
            && self.saves_conversations()
        {
            self.pool.save_state(tokens, prompt, &place.table, state);
        }
    }

    /// The size of the saved states that no sequence uses. Like free pages, they make room on demand.
    pub fn idle_state_bytes(&self) -> usize {
        self.pool.idle_states() * self.layout.state_bytes
    }

    /// Drops the least recently used of the saved states that no sequence uses, until they take at most
    /// `bytes`. Without a limit, two for each slot remain.
    pub fn evict_states(&mut self, bytes: Option<usize>) {
        let fitting = |bytes: usize| bytes / self.layout.state_bytes.max(1);
        let count = bytes.map_or(2 * self.slots(), fitting);
        self.pool.evict_states(count);
    }
}
