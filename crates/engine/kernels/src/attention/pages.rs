//! Storage for the paged KV cache. A page holds one layer's keys and values for 16 consecutive
//! positions of a sequence.
//!
//! Each sequence has a page table indexed by position / 16, as in PagedAttention (arXiv
//! 2309.06180), so sequences with a shared prefix can share pages. A page holds the keys and then
//! the values of each KV head. Keys are transposed, `[width][16]`, so that a register holds one
//! component of sixteen keys and a score is summed without crossing lanes. Values are
//! `[16][width]`, with rows padded to whole registers. Unused positions may hold any value, and
//! never affect a result.

use std::ops::Range;

use half::{f16, slice::HalfFloatSliceExt as _};

use super::{
    Heads, Span,
    dtype::{CONVERTED_AT_ONCE, KvDtype, KvElement, elements, elements_mut},
    lanes::{LANES, Lanes, dispatch_simd},
};
use crate::{
    simd_level,
    thread_pool::{self, Shared},
};

pub const PAGE: usize = LANES;

#[derive(Clone, Copy, Debug)]
#[repr(C, align(64))]
struct CacheLine([f32; LANES]);

/// A zero-initialized buffer of floats that is aligned to cache lines.
#[derive(Debug)]
pub(super) struct Aligned(Vec<CacheLine>);

impl Aligned {
    /// Allocates at least `len` floats.
    pub(super) fn zeroed(len: usize) -> Self {
        Self(vec![CacheLine([0.0; LANES]); len.div_ceil(LANES)])
    }

    pub(super) fn len(&self) -> usize {
        self.0.len() * LANES
    }

    pub(super) fn as_slice(&self) -> &[f32] {
        // SAFETY: a line consists of `LANES` floats, without padding.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), self.len()) }
    }

    pub(super) fn as_mut_slice(&mut self) -> &mut [f32] {
        let len = self.len();
        // SAFETY: a line consists of `LANES` floats without padding, and `self` is borrowed
        // exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.0.as_mut_ptr().cast(), len) }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PageLayout {
    pub(super) width: usize,
    /// The head dimension `width`, rounded up to a multiple of the SIMD vector length (16 floats).
    pub(super) padded: usize,
    heads: usize,
}

impl PageLayout {
    pub(super) fn new(heads: Heads) -> Self {
        Self {
            width: heads.width,
            padded: heads.width.next_multiple_of(LANES),
            heads: heads.keys,
        }
    }

    /// The number of elements that one head's keys take in a KV page. The head's values are stored
    /// directly after its keys.
    pub(super) fn keys(&self) -> usize {
        self.width * PAGE
    }

    /// The number of elements for one head in a page.
    pub(super) fn head(&self) -> usize {
        self.keys() + PAGE * self.padded
    }

    /// The size of a page of this dtype, in units of four bytes.
    fn page(&self, dtype: KvDtype) -> usize {
        self.heads * self.head() * dtype.size() / size_of::<f32>()
    }
}

/// The memory of the paged KV cache, for all layers.
#[derive(Debug)]
pub struct Pages {
    heads: Heads,
    dtype: KvDtype,
    shape: PageLayout,
    layers: usize,
    /// KV pages are allocated in slabs of `2^slab_bits` pages, so page `i` is in slab `i >>
    /// slab_bits`.
    slab_bits: u32,
    /// The allocations (slabs) that hold the KV pages. Each has the layout `[layer][page]`.
    slabs: Vec<Aligned>,
}

/// The places in the KV cache for the rows of a pass, which are the same in every layer.
#[derive(Clone, Debug)]
pub struct PageWrites(Vec<PageWrite>);

/// Consecutive rows, which go to one page from offset `lane` on.
#[derive(Clone, Debug)]
struct PageWrite {
    page: u32,
    lane: usize,
    rows: Range<usize>,
}

impl PageWrites {
    /// # Panics
    /// When two spans write to the same page. Sequences share only the pages that they read.
    pub fn new(spans: &[Span<'_>]) -> Self {
        let mut writes = Vec::with_capacity(spans.len());
        for span in spans {
            let mut done = 0;
            while done < span.len {
                let position = span.first + done;
                let lane = position % PAGE;
                let count = (PAGE - lane).min(span.len - done);
                writes.push(PageWrite {
                    page: span.table[position / PAGE],
                    lane,
                    rows: span.start + done..span.start + done + count,
                });
                done += count;
            }
        }

        let mut pages: Vec<u32> = writes.iter().map(|write| write.page).collect();
        pages.sort_unstable();
        let is_distinct = pages.array_windows().all(|[before, after]| before != after);
        assert!(is_distinct, "two sequences write to the same KV page");
        Self(writes)
    }
}

impl Pages {
    /// Creates an empty KV cache. Each call of [`Pages::grow`] adds `slab_pages` pages, rounded up
    /// to a power of two.
    pub fn new(heads: Heads, dtype: KvDtype, layers: usize, slab_pages: usize) -> Self {
        Self {
            heads,
            dtype,
            shape: PageLayout::new(heads),
            layers,
            slab_bits: slab_pages.next_power_of_two().trailing_zeros(),
            slabs: Vec::new(),
        }
    }

