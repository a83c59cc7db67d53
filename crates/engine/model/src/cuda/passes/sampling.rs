//! Sampling passes on a GPU, which mix prefill chunks with decoding sequences. Decode-only passes are
//! captured as CUDA graphs.

use std::sync::{Arc, Weak};

use tina_model_files::{ModelError, Result};

use super::{
    forward::{Attended, CudaPass},
    mixers::recurrent::GpuSequenceState,
    token_sampling::{self, PassOutput, decode_sampled},
    workspace::Step,
};
use crate::{
    adapter::Adapter,
    cuda::{
        Buffer, CudaAdapter, CudaLinear, CudaModel, CudaPages, Gpu, GpuState, RowRequest, Weights,
        ops::sampling::GatherTokens, weights::AdapterLayout,
    },
    kernels::attention::Span,
    lock,
};

pub(crate) struct PassRows<'a> {
    pub(crate) tokens: &'a [u32],
    /// The results of an earlier pass. If they are given, `tokens` are the rows whose tokens to take.
    pub(crate) earlier: Option<&'a Buffer<i32>>,
    /// The indices of the rows for which logits are computed.
    pub(crate) wanted: &'a [usize],
    /// For each of the last `requests.len()` rows in `wanted`, whether to sample a token or compute
    /// a given token's log-prob.
    pub(crate) requests: &'a [RowRequest],
    /// Each sequence's state, if the model has recurrent layers.
    pub(crate) states: &'a [GpuSequenceState],
    /// The number of sequences at the end of the pass that decode although they may have several
    /// rows, which are draft tokens.
    pub(crate) drafting: usize,
}

impl PassRows<'_> {
    /// Returns the tokens on the host. If they come from an earlier pass, this waits for it.
    fn token_ids(&self, vocab: usize) -> Result<Vec<u32>> {
        let Some(earlier) = self.earlier else {
            return Ok(self.tokens.to_vec());
        };
        let rows = self
            .tokens
            .iter()
            .max()
            .map_or(0, |last| *last as usize + 1);
        let mut words = vec![0; 2 * rows];
        earlier.read(0, &mut words)?;
        let sampled = decode_sampled(&words);

        let ids = Vec::from_iter(self.tokens.iter().map(|row| sampled[*row as usize].token));
        match ids.iter().find(|id| **id as usize >= vocab) {
            None => Ok(ids),
            Some(id) => Err(ModelError::WrongResults(format!(
                "the kernel `sample_tokens` has sampled token {id} of {vocab}"
            ))),
        }
    }
}

impl CudaModel {
    /// Runs all layers on the tokens of `spans`, and passes the output to `take`.
    pub(crate) fn run<T>(
        &self,
        pages: &CudaPages,
        spans: &[Span<'_>],
        rows: &PassRows<'_>,
        adapter: Option<&Adapter>,
        take: impl FnOnce(&PassOutput<'_>) -> Result<T>,
    ) -> Result<T> {
        let adapter = adapter
            .map(|a| crate::cuda::prepare_adapter(&self.gpu, a, &self.config))
            .transpose()?;
        let state = &mut *lock(&self.state);
        let gpu = &*self.gpu;
        if let Some(adapter) = &adapter {
            state.load_adapter(gpu, adapter)?;
        }
        let lora_cols = adapter.as_ref().map_or(0, |adapter| adapter.widest());
        state.matmuls.clear_plans_if_full();
        let mut step = state.work.step(self, pages, spans, rows, lora_cols)?;
        if let Some(per_layer) = &state.weights.per_layer {
            let words = per_layer.look_up(&rows.token_ids(self.config.vocab_size)?, step.rows);
            step.at.per_layer_inputs = state.work.upload_per_layer(gpu, words)?;
        }
        if let Some(earlier) = rows.earlier {
            GatherTokens {
                sampled: earlier.at(0),
                tokens: step.at.tokens,
                rows: rows.tokens.len() as i32,
            }
            .launch(gpu)?;
        }
        let mut pass = CudaPass {
            gpu,
            config: &self.config,
            adapter: adapter.as_deref(),
            step,
            attended: Attended::in_spans(spans, step.rows - step.decoding),
            dropout: None,
            is_sliced: self.is_sliced,
            is_packed: false,
            matmuls: &mut state.matmuls,
            // Using one kernel for any number of rows keeps sampling batch-invariant.
            max_fused_dequant_rows: usize::MAX,
        };
        let weights = &state.weights;
        if step.decoding == step.rows {
            let key = (step, adapter.is_some());
            state.graphs.run([gpu, &state.capture_gpu], key, |gpu| {
                pass.gpu = gpu;
                pass.run(weights)
            })?;
        } else {
            pass.run(weights)?;
        }
        let vocab = self.config.vocab_size;
        let allowed: Vec<_> = rows.requests.iter().map(RowRequest::allowed).collect();
        let first = rows.wanted.len() - allowed.len();
        state.work.constrain(gpu, first, &allowed, vocab)?;
        take(&state.work.output(vocab)?)
    }
}

impl GpuState {
    /// Fuses an adapter into the frozen weights, unless it is already the current one.
    pub(crate) fn load_adapter(&mut self, gpu: &Gpu, adapter: &Arc<CudaAdapter>) -> Result<()> {
        if self.adapter.as_ptr() != Arc::as_ptr(adapter) {
            self.adapter = Weak::new();
            if self.adapter_layout != adapter.layout {
                self.graphs.clear();
                // A failure below leaves some buffers at new addresses.
                self.adapter_layout = AdapterLayout::default();
            }
            adapter.load_adapter(gpu, &mut self.weights.layers)?;
            let layers = &self.weights.layers;
            self.matmuls.reserve(gpu, layers, adapter.widest())?;
            self.adapter_layout.clone_from(&adapter.layout);
            self.adapter = Arc::downgrade(adapter);
        }
        Ok(())
    }
}

impl CudaPass<'_> {
    /// Launches the whole pass, from the embedding look-up to token sampling.
    fn run(&mut self, weights: &Weights) -> Result<()> {
        let (Step { wanted, at, .. }, output) = (self.step, weights.output());
        self.embed(weights)?;
        let mut linears = weights.layers.iter().flat_map(|layer| &layer.linears);
        if self.is_sliced && linears.all(CudaLinear::is_bf16) {
            self.sliced_layers(weights)?;
        } else {
            for layer in &weights.layers {
                self.layer(layer)?;
            }
        }

        let rows = self.matmul_input(wanted, weights.embedding.in_features, (0, 0));
        self.norm((at.h, at.wanted), &weights.norm, rows)?;
        self.logits(weights, wanted, at.logits, 0)?;
        token_sampling::launch(
            self.gpu,
            wanted,
            [at.requests, at.sampled],
            output.out_features,
        )
    }
}
