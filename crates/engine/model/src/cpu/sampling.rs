//! Sampling passes on a CPU. One pass can mix prefill chunks with decoding sequences.

use std::{mem, ops::Range};

use super::{Activations, Attend, Attention, CpuConvolution, CpuModel, LayerLora, resize_buffer};
use crate::{
    backend::DeviceData,
    decoder::{PassResult, SamplingPass},
    kernels::{
        delta_net::{self, DeltaRows, DeltaSequence, Speculation},
        thread_pool,
    },
    kv::{KvCache, PassStates},
};
use tina_model_files::Result;

/// Attends to earlier tokens in the paged KV cache. Prefill rows come first, and then decode rows.
struct Sampling<'a> {
    cache: &'a mut KvCache,
    pass: &'a SamplingPass<'a>,
    states: &'a mut PassStates,
    speculation: Vec<Speculation>,
}

impl Attend for Sampling<'_> {
    fn attend(&mut self, layer: &Attention, a: &mut Activations) -> Result<()> {
        let rows = [&a.q[..], &a.k[..], &a.v[..]];
        let (cache, pass) = (&mut self.cache, self.pass);
        let (index, window) = (layer.cache_layer, layer.window);
        cache.attend_rows(
            pass.prompts,
            pass.slots,
            index,
            window,
            rows,
            &mut a.attn_output,
        )
    }

    fn convolve(&mut self, convolution: &CpuConvolution, x: &[f32], out: &mut Vec<f32>) {
        resize_buffer(out, x.len());
        let kernel = &convolution.kernel;
        let (channels, seen) = (kernel.channels(), kernel.history());
        let ranges: Vec<_> = self.states.rows().collect();
        let places = ranges.iter().enumerate();
        let places = places.flat_map(|(which, rows)| (0..rows.len()).map(move |i| (which, i)));
        let places: Vec<(usize, usize)> = places.collect();
        // `before` holds each sequence's convolution state: its last certain inputs before this pass, and
        // then the speculative ones.
        let mut before: Vec<&mut [f32]> = self.states.parts(&convolution.inputs).collect();
        let input = |row: usize, back: usize| {
            let (which, i) = places[row];
            let (rows, at) = match i.checked_sub(back) {
                Some(_) => (x, row - back),
                None => (
                    &*before[which],
                    seen + self.speculation[which].accepted + i - back,
                ),
            };
            Some(&rows[at * channels..][..channels])
        };
        kernel.run(input, out);
        for ((before, rows), speculation) in before.iter_mut().zip(&ranges).zip(&self.speculation) {
            let rows = &x[rows.start * channels..rows.end * channels];
            let old = (seen + speculation.accepted) * channels;
            let len = (seen + speculation.tokens) * channels;
            let kept = len.saturating_sub(rows.len());
            before.copy_within(old - kept..old, 0);
            before[kept..len].copy_from_slice(&rows[rows.len() - (len - kept)..]);
        }
    }

    fn run_delta_net(&mut self, states: &Range<usize>, rows: DeltaRows<'_>, out: &mut [f32]) {
        let ranges: Vec<_> = self.states.rows().collect();
        let states = self.states.parts(states);
        let runs = ranges.into_iter().zip(states).zip(&self.speculation);
        let runs = runs.map(|((rows, state), &speculation)| DeltaSequence {
            rows,
            state,
            speculation,
        });
        delta_net::advance(rows, &mut runs.collect::<Vec<_>>(), out);
    }
}

impl CpuModel {
    /// Runs one forward pass that mixes prefill and decoding. `logits` receives one row for the
    /// last token of each prompt chunk and of each decoding sequence (slot), `[prompts + slots,
    /// vocab]`.
    pub(crate) fn pass(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        states: &mut PassStates,
        logits: &mut Vec<f32>,
    ) -> Result<PassResult> {
        let _hot = thread_pool::keep_awake();
        let mut attend = Sampling {
            cache,
            pass,
            speculation: states.start_pass(),
            states,
        };
        self.run(pass, &mut attend, logits)?;
        let vocab = self.output().forward.columns();
        let row = |which| Box::new(logits[which * vocab..][..vocab].to_vec()) as DeviceData;
        Ok(PassResult {
            prompts: pass.ended().map(row).collect(),
            slots: None,
        })
    }

    /// Runs all layers. `logits` receives the logits of the last token of each prompt chunk and of
    /// each decoding sequence. The rows that training can reuse are stored.
    fn run(
        &self,
        pass: &SamplingPass<'_>,
        attend: &mut dyn Attend,
        logits: &mut Vec<f32>,
    ) -> Result<()> {
        let writer = self.record_writer(pass);
        self.with_workspace(|w| {
            let mut layer = mem::take(&mut w.layer);
            let mut next = mem::take(&mut w.next);
            let inputs = self.start_pass(&pass.tokens, &pass.positions, &mut layer.input, w);
            for index in 0..self.layers.len() {
                let lora = pass.adapter.map(|a| LayerLora::new(a, index, None));
                let forward = self.layer(index, &inputs, lora);
                forward.run(&mut layer, &mut next, attend, w)?;
                if let Some(writer) = &writer {
                    writer.write_layer(index, &mut layer);
                }
                mem::swap(&mut layer.input, &mut next);
            }
            if let Some(writer) = &writer {
                writer.write_last(&layer.input);
            }

            if pass.ends.len() < pass.tokens.len() {
                self.gather(&layer.input, pass.ends.iter().copied(), &mut next);
                mem::swap(&mut layer.input, &mut next);
            }
            self.norm.run(&layer.input, &mut w.normed);
            self.logits(&w.normed, &mut w.scratch.operand, &mut w.logits);
            if let Some(writer) = writer {
                writer.finish(&w.logits);
            }

            w.next = next;
            w.layer = layer;
            mem::swap(logits, &mut w.logits);
            Ok(())
        })
    }
}