    pub fn heads(&self) -> Heads {
        self.heads
    }

    pub fn dtype(&self) -> KvDtype {
        self.dtype
    }

    /// Allocates another slab of pages and returns their ids.
    pub fn grow(&mut self) -> Range<u32> {
        let first = (self.slabs.len() as u32) << self.slab_bits;
        let floats = (self.layers * self.shape.page(self.dtype)) << self.slab_bits;
        self.slabs.push(Aligned::zeroed(floats));
        first..first + (1 << self.slab_bits)
    }

    pub fn count(&self) -> usize {
        self.slabs.len() << self.slab_bits
    }

    pub fn bytes(&self) -> usize {
        self.slabs.iter().map(|s| s.len() * size_of::<f32>()).sum()
    }

    pub fn page_bytes(heads: Heads, dtype: KvDtype, layers: usize) -> usize {
        layers * PageLayout::new(heads).page(dtype) * size_of::<f32>()
    }

    #[inline(always)]
    pub(super) fn page(&self, layer: usize, page: u32) -> &[f32] {
        let len = self.shape.page(self.dtype);
        let (slab, index) = locate(self.slab_bits, layer, page);
        &self.slabs[slab].as_slice()[index * len..][..len]
    }

    /// Calls `f` in parallel for every layer, with the page `from` and the other page `to`.
    #[track_caller]
    fn for_each_layer(&mut self, from: u32, to: u32, f: impl Fn(&[f32], &mut [f32]) + Sync) {
        assert_ne!(from, to, "a page can't be copied to itself");
        let layers = self.layers;
        let pages = self.shared();
        // SAFETY: the two pages differ, and each layer belongs to one task.
        thread_pool::for_each(layers, |layer| unsafe {
            f(pages.page(layer, from), pages.page(layer, to));
        });
    }

    /// Copies a page of every layer to another page.
    pub fn copy(&mut self, from: u32, to: u32) {
        self.for_each_layer(from, to, |from, to| to.copy_from_slice(from));
    }

    /// Copies the keys and values of one position to another page, in every layer. `from` and `to`
    /// are (page, position in the page).
    pub fn copy_position(&mut self, from: (u32, usize), to: (u32, usize)) {
        match self.dtype {
            KvDtype::F32 => self.copy_elements::<f32>(from, to),
            KvDtype::F16 => self.copy_elements::<f16>(from, to),
        }
    }

    fn copy_elements<T: KvElement>(&mut self, from: (u32, usize), to: (u32, usize)) {
        let PageLayout { width, padded, .. } = self.shape;
        let (head, keys) = (self.shape.head(), self.shape.keys());
        self.for_each_layer(from.0, to.0, |source, target| {
            let sources = elements::<T>(source).chunks_exact(head);
            let targets = elements_mut::<T>(target).chunks_exact_mut(head);
            for (source, target) in sources.zip(targets) {
                for key in (0..keys).step_by(PAGE) {
                    target[key + to.1] = source[key + from.1];
                }
                let values = &source[keys + from.1 * padded..][..width];
                target[keys + to.1 * padded..][..width].copy_from_slice(values);
            }
        });
    }

