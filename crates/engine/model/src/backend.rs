//! What [`Decoder`] needs from a backend. Each backend is a folder that implements these traits:
//! `cpu`, `cuda` and `torch`. `device.rs` is the only other file that names them.
//!
//! The operations are whole passes, so that a backend can fuse whatever it likes. No method has a
//! default, so that a new backend can't take another's path by accident. [`Decoder`] validates all
//! arguments first.
//!
//! KV pages, activations and gradients reach a backend as `dyn Any`. Callers hold them apart from
//! the decoder, whose device is chosen at run time, so only a run-time check can tell that they
//! belong together. An enum would need the same checks, and would name every backend here.

use std::{any::Any, fmt::Debug, ops::Range, time::Duration};

use tina_model_files::{LoraConfig, ModelConfig, ModelError, Result};

use crate::{
    Adapter, AllowedTokens, Decoder, Distribution, Dropout, Gradients, KvCache, NextToken,
    PackedRows, PassMemory, PassShape, SampleSpec, Target, TokenLogProb, TopK, TopKRequest,
    decoder::{PassResult, SamplingPass},
    kv::PassStates,
    training::{LayersToSave, PredictGrads},
};

/// Data that only the backend which made it can read, such as a row of logits on a GPU.
pub(crate) type DeviceData = Box<dyn Any + Send + Sync>;

/// A model's frozen weights on a device, and the passes over them.
pub(crate) trait Backend: Any + Debug + Send + Sync {
    /// See [`Decoder::numerics`].
    fn numerics(&self) -> String;
    /// What the user should know about the device.
    fn warnings(&self) -> Vec<String>;
    /// Fails if the backend can never compute again, with the reason.
    fn check_usable(&self) -> Result<()>;

    /// Creates the memory of a KV cache that needs at most `max_pages` pages.
    fn kv_storage(&self, config: &ModelConfig, max_pages: usize) -> Box<dyn KvStorage>;
    /// Runs prefill and decoding. `logits` receives a row for each prompt and sequence, unless the
    /// result has the sampled tokens.
    fn sampling_pass(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        states: &mut PassStates,
        logits: &mut Vec<f32>,
    ) -> Result<PassResult>;
    /// Samples from the logits that [`PassResult::prompts`] has returned.
    fn first_tokens<'a>(&self, rows: &[(&'a DeviceData, SampleSpec)])
    -> Result<Vec<NextToken<'a>>>;
    /// See [`Decoder::sequence_log_probs`]. There are at least two tokens.
    fn sequence_log_probs(
        &self,
        decoder: &Decoder,
        tokens: &[u32],
        adapter: Option<&Adapter>,
        dist: &Distribution,
    ) -> Result<Vec<f32>>;
    /// Calls `take` with the logits after each of `tokens[first..]`, in chunks of rows.
    fn each_logits(
        &self,
        decoder: &Decoder,
        tokens: &[u32],
        first: usize,
        adapter: Option<&Adapter>,
        take: &mut dyn FnMut(&[f32]),
    ) -> Result<()>;

    /// See [`Decoder::supports_branches`].
    fn supports_branches(&self, config: &ModelConfig) -> bool;
    /// Returns the saved activations. Without `keep`, no backward pass follows.
    fn forward(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        dropout: Option<Dropout>,
        keep: Option<LayersToSave>,
    ) -> Result<Box<dyn Any + Send>>;
    /// See [`Decoder::log_probs_before_backward`].
    fn log_probs(
        &self,
        saved: &mut dyn Any,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
        predict: Option<PredictGrads<'_>>,
    ) -> Result<Vec<TokenLogProb>>;
    /// See [`Decoder::top_k_log_probs`].
    fn top_k_log_probs(
        &self,
        saved: &mut dyn Any,
        request: &TopKRequest<'_>,
    ) -> Result<(Vec<TokenLogProb>, TopK)>;
    /// See [`Decoder::early_backward_time`].
    fn early_backward_time(&self, _saved: &dyn Any) -> Duration {
        Duration::ZERO
    }
    /// See [`Decoder::filtered_backward`].
    fn backward(
        &self,
        saved: Box<dyn Any>,
        logprob_grads: &[f32],
        adapter: &Adapter,
        gradient_filter: f32,
        gradients: &mut Gradients,
    ) -> Result<()>;
    /// See [`Decoder::gradient_count`].
    fn gradient_count(&self, adapter: &Adapter) -> usize;
    /// See [`Decoder::gradients_from_values`].
    fn gradients_from_values(&self, adapter: &Adapter, values: &[f32]) -> Result<Gradients>;
    /// Lets sampling save up to `bytes` of activations for training with this adapter.
    fn reuse_activations(&self, adapter: &Adapter, bytes: usize);

    /// See [`Decoder::pass_memory`].
    fn pass_memory(
        &self,
        config: &ModelConfig,
        lora: Option<&LoraConfig>,
        shape: &PassShape,
    ) -> PassMemory;
    /// See [`Decoder::reserve_training_memory`].
    fn reserve_training_memory(&self, _bytes: usize) -> Result<()> {
        Ok(())
    }
    /// See [`Decoder::free_training_memory`].
    fn free_training_memory(&self);
    /// See [`Decoder::preempt_sequences`].
    fn preempt_sequences(&self) -> bool {
        false
    }
    /// See [`Decoder::available_bytes`].
    fn available_bytes(&self) -> Option<usize>;
    /// See [`Decoder::gpu_bytes`].
    fn gpu_bytes(&self) -> Option<usize>;
}

