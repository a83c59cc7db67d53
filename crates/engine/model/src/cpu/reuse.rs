//! A training forward pass that computes only the rows which sampling hasn't stored.
//!
//! Its results are bit-identical to those of a whole pass, because the kernels are batch-invariant.

use std::mem;

use super::{
    CpuActivations, CpuModel, KeysAndValues,
    buffers::{SavedLayer, Workspace},
    resize_buffer,
    sampled_rows::{ReusedRows, StoredBuffers},
    training::OwnRows,
};
use crate::{adapter::Adapter, kernels::task_size::for_each_row_block, packed_rows::PackedRows};
use tina_model_files::Result;

/// Copies the missing rows of the listed buffers into those of all rows.
fn insert(found: &ReusedRows, missing: Vec<&mut Vec<f32>>, all: Vec<&mut Vec<f32>>) {
    let computed: Vec<_> = missing.iter().map(|buffer| &buffer[..]).collect();
    found.insert_missing(&computed, all.into_iter().map(Vec::as_mut_slice).collect());
}

/// Copies the missing rows out of a matrix that has all `rows`.
fn extract(found: &ReusedRows, all: &[f32], rows: usize, missing: &mut Vec<f32>) {
    let width = all.len() / rows;
    resize_buffer(missing, found.missing.len() * width);
    for_each_row_block(vec![missing], found.missing.len(), |rows, blocks| {
        for (to, row) in blocks[0].chunks_exact_mut(width).zip(&found.missing[rows]) {
            to.copy_from_slice(&all[row * width..][..width]);
        }
    });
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
            let forward = self.layer(layer, &inputs, Some(saved.lora(adapter, layer)));
            forward.project(&mut missing, w)?;
            insert(
                found,
                StoredBuffers::of(&mut missing).mixer_inputs,
                StoredBuffers::of(&mut all).mixer_inputs,
            );

            let mut attend = OwnRows {
                segments: &saved.segments,
                shared_kv: &mut shared_kv,
                stats: true,
            };
            forward.mix(&mut all, &mut attend, w)?;
            extract(
                found,
                &all.attn_output,
                rows.len(),
                &mut missing.attn_output,
            );

            forward.finish(&mut missing, &mut next, w)?;
            insert(
                found,
                StoredBuffers::of(&mut missing).others,
                StoredBuffers::of(&mut all).others,
            );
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
