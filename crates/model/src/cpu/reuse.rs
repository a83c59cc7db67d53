//! A training forward pass that computes only the rows which sampling hasn't stored.
//!
//! Its results are bit-identical to those of a whole pass, because the kernels are batch-invariant.

use std::{mem, ops::Range};

use super::{
    Activations, Attend, Attention, CpuActivations, CpuConvolution, CpuModel, KeysAndValues,
    buffers::{SavedLayer, Workspace},
    resize_buffer,
    sampled_rows::{ReusedRows, stored_buffers},
    training::OwnRows,
};
use crate::{
    adapter::Adapter,
    kernels::{delta_net::DeltaRows, task_size::for_each_row_block},
    packed_rows::PackedRows,
};
use tina_model_files::Result;

/// Computes attention for all rows of the pass, and hands the missing rows their part. Models with
/// recurrent layers never get here, because sampling stores nothing for them.
struct AllRows<'a> {
    found: &'a ReusedRows,
    all: &'a mut Activations,
    own: OwnRows<'a>,
}

impl Attend for AllRows<'_> {
    fn attend(&mut self, layer: &Attention, missing: &mut Activations) -> Result<()> {
        let (found, all) = (self.found, &mut *self.all);
        found.insert_missing(
            &[&missing.q, &missing.k, &missing.v],
            vec![&mut all.q, &mut all.k, &mut all.v],
        );
        resize_buffer(&mut all.attn_output, all.q.len());
        self.own.attend(layer, all)?;

        let width = layer.heads.query_row();
        for_each_row_block(
            vec![&mut missing.attn_output],
            found.missing.len(),
            |rows, blocks| {
                for (to, row) in blocks[0].chunks_exact_mut(width).zip(&found.missing[rows]) {
                    to.copy_from_slice(&all.attn_output[row * width..][..width]);
                }
            },
        );
        Ok(())
    }

    fn convolve(&mut self, convolution: &CpuConvolution, x: &[f32], out: &mut Vec<f32>) {
        self.own.convolve(convolution, x, out);
    }

    fn run_delta_net(&mut self, states: &Range<usize>, rows: DeltaRows<'_>, out: &mut [f32]) {
        self.own.run_delta_net(states, rows, out);
    }
}

impl CpuModel {
    /// Saves all activations of every layer, and the last layer's output.
    pub(super) fn forward_missing_rows(
        &self,
        saved: &mut CpuActivations,
        found: &ReusedRows,
        rows: &PackedRows,
        adapter: &Adapter,
        w: &mut Workspace,
    ) -> Result<()> {
        let of_missing = |all: &[u32]| Vec::from_iter(found.missing.iter().map(|row| all[*row]));
        let (tokens, positions) = (of_missing(&rows.tokens), of_missing(&rows.positions));
        let mut missing = mem::take(&mut w.layer);
        let mut next = mem::take(&mut w.next);
        let inputs = self.start_pass(&tokens, &positions, &mut missing.input, w);
        let mut shared_kv = vec![KeysAndValues::default(); self.kv_sources];

        for layer in 0..self.layers.len() {
            let mut all = self.pool.take();
            found.read_layer(layer, &mut all);
            let mut attend = AllRows {
                found,
                all: &mut all,
                own: OwnRows {
                    segments: &saved.segments,
                    shared_kv: &mut shared_kv,
                    stats: true,
                },
            };
            let forward = self.layer(layer, &inputs, Some(saved.lora(adapter, layer)));
            forward.run(&mut missing, &mut next, &mut attend, w)?;

            let computed = stored_buffers(&mut missing);
            let computed: Vec<_> = computed.iter().map(|buffer| &buffer[..]).collect();
            let buffers = stored_buffers(&mut all).into_iter().map(Vec::as_mut_slice);
            found.insert_missing(&computed, buffers.collect());
            saved.layers.layers.push(SavedLayer::Full(Box::new(all)));
            mem::swap(&mut missing.input, &mut next);
        }

        // No layer is recomputed, so the backward pass finds the per-layer embeddings in the activations.
        saved.inputs.rope = self.rotary.angles(&rows.positions);
        saved.shared_kv = shared_kv;
        found.read_last(&mut saved.last);
        found.insert_missing(&[&missing.input], vec![&mut saved.last]);
        w.layer = missing;
        w.next = next;
        Ok(())
    }
}
