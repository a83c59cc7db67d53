//! The memory of a run on one GPU, from its config and the shape of its model. `tina check` shows it, and a worker learns
//! from it how much it may take.
//!
//! If sampling and learning take turns, each has all memory beside the model while it computes. Otherwise they share it.

use tina_config::RunConfig;
use tina_model::{
    Dtype, LoraConfig, ModelConfig, ModelError, PassMemory, PassShape, gpu_sampling_bytes,
};

use crate::memory::{StepMemory, gpu_gradient_bytes};

/// What the driver takes for each process, in bytes: its context, the kernels and cuBLASLt. This is a guess, which no GPU
/// has confirmed.
pub const CONTEXT: usize = 450_000_000;
/// Two bytes for each parameter of an adapter on a GPU: that of the learner, that of the worker and the next one.
const ADAPTERS: usize = 3 * 2;
/// Bytes of a number in keys and values.
const BF16: usize = 2;

/// How much memory the roles of a run take on one GPU. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuPlan {
    /// Everything that always stays there: the driver, the model, adapters, and the buffers of sampling.
    pub fixed: usize,
    /// The keys and values of the longest sequence.
    pub sequence: usize,
    /// The number of processes on the GPU. A learner and a worker may be one.
    pub processes: usize,
    /// The number of workers on the GPU.
    pub workers: usize,
    /// The number of sequences that a worker samples at a time.
    pub slots: usize,
    /// The learner's largest pass, if the learner is on the GPU.
    learning: Option<StepMemory>,
    /// Whether nothing is sampled while the learner computes.
    takes_turns: bool,
}

impl GpuPlan {
    /// Plans the roles of `config` on `device`. The longest prompt and its completion have `longest` tokens.
    ///
    /// # Errors
    /// When the GPU's kernels are not made for the model.
    pub fn new(
        config: &RunConfig,
        model: &ModelConfig,
        device: &str,
        longest: usize,
    ) -> Result<Self, ModelError> {
        let all_workers = config.rollout.workers.iter();
        let workers: Vec<_> = all_workers
            .filter(|worker| worker.device == device)
            .collect();
        let learns = config.learner.device == device;
        let shared = learns && config.sharing_worker().is_some();
        let processes = workers.len() + usize::from(learns) - usize::from(shared);

        let lora = LoraConfig::from(&config.lora);
        let parameters = lora.parameter_count(model);
        let algorithm = &config.algorithm;
        // A sequence that is longer than a pass gets a pass of its own.
        let rows = longest.max(config.micro_batch_tokens() as usize);
        let shape = PassShape::at_most(rows, longest);
        let pass = PassMemory::on_gpu(model, config.model.dtype, Some(&lora), &shape)?;
        let samples =
            algorithm.prompts_per_step as usize * algorithm.completions_per_prompt as usize;
        let passes = (samples * longest).div_ceil(rows);
        let learning = learns.then(|| StepMemory {
            // The model is in `fixed`.
            pass: PassMemory { weights: 0, ..pass },
            beside: gpu_gradient_bytes(parameters, passes),
            base: algorithm.kl_beta > 0.0,
        });

        let worker_slots = workers
            .iter()
            .map(|worker| worker.slots.unwrap_or(config.rollout.slots) as usize);
        let slots = worker_slots.max().unwrap_or(0).min(samples);
        let sampling = gpu_sampling_bytes(model, &lora, slots, longest);
        Ok(Self {
            fixed: processes * (CONTEXT + pass.weights)
                + workers.len() * sampling
                + ADAPTERS * parameters,
            sequence: BF16 * longest * model.kv_numbers(),
            processes,
            workers: workers.len(),
            slots,
            learning,
            takes_turns: algorithm.max_staleness == 0,
        })
    }

    /// Adds a model that the learner loads beside the run's own, such as a teacher.
    ///
    /// # Errors
    /// When the GPU's kernels are not made for it.
    pub fn with_model(mut self, model: &ModelConfig, dtype: Dtype) -> Result<Self, ModelError> {
        let pass = PassMemory::on_gpu(model, dtype, None, &PassShape::default())?;
        self.fixed += pass.weights;
        Ok(self)
    }

    /// The size of the smallest GPU that has room for the roles. One sequence is then sampled at a time, and all activations
    /// are computed again.
    pub fn least(&self) -> usize {
        let sampling = self.workers * self.sequence;
        let learning = self.learning(0);
        let more = if self.takes_turns {
            sampling.max(learning)
        } else {
            sampling + learning
        };
        // What `room` leaves free.
        ((self.fixed + more) * 64).div_ceil(61)
    }

