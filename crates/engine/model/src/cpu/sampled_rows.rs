//! Stores the activations and logits that sampling computes, for a learner in the same process.
//!
//! Each distinct token prefix has one record: the activations of every layer, the last layer's
//! output, and the logits if a token was sampled there. Norms, the MLP's product, attention and
//! recurrences are left out, because they are cheap to recompute.

use std::{
    collections::{HashMap, HashSet},
    ops::Range,
    slice,
    sync::{Arc, Mutex},
};

use super::{
    Activations, CpuLayer, CpuMixer, CpuModel, RmsNorm, lock, resize_buffer,
    slabs::{Allocation, Slabs},
};
use crate::{
    adapter::{Adapter, LayerPairs, LoraPair},
    decoder::SamplingPass,
    kernels::{task_size::for_each_row_block, thread_pool},
    memory::cpu_available,
    packed_rows::PackedRows,
};
use tina_model_files::lora::LoraModule;

const RECORDS_PER_SLAB: usize = 64;
/// A training pass wants this multiple of its new activations to be available, because its logits,
/// its gradients and other runs on the machine need memory at the same time.
const TRAINING_HEADROOM: usize = 2;

/// The buffers of a layer that a record has, in the order of [`stored_widths`].
pub(super) struct StoredBuffers<'a> {
    /// The results of [`LayerForward::project`](super::layer::LayerForward::project) that the mixer reads.
    pub(super) mixer_inputs: Vec<&'a mut Vec<f32>>,
    pub(super) others: Vec<&'a mut Vec<f32>>,
}

impl<'a> StoredBuffers<'a> {
    pub(super) fn of(a: &'a mut Activations) -> Self {
        let mut mixer_inputs = vec![&mut a.q, &mut a.k, &mut a.v];
        mixer_inputs.extend([&mut a.raw_q, &mut a.raw_k, &mut a.raw_v]);
        mixer_inputs.extend([&mut a.output_gate, &mut a.gate_inputs]);
        let mut others = vec![
            &mut a.input,
            &mut a.post_attn_residual,
            &mut a.gate,
            &mut a.up,
        ];
        others.extend([
            &mut a.per_layer_gate,
            &mut a.per_layer_input,
            &mut a.post_mlp_residual,
        ]);
        others.extend(&mut a.results);
        others.extend(&mut a.lora_hidden);
        Self {
            mixer_inputs,
            others,
        }
    }

    fn all(self) -> Vec<&'a mut Vec<f32>> {
        self.mixer_inputs.into_iter().chain(self.others).collect()
    }
}

/// Returns the floats per token of each stored buffer, which is 0 if the layer doesn't use it.
fn stored_widths(layer: &CpuLayer, pairs: &LayerPairs) -> Vec<usize> {
    use LoraModule::{Down, Gate, K, O, PerLayerGate, PerLayerProjection, Q, Up, V};
    let outputs = |module| {
        let linear = layer.linears.get(module);
        linear.map_or(0, |linear| linear.forward.columns())
    };
    let if_normed = |norm: &Option<RmsNorm>, width| if norm.is_some() { width } else { 0 };
    let (norms, [q, k, v]) = (&layer.norms, [Q, K, V].map(outputs));

    let mut widths = match &layer.mixer {
        CpuMixer::Attention(attention) => {
            let queries = attention.heads.query_row();
            let raw = [
                if_normed(&norms.q, queries),
                if_normed(&norms.k, k),
                if_normed(&norms.v, v),
            ];
            [&[queries, k, v][..], &raw, &[q - queries, 0]].concat()
        }
        CpuMixer::DeltaNet(net) => vec![0, 0, 0, q, k, v, v, 2 * net.heads.values],
        CpuMixer::Convolution(_) => vec![0, 0, 0, q, k, v, 0, 0],
    };
    widths.extend(
        [
            Down,
            O,
            Gate,
            Up,
            PerLayerGate,
            PerLayerGate,
            PerLayerProjection,
        ]
        .map(outputs),
    );
    for (norm, module) in norms.results.iter().zip([O, Down, PerLayerProjection]) {
        widths.push(if_normed(norm, outputs(module)));
    }
    widths.extend(
        pairs
            .iter()
            .map(|pair| pair.as_ref().map_or(0, LoraPair::rank)),
    );
    widths
}

/// The place of each buffer's values within a record.
#[derive(Debug)]
struct RecordLayout {
    layers: Vec<Vec<Range<usize>>>,
    last: Range<usize>,
    /// A record without logits ends where they would start.
    logits: Range<usize>,
}

