//! Lets training reuse the activations that sampling has computed, if both run in one process with
//! the same adapter.
//!
//! The gradient is bit-identical with and without this reuse, because the kernels are
//! batch-invariant.

use std::{collections::HashMap, mem, ops::Range, sync::Arc};

use super::{
    Activations, Attend, Attention, CpuActivations, CpuConvolution, CpuMixer, CpuModel,
    buffers::{SavedLayer, Workspace},
    lock, resize_buffer,
    training::OwnRows,
};
use crate::{
    adapter::Adapter,
    kernels::{delta_net::DeltaRows, thread_pool},
    packed_rows::PackedRows,
};
use tina_model_files::Result;

/// Activations that were saved during sampling, so that training can reuse them.
#[derive(Debug, Default)]
pub(crate) struct SampledRows {
    /// The adapter with which the stored activations were computed, or `None` if nothing is stored.
    adapter: Option<Adapter>,
    /// The number of rows that can still be stored.
    room: usize,
    passes: Vec<Arc<SampledPass>>,
    /// Maps the hash of a token prefix to the pass that computed its last token, and the row in
    /// that pass.
    places: HashMap<u64, (usize, usize)>,
}

#[derive(Debug)]
struct SampledPass {
    rows: usize,
    /// The activations of each layer, plus one entry whose `input` is the last layer's output.
    layers: Vec<Activations>,
}

impl SampledRows {
    /// Discards all stored activations. Later sampling passes that use `adapter` are stored, up to
    /// a total of `room` rows (tokens).
    pub(crate) fn restart(&mut self, adapter: &Adapter, room: usize) {
        *self = Self {
            adapter: (room > 0).then(|| adapter.clone()),
            room,
            ..Self::default()
        };
    }

    /// Whether to store the activations of a sampling pass. For each row, `keys` has the hash of
    /// its token prefix if training needs the row, and `None` otherwise.
    pub(super) fn wants(&self, adapter: Option<&Adapter>, keys: &[Option<u64>]) -> bool {
        self.is_of(adapter) && keys.len() <= self.room && keys.iter().any(Option::is_some)
    }

    pub(super) fn store(&mut self, keys: &[Option<u64>], layers: Vec<Activations>) {
        let (pass, rows) = (self.passes.len(), keys.len());
        let places = keys.iter().enumerate();
        let places = places.filter_map(|(row, key)| Some(((*key)?, (pass, row))));
        self.places.extend(places);
        self.passes.push(Arc::new(SampledPass { rows, layers }));
        self.room = self.room.saturating_sub(rows);
    }

    fn is_of(&self, adapter: Option<&Adapter>) -> bool {
        let both = self.adapter.as_ref().zip(adapter);
        both.is_some_and(|(own, other)| Arc::ptr_eq(&own.layers, &other.layers))
    }
}

/// Says where to find the activations of each row of a training pass that reuses sampling's.
#[derive(Debug)]
pub(crate) struct ReusedRows {
    passes: Vec<Arc<SampledPass>>,
    /// For each training row, the index of the sampling pass that computed it and its row index in
    /// that pass. Rows that sampling didn't compute have the pass index `passes.len()`.
    rows: Vec<(usize, usize)>,
    /// The rows that sampling has not computed.
    pub(crate) missing: Vec<usize>,
}

impl ReusedRows {
    /// Gathers all rows of a layer into the buffers `to`. `missing` has the rows that sampling
    /// didn't compute, and `buffers` selects the source buffers that correspond to `to`.
    fn fill(
        &self,
        layer: usize,
        missing: &Activations,
        mut to: Vec<&mut Vec<f32>>,
        buffers: fn(&Activations) -> Vec<&Vec<f32>>,
    ) {
        let passes = self.passes.iter().map(|p| (&p.layers[layer], p.rows));
        let passes = passes.chain([(missing, self.missing.len())]);
        let from: Vec<_> = passes.map(|(a, rows)| (buffers(a), rows)).collect();
        thread_pool::for_each_chunk(&mut to, 1, |which, to| {
            let width = self.rows.first().map_or(0, |(pass, _)| {
                let (buffers, rows) = &from[*pass];
                buffers[which].len() / rows
            });
            resize_buffer(to[0], width * self.rows.len());
            for (to, (pass, row)) in to[0].chunks_exact_mut(width.max(1)).zip(&self.rows) {
                to.copy_from_slice(&from[*pass].0[which][row * width..][..width]);
            }
        });
    }
}