    /// Writes a pass's keys and values, which have the shape `[rows, keys * width]`, to one layer.
    pub fn write(&mut self, layer: usize, writes: &PageWrites, k: &[f32], v: &[f32]) {
        let (shape, dtype) = (self.shape, self.dtype);
        let row = shape.heads * shape.width;
        let pages = self.shared();
        thread_pool::for_each(writes.0.len(), |task| {
            let PageWrite { page, lane, rows } = &writes.0[task];
            let range = rows.start * row..rows.end * row;
            let run = KvRows {
                k: &k[range.clone()],
                v: &v[range],
                lane: *lane,
            };
            // SAFETY: `writes` contains no page twice, so no other task accesses this page.
            fill(unsafe { pages.page(layer, *page) }, shape, dtype, &[run]);
        });
    }

    fn shared(&mut self) -> SharedPages<'_> {
        let slabs = self.slabs.iter_mut();
        SharedPages {
            slab_bits: self.slab_bits,
            page_floats: self.shape.page(self.dtype),
            slabs: slabs.map(|slab| Shared::new(slab.as_mut_slice())).collect(),
        }
    }

    /// Writes keys and values to the first `n` KV pages, which must all be in the first allocation
    /// (slab). The cache must have a single layer.
    pub(super) fn fill_all<'a>(
        &mut self,
        n: usize,
        runs: impl Fn(usize) -> Vec<KvRows<'a>> + Sync,
    ) {
        let (shape, dtype) = (self.shape, self.dtype);
        let Some(slab) = self.slabs.first_mut() else {
            return;
        };
        let slab = Shared::new(slab.as_mut_slice());
        thread_pool::for_each(n, |i| {
            // SAFETY: each page belongs to one task.
            let page = unsafe { slab.part(i * shape.page(dtype), shape.page(dtype)) };
            fill(page, shape, dtype, &runs(i));
        });
    }
}

/// Returns the slab that has a layer's page, and the page's index in it.
#[inline(always)]
fn locate(slab_bits: u32, layer: usize, page: u32) -> (usize, usize) {
    let inside = page as usize & ((1 << slab_bits) - 1);
    ((page >> slab_bits) as usize, (layer << slab_bits) + inside)
}

/// All pages, for the tasks of a parallel loop.
struct SharedPages<'a> {
    slab_bits: u32,
    page_floats: usize,
    slabs: Vec<Shared<'a, f32>>,
}

impl SharedPages<'_> {
    /// # Safety
    /// No other slice of this layer's page may be in use.
    #[allow(
        clippy::mut_from_ref,
        reason = "the safety contract makes the slices disjoint"
    )]
    unsafe fn page(&self, layer: usize, page: u32) -> &mut [f32] {
        let (slab, index) = locate(self.slab_bits, layer, page);
        // SAFETY: pages don't overlap.
        unsafe { self.slabs[slab].part(index * self.page_floats, self.page_floats) }
    }
}

/// The keys and values of n consecutive tokens, each with shape `[n, keys * width]`, to be written
/// to a KV page starting at offset `lane`.
#[derive(Clone, Copy)]
pub(super) struct KvRows<'a> {
    pub(super) k: &'a [f32],
    pub(super) v: &'a [f32],
    pub(super) lane: usize,
}

