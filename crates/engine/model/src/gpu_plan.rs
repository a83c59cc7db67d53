//! Estimates a run's memory use on one GPU from its workload and model shape. `tina check` shows the
//! estimate, and workers use it to size their KV cache.
//!
//! In synchronous training, sampling and training alternate, so each can use all memory that the
//! model leaves free. In pipelined training they split it, because a worker keeps its KV cache
//! through an update, even if it pauses.

pub mod torch;

use tina_model_files::{Dtype, GpuWorkload, ModelConfig, ModelError};

use crate::{
    PassMemory, PassShape, StepMemory, cuda::optimizer_bytes, gpu_gradient_bytes,
    gpu_sampling_bytes,
};

/// Whether AdamW for an adapter with this many parameters runs on a GPU of `total` bytes.
pub fn has_room_for_optimizer(parameters: usize, total: usize) -> bool {
    optimizer_bytes(parameters, total) > 0
}

/// The driver's overhead per process in bytes, for the CUDA context, the kernels and cuBLASLt. This
/// is a guess that has not been measured on a GPU.
pub const CONTEXT: usize = 450_000_000;
/// The bytes per adapter parameter on a GPU. There are three 16-bit copies: the learner's, the
/// worker's, and the worker's next one.
const ADAPTERS: usize = 3 * 2;
/// The size in bytes of a KV cache element, or of a parameter of a frozen adapter.
const BF16: usize = 2;

/// The memory that a run's learner and workers need on one GPU. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuPlan {
    /// The memory that is always allocated: the driver, the model, adapters and sampling buffers.
    pub fixed: usize,
    /// The KV cache size of the longest sequence that is trained on.
    pub sequence: usize,
    /// The KV cache size of the longest sequence that is sampled, which may be that of an evaluation.
    longest_sample: usize,
    /// The number of processes on the GPU. A learner rank and a worker may share a process.
    pub processes: usize,
    /// The number of workers on the GPU.
    pub workers: usize,
    /// The number of sequences that a worker samples at a time.
    pub slots: usize,
    /// The memory of the learner's largest micro-batch, if the learner is on this GPU.
    learning: Option<StepMemory>,
    /// The number of parameters that are trained on this GPU.
    trained_parameters: usize,
    /// The size of one copy of the model.
    weights: usize,
    /// The memory beside the weights within which the learner keeps activations.
    learning_limit: usize,
    /// The shape of the largest micro-batch.
    shape: PassShape,
    /// The memory of a teacher's forward pass, which is freed before the policy's passes.
    teacher_pass: usize,
    /// Whether the KV cache is empty while the learner trains.
    is_synchronous: bool,
}

/// The most memory that a run uses on one GPU, and its parts, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct PeakMemory {
    pub total: usize,
    pub fixed: usize,
    pub training: usize,
    pub kv_cache: usize,
}

/// A sample that runs alone has a recurrent state of its own, and that of its prompt.
const STATES_OF_A_SAMPLE: usize = 2;

/// The size of a sequence in the KV cache, with this many recurrent `states`.
fn cache_bytes(model: &ModelConfig, tokens: usize, states: usize) -> usize {
    BF16 * tokens * model.kv_elements_per_token() + states * model.state_floats() * size_of::<f32>()
}

