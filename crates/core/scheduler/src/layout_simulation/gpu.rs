//! The cost model of a GPU that runs the paper's model, DeepSeek-R1-Distill-Qwen-1.5B in bf16. It is
//! simpler than that of `tina check --gpu`, because the simulation tests only how steps overlap.

use tina_results::forecast::{
    DECODING_BANDWIDTH_SHARE, DECODING_OVERHEAD_SECONDS, EFFICIENCY, Lengths, SamplingCost,
    TrainingCost,
};

const PARAMETERS: f64 = 1.777e9;
/// A forward pass reads all weights except the embedding table.
const WEIGHT_BYTES: f64 = 2.0 * 1.544e9;
pub(super) const KV_BYTES_PER_TOKEN: usize = 28_672;
/// The forward FLOPs for each pair of a query and a key: 4 x layers x heads x head size.
const ATTENTION_FLOPS: f64 = 4.0 * 28.0 * 12.0 * 128.0;
const MICRO_BATCH_TOKENS: usize = 8192;
/// The time to send an adapter or a gradient: 36.9 M parameters in f32, at 0.5 GB/s.
pub(super) const TRANSFER_SECONDS: f64 = 4.0 * 36.9e6 / 0.5e9;

#[derive(Clone, Copy, Debug)]
pub(super) struct Gpu {
    bytes_per_second: f64,
    flops: f64,
}

pub(super) const L40S: Gpu = Gpu::new(0.864e12, 362e12);
pub(super) const H100: Gpu = Gpu::new(3.35e12, 989e12);
pub(super) const L4: Gpu = Gpu::new(0.3e12, 121e12);
/// Its arithmetic is slow for its bandwidth, so that 40 sequences make a pass compute-bound.
pub(super) const RTX_3090: Gpu = Gpu::new(0.936e12, 71e12);

/// A prompt with some of its completions.
#[derive(Clone, Copy)]
struct MicroBatch {
    rows: f64,
    attention_pairs: f64,
}

impl Gpu {
    const fn new(peak_bytes_per_second: f64, peak_flops: f64) -> Self {
        Self {
            bytes_per_second: DECODING_BANDWIDTH_SHARE * peak_bytes_per_second,
            flops: EFFICIENCY * peak_flops,
        }
    }

    /// The matmuls are bound by reading the weights or by their arithmetic. Attention then reads the
    /// `context` tokens of all decoding sequences.
    pub(super) fn pass_seconds(&self, rows: usize, context: usize) -> f64 {
        let reading = WEIGHT_BYTES / self.bytes_per_second;
        let computing = 2.0 * PARAMETERS * rows as f64 / self.flops;
        let attending = (context * KV_BYTES_PER_TOKEN) as f64 / self.bytes_per_second;
        DECODING_OVERHEAD_SECONDS + reading.max(computing) + attending
    }

    /// This covers the reference model's pass, and the policy's forward and backward passes.
    fn micro_batch_seconds(&self, batch: MicroBatch) -> f64 {
        let matmuls = 2.0 * PARAMETERS * batch.rows;
        (3.0 * matmuls + 4.0 * ATTENTION_FLOPS * batch.attention_pairs) / self.flops
    }

    /// Returns the time of an update on groups of completion lengths, until the adapter is published.
    pub(super) fn update_seconds(&self, prompt: usize, groups: &[Vec<usize>], ranks: usize) -> f64 {
        let batches = groups.iter().flat_map(|group| pack(prompt, group));
        let seconds: Vec<f64> = batches.map(|one| self.micro_batch_seconds(one)).collect();
        let total: f64 = seconds.iter().sum();

        // As in the trainer, each rank gets consecutive micro-batches of about the same cost.
        let mut by_rank = vec![0.0; ranks];
        let mut before = 0.0;
        for own in seconds {
            by_rank[((before + own / 2.0) / total * ranks as f64) as usize] += own;
            before += own;
        }
        let slowest = by_rank.into_iter().fold(0.0, f64::max);
        slowest + (2 * (ranks - 1) + 1) as f64 * TRANSFER_SECONDS
    }

    pub(super) fn sampling_cost(&self, lengths: &Lengths) -> SamplingCost {
        let context = lengths.prompt + lengths.mean_position();
        SamplingCost {
            overhead_seconds: DECODING_OVERHEAD_SECONDS,
            pass_seconds: WEIGHT_BYTES / self.bytes_per_second,
            row_seconds: 2.0 * PARAMETERS / self.flops,
            token_seconds: context * KV_BYTES_PER_TOKEN as f64 / self.bytes_per_second,
        }
    }

    /// Estimates an update from the mean length.
    pub(super) fn training_cost(
        &self,
        lengths: &Lengths,
        prompts: f64,
        group: f64,
    ) -> TrainingCost {
        let fitting = (MICRO_BATCH_TOKENS as f64 - lengths.prompt) / lengths.mean;
        let parts = (group / fitting.floor().max(1.0)).ceil();
        let tokens = group * lengths.mean;
        let context = lengths.prompt + lengths.mean_position();
        let whole_group = MicroBatch {
            rows: parts * lengths.prompt + tokens,
            attention_pairs: parts * lengths.prompt.powi(2) / 2.0 + tokens * context,
        };
        TrainingCost {
            compute_seconds: prompts * self.micro_batch_seconds(whole_group),
            micro_batches: prompts * parts,
            exchange_seconds: 2.0 * TRANSFER_SECONDS,
            serial_seconds: TRANSFER_SECONDS,
            host_seconds: 0.0,
        }
    }
}

fn pack(prompt: usize, group: &[usize]) -> Vec<MicroBatch> {
    let prompt = prompt as f64;
    let empty = MicroBatch {
        rows: prompt,
        attention_pairs: prompt * prompt / 2.0,
    };
    let mut batches = Vec::new();
    let mut open = empty;
    for &length in group {
        let length = length as f64;
        if open.rows > prompt && open.rows + length > MICRO_BATCH_TOKENS as f64 {
            batches.push(std::mem::replace(&mut open, empty));
        }
        open.rows += length;
        open.attention_pairs += length * (prompt + length / 2.0);
    }
    batches.push(open);
    batches
}
