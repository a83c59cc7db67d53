//! The passes, which compose the operations of `ops` into a model.
//!
//! - `forward`: the layers; `sliced`: those of sampling without cuBLASLt; `mixers`: attention and the
//!   recurrent layers, which both share; `per_layer`: per-layer embeddings; `dropout`: LoRA dropout
//! - `sampling`: prefill and decode passes; `workspace`: their buffers; `sampling_memory`: an estimate of
//!   these; `graphs`: CUDA graphs for decode steps; `token_sampling`: samples tokens from logits;
//!   `inputs`: their upload; `ahead`: queues the next decode step early
//! - `training`: training passes; `packed`: sequence packing; `vocabulary`: log-probs and their
//!   gradient; `top_k`: the same for distillation; `backward` and `linear_backward`: the backward pass

pub(super) mod ahead;
mod backward;
mod dropout;
mod forward;
pub(super) mod graphs;
mod inputs;
mod linear_backward;
pub(super) mod mixers;
mod packed;
pub(super) mod per_layer;
pub(super) mod sampling;
pub(super) mod sampling_memory;
mod sliced;
pub(super) mod token_sampling;
mod top_k;
pub(super) mod training;
pub(super) mod vocabulary;
pub(super) mod workspace;
