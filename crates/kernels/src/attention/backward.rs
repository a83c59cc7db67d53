//! The backward pass of attention.
//!
//! Keys are split into strips of at most [`CHUNK`](super::CHUNK) keys of one segment. A strip
//! accumulates the gradients of its keys and values from the query rows that attend to it, in
//! order. A query's gradient is the sum over the strips that it attends to, in order of position.
//! The result is therefore the same whether strips run sequentially or in parallel. Attention
//! weights are recomputed from the `stats` of [`forward`](super::forward()), as in flash attention
//! (arXiv 2205.14135).

use super::{
    AttentionRows, Heads, NO_WINDOW, PAGE,
    lanes::{LANES, Lanes, dispatch_simd},
    pages::{PageLayout, transpose},
    pass::{SeenBy, Strip, strips},
    tile::{self, Factors, by_rows},
    with_scratch,
};
use crate::{
    SimdLevel, simd_level,
    thread_pool::{self, Shared},
};

/// The minimum number of query rows that are processed together as a block. Each token contributes
/// one row for every query head that shares the KV head.
const ROWS: usize = 48;
/// The number of keys that are processed together as a block. At this size the block's attention
/// weights stay in the CPU cache.
const KEYS: usize = 64;
/// The row stride of the attention weights, in floats.
const STRIDE: usize = KEYS + LANES;

/// The memory limit for temporary query gradients. When ranges of keys (strips) are processed in
/// parallel, each needs its own buffer of query gradients, and the total grows quadratically with
/// the sequence length.
const PARTS_BYTES: usize = 256 << 20;

/// The inputs and outputs that all parallel tasks of one attention backward pass share.
struct BackwardContext<'a> {
    rows: AttentionRows<'a>,
    out: &'a [f32],
    stats: &'a [f32],
    d_out: &'a [f32],
    /// The rows whose `d_out` isn't all zeros, in ascending order. Other rows add nothing to any
    /// gradient, and gradient filtering produces many of them.
    active: Vec<usize>,
    heads: Heads,
    shape: PageLayout,
    d_k: Shared<'a, f32>,
    d_v: Shared<'a, f32>,
}

impl BackwardContext<'_> {
    fn active_rows(&self, run: &SeenBy) -> &[usize] {
        let place = |row: usize| self.active.partition_point(|active| *active < row);
        &self.active[place(run.rows.start)..place(run.rows.end)]
    }

    /// Whether `strip`, a range of keys, is the first to write its queries' gradients. The first
    /// strip overwrites the gradients, and later strips add to them.
    fn is_first(&self, strip: &Strip) -> bool {
        strip.first == 0 && self.rows.window == NO_WINDOW
    }
}

/// The buffer that receives query gradients. Among the query heads that share a KV head, the
/// gradient of head `h` starts at index `base+row*stride+h*width`.
struct QueryGradients<'a> {
    to: &'a Shared<'a, f32>,
    base: isize,
    stride: usize,
}

impl QueryGradients<'_> {
    fn at(&self, row: usize) -> usize {
        (self.base + (row * self.stride) as isize) as usize
    }
}

/// Computes the gradients of [`forward`](super::forward()) with respect to q, k and v. `out` and `stats` are its
/// results, and `d_out` is the gradient of `out`. Every float of the `gradients` is written.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes.
pub fn backward(
    rows: AttentionRows<'_>,
    out: &[f32],
    stats: &[f32],
    d_out: &[f32],
    gradients: [&mut [f32]; 3],
) {
    backward_at(
        simd_level(),
        thread_pool::threads(),
        rows,
        out,
        stats,
        d_out,
        gradients,
    );
}

