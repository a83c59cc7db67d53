//! The per-sequence state of recurrent layers. Unlike a KV cache, its size doesn't depend on the
//! sequence's length.
//!
//! All completions of a group share the state of their prompt, and copy it on write. A state can't
//! forget a token, so it lags behind those that may be rejected ([`Speculation`]).

use std::{ops::Range, sync::Arc};

use super::{KvCache, PendingPrefill, SlotPlan};
use crate::{
    backend::{DeviceData, KvStorage},
    kernels::delta_net::{MAX_SPECULATIVE_TOKENS, Speculation},
};
use tina_model_files::{ModelError, Result};

/// The recurrent state of one sequence, with the states of all layers concatenated.
#[derive(Debug)]
pub(crate) struct SequenceState {
    values: DeviceData,
    /// The number of tokens that can no longer be removed from the sequence.
    pub(super) certain: usize,
    /// A clone of [`KvCache::live_states`].
    count: Arc<()>,
}

/// The recurrent state of each sequence in a pass.
#[derive(Debug, Default)]
pub(crate) struct PassStates(Vec<PassState>);

#[derive(Debug)]
struct PassState {
    rows: Range<usize>,
    /// The position of the sequence's first row.
    first: usize,
    drafts: usize,
    state: SequenceState,
}

impl SequenceState {
    /// Records a pass that computes these `positions`, of which the last `tokens` are speculative.
    fn start(&mut self, positions: Range<usize>, tokens: usize) -> Speculation {
        let accepted = positions.start - self.certain;
        self.certain = positions.end - tokens;
        Speculation { accepted, tokens }
    }
}

impl PassStates {
    pub(crate) fn rows(&self) -> impl Iterator<Item = Range<usize>> {
        self.0.iter().map(|one| one.rows.clone())
    }

    /// Returns each sequence's state, in the backend's own type.
    pub(crate) fn values<T: 'static>(&self) -> impl Iterator<Item = &T> {
        self.0
            .iter()
            .filter_map(|one| one.state.values.downcast_ref())
    }

    pub(crate) fn values_mut<T: 'static>(&mut self) -> impl Iterator<Item = &mut T> {
        self.0
            .iter_mut()
            .filter_map(|one| one.state.values.downcast_mut())
    }

    /// Must be called once when the pass is computed. Returns what it has to do with each state.
    pub(crate) fn start_pass(&mut self) -> Vec<Speculation> {
        let start = |one: &mut PassState| {
            let positions = one.first..one.first + one.rows.len();
            one.state.start(positions, one.drafts)
        };
        self.0.iter_mut().map(start).collect()
    }

    /// Does the same for the pass that a GPU queues after this one, whose only token is speculative.
    pub(crate) fn start_queued_pass(&mut self) -> Vec<Speculation> {
        let start = |one: &mut PassState| {
            let next = one.first + one.rows.len();
            one.state.start(next..next + 1, 1)
        };
        self.0.iter_mut().map(start).collect()
    }
}

/// Copies a state if it is shared (copy-on-write).
fn make_unique(state: &mut Option<Arc<SequenceState>>, storage: &dyn KvStorage) -> Result<()> {
    if let Some(shared) = state.as_ref().filter(|state| Arc::strong_count(state) > 1) {
        let copy = SequenceState {
            values: storage.copy_state(&shared.values)?,
            certain: shared.certain,
            count: Arc::clone(&shared.count),
        };
        *state = Some(Arc::new(copy));
    }
    Ok(())
}

impl KvCache {
    /// The size of all states, including those in the prefix cache.
    pub(super) fn state_bytes(&self) -> usize {
        (Arc::strong_count(&self.live_states) - 1) * self.layout.state_bytes
    }

    /// Whether sequences have more than their pages, so that a prefix can only be reused if its state
    /// was saved.
    pub fn has_states(&self) -> bool {
        self.layout.state_bytes > 0
    }

    /// Whether prompts can share a prefix, which PyTorch prevents.
    pub fn supports_prefix_caching(&self) -> bool {
        self.layout.shares_prompts
    }

    /// The most tokens of a pass that [`KvCache::discard_last`] can remove from a sequence.
    pub fn max_draft_tokens(&self) -> usize {
        match (self.supports_prefix_caching(), self.has_states()) {
            (false, _) => 0,
            (true, true) => MAX_SPECULATIVE_TOKENS,
            (true, false) => usize::MAX,
        }
    }

    /// The size of one sequence's recurrent state, measured in KV cache pages.
    pub fn state_pages(&self) -> usize {
        self.layout
            .state_bytes
            .div_ceil(self.layout.page_bytes.max(1))
    }

    /// Takes the recurrent states of a pass's sequences. If the pass fails, the states are lost,
    /// because some layers may have updated them. Such sequences must be recomputed. `drafts` has the
    /// number of draft tokens of each sequence in `plan`, or is empty.
    pub(crate) fn take_states(
        &mut self,
        prompts: &mut [(&mut PendingPrefill, usize)],
        plan: &SlotPlan,
        drafts: &[usize],
    ) -> Result<PassStates> {
        if !self.has_states() {
            return Ok(PassStates::default());
        }
        // All copies are made before any state is taken, because a copy can run out of GPU memory.
        for (prompt, _) in prompts.iter_mut() {
            if prompt.computed() == 0 {
                prompt.kv.state = Some(Arc::new(SequenceState {
                    values: self.pool.pages.new_state()?,
                    certain: 0,
                    count: Arc::clone(&self.live_states),
                }));
            }
            make_unique(&mut prompt.kv.state, &*self.pool.pages)?;
        }
        for (slot, ..) in &plan.runs {
            make_unique(&mut self.slots[*slot].state, &*self.pool.pages)?;
        }
        let (mut taken, mut start) = (Vec::new(), 0);
        let mut take = |state: Option<Arc<SequenceState>>, first: usize, rows: usize, drafts| {
            let state = state.and_then(Arc::into_inner);
            let state = state.filter(|state| state.certain <= first).ok_or_else(|| {
                ModelError::OutOfRange(
                    "a sequence's recurrent state was lost in a failed pass, or has a removed token".into(),
                )
            })?;
            taken.push(PassState {
                rows: start..start + rows,
                first,
                drafts,
                state,
            });
            start += rows;
            Ok::<_, ModelError>(())
        };
        for (prompt, rows) in prompts {
            take(prompt.kv.state.take(), prompt.computed(), *rows, 0)?;
        }
        for (index, &(slot, first, rows)) in plan.runs.iter().enumerate() {
            let drafts = drafts.get(index).copied().unwrap_or_default();
            take(self.slots[slot].state.take(), first, rows, drafts)?;
        }
        Ok(PassStates(taken))
    }

    /// Stores the states of sequences after a pass, and marks the prompts' rows as prefilled.
    pub(crate) fn end_pass(
        &mut self,
        states: PassStates,
        prompts: &mut [(&mut PendingPrefill, usize)],
        plan: &SlotPlan,
    ) {
        let mut states = states.0.into_iter().map(|one| Arc::new(one.state));
        for (prompt, rows) in prompts {
            prompt.kv.state = states.next();
            prompt.advance(*rows);
            self.save_prompt_state(prompt);
        }
        for (slot, ..) in &plan.runs {
            self.slots[*slot].state = states.next();
        }
    }
}