/// The properties of a [`KvStorage`], which never change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KvLayout {
    /// The size of one page in all layers.
    pub(crate) page_bytes: usize,
    /// The size of what a sequence has apart from its pages, such as a recurrent state.
    pub(crate) state_bytes: usize,
    /// Whether the completions of a prompt share its pages, instead of having copies. Prefix caching and
    /// drafts need that.
    pub(crate) shares_prompts: bool,
    /// Whether pages are allocated before a pass, because allocating them can fail.
    pub(crate) reserves_pages: bool,
}

/// The memory of a [`KvCache`], which does the bookkeeping.
pub(crate) trait KvStorage: Any + Debug + Send + Sync {
    fn layout(&self) -> KvLayout;
    /// The number of allocated pages.
    fn count(&self) -> usize;
    /// Allocates more pages, and returns their ids.
    fn grow(&mut self) -> Result<Range<u32>>;
    /// May release the memory after the first `used` pages.
    fn shrink(&mut self, used: usize);
    /// Fails with an out-of-memory error if `bytes` more can't be allocated.
    fn check_room(&self, bytes: usize) -> Result<()>;
    /// Copies the keys and values of a page, in every layer.
    fn copy(&mut self, from: u32, to: u32);
    /// Copies the keys and values of one token. Places are a page and an offset.
    fn copy_position(&mut self, from: (u32, usize), to: (u32, usize)) -> Result<()>;
    /// Creates the state of an empty sequence.
    fn new_state(&self) -> Result<DeviceData>;
    fn copy_state(&self, state: &DeviceData) -> Result<DeviceData>;
}

/// Returns a backend's own data as its concrete type, or fails if another backend has made it.
/// Pass the contents of a box, because the box itself would also coerce to `dyn Any`.
pub(crate) fn downcast_ref<T: Any>(data: &dyn Any) -> Result<&T> {
    data.downcast_ref().ok_or(ModelError::AnotherDecoder)
}

/// Like [`downcast_ref`], for a mutable reference.
pub(crate) fn downcast_mut<T: Any>(data: &mut dyn Any) -> Result<&mut T> {
    data.downcast_mut().ok_or(ModelError::AnotherDecoder)
}

/// Like [`downcast_ref`], but takes the data out of its box.
pub(crate) fn downcast<T: Any>(data: Box<dyn Any>) -> Result<T> {
    let data = data.downcast().map_err(|_| ModelError::AnotherDecoder)?;
    Ok(*data)
}