pub(super) fn backward_at(
    level: SimdLevel,
    threads: usize,
    input: AttentionRows<'_>,
    out: &[f32],
    stats: &[f32],
    d_out: &[f32],
    [d_q, d_k, d_v]: [&mut [f32]; 3],
) {
    let (heads, segments, window) = (input.heads, input.segments, input.window);
    let rows: usize = segments.iter().map(|s| s.len).sum();
    let (wide, narrow) = (rows * heads.query_row(), rows * heads.key_row());
    assert!(
        [input.q.len(), out.len(), d_out.len(), d_q.len()] == [wide; 4]
            && [input.k.len(), input.v.len(), d_k.len(), d_v.len()] == [narrow; 4]
            && stats.len() == rows * heads.stats_row(),
        "attention backward: a slice has the wrong length"
    );
    let mut end = 0;
    for s in segments {
        assert!(
            s.start == end && s.prefix.iter().all(|(at, len)| at + len <= s.start),
            "attention backward: each segment must start where the previous one ends, and after its shared prefix"
        );
        end += s.len;
    }
    let trees = strips(segments, window);
    let active = nonzero_rows(d_out, heads.query_row());
    if window != NO_WINDOW || active.len() < rows {
        // Normally the first range of keys (strip) initializes all query gradients. With a sliding
        // window or skipped rows it misses some of them, so the gradients are zeroed here.
        d_q.fill(0.0);
    }
    let call = BackwardContext {
        rows: input,
        out,
        stats,
        d_out,
        active,
        heads,
        shape: PageLayout::new(heads),
        d_k: Shared::new(d_k),
        d_v: Shared::new(d_v),
    };
    let d_q = Shared::new(d_q);
    // Count the rows of query gradients that must be buffered if all ranges of keys (strips) are
    // processed in parallel.
    let held: usize = trees.iter().flatten().map(|s| s.rows().len()).sum();
    let fits = held * heads.query_row() * size_of::<f32>() <= PARTS_BYTES;
    if trees.len() * heads.keys < 2 * threads && fits {
        let strips: Vec<&Strip> = trees.iter().flatten().collect();
        return strips_at_once(level, &call, &strips, rows, &d_q);
    }
    thread_pool::for_each(trees.len() * heads.keys, |i| {
        let (tree, key_head) = (&trees[i / heads.keys], i % heads.keys);
        let queries = QueryGradients {
            to: &d_q,
            base: (key_head * heads.group_size() * heads.width) as isize,
            stride: heads.query_row(),
        };
        for s in tree {
            compute_strip(level, &call, s, key_head, &queries);
        }
    });
}

fn nonzero_rows(matrix: &[f32], width: usize) -> Vec<usize> {
    let is_nonzero = |row: &usize| {
        matrix[row * width..][..width]
            .iter()
            .any(|value| *value != 0.0)
    };
    (0..matrix.len() / width).filter(is_nonzero).collect()
}

/// Processes all ranges of keys (strips) in parallel, which keeps many threads busy even with few
/// sequences. Each strip writes query gradients to its own buffer, and the buffers are summed at
/// the end.
fn strips_at_once(
    level: SimdLevel,
    call: &BackwardContext<'_>,
    strips: &[&Strip],
    rows: usize,
    d_q: &Shared<'_, f32>,
) {
    let heads = call.heads;
    let size = heads.group_size() * heads.width;
    let mut ends = Vec::with_capacity(strips.len() * heads.keys);
    let mut total = 0;
    for s in strips {
        for _ in 0..heads.keys {
            total += s.rows().len() * size;
            ends.push(total);
        }
    }
    let mut parts = vec![0f32; total];
    let parts = Shared::new(&mut parts);
    let part = |s: usize, key_head: usize| {
        let start = ends[s * heads.keys + key_head] - strips[s].rows().len() * size;
        QueryGradients {
            to: &parts,
            base: start as isize - (strips[s].keys.start * size) as isize,
            stride: size,
        }
    };
    thread_pool::for_each(ends.len(), |i| {
        let (s, key_head) = (i / heads.keys, i % heads.keys);
        compute_strip(level, call, strips[s], key_head, &part(s, key_head));
    });
    let block = 64;
    thread_pool::for_each(rows.div_ceil(block), |i| {
        let block = i * block..rows.min((i + 1) * block);
        for (s, strip) in strips.iter().enumerate() {
            for run in &strip.seen_by {
                for row in run.rows.start.max(block.start)..run.rows.end.min(block.end) {
                    for key_head in 0..heads.keys {
                        let from = part(s, key_head).at(row);
                        let to = row * heads.query_row() + key_head * size;
                        // SAFETY: the strip tasks have finished, and each row belongs to exactly
                        // one task, so the slices don't overlap.
                        let (from, to) = unsafe { (parts.part(from, size), d_q.part(to, size)) };
                        add(to, from, call.is_first(strip));
                    }
                }
            }
        }
    });
}