impl GpuPlan {
    /// Plans the memory of `workload`. `longest` is the maximum length of a prompt plus its
    /// completion, in tokens.
    ///
    /// # Errors
    /// Fails if the GPU kernels don't support the model.
    pub fn new(
        workload: &GpuWorkload,
        model: &ModelConfig,
        longest: usize,
    ) -> Result<Self, ModelError> {
        let lora = &workload.lora;
        let parameters = lora.parameter_count(model);

        // A sequence that exceeds the token budget gets a micro-batch of its own.
        let rows = longest.max(workload.micro_batch_tokens);
        let shape = PassShape::at_most(rows, longest);
        let pass = PassMemory::on_gpu(model, workload.dtype, Some(lora), &shape)?;
        let passes = (workload.completions_per_step * longest).div_ceil(rows);
        let learning = workload.trains.then(|| StepMemory {
            // The model's weights are already counted in `fixed`.
            pass: PassMemory { weights: 0, ..pass },
            overhead: gpu_gradient_bytes(parameters, passes),
            base: workload.runs_reference,
        });

        let sampling = gpu_sampling_bytes(model, lora, workload.slots, longest);
        // A teacher's adapter is assumed to have the size of the policy's.
        let frozen = usize::from(workload.trains) * workload.frozen_adapters * BF16 * parameters;
        Ok(Self {
            fixed: workload.processes * (CONTEXT + pass.weights)
                + workload.workers * sampling
                + ADAPTERS * parameters
                + frozen,
            sequence: cache_bytes(model, longest, 1),
            longest_sample: cache_bytes(model, longest, STATES_OF_A_SAMPLE),
            processes: workload.processes,
            workers: workload.workers,
            slots: workload.slots,
            learning,
            trained_parameters: usize::from(workload.trains) * parameters,
            weights: pass.weights,
            learning_limit: usize::MAX,
            shape,
            teacher_pass: 0,
            is_synchronous: workload.is_synchronous,
        })
    }

    /// Adds a teacher that the learner loads, and runs on each micro-batch.
    ///
    /// # Errors
    /// Fails if the GPU kernels don't support the model.
    pub fn with_model(mut self, model: &ModelConfig, dtype: Dtype) -> Result<Self, ModelError> {
        let pass = PassMemory::on_gpu(model, dtype, None, &self.shape)?;
        self.fixed += pass.weights;
        self.teacher_pass = pass.forward_only();
        Ok(self)
    }

    /// Makes room for sampling a sequence of `tokens` that isn't trained on.
    #[must_use]
    pub fn with_evaluation(mut self, model: &ModelConfig, tokens: usize) -> Self {
        let sequence = cache_bytes(model, tokens, STATES_OF_A_SAMPLE);
        self.longest_sample = self.longest_sample.max(sequence);
        self
    }

    /// Makes the learner checkpoint activations to stay within `bytes`, which include its weights.
    #[must_use]
    pub fn with_learner_limit(mut self, bytes: usize) -> Self {
        self.learning_limit = bytes.saturating_sub(self.weights);
        self
    }

    /// Returns the smallest GPU memory on which the run fits, with one sequence sampled at a time
    /// and activation checkpointing in every layer.
    pub fn min_gpu_bytes(&self) -> usize {
        let sampling = self.workers * self.longest_sample;
        let learning = self.learning(0);
        let more = if self.is_synchronous {
            sampling.max(learning)
        } else {
            sampling + learning
        };
        // Add the 3/64 of the GPU that `room` keeps in reserve.
        ((self.fixed + more) * 64).div_ceil(61)
    }

    /// Whether a worker has to leave memory to anything else while it holds a KV cache.
    pub fn splits_memory(&self) -> bool {
        self.processes > 1 || (self.learning.is_some() && !self.is_synchronous)
    }

    /// Returns each worker's KV cache budget on a GPU of `total` bytes.
    pub fn kv_bytes(&self, total: usize) -> usize {
        let room = self.room(total);
        let all = match self.learning {
            // Half of the memory is left for activations, so that the learner needs less activation
            // checkpointing.
            Some(_) if !self.is_synchronous => {
                let spare = room.saturating_sub(self.learning(0));
                (spare / 2).max(spare.min(self.workers * self.longest_sample))
            }
            _ => room,
        };
        all / self.workers.max(1)
    }

    /// Returns how many maximum-length sequences a worker can sample concurrently on a GPU of
    /// `total` bytes.
    pub fn sequences(&self, total: usize) -> usize {
        (self.kv_bytes(total) / self.sequence.max(1)).min(self.slots)
    }

