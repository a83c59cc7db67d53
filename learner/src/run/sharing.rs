//! What the learner shares with a rollout worker in its process: the adapter, and memory in which the
//! worker keeps its activations for training.

use tina_model::{PassShape, SharedAdapter};
use tina_trainer::memory::max_pass_rows;

use super::LearnerRun;
use crate::algorithm::teacher::Teacher;

const F32: usize = size_of::<f32>();

/// Activations from sampling are kept only if there is room for one in this many of the tokens that
/// a step may sample. Most completions end well before their limit, so this covers much of a step.
const TOKENS_PER_KEPT_TOKEN: usize = 4;

/// The memory that is left for the worker's tokenizer and buffers.
const WORKER_BYTES: usize = 200 << 20;

/// The adapter of a reference model or a teacher exists as weights, as a packed copy and as a file.
const FROZEN_ADAPTER_COPIES: usize = 3;

/// Returns `room`, or 0 if that many bytes hold too few of a step's tokens to save much time.
fn useful_room(room: usize, token_bytes: usize, step_tokens: usize) -> usize {
    let needed = token_bytes.saturating_mul(step_tokens / TOKENS_PER_KEPT_TOKEN);
    if room >= needed { room } else { 0 }
}

impl LearnerRun {
    /// Shares the current policy version, so that the worker needn't download or verify it.
    pub(crate) fn share_adapter(&self) {
        let shared = SharedAdapter {
            digest: self.version.digest.clone(),
            adapter: self.trainer.adapter().clone(),
            probe: self.model.settings.train.probe.to_vec(),
            probe_logprobs: self.probe_logprobs.clone(),
        };
        self.model
            .decoder
            .share_adapter(shared, self.room_for_activations());
    }

    /// Returns the bytes that the worker may keep. Training can't reuse activations with dropout or
    /// off-policy sampling, so then it keeps none. Nor does it with several ranks, because a step
    /// would still wait for those that have no activations.
    fn room_for_activations(&self) -> usize {
        let train = &self.model.settings.train;
        if train.algorithm.max_staleness > 0 || train.lora.dropout > 0.0 || train.learner.ranks > 1
        {
            return 0;
        }

        let (memory, limit) = self.step_memory(&self.largest_packed_pass());
        let spare = limit
            .unwrap_or(0)
            .saturating_sub(memory.peak(usize::MAX) + self.frozen_bytes());
        let room = spare.saturating_sub(self.worker_bytes());

        let decoder = &self.model.decoder;
        let token = decoder.pass_memory(&PassShape::at_most(1, 1), Some(&train.lora));
        let token_bytes = token.activations(token.layers) + F32 * decoder.config().vocab_size;
        useful_room(room, token_bytes, train.step_tokens())
    }

    /// Unlike the plan that the learner logs, this counts micro-batches that share a long prompt.
    /// They take what they need without regard to the worker's activations.
    fn largest_packed_pass(&self) -> PassShape {
        let settings = &self.model.settings;
        let longest = settings.max_sequence_tokens;
        let rows = max_pass_rows(
            self.model.pass_tokens(),
            longest,
            settings.max_prompt_tokens,
        );
        self.pass_shape(rows)
    }

    /// Estimates the memory of the reference adapter and the teacher, which a step's plan leaves out.
    fn frozen_bytes(&self) -> usize {
        let teacher = self.model.teacher.as_deref();
        let adapters = usize::from(self.model.settings.train.has_reference_adapter)
            + usize::from(teacher.is_some());
        let parameters = self.trainer.adapter().parameter_count() as usize;
        let mut bytes = adapters * FROZEN_ADAPTER_COPIES * F32 * parameters;
        if let Some(decoder) = teacher.and_then(Teacher::own_model) {
            let pass = decoder.pass_memory(&self.largest_pass(), None);
            bytes += pass.without_activations() + pass.layer;
        }
        bytes
    }

    /// Estimates the worker's own memory. The KV cache of a step's completions is counted in f32.
    /// It usually has 16 bits, which leaves as much again for prompts and evaluations.
    fn worker_bytes(&self) -> usize {
        let config = self.model.decoder.config();
        let token_bytes = 2 * F32 * config.layers * config.shape_of_heads().key_row();
        let tokens = self.model.settings.train.step_tokens();
        token_bytes
            .saturating_mul(tokens)
            .saturating_add(WORKER_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activations_are_kept_only_if_they_cover_a_quarter_of_a_step() {
        assert_eq!(useful_room(2_500, 100, 100), 2_500);
        assert_eq!(useful_room(2_499, 100, 100), 0);
        assert_eq!(useful_room(1 << 30, 1 << 20, usize::MAX), 0);
    }
}
