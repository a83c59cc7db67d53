//! Prefill and decoding in the child process.
//!
//! The process owns the keys and values, so the pages here only count their memory. To the KV cache,
//! a whole sequence looks like a recurrent state: it can be copied and continued, but not cut.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
};

use serde_json::{Value, json};
use tina_model_files::{ModelConfig, ModelError, Result};
use tina_torch::{Handle, Reply};

use super::{Loaded, TorchModel, memory};
use crate::{
    SampleSpec, Sampled,
    backend::{DeviceData, KvLayout, KvStorage, downcast_ref},
    decoder::{PassResult, SamplingPass},
    kernels::attention::PAGE,
    kv::{KvCache, PassStates},
    lock,
};

/// Padding takes up to as much memory again. `static_cache.py` splits a batch that would need more.
/// Without a preallocated cache, this also covers the copy that is made when batches are merged.
const KV_OVERHEAD: usize = 2;

#[derive(Debug)]
pub(super) struct TorchPages {
    /// The number under which the process keeps the running batch.
    engine: Handle,
    layout: KvLayout,
    count: usize,
    /// The size of a key's element that `layout` assumes.
    value_bytes: usize,
    loaded: Arc<Mutex<Loaded>>,
}

/// A prompt or a completion in the process.
#[derive(Clone, Debug)]
struct Sequence {
    own: Arc<Handle>,
    prompt: Arc<Handle>,
}

impl TorchPages {
    pub(super) fn new(model: &TorchModel, config: &ModelConfig) -> Self {
        let value_bytes = model.loaded().value_bytes();
        Self {
            engine: model.process.handle(),
            layout: KvLayout {
                page_bytes: KV_OVERHEAD * PAGE * config.kv_elements_per_token() * value_bytes,
                state_bytes: (config.state_floats() * size_of::<f32>()).max(1),
                shares_prompts: false,
                reserves_pages: false,
            },
            count: 0,
            value_bytes,
            loaded: Arc::clone(&model.loaded),
        }
    }
}

impl KvStorage for TorchPages {
    fn layout(&self) -> KvLayout {
        self.layout
    }

    fn count(&self) -> usize {
        self.count
    }

    fn grow(&mut self) -> Result<Range<u32>> {
        self.count += 1;
        Ok(self.count as u32 - 1..self.count as u32)
    }

    fn shrink(&mut self, used: usize) {
        self.count = self.count.min(used);
        memory(&self.engine.process);
    }

    /// A pass that runs out of memory fails, and the engine then retries with fewer sequences.
    ///
    /// After a fallback to f32, the engine's limit is too high, and it would grow back to it after each
    /// failure. So the cache is kept within half of the memory that the larger model has left.
    fn check_room(&self, bytes: usize) -> Result<()> {
        let loaded = lock(&self.loaded);
        let growth = loaded.value_bytes() / self.value_bytes;
        let needed = growth * (self.count * self.layout.page_bytes + bytes);
        if growth > 1 && loaded.memory.is_some_and(|memory| needed > memory.free / 2) {
            let reason = "the KV cache is twice as large in f32".to_owned();
            return Err(tina_torch::Error::OutOfMemory(reason).into());
        }
        Ok(())
    }

    fn copy(&mut self, _from: u32, _to: u32) {}

    fn copy_position(&mut self, _from: (u32, usize), _to: (u32, usize)) -> Result<()> {
        Err(ModelError::AnotherDecoder)
    }

    fn new_state(&self) -> Result<DeviceData> {
        let own = Arc::new(self.engine.process.handle());
        let prompt = Arc::clone(&own);
        Ok(Box::new(Sequence { own, prompt }))
    }

    /// Only the state of a prompt is ever copied.
    fn copy_state(&self, state: &DeviceData) -> Result<DeviceData> {
        let prompt: &Sequence = downcast_ref(state.as_ref())?;
        Ok(Box::new(Sequence {
            own: Arc::new(self.engine.process.handle()),
            prompt: Arc::clone(&prompt.own),
        }))
    }
}

impl TorchModel {
    /// A prompt is computed as a whole, in the pass of its last chunk. If the caller wants logits,
    /// that happens for each chunk.
    pub(super) fn advance(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        states: &PassStates,
        logits: &mut Vec<f32>,
    ) -> Result<PassResult> {
        let sequences: Vec<&Sequence> = states.values().collect();
        let (prompts, completions) = sequences
            .split_at_checked(pass.prompts.len())
            .ok_or(ModelError::AnotherDecoder)?;
        let mut texts = Vec::new();
        for ((prompt, rows), sequence) in pass.prompts.iter().zip(prompts) {
            if prompt.remaining() == *rows || pass.sampling_params.is_none() {
                texts.push(json!([sequence.own.id, prompt.tokens_through(*rows)]));
            }
        }
        let continued = completions.iter().zip(states.rows().skip(prompts.len()));
        let continued = continued.map(|(sequence, rows)| {
            json!([sequence.own.id, sequence.prompt.id, pass.tokens[rows]])
        });
        let arguments = json!({
            "engine": cache.storage::<TorchPages>()?.engine.id,
            "adapter": self.adapter_id(pass.adapter)?,
            "prompts": texts,
            "sequences": Value::from_iter(continued),
            "sampling": pass.sampling_params.as_ref().map(|params| sampling(params.iter())),
        });
        let masks = self.masks(
            pass.sampling_params
                .as_deref()
                .unwrap_or_default()
                .iter()
                .map(|spec| &spec.allowed),
        );
        let reply = self.compute("advance", &arguments, bytemuck::cast_slice(&masks))?;

        let slots = match &pass.sampling_params {
            Some(params) => Some(sampled(reply, params.len())?),
            None => {
                *logits = reply.tensor(sequences.len() * self.vocab_size)?;
                None
            }
        };
        let last_logits = |which: usize| Box::new(prompts[which].clone()) as DeviceData;
        Ok(PassResult {
            prompts: pass.ended().map(last_logits).collect(),
            slots,
        })
    }

    pub(super) fn sample_first(&self, rows: &[(&DeviceData, SampleSpec)]) -> Result<Vec<Sampled>> {
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let mut prompts = Vec::with_capacity(rows.len());
        for (prompt, _) in rows {
            let prompt: &Sequence = downcast_ref(prompt.as_ref())?;
            prompts.push(prompt.own.id);
        }
        let arguments =
            json!({"prompts": prompts, "sampling": sampling(rows.iter().map(|(_, spec)| spec))});
        let masks = self.masks(rows.iter().map(|(_, spec)| &spec.allowed));
        sampled(
            self.process
                .call("first_tokens", &arguments, bytemuck::cast_slice(&masks))?,
            rows.len(),
        )
    }
}

fn sampling<'a>(specs: impl Iterator<Item = &'a SampleSpec>) -> Value {
    specs
        .map(|spec| json!([spec.distribution, spec.uniform]))
        .collect()
}

fn sampled(reply: Reply, rows: usize) -> Result<Vec<Sampled>> {
    let values = reply.tensor(2 * rows)?;
    let decode = |&[token, logprob]: &[f32; 2]| Sampled {
        token: token as u32,
        logprob,
    };
    Ok(values.as_chunks().0.iter().map(decode).collect())
}
