//! The memory of the KV cache on a CPU, and attention over it.

use std::ops::Range;

use tina_model_files::Result;

use crate::{
    backend::{DeviceData, KvLayout, KvStorage, downcast_ref},
    kernels::attention::{self, Heads, KvDtype, PageWrites, Pages},
    kv::{KvCache, PassStates, PendingPrefill, SlotPlan},
};

/// The cache grows in steps of about this size.
const SLAB_BYTES: usize = 16 << 20;

#[derive(Debug)]
pub(crate) struct CpuPages {
    pages: Pages,
    page_bytes: usize,
    /// The number of floats in a sequence's recurrent state.
    state_floats: usize,
}

impl CpuPages {
    pub(crate) fn new(
        heads: Heads,
        dtype: KvDtype,
        layers: usize,
        state_floats: usize,
        max_pages: usize,
    ) -> Self {
        let page_bytes = Pages::page_bytes(heads, dtype, layers);
        let slab = (SLAB_BYTES / page_bytes.max(1)).clamp(1, max_pages);
        Self {
            pages: Pages::new(heads, dtype, layers, slab),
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
        self.pages.count()
    }

    fn grow(&mut self) -> Result<Range<u32>> {
        Ok(self.pages.grow())
    }

    fn shrink(&mut self, _used: usize) {}

    fn check_room(&self, _bytes: usize) -> Result<()> {
        Ok(())
    }

    fn copy(&mut self, from: u32, to: u32) {
        self.pages.copy(from, to);
    }

    fn copy_position(&mut self, from: (u32, usize), to: (u32, usize)) -> Result<()> {
        self.pages.copy_position(from, to);
        Ok(())
    }

    fn new_state(&self) -> Result<DeviceData> {
        Ok(Box::new(vec![0f32; self.state_floats]))
    }

    fn copy_state(&self, state: &DeviceData) -> Result<DeviceData> {
        let values: &Vec<f32> = downcast_ref(state.as_ref())?;
        Ok(Box::new(values.clone()))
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
    /// rows come first, followed by decode rows. `layer` counts only layers with attention, and
    /// `window` is the sliding window in tokens. q and out are `[rows, queries * width]`, and k and
    /// v are `[rows, keys * width]`.
    pub(crate) fn attend_rows(
        &mut self,
        prompts: &[(&PendingPrefill, usize)],
        plan: &SlotPlan,
        layer: usize,
        window: usize,
        [q, k, v]: [&[f32]; 3],
        out: &mut [f32],
    ) -> Result<()> {
        let (CpuPages { pages, .. }, spans) = self.pages_of_pass(prompts, plan, window)?;
        let writes = plan.writes.get_or_init(|| PageWrites::new(&spans));
        pages.write(layer, writes, k, v);
        attention::attend(pages, layer, &spans, q, out, None);
        Ok(())
    }
}