/// Adds the gradients in `from` to `to`. If `first` is set, `to` holds no gradients yet and is
/// overwritten.
#[inline(always)]
fn add(to: &mut [f32], from: &[f32], first: bool) {
    if first {
        to.copy_from_slice(from);
    } else {
        for (to, from) in to.iter_mut().zip(from) {
            *to += from;
        }
    }
}

fn block_positions(share: usize) -> usize {
    ROWS.div_ceil(share)
}

/// Computes the attention gradients for one range of keys (a strip) and one KV head.
fn compute_strip(
    level: SimdLevel,
    call: &BackwardContext<'_>,
    s: &Strip,
    key_head: usize,
    queries: &QueryGradients<'_>,
) {
    let (shape, share) = (call.shape, call.heads.group_size());
    let (rows, keys) = (
        block_positions(share) * share,
        s.keys.len().next_multiple_of(PAGE),
    );
    let room = keys * (2 * shape.width + 3 * shape.padded)
        + rows * (3 * shape.padded + 2 * STRIDE + 5)
        + shape.padded;
    with_scratch(room, |scratch| {
        strip(level, call, s, key_head, queries, scratch);
    });
}

/// The keys, values and their gradients for one range of keys (a strip) and one KV head. The number
/// of keys is padded to whole KV pages.
struct StripKeys {
    /// Keys and values, transposed: `[page][width][16]`.
    k_pages: *const f32,
    v_pages: *const f32,
    /// `k` holds the keys, with shape `[n][padded]`. The next two fields hold the gradients of the
    /// keys and of the values.
    k: *const f32,
    d_k: *mut f32,
    d_v: *mut f32,
}

/// A block of query rows for one KV head. Unless noted otherwise, the matrices are
/// `[rows][padded]`.
struct RowBlock {
    n: usize,
    /// `q` holds the scaled queries, `d_out` the gradient of the attention output, and `d_q` the
    /// gradient of the queries.
    q: *const f32,
    d_out: *const f32,
    d_q: *mut f32,
    /// `p` holds the attention weights and `d_s` the gradients of the attention scores. Both have
    /// the shape `[rows][STRIDE]`.
    p: *mut f32,
    d_s: *mut f32,
    /// Five numbers for each query row: the largest attention score, the reciprocal of the softmax
    /// denominator, the dot product `d_out·out`, the number of keys in the current strip that the
    /// causal mask allows, and the number of those keys that lie before the sliding window.
    numbers: *const [f32; 5],
}

impl RowBlock {
    /// The number of keys in the current key range (strip) that the causal mask lets query row `r`
    /// attend to.
    ///
    /// # Safety
    /// `r` must be less than `self.n`.
    #[inline(always)]
    unsafe fn seen(&self, r: usize) -> usize {
        // SAFETY: `numbers` has `self.n` entries, and `r` is less than `self.n`.
        unsafe { (*self.numbers.add(r))[3] as usize }
    }
}