fn fill(page: &mut [f32], shape: PageLayout, dtype: KvDtype, runs: &[KvRows<'_>]) {
    match dtype {
        KvDtype::F32 => fill_f32(page, shape, runs),
        KvDtype::F16 => fill_f16(elements_mut(page), shape, runs),
    }
}

fn fill_f16(page: &mut [f16], shape: PageLayout, runs: &[KvRows<'_>]) {
    let (width, row) = (shape.width, shape.heads * shape.width);
    let mut narrow = [f16::ZERO; CONVERTED_AT_ONCE];
    for (h, head) in page.chunks_exact_mut(shape.head()).enumerate() {
        let (k_page, v_page) = head.split_at_mut(shape.keys());
        for run in runs {
            let pairs = run.k.chunks_exact(row).zip(run.v.chunks_exact(row));
            for (lane, (k, v)) in (run.lane..PAGE).zip(pairs) {
                let (k, v) = (&k[h * width..][..width], &v[h * width..][..width]);
                v_page[lane * shape.padded..][..width].convert_from_f32_slice(v);
                let mut places = k_page.as_chunks_mut::<PAGE>().0.iter_mut();
                for k in k.chunks(CONVERTED_AT_ONCE) {
                    let narrow = &mut narrow[..k.len()];
                    narrow.convert_from_f32_slice(k);
                    for (k, place) in narrow.iter().zip(&mut places) {
                        place[lane] = *k;
                    }
                }
            }
        }
    }
}

fn fill_f32(page: &mut [f32], shape: PageLayout, runs: &[KvRows<'_>]) {
    let (width, padded, heads) = (shape.width, shape.padded, shape.heads);
    let row = heads * width;
    for h in 0..heads {
        let (k_page, v_page) =
            page[h * shape.head()..(h + 1) * shape.head()].split_at_mut(shape.keys());
        let mut rows = [None; PAGE];
        for run in runs {
            let pairs = run.k.chunks_exact(row).zip(run.v.chunks_exact(row));
            for (lane, (k, v)) in (run.lane..PAGE).zip(pairs) {
                rows[lane] = Some(&k[h * width..(h + 1) * width]);
                v_page[lane * padded..lane * padded + width]
                    .copy_from_slice(&v[h * width..(h + 1) * width]);
            }
        }
        transpose(simd_level(), &rows, width, k_page);
    }
}

#[inline(always)]
fn transpose_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    rows: &[Option<&[f32]>; LANES],
    width: usize,
    to: &mut [f32],
) {
    let whole = if rows.iter().all(Option::is_some) {
        width / LANES * LANES
    } else {
        0
    };
    debug_assert!(to.len() >= width * LANES);
    for d in (0..whole).step_by(LANES) {
        let at = rows.map(|r| r.map_or(std::ptr::null(), |r| r[d..d + LANES].as_ptr()));
        // SAFETY: every row exists and has 16 floats from d on, and `to` has space for `width` groups.
        unsafe { V::transpose(&at, to[d * LANES..(d + LANES) * LANES].as_mut_ptr()) };
    }
    for (j, row) in rows.iter().enumerate() {
        if let Some(row) = row {
            for d in whole..width {
                to[d * LANES + j] = row[d];
            }
        }
    }
}

dispatch_simd! {
    /// Transposes up to 16 rows: `to[16 * d + j] = rows[j][d]` for each j where `rows[j]` is
    /// `Some`.
    pub(super) fn transpose(rows: &[Option<&[f32]>; LANES], width: usize, to: &mut [f32]) = transpose_body
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::floats::values;

    fn span(table: &[u32], positions: Range<usize>) -> Span<'_> {
        Span {
            start: 0,
            len: positions.len(),
            first: positions.start,
            table,
            window: crate::attention::NO_WINDOW,
        }
    }

    #[test]
    fn a_copy_of_a_page_is_whole_and_its_own() {
        let heads = Heads {
            queries: 2,
            keys: 1,
            width: 8,
        };
        let mut pages = Pages::new(heads, KvDtype::F16, 2, 1);
        let (a, b) = (pages.grow().start, pages.grow().start);
        let [k, v] = [1, 2].map(|seed| values(PAGE * heads.key_row(), seed));
        for layer in 0..2 {
            pages.write(layer, &PageWrites::new(&[span(&[a], 0..PAGE)]), &k, &v);
        }
        pages.copy(a, b);
        assert_eq!(pages.page(1, a), pages.page(1, b));
        pages.write(1, &PageWrites::new(&[span(&[b], 3..4)]), &v[..8], &k[..8]);
        assert_ne!(pages.page(1, a), pages.page(1, b));
        assert_eq!(pages.page(0, a), pages.page(0, b));
    }

    #[test]
    #[should_panic(expected = "the same KV page")]
    fn two_sequences_cannot_write_to_one_page() {
        PageWrites::new(&[span(&[7], 3..4), span(&[7], 4..5)]);
    }
}