    /// Returns the fraction of layers that need no activation checkpointing in the largest
    /// micro-batch, on a GPU of `total` bytes. Returns `None` if the learner is on another device.
    pub fn layers_kept(&self, total: usize) -> Option<f64> {
        let others = if self.is_synchronous {
            0
        } else {
            self.workers * self.kv_bytes(total)
        };
        let room = self.learning_room(total, others);
        let learning = self.learning.as_ref()?;
        Some(learning.layers_kept(Some(room)) as f64 / learning.pass.layers.max(1) as f64)
    }

    /// Returns the peak on a GPU of `total` bytes, if the KV caches grow to `kv_cache` bytes. The
    /// learner keeps as many activations as the free memory holds.
    pub fn peak(&self, total: usize, kv_cache: usize) -> PeakMemory {
        let during_update = if self.is_synchronous { 0 } else { kv_cache };
        let room = self.learning_room(total, during_update);
        let training = self
            .learning
            .map_or(0, |step| self.learning(step.layers_kept(Some(room))));
        let fixed = self.fixed_on(total);
        PeakMemory {
            total: fixed + kv_cache.max(training + during_update),
            fixed,
            training,
            kv_cache,
        }
    }

    /// Returns the learner's memory, excluding the model, if the last `kept` layers keep their
    /// activations.
    fn learning(&self, kept: usize) -> usize {
        self.learning
            .map_or(0, |learning| learning.peak(kept).max(self.teacher_pass))
    }

    /// Returns the memory for a training pass, while the KV caches hold `kv_cache` bytes.
    fn learning_room(&self, total: usize, kv_cache: usize) -> usize {
        let room = self.room(total).saturating_sub(kv_cache);
        room.min(self.learning_limit)
    }

    /// Returns the usable memory after `fixed` on a GPU of `total` bytes. 3/64 is reserved, because
    /// the KV cache grows in increments of 1/64 of the GPU and leaves 1/32 free.
    fn room(&self, total: usize) -> usize {
        (total * 61 / 64).saturating_sub(self.fixed_on(total))
    }

    /// Returns `fixed` with the optimizer's state. That is small, so on a GPU where the run only just
    /// fits, it takes from the reserve.
    fn fixed_on(&self, total: usize) -> usize {
        let spare = total.saturating_sub(self.min_gpu_bytes()) * 61 / 64;
        self.fixed + optimizer_bytes(self.trained_parameters, total).min(spare)
    }
}

#[cfg(test)]
mod tests {
    use tina_base::device::DeviceName;
    use tina_config::RunConfig;

    use super::*;

    const LONGEST: usize = 2200;

    fn qwen_1_5b() -> ModelConfig {
        let json = serde_json::json!({
            "model_type": "qwen2", "vocab_size": 151_936, "hidden_size": 1536, "intermediate_size": 8960,
            "num_hidden_layers": 28, "num_attention_heads": 12, "num_key_value_heads": 2, "hidden_act": "silu",
            "max_position_embeddings": 32_768, "rms_norm_eps": 1e-6, "tie_word_embeddings": true,
        });
        ModelConfig::from_hf_json(&json.to_string()).unwrap()
    }

    /// Plans Qwen2.5-1.5B with 8 completions for each of 8 prompts.
    fn plan(sets: &str) -> GpuPlan {
        let config = RunConfig::from_toml(&format!(
            "run = {{ name = 'run', steps = 1 }}
            model.source = 'model'
            data.source = 'arithmetic:add1'
            reward = [{{ kind = 'numeric' }}]
            learner.device = 'cuda:0'
            lora.rank = 32
            {sets}"
        ));
        let workload = config.unwrap().gpu_workload(DeviceName::Cuda(0));
        GpuPlan::new(&workload, &qwen_1_5b(), LONGEST).unwrap()
    }

    const ONE_PROCESS: &str = "rollout.workers = [{ device = 'cuda:0' }]";
    const PIPELINED: &str = "rollout.workers = [{ device = 'cuda:0' }]
        algorithm.max_staleness = 2";
    const TWO_PROCESSES: &str = "rollout.workers = [{ device = 'cuda:0' }]
        rollout.share_model = false
        rollout.slots = 64
        algorithm.max_staleness = 2";