#[inline(always)]
fn strip_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    call: &BackwardContext<'_>,
    strip: &Strip,
    key_head: usize,
    queries: &QueryGradients<'_>,
    scratch: &mut [f32],
) {
    let PageLayout { width, padded, .. } = call.shape;
    let (heads, share) = (call.heads, call.heads.group_size());
    let n = strip.keys.len();
    let full = n.next_multiple_of(PAGE);
    let block_rows = block_positions(share) * share;
    let (k_pages, rest) = scratch.split_at_mut(full * width);
    let (v_pages, rest) = rest.split_at_mut(full * width);
    let (k, rest) = rest.split_at_mut(full * padded);
    let (d_k, rest) = rest.split_at_mut(full * padded);
    let (d_v, rest) = rest.split_at_mut(full * padded);
    let (p, rest) = rest.split_at_mut(block_rows * STRIDE);
    let (d_s, rest) = rest.split_at_mut(block_rows * STRIDE);
    let (q, rest) = rest.split_at_mut(block_rows * padded);
    let (d_out, rest) = rest.split_at_mut(block_rows * padded);
    let (d_q, rest) = rest.split_at_mut(block_rows * padded);
    let (out, rest) = rest.split_at_mut(padded);
    let (numbers, _) = rest.as_chunks_mut::<5>();
    d_k.fill(0.0);
    d_v.fill(0.0);
    load_keys(call, strip, key_head, k, k_pages, v_pages);
    let keys = StripKeys {
        k_pages: k_pages.as_ptr(),
        v_pages: v_pages.as_ptr(),
        k: k.as_ptr(),
        d_k: d_k.as_mut_ptr(),
        d_v: d_v.as_mut_ptr(),
    };
    for run in &strip.seen_by {
        for block in call.active_rows(run).chunks(block_rows / share) {
            let rows = block.len() * share;
            d_q[..rows * padded].fill(0.0);
            for r in 0..rows {
                let (row, head) = (block[r / share], key_head * share + r % share);
                let place = r * padded..(r + 1) * padded;
                let (q, d_out) = (&mut q[place.clone()], &mut d_out[place]);
                numbers[r] = load_row::<V>(call, run, row, head, q, d_out, out);
            }
            let rows = RowBlock {
                n: rows,
                q: q.as_ptr(),
                d_out: d_out.as_ptr(),
                d_q: d_q.as_mut_ptr(),
                p: p.as_mut_ptr(),
                d_s: d_s.as_mut_ptr(),
                numbers: numbers.as_ptr(),
            };
            // SAFETY: the scratch matrices were sized above for the strip's keys and the block's
            // rows.
            unsafe { block_body::<V, M, P, C>(call.shape, &keys, &rows) };
            write_queries(call, strip, queries, block, d_q);
        }
    }
    for j in 0..n {
        let at = (strip.keys.start + j) * heads.key_row() + key_head * width;
        for (d, from) in [(&call.d_k, &*d_k), (&call.d_v, &*d_v)] {
            // SAFETY: no two tasks have the same strip and KV head, so the slices don't overlap.
            let to = unsafe { d.part(at, width) };
            to.copy_from_slice(&from[j * padded..j * padded + width]);
        }
    }
}

/// Adds `d_q`, the gradients of a block of scaled queries, to the query gradients accumulated from
/// earlier ranges of keys.
#[inline(always)]
fn write_queries(
    call: &BackwardContext<'_>,
    strip: &Strip,
    queries: &QueryGradients<'_>,
    block: &[usize],
    d_q: &mut [f32],
) {
    let PageLayout { width, padded, .. } = call.shape;
    let share = call.heads.group_size();
    for (&row, from) in block.iter().zip(d_q.chunks_exact_mut(share * padded)) {
        // SAFETY: concurrent tasks write different rows, different heads or different buffers.
        let to = unsafe { queries.to.part(queries.at(row), share * width) };
        for (to, from) in to
            .chunks_exact_mut(width)
            .zip(from.chunks_exact_mut(padded))
        {
            let from = &mut from[..width];
            for x in from.iter_mut() {
                *x *= call.heads.scale();
            }
            add(to, from, call.is_first(strip));
        }
    }
}

/// Loads one range of keys (a strip) for one KV head: copies the keys to `k`, and writes transposed
/// copies of the keys and values in the layout of KV pages.
#[inline(always)]
fn load_keys(
    call: &BackwardContext<'_>,
    strip: &Strip,
    key_head: usize,
    k: &mut [f32],
    k_pages: &mut [f32],
    v_pages: &mut [f32],
) {
    let PageLayout { width, padded, .. } = call.shape;
    let n = strip.keys.len();
    let at = |j: usize| (strip.keys.start + j) * call.heads.key_row() + key_head * width;
    for (j, to) in k.chunks_exact_mut(padded).enumerate().take(n) {
        to[..width].copy_from_slice(&call.rows.k[at(j)..][..width]);
    }
    for (matrix, pages) in [(call.rows.k, k_pages), (call.rows.v, v_pages)] {
        for (page, to) in pages.chunks_exact_mut(PAGE * width).enumerate() {
            let rows: [Option<&[f32]>; LANES] = std::array::from_fn(|lane| {
                let j = page * PAGE + lane;
                (j < n).then(|| &matrix[at(j)..][..width])
            });
            transpose(simd_level(), &rows, width, to);
        }
    }
}

