//! The per-sequence state of recurrent layers. Unlike a KV cache, its size doesn't depend on the
//! sequence's length.
//!
//! All completions of a group share the state of their prompt, and copy it on write. A state can't
//! be rolled back to an earlier token, so models with recurrent layers have no prefix caching.

use std::{ops::Range, sync::Arc};

use super::{Floats, KvCache, PendingPrefill};
use crate::cuda::{Buffer, Gpu};
use tina_model_files::{ModelError, Result};

/// The recurrent state of one sequence, with the states of all layers concatenated.
#[derive(Debug)]
pub(crate) struct SequenceState {
    values: Floats,
    /// A counter of live states: every state holds a clone of the same `Arc`, so its reference
    /// count gives their number.
    count: Arc<()>,
}

impl SequenceState {
    fn copy(&self) -> Result<Self> {
        let values = match &self.values {
            Floats::Cpu(values) => Floats::Cpu(values.clone()),
            Floats::Gpu(values) => Floats::Gpu(values.part(0..values.len())?),
        };
        Ok(Self {
            values,
            count: Arc::clone(&self.count),
        })
    }
}

/// Allocates recurrent states, and counts the live ones.
#[derive(Debug, Default)]
pub(super) struct States {
    /// The number of floats for a sequence, or 0 if the model has no recurrent layers.
    floats: usize,
    count: Arc<()>,
    /// The GPU that holds the states, or `None` if they are in host memory.
    gpu: Option<Arc<Gpu>>,
}

impl States {
    pub(super) fn new(gpu: Option<&Arc<Gpu>>) -> Self {
        Self {
            gpu: gpu.cloned(),
            ..Self::default()
        }
    }

    fn new_state(&self) -> Result<SequenceState> {
        let values = match &self.gpu {
            Some(gpu) => Floats::Gpu(Buffer::zeros(gpu, self.floats)?),
            None => Floats::Cpu(vec![0.0; self.floats]),
        };
        Ok(SequenceState {
            values,
            count: Arc::clone(&self.count),
        })
    }

    /// The size of one sequence's state in bytes.
    pub(super) fn bytes_each(&self) -> usize {
        self.floats * size_of::<f32>()
    }

    pub(super) fn bytes(&self) -> usize {
        (Arc::strong_count(&self.count) - 1) * self.bytes_each()
    }
}

/// The recurrent state of each sequence in a pass, paired with the range of rows that the sequence
/// occupies.
#[derive(Debug, Default)]
pub(crate) struct PassStates(Vec<(Range<usize>, SequenceState)>);

impl PassStates {
    pub(crate) fn rows(&self) -> impl Iterator<Item = Range<usize>> {
        self.0.iter().map(|(rows, _)| rows.clone())
    }

    /// Returns the slice `part` of each sequence's recurrent state, for states that are in host
    /// memory.
    pub(crate) fn parts(&mut self, part: &Range<usize>) -> impl Iterator<Item = &mut [f32]> {
        let states = self.0.iter_mut().map(|(_, state)| &mut state.values);
        states.filter_map(|values| match values {
            Floats::Cpu(values) => Some(&mut values[part.clone()]),
            Floats::Gpu(_) => None,
        })
    }

    /// The addresses of the states, if they are on a GPU.
    pub(crate) fn addresses(&self) -> Vec<u64> {
        let states = self.0.iter().map(|(_, state)| &state.values);
        let addresses = states.filter_map(|values| match values {
            Floats::Cpu(_) => None,
            Floats::Gpu(values) => Some(values.at(0)),
        });
        addresses.collect()
    }
}

/// Copies a state if it is shared (copy-on-write).
fn make_unique(state: &mut Option<Arc<SequenceState>>) -> Result<()> {
    if let Some(shared) = state.as_ref().filter(|state| Arc::strong_count(state) > 1) {
        let copy = shared.copy()?;
        *state = Some(Arc::new(copy));
    }
    Ok(())
}

impl KvCache {
    /// Sets the number of floats that recurrent layers need for a sequence.
    pub(crate) fn with_states(mut self, floats: usize) -> Self {
        self.states.floats = floats;
        self
    }

    /// Whether prompts can share a prefix, which recurrent layers prevent.
    pub fn supports_prefix_caching(&self) -> bool {
        self.states.floats == 0
    }

    /// The size of one sequence's recurrent state, measured in KV cache pages.
    pub fn state_pages(&self) -> usize {
        self.states.bytes_each().div_ceil(self.page_bytes)
    }

    /// Takes the recurrent states of a pass's sequences. If the pass fails, the states are lost,
    /// because some layers may have updated them. Such sequences must be recomputed.
    pub(crate) fn take_states(
        &mut self,
        prompts: &mut [(&mut PendingPrefill, usize)],
        slots: &[(usize, usize)],
    ) -> Result<PassStates> {
        if self.states.floats == 0 {
            return Ok(PassStates::default());
        }
        // All copies are made before any state is taken, because a copy can run out of GPU memory.
        for (prompt, _) in prompts.iter_mut() {
            if prompt.computed() == 0 {
                prompt.kv.state = Some(Arc::new(self.states.new_state()?));
            }
            make_unique(&mut prompt.kv.state)?;
        }
        for (slot, _) in slots {
            make_unique(&mut self.slots[*slot].state)?;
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