    #[test]
    fn a_small_card_has_room_for_both_roles_in_turns() {
        let (one, two) = (plan(ONE_PROCESS), plan(TWO_PROCESSES));
        assert_eq!((one.processes, two.processes), (1, 2));
        // The second process needs its own copy of the 1.54 billion 16-bit weights, including the
        // columns that are reserved for the adapter.
        let copy = two.fixed - one.fixed - CONTEXT;
        assert!((3.1e9..3.3e9).contains(&(copy as f64)), "{copy}");
        // Each token has a key and a value for 28 layers and 2 heads, with 128 16-bit elements
        // each.
        assert_eq!(one.sequence, LONGEST * 28 * 2 * 2 * 128 * 2);
        let gb = |plan: &GpuPlan| plan.min_gpu_bytes() as f64 / 1e9;
        assert!(gb(&one) < 8.0 && gb(&two) > 8.0 && gb(&two) < 12.0);
        assert!(one.sequences(8_000_000_000) > 32);
        assert_eq!(one.layers_kept(12_000_000_000), Some(1.0));
    }

    #[test]
    fn a_pipelined_gpu_holds_one_model_and_the_kv_cache_through_an_update() {
        let (synchronous, pipelined) = (plan(ONE_PROCESS), plan(PIPELINED));
        assert_eq!(pipelined.processes, 1);
        assert!(pipelined.splits_memory() && !synchronous.splits_memory());
        assert!(pipelined.slots >= 3 * 64);
        // Only the sampling buffers for the further slots are added, and no weights.
        assert!(pipelined.fixed - synchronous.fixed < 500_000_000);
        let total = 24_000_000_000;
        assert!(pipelined.kv_bytes(total) + pipelined.learning(0) < synchronous.kv_bytes(total));

        let two_gpus = "rollout.workers = [{ device = 'cuda:0' }, { device = 'cuda:1' }]
            learner.ranks = 2
            algorithm.max_staleness = 2";
        assert_eq!(plan(two_gpus).processes, 1);
    }

    #[test]
    fn a_wide_teacher_needs_more_memory_for_its_pass_than_the_policy() {
        let alone = plan(&format!("{PIPELINED}\nlearner.micro_batch_tokens = 8192"));
        let with_twin = alone.with_model(&qwen_1_5b(), Dtype::Bf16).unwrap();
        assert!(with_twin.fixed - alone.fixed > 3_000_000_000);
        assert_eq!(with_twin.learning(0), alone.learning(0));

        // These are the widths of Qwen2.5-72B.
        let wide = ModelConfig {
            hidden_size: 8192,
            intermediate_size: 29_568,
            heads: 64,
            kv_heads: 8,
            ..qwen_1_5b()
        };
        let with_wide = alone.with_model(&wide, Dtype::Bf16).unwrap();
        assert!(with_wide.learning(0) > alone.learning(0));
        let total = with_wide.min_gpu_bytes();
        let peak = with_wide.peak(total, with_wide.kv_bytes(total));
        assert!(peak.training == with_wide.teacher_pass && peak.total <= total);
    }

    #[test]
    fn what_is_planned_never_exceeds_the_gpu() {
        for sets in [ONE_PROCESS, PIPELINED, TWO_PROCESSES, ""] {
            let plan = plan(sets);
            let least = plan.min_gpu_bytes();
            for total in (least..4 * least).step_by(least / 7) {
                let kept = plan.layers_kept(total).unwrap() * 28.0;
                let learning = plan.learning(kept.round() as usize);
                let sampling = plan.workers * plan.kv_bytes(total);
                let beside = if plan.is_synchronous {
                    learning.max(sampling)
                } else {
                    learning + sampling
                };
                let used = plan.fixed_on(total) + beside;
                assert!(used <= total, "{total} with {sets}");
                assert_eq!(plan.peak(total, sampling).total, used);
                assert!(plan.workers == 0 || plan.sequences(total) > 0);
            }
            assert!(plan.room(least - least / 50) < plan.learning(0) + plan.sequence);
        }
    }
}