/// Copies one row's scaled query and output gradient, and returns the row's softmax statistics and
/// mask bounds (see [`RowBlock::numbers`]). `out` is scratch memory.
#[inline(always)]
fn load_row<V: Lanes>(
    call: &BackwardContext<'_>,
    run: &SeenBy,
    row: usize,
    head: usize,
    q: &mut [f32],
    d_out: &mut [f32],
    out: &mut [f32],
) -> [f32; 5] {
    let (heads, width) = (call.heads, call.shape.width);
    let at = row * heads.query_row() + head * width;
    for (to, x) in q[..width].iter_mut().zip(&call.rows.q[at..at + width]) {
        *to = x * heads.scale();
    }
    d_out[..width].copy_from_slice(&call.d_out[at..at + width]);
    d_out[width..].fill(0.0);
    out[..width].copy_from_slice(&call.out[at..at + width]);
    out[width..].fill(0.0);
    let mut dot = V::splat(0.0);
    for (d, out) in d_out.chunks_exact(LANES).zip(out.chunks_exact(LANES)) {
        // SAFETY: each chunk has sixteen floats.
        dot = unsafe { V::load(d.as_ptr()).fma(V::load(out.as_ptr()), dot) };
    }
    let stats = &call.stats[(row * heads.queries + head) * 2..][..2];
    let seen = (run.first + row - run.rows.start).min(run.most);
    let hidden = run.hidden(row, call.rows.window);
    [stats[0], stats[1], dot.sum(), seen as f32, hidden as f32]
}

dispatch_simd! {
    fn strip(
        call: &BackwardContext<'_>,
        strip: &Strip,
        key_head: usize,
        queries: &QueryGradients<'_>,
        scratch: &mut [f32],
    ) = strip_body
}

/// Computes the contribution of one block of query rows and one range of keys to the gradients of
/// q, k and v.
///
/// # Safety
/// The pointers in `keys` and `rows` must be valid for their documented shapes, and the block must
/// not be empty.
#[inline(always)]
unsafe fn block_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    shape: PageLayout,
    keys: &StripKeys,
    rows: &RowBlock,
) {
    let padded = shape.padded;
    // SAFETY: the block is not empty, so `rows.n - 1` is a valid row.
    let most = unsafe { rows.seen(rows.n - 1) };
    for from in (0..most).step_by(KEYS) {
        let to = most.min(from + KEYS);
        let tiles = rows.n.div_ceil(M);
        for t in 0..tiles {
            let (first, end) = (t * rows.n / tiles, (t + 1) * rows.n / tiles);
            // SAFETY: `first..end` are rows of the block, and `from` is a key of the strip.
            by_rows!(end - first, M, |R| unsafe {
                weights::<V, R, P, C>(shape, keys, rows, first, from);
            });
        }
        let mut row = 0;
        for page in (from..to).step_by(PAGE) {
            // Skip the rows that don't attend to this page.
            // SAFETY: the block's last row attends to this page, so `row` stays below `rows.n`.
            while unsafe { rows.seen(row) } <= page {
                row += 1;
            }
            let count = PAGE.min(to - page);
            let tiles = count.div_ceil(M);
            for t in 0..tiles {
                let (first, end) = (t * count / tiles, (t + 1) * count / tiles);
                let factors = |m: *mut f32| Factors {
                    at: m.wrapping_add(row * STRIDE + page - from + first),
                    row: 1,
                    step: STRIDE,
                };
                let place = (page + first) * padded;
                let (p, d_s) = (factors(rows.p), factors(rows.d_s));
                // SAFETY: `page + first..page + end` are keys of the strip, and `row..rows.n` are
                // rows of the block.
                by_rows!(end - first, M, |R| unsafe {
                    let (d_out, q) = (rows.d_out.add(row * padded), rows.q.add(row * padded));
                    let (d_v, d_k) = (keys.d_v.add(place), keys.d_k.add(place));
                    add_rows::<V, R, C>(p, d_out, padded, rows.n - row, d_v);
                    add_rows::<V, R, C>(d_s, q, padded, rows.n - row, d_k);
                });
            }
        }
    }
}