impl RecordLayout {
    fn new(model: &CpuModel, adapter: &Adapter) -> Self {
        let mut end = 0;
        let mut append = |width: usize| {
            end += width;
            end - width..end
        };
        let mut layers = Vec::new();
        for (layer, pairs) in model.layers.iter().zip(adapter.layers.iter()) {
            layers.push(
                stored_widths(layer, pairs)
                    .into_iter()
                    .map(&mut append)
                    .collect(),
            );
        }

        let lm_head = &model.output().forward;
        Self {
            layers,
            last: append(lm_head.inner()),
            logits: append(lm_head.columns()),
        }
    }
}

/// The records of one adapter.
#[derive(Debug)]
pub(crate) struct SampledRows {
    adapter: Adapter,
    layout: RecordLayout,
    slabs: Mutex<Slabs>,
    /// The complete records, by the hash of their token prefix.
    records: Mutex<HashMap<u64, Allocation>>,
}

impl CpuModel {
    /// Discards all records. Later sampling passes with `adapter` store up to `bytes` of new ones.
    pub(super) fn restart_sampled_rows(&self, adapter: &Adapter, bytes: usize) {
        let mut current = lock(&self.sampled);
        // A pass that is still running keeps the old memory, and frees it at its end.
        let previous = current.take().and_then(Arc::into_inner);
        if bytes == 0 {
            return;
        }

        let layout = RecordLayout::new(self, adapter);
        let slabs = previous.map(|previous| previous.slabs).unwrap_or_default();
        lock(&slabs).reset(
            RECORDS_PER_SLAB * layout.logits.end,
            bytes / size_of::<f32>(),
        );
        *current = Some(Arc::new(SampledRows {
            adapter: adapter.clone(),
            layout,
            slabs,
            records: Mutex::default(),
        }));
    }

    /// Frees all records if the machine is too short of memory for a pass that allocates `new_bytes` of
    /// activations. Records only save time, whereas training fails without its memory.
    pub(crate) fn make_room_for_training(&self, new_bytes: usize) {
        let mut current = lock(&self.sampled);
        if current.is_none() || new_bytes == 0 {
            return;
        }

        let needed = new_bytes.saturating_mul(TRAINING_HEADROOM);
        if cpu_available().is_some_and(|available| available < needed) {
            *current = None;
        }
    }

    fn sampled_rows_of(&self, adapter: &Adapter) -> Option<Arc<SampledRows>> {
        let current = lock(&self.sampled).clone();
        current.filter(|store| Arc::ptr_eq(&store.adapter.layers, &adapter.layers))
    }

    /// Allocates records for the rows of a pass that training will need, as far as they fit.
    pub(super) fn record_writer(&self, pass: &SamplingPass<'_>) -> Option<RecordWriter> {
        let store = self.sampled_rows_of(pass.adapter?)?;
        let mut rows = Vec::new();
        let mut allocations = Vec::new();
        {
            let records = lock(&store.records);
            let mut slabs = lock(&store.slabs);
            let mut seen = HashSet::new();
            for (row, key) in pass.keys.iter().enumerate() {
                let Some(key) = key.filter(|key| !records.contains_key(key) && seen.insert(*key))
                else {
                    continue;
                };
                let logits_row = pass.ends.binary_search(&row).ok();
                let logits = &store.layout.logits;
                let len = if logits_row.is_some() {
                    logits.end
                } else {
                    logits.start
                };
                let Some(allocation) = slabs.allocate(len) else {
                    break;
                };
                rows.push(NewRow {
                    key,
                    row,
                    logits_row,
                });
                allocations.push(allocation);
            }
        }
        (!rows.is_empty()).then_some(RecordWriter {
            store,
            rows,
            allocations,
        })
    }

    /// Finds the record of each row of a training pass. Returns `None` if no row has one.
    pub(crate) fn find_rows(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
    ) -> Option<ReusedRows> {
        let store = self.sampled_rows_of(adapter?)?;
        let records: Vec<_> = {
            let all = lock(&store.records);
            rows.keys.iter().map(|key| all.get(key).cloned()).collect()
        };
        let missing: Vec<usize> = (0..records.len())
            .filter(|row| records[*row].is_none())
            .collect();
        (missing.len() < records.len()).then_some(ReusedRows {
            store,
            records,
            missing,
        })
    }
}

/// A row of a sampling pass that gets a record.
struct NewRow {
    key: u64,
    row: usize,
    logits_row: Option<usize>,
}

/// Fills the records of one sampling pass. Training sees them only after [`Self::finish`].
pub(super) struct RecordWriter {
    store: Arc<SampledRows>,
    rows: Vec<NewRow>,
    allocations: Vec<Allocation>,
}