/// Computes attention for the rows that sampling didn't compute, over all rows of the training
/// pass. Only attention is supported, because models with recurrent layers never reuse sampling's
/// activations.
struct AllRows<'a> {
    found: &'a ReusedRows,
    layer: usize,
    /// The activations of all rows. Only Q, K, V and the attention output are used.
    all: &'a mut Activations,
    own: OwnRows<'a>,
}

impl Attend for AllRows<'_> {
    fn attend(&mut self, layer: &Attention, a: &mut Activations) -> Result<()> {
        let missing = &self.found.missing;
        if missing.is_empty() {
            return Ok(());
        }
        let all = &mut *self.all;
        let to = vec![&mut all.q, &mut all.k, &mut all.v];
        self.found
            .fill(self.layer, a, to, |a| vec![&a.q, &a.k, &a.v]);
        resize_buffer(&mut all.attn_output, all.q.len());
        self.own.attend(layer, all)?;
        let width = a.attn_output.len() / missing.len();
        for (to, row) in a.attn_output.chunks_exact_mut(width).zip(missing) {
            to.copy_from_slice(&all.attn_output[row * width..][..width]);
        }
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
    /// Finds the stored sampling activations for each row of a training pass. Returns `None` if
    /// sampling has computed none of the rows.
    pub(crate) fn find_rows(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
    ) -> Option<ReusedRows> {
        let sampled = lock(&self.sampled);
        if !sampled.is_of(adapter) {
            return None;
        }
        let passes = sampled.passes.clone();
        let mut missing = Vec::new();
        let places = rows.keys.iter().enumerate().map(|(row, key)| {
            sampled.places.get(key).copied().unwrap_or_else(|| {
                missing.push(row);
                (passes.len(), missing.len() - 1)
            })
        });
        let found = ReusedRows {
            rows: places.collect(),
            missing,
            passes,
        };
        (found.missing.len() < found.rows.len()).then_some(found)
    }

    /// Runs the forward pass for the rows that sampling didn't compute, and saves their activations
    /// and the last layer's output.
    pub(super) fn forward_missing_rows(
        &self,
        saved: &mut CpuActivations,
        found: &Arc<ReusedRows>,
        rows: &PackedRows,
        adapter: &Adapter,
        w: &mut Workspace,
    ) -> Result<()> {
        let of_missing = |all: &[u32]| Vec::from_iter(found.missing.iter().map(|row| all[*row]));
        let rope = &self.rotary.angles(&of_missing(&rows.positions));
        let mut new = Activations::default();
        self.embed(&of_missing(&rows.tokens), &mut new.input);
        for layer in 0..self.layers.len() {
            let (mut all, mut next) = (mem::take(&mut w.layer), Vec::new());
            let forward = self.layer(layer, rope, Some(saved.lora(adapter, layer)));
            let mut attend = AllRows {
                found,
                layer,
                all: &mut all,
                own: self.own_rows(&saved.segments, false),
            };
            let done = forward.run(&mut new, &mut next, &mut attend, w);
            w.layer = all;
            done?;
            new.attn_output = Vec::new();
            let saved_layer = SavedLayer::Sampled(Arc::clone(found), Box::new(new));
            saved.layers.layers.push(saved_layer);
            new = Activations {
                input: next,
                ..Activations::default()
            };
        }
        let last = vec![&mut saved.last];
        found.fill(self.layers.len(), &new, last, |a| vec![&a.input]);
        Ok(())
    }

    /// Gathers the activations of a layer for the backward pass. Attention is recomputed, because
    /// sampling saves neither its output nor its softmax statistics.
    pub(super) fn join_rows(
        &self,
        layer: usize,
        found: &ReusedRows,
        missing: &Activations,
        mut own: OwnRows<'_>,
        all: &mut Activations,
    ) -> Result<()> {
        found.fill(layer, missing, all.buffers_mut(), Activations::buffers);
        if let CpuMixer::Attention(attention) = &self.layers[layer].mixer {
            resize_buffer(&mut all.attn_output, all.q.len());
            own.attend(attention, all)?;
        }
        Ok(())
    }
}