/// Computes the attention weights and score gradients of R rows starting at `first`, for the keys
/// starting at `from`, and accumulates the query gradients.
///
/// # Safety
/// The pointers in `keys` and `rows` must be valid for their documented shapes, and `first + R`
/// must not exceed `rows.n`.
#[inline(always)]
unsafe fn weights<V: Lanes, const R: usize, const P: usize, const C: usize>(
    shape: PageLayout,
    keys: &StripKeys,
    rows: &RowBlock,
    first: usize,
    from: usize,
) {
    let PageLayout { width, padded, .. } = shape;
    // SAFETY: the R rows lie inside the block, and only pages that hold keys of the strip are read.
    // At most `KEYS` weights are written per row, which fits into `STRIDE`.
    unsafe {
        let n: [usize; R] =
            std::array::from_fn(|r| rows.seen(first + r).saturating_sub(from).min(KEYS));
        let count = n[R - 1].div_ceil(PAGE);
        let (p, d_s) = (rows.p.add(first * STRIDE), rows.d_s.add(first * STRIDE));
        let products = [(rows.q, keys.k_pages, p), (rows.d_out, keys.v_pages, d_s)];
        for (x, pages, to) in products {
            let x = x.add(first * padded);
            let page = |i: usize| pages.add((from + i * PAGE) * width);
            tile::all_scores::<V, f32, R, P>(x, padded, width, page, count, to, STRIDE);
        }
        for r in 0..R {
            let numbers = *rows.numbers.add(first + r);
            let [max, inverse, dot, ..] = numbers.map(V::splat);
            let hidden = (numbers[4] as usize).saturating_sub(from);
            for i in 0..count {
                let at = r * STRIDE + i * PAGE;
                let seen = n[r].saturating_sub(i * PAGE);
                let weight = V::load(p.add(at)).sub(max).exp().mul(inverse);
                let mut weight = weight.first(seen, 0.0);
                if hidden > i * PAGE {
                    weight = weight.sub(weight.first(hidden - i * PAGE, 0.0));
                }
                // The gradient of a softmax is ds_j = p_j (dp_j − Σ_i p_i dp_i), and here the sum is d_out · out.
                let d = weight.mul(V::load(d_s.add(at)).sub(dot)).first(seen, 0.0);
                weight.store(p.add(at));
                d.store(d_s.add(at));
            }
        }
        if count > 0 {
            let factors = Factors {
                at: d_s,
                row: STRIDE,
                step: 1,
            };
            let k = keys.k.add(from * padded);
            add_rows::<V, R, C>(factors, k, padded, n[R - 1], rows.d_q.add(first * padded));
        }
    }
}

/// Adds a weighted sum of `rows` to each row of `to`: `to[r] += Σ_l factors[r, l] · rows[l]`. Every
/// row has `padded` floats.
///
/// # Safety
/// `to` must have R rows, `rows` must have n rows, and `factors` must be valid for R by n values.
#[inline(always)]
unsafe fn add_rows<V: Lanes, const R: usize, const C: usize>(
    factors: Factors,
    rows: *const f32,
    padded: usize,
    n: usize,
    to: *mut f32,
) {
    let columns = padded / LANES;
    let mut c = 0;
    // SAFETY: `rows` has n rows and `to` has R rows of `padded` floats, and `c` stays below `padded
    // / LANES`.
    unsafe {
        while c + C <= columns {
            let (from, to) = (rows.add(c * LANES), to.add(c * LANES));
            let mut acc = tile::load::<V, R, C>(to, padded);
            tile::sum_rows(&mut acc, factors, from, padded, n, None);
            tile::store(&acc, to, padded);
            c += C;
        }
        while c < columns {
            let (from, to) = (rows.add(c * LANES), to.add(c * LANES));
            let mut acc = tile::load::<V, R, 1>(to, padded);
            tile::sum_rows(&mut acc, factors, from, padded, n, None);
            tile::store(&acc, to, padded);
            c += 1;
        }
    }
}