impl RecordWriter {
    pub(super) fn write_layer(&self, layer: usize, activations: &mut Activations) {
        let buffers = StoredBuffers::of(activations).all();
        self.for_each_record(|new, record| {
            for (buffer, part) in buffers.iter().zip(&self.store.layout.layers[layer]) {
                write_row(buffer, new.row, &mut record[part.clone()]);
            }
        });
    }

    pub(super) fn write_last(&self, output: &[f32]) {
        let part = &self.store.layout.last;
        self.for_each_record(|new, record| write_row(output, new.row, &mut record[part.clone()]));
    }

    pub(super) fn finish(self, logits: &[f32]) {
        self.for_each_record(|new, record| {
            if let Some(row) = new.logits_row {
                write_row(logits, row, &mut record[self.store.layout.logits.clone()]);
            }
        });
        let keys = self.rows.iter().map(|new| new.key);
        lock(&self.store.records).extend(keys.zip(self.allocations));
    }

    fn for_each_record(&self, write: impl Fn(&NewRow, &mut [f32]) + Sync) {
        let mut slabs = lock(&self.store.slabs);
        let mut records = slabs.get_consecutive_mut(&self.allocations);
        // Neighbouring records share a huge page, which two threads would both fault in.
        let share = records.len().div_ceil(thread_pool::threads());
        thread_pool::for_each_chunk(&mut records, share, |task, records| {
            for (new, record) in self.rows[task * share..].iter().zip(records) {
                write(new, record);
            }
        });
    }
}

fn write_row(matrix: &[f32], row: usize, to: &mut [f32]) {
    to.copy_from_slice(&matrix[row * to.len()..][..to.len()]);
}

/// The records of a training pass.
#[derive(Debug)]
pub(crate) struct ReusedRows {
    store: Arc<SampledRows>,
    records: Vec<Option<Allocation>>,
    /// The rows without a record. Reading leaves their values unspecified.
    pub(crate) missing: Vec<usize>,
}

impl ReusedRows {
    pub(super) fn read_layer(&self, layer: usize, activations: &mut Activations) {
        let parts = &self.store.layout.layers[layer];
        self.read(&self.records, parts, StoredBuffers::of(activations).all());
    }

    pub(super) fn read_last(&self, output: &mut Vec<f32>) {
        let part = slice::from_ref(&self.store.layout.last);
        self.read(&self.records, part, vec![output]);
    }

    /// Reads the logits of `rows`. If any of them has none, it returns false and reads nothing.
    pub(crate) fn read_logits(
        &self,
        rows: impl Iterator<Item = usize>,
        logits: &mut Vec<f32>,
    ) -> bool {
        let part = &self.store.layout.logits;
        let records: Vec<_> = rows.map(|row| self.records[row].clone()).collect();
        let has_all = records.iter().all(|record| {
            record
                .as_ref()
                .is_some_and(|record| record.len() == part.end)
        });
        if has_all {
            self.read(&records, slice::from_ref(part), vec![logits]);
        }
        has_all
    }

    /// Copies the rows of each `computed` matrix to the places of the missing rows in its partner in
    /// `all`.
    pub(super) fn insert_missing(&self, computed: &[&[f32]], all: Vec<&mut [f32]>) {
        if self.missing.is_empty() {
            return;
        }
        for_each_row_block(all, self.records.len(), |rows, blocks| {
            let index_of = |row: usize| self.missing.partition_point(|missing| *missing < row);
            for index in index_of(rows.start)..index_of(rows.end) {
                let row = self.missing[index] - rows.start;
                for (computed, block) in computed.iter().zip(blocks.iter_mut()) {
                    let width = block.len() / rows.len();
                    write_row(computed, index, &mut block[row * width..][..width]);
                }
            }
        });
    }

    /// Copies each of the `parts` of the records to the rows of one of the `matrices`.
    fn read(
        &self,
        records: &[Option<Allocation>],
        parts: &[Range<usize>],
        matrices: Vec<&mut Vec<f32>>,
    ) {
        let mut resized = Vec::with_capacity(parts.len());
        for (matrix, part) in matrices.into_iter().zip(parts) {
            resize_buffer(matrix, records.len() * part.len());
            resized.push(&mut matrix[..]);
        }

        let slabs = lock(&self.store.slabs);
        for_each_row_block(resized, records.len(), |rows, blocks| {
            for (row, record) in records[rows].iter().enumerate() {
                let Some(record) = record else { continue };
                let values = slabs.get(record);
                for (part, block) in parts.iter().zip(blocks.iter_mut()) {
                    block[row * part.len()..][..part.len()].copy_from_slice(&values[part.clone()]);
                }
            }
        });
    }
}
