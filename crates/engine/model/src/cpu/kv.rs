//! The memory of the KV cache on a CPU, and attention over it.

use std::ops::Range;

use tina_model_files::Result;

use crate::{
    backend::{DeviceData, KvLayout, KvStorage, downcast_ref},
    kernels::attention::{self, Heads, KvDtype, PageWrites, Pages},
    kernels::memory,
    kv::{KvCache, PassStates, PendingPrefill, SlotPlan},
};

/// The cache grows in steps of about this size.
const SLAB_BYTES: usize = 16 << 20;

#[derive(Debug)]
pub(crate) struct CpuPages {
    /// Layers with equal heads share one [`Pages`]. A page has the same id in all of them.
    groups: Vec<Pages>,
    /// The group of each layer, and the layer's index within it.
    layers: Vec<(usize, usize)>,
    slab_pages: usize,
    count: usize,
    page_bytes: usize,
    /// The number of floats in a sequence's recurrent state.
    state_floats: usize,
}

impl CpuPages {
    /// `layers` has the heads of each layer with a KV cache.
    pub(crate) fn new(
        layers: &[Heads],
        dtype: KvDtype,
        state_floats: usize,
        max_pages: usize,
    ) -> Self {
        let mut kinds: Vec<(Heads, usize)> = Vec::new();
        let mut places = Vec::with_capacity(layers.len());
        for heads in layers {
            let group = kinds.iter().take_while(|(own, _)| own != heads).count();
            if group == kinds.len() {
                kinds.push((*heads, 0));
            }
            places.push((group, kinds[group].1));
            kinds[group].1 += 1;
        }

        let page_bytes: usize = layers
            .iter()
            .map(|heads| Pages::page_bytes(*heads, dtype, 1))
            .sum();
        let slab_pages = (SLAB_BYTES / page_bytes.max(1))
            .clamp(1, max_pages)
            .next_power_of_two();
        let group = |(heads, layers)| Pages::new(heads, dtype, layers, slab_pages);
        Self {
            groups: kinds.into_iter().map(group).collect(),
            layers: places,
            slab_pages,
            count: 0,
            page_bytes,
            state_floats,
        }
    }
}

impl KvStorage for CpuPages {
    fn layout(&self) -> KvLayout {
        KvLayout {
            page_bytes: self.page_bytes,
            state_bytes: self.state_floats * size_of::<f32>(),
            shares_prompts: true,
            reserves_pages: false,
        }
    }

    fn count(&self) -> usize {
        self.count
    }

    fn grow(&mut self) -> Result<Range<u32>> {
        for pages in &mut self.groups {
            pages.grow();
        }
        let first = self.count as u32;
        self.count += self.slab_pages;
        Ok(first..self.count as u32)
    }

    fn shrink(&mut self, _used: usize) {}

    fn check_room(&self, _bytes: usize) -> Result<()> {
        Ok(())
    }

    fn copy(&mut self, from: u32, to: u32) {
        for pages in &mut self.groups {
            pages.copy(from, to);
        }
    }

    fn copy_position(&mut self, from: (u32, usize), to: (u32, usize)) -> Result<()> {
        for pages in &mut self.groups {
            pages.copy_position(from, to);
        }
        Ok(())
    }

    fn new_state(&self) -> Result<DeviceData> {
        Ok(Box::new(memory::zeros::<f32>(self.state_floats)))
    }

    fn copy_state(&self, state: &DeviceData) -> Result<DeviceData> {
        let values: &Vec<f32> = downcast_ref(state.as_ref())?;
        // Unlike a clone, this gets huge pages, which saves thousands of page faults.
        let mut copy = memory::zeros(values.len());
        copy.copy_from_slice(values);
        Ok(Box::new(copy))
    }
}

impl PassStates {
    /// Returns the slice `part` of each sequence's recurrent state.
    pub(super) fn parts(&mut self, part: &Range<usize>) -> impl Iterator<Item = &mut [f32]> {
        self.values_mut::<Vec<f32>>()
            .map(|values| &mut values[part.clone()])
    }
}

impl KvCache {
    /// Stores k and v in the cache, and computes paged attention for one layer on a CPU. Prefill
    /// rows come first, followed by decode rows. `layer` counts only layers with a KV cache, and
    /// `window` is the sliding window in tokens. q and out are `[rows, queries * width]`, and k and
    /// v are `[rows, keys * width]`, or empty if an earlier layer of the pass has stored them.
    pub(crate) fn attend_rows(
        &mut self,
        prompts: &[(&PendingPrefill, usize)],
        plan: &SlotPlan,
        layer: usize,
        window: usize,
        [q, k, v]: [&[f32]; 3],
        out: &mut [f32],
    ) -> Result<()> {
        let (CpuPages { groups, layers, .. }, spans) = self.pages_of_pass(prompts, plan, window)?;
        let (group, layer) = layers[layer];
        let pages = &mut groups[group];
        if !k.is_empty() {
            let writes = plan.writes.get_or_init(|| PageWrites::new(&spans));
            pages.write(layer, writes, k, v);
        }
        attention::attend(pages, layer, &spans, q, out, None);
        Ok(())
    }
}
