//! The per-sequence state of recurrent layers. Unlike a KV cache, its size doesn't depend on the
//! sequence's length.
//!
//! All completions of a group share the state of their prompt, and copy it on write. A state can't
//! be rolled back to an earlier token, so models with recurrent layers have no prefix caching.

use std::{ops::Range, sync::Arc};

use super::{KvCache, PendingPrefill};
use crate::backend::{DeviceData, KvStorage};
use tina_model_files::{ModelError, Result};

/// The recurrent state of one sequence, with the states of all layers concatenated.
#[derive(Debug)]
pub(crate) struct SequenceState {
    values: DeviceData,
    /// A clone of [`KvCache::live_states`].
    count: Arc<()>,
}

/// The recurrent state of each sequence in a pass, paired with the range of rows that the sequence
/// occupies.
#[derive(Debug, Default)]
pub(crate) struct PassStates(Vec<(Range<usize>, SequenceState)>);

impl PassStates {
    pub(crate) fn rows(&self) -> impl Iterator<Item = Range<usize>> {
        self.0.iter().map(|(rows, _)| rows.clone())
    }

    /// Returns each sequence's state, in the backend's own type.
    pub(crate) fn values<T: 'static>(&self) -> impl Iterator<Item = &T> {
        self.0
            .iter()
            .filter_map(|(_, state)| state.values.downcast_ref())
    }

    pub(crate) fn values_mut<T: 'static>(&mut self) -> impl Iterator<Item = &mut T> {
        self.0
            .iter_mut()
            .filter_map(|(_, state)| state.values.downcast_mut())
    }
}

/// Copies a state if it is shared (copy-on-write).
fn make_unique(state: &mut Option<Arc<SequenceState>>, storage: &dyn KvStorage) -> Result<()> {
    if let Some(shared) = state.as_ref().filter(|state| Arc::strong_count(state) > 1) {
        let copy = SequenceState {
            values: storage.copy_state(&shared.values)?,
            count: Arc::clone(&shared.count),
        };
        *state = Some(Arc::new(copy));
    }
    Ok(())
}

impl KvCache {
    /// The size of the states of all sequences.
    pub(super) fn state_bytes(&self) -> usize {
        (Arc::strong_count(&self.live_states) - 1) * self.layout.state_bytes
    }

    /// Whether prompts can share a prefix, which recurrent layers prevent.
    pub fn supports_prefix_caching(&self) -> bool {
        self.layout.state_bytes == 0
    }

    /// The size of one sequence's recurrent state, measured in KV cache pages.
    pub fn state_pages(&self) -> usize {
        self.layout
            .state_bytes
            .div_ceil(self.layout.page_bytes.max(1))
    }

    /// Takes the recurrent states of a pass's sequences. If the pass fails, the states are lost,
    /// because some layers may have updated them. Such sequences must be recomputed.
    pub(crate) fn take_states(
        &mut self,
        prompts: &mut [(&mut PendingPrefill, usize)],
        slots: &[(usize, usize)],
    ) -> Result<PassStates> {
        if self.supports_prefix_caching() {
            return Ok(PassStates::default());
        }
        // All copies are made before any state is taken, because a copy can run out of GPU memory.
        for (prompt, _) in prompts.iter_mut() {
            if prompt.computed() == 0 {
                prompt.kv.state = Some(Arc::new(SequenceState {
                    values: self.pool.pages.new_state()?,
                    count: Arc::clone(&self.live_states),
                }));
            }
            make_unique(&mut prompt.kv.state, &*self.pool.pages)?;
        }
        for (slot, _) in slots {
            make_unique(&mut self.slots[*slot].state, &*self.pool.pages)?;
        }
        let (mut taken, mut start) = (Vec::new(), 0);
        let mut take = |state: Option<Arc<SequenceState>>, rows: usize| {
            let state = state.and_then(Arc::into_inner).ok_or_else(|| {
                ModelError::OutOfRange(
                    "a sequence's recurrent state was lost in a failed pass".into(),
                )
            })?;
            taken.push((start..start + rows, state));
            start += rows;
            Ok::<_, ModelError>(())
        };
        for (prompt, rows) in prompts {
            take(prompt.kv.state.take(), *rows)?;
        }
        for (slot, rows) in slots {
            take(self.slots[*slot].state.take(), *rows)?;
        }
        Ok(PassStates(taken))
    }

    /// Stores the states of sequences after a pass.
    pub(crate) fn keep_states(
        &mut self,
        states: PassStates,
        prompts: &mut [(&mut PendingPrefill, usize)],
        slots: &[(usize, usize)],
    ) {
        let mut states = states.0.into_iter().map(|(_, state)| Arc::new(state));
        for (prompt, _) in prompts {
            prompt.kv.state = states.next();
        }
        for (slot, _) in slots {
            self.slots[*slot].state = states.next();
        }
    }
}