    /// The memory for the keys and values of each worker on a GPU of `total` bytes.
    pub fn kv_bytes(&self, total: usize) -> usize {
        let room = self.room(total);
        let all = match self.learning {
            // The other half is for activations, so that the learner computes fewer of them again.
            Some(_) if !self.takes_turns => {
                let spare = room.saturating_sub(self.learning(0));
                (spare / 2).max(spare.min(self.workers * self.sequence))
            }
            _ => room,
        };
        all / self.workers.max(1)
    }

    /// How many of the longest sequences a worker can sample at a time on a GPU of `total` bytes.
    pub fn sequences(&self, total: usize) -> usize {
        (self.kv_bytes(total) / self.sequence.max(1)).min(self.slots)
    }

    /// The share of layers that keep their activations in the largest pass, on a GPU of `total` bytes. `None` if the learner
    /// isn't there.
    pub fn layers_kept(&self, total: usize) -> Option<f64> {
        let others = if self.takes_turns {
            0
        } else {
            self.workers * self.kv_bytes(total)
        };
        let room = self.room(total).saturating_sub(others);
        let learning = self.learning.as_ref()?;
        Some(learning.layers_kept(Some(room)) as f64 / learning.pass.layers.max(1) as f64)
    }

    /// What the learner takes beside the model if the last `kept` layers keep their activations.
    fn learning(&self, kept: usize) -> usize {
        self.learning.map_or(0, |learning| learning.peak(kept))
    }

    /// What a GPU of `total` bytes has beside `fixed`. Caches of keys and values grow by a 64th of a GPU, and leave a 32nd
    /// free.
    fn room(&self, total: usize) -> usize {
        (total * 61 / 64).saturating_sub(self.fixed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: usize = 2200;

    /// Qwen2.5-1.5B with 8 completions for each of 8 prompts.
    fn plan(sets: &str) -> GpuPlan {
        let json = serde_json::json!({
            "model_type": "qwen2", "vocab_size": 151_936, "hidden_size": 1536, "intermediate_size": 8960,
            "num_hidden_layers": 28, "num_attention_heads": 12, "num_key_value_heads": 2, "hidden_act": "silu",
            "max_position_embeddings": 32_768, "rms_norm_eps": 1e-6, "tie_word_embeddings": true,
        });
        let model = ModelConfig::from_hf_json(&json.to_string()).unwrap();
        let config = RunConfig::from_toml(&format!(
            "run = {{ name = 'run', steps = 1 }}
            model.source = 'model'
            data.source = 'arithmetic:add1'
            reward = [{{ kind = 'numeric' }}]
            learner.device = 'cuda:0'
            lora.rank = 32
            {sets}"
        ));
        GpuPlan::new(&config.unwrap(), &model, "cuda:0", LONGEST).unwrap()
    }

    const ONE_PROCESS: &str = "rollout.workers = [{ device = 'cuda:0' }]";
    const TWO_PROCESSES: &str = "rollout.workers = [{ device = 'cuda:0' }]
        algorithm.max_staleness = 2";

    #[test]
    fn a_small_card_has_room_for_both_roles_in_turns() {
        let (one, two) = (plan(ONE_PROCESS), plan(TWO_PROCESSES));
        assert_eq!((one.processes, two.processes), (1, 2));
        // 1.54 billion weights of two bytes and the columns of an adapter, once or twice.
        let copy = two.fixed - one.fixed - CONTEXT;
        assert!((3.1e9..3.3e9).contains(&(copy as f64)), "{copy}");
        // 28 layers with 2 x 2 heads of 128 numbers of two bytes for each token.
        assert_eq!(one.sequence, LONGEST * 28 * 2 * 2 * 128 * 2);
        let gb = |plan: &GpuPlan| plan.least() as f64 / 1e9;
        assert!(gb(&one) < 8.0 && gb(&two) > 8.0 && gb(&two) < 12.0);
        assert!(one.sequences(8_000_000_000) > 32);
        assert_eq!(one.layers_kept(12_000_000_000), Some(1.0));
    }

    #[test]
    fn what_is_planned_never_exceeds_the_gpu() {
        for sets in [ONE_PROCESS, TWO_PROCESSES, ""] {
            let plan = plan(sets);
            let least = plan.least();
            for total in (least..4 * least).step_by(least / 7) {
                let kept = plan.layers_kept(total).unwrap() * 28.0;
                let learning = plan.learning(kept.round() as usize);
                let sampling = plan.workers * plan.kv_bytes(total);
                let beside = if plan.takes_turns {
                    learning.max(sampling)
                } else {
                    learning + sampling
                };
                assert!(plan.fixed + beside <= total, "{total} with {sets}");
                assert!(plan.workers == 0 || plan.sequences(total) > 0);
            }
            assert!(plan.room(least - least / 50) < plan.learning(0) + plan.sequence);
        }
    }
}
