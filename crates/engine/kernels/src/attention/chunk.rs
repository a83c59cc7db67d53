//! Attention of a few query rows over one chunk of cached keys, and the online softmax that joins chunks.

use std::ops::Range;

use super::{
    CHUNK, PAGE,
    dtype::{KvElement, elements},
    forward::{ForwardContext, Task},
    lanes::{LANES, Lanes},
    pages::PageLayout,
    tile::{self, Factors},
};

/// The row stride of the attention scores, in floats. The stride is one SIMD register longer than a
/// row of `CHUNK` scores, so that consecutive rows map to different CPU cache sets.
pub(super) const STRIDE: usize = CHUNK + LANES;

/// The online softmax state of R rows: the largest score, the sum of exponentials, and the weighted
/// values `[R][padded]`.
pub(super) struct SoftmaxState<const R: usize> {
    pub(super) max: [f32; R],
    pub(super) sum: [f32; R],
    pub(super) values: *mut f32,
}

/// Computes attention over one chunk. Row r attends to the chunk's positions `hidden[r]..n[r]`.
/// Both bounds are non-decreasing in r.
///
/// # Safety
/// `q` has R rows of `padded` floats, `scores` R of `STRIDE`, and `state.values` R of `padded`.
#[inline(always)]
pub(super) unsafe fn one_chunk<
    V: Lanes,
    T: KvElement,
    const R: usize,
    const P: usize,
    const C: usize,
>(
    call: &ForwardContext<'_>,
    task: &Task,
    chunk: usize,
    n: [usize; R],
    hidden: [usize; R],
    q: &[f32],
    scores: &mut [f32],
    state: &mut SoftmaxState<R>,
) {
    let PageLayout { width, padded, .. } = call.shape;
    let count = n[R - 1].div_ceil(PAGE);
    let table = &call.spans[task.span].table[chunk * (CHUNK / PAGE)..][..count];
    let page = head_pages::<T>(call, task, table);
    let out = scores.as_mut_ptr();
    // SAFETY: each page holds `[width][16]` keys for this head, `q` has R rows of `padded` floats,
    // and `scores` has R rows of `STRIDE` floats.
    unsafe { tile::all_scores::<V, T, R, P>(q.as_ptr(), padded, width, page, count, out, STRIDE) };
    for r in (0..R).filter(|r| n[*r] > 0) {
        // SAFETY: row r of the scores has n[r] floats, and space for whole registers.
        (state.max[r], state.sum[r]) =
            unsafe { softmax::<V>(out.add(r * STRIDE), n[r], hidden[r]) };
    }
    // First sum over the positions that all rows attend to, then over those that only later rows
    // attend to.
    let p = Factors {
        at: scores.as_ptr(),
        row: STRIDE,
        step: 1,
    };
    let values = |i: usize, column: usize| page(i).wrapping_add(call.shape.keys() + column * LANES);
    // SAFETY: each page holds `[16][padded]` values for this head, and `scores` and `state.values`
    // have R rows.
    unsafe { sum_columns::<V, T, R, C>(p, values, n[0], padded, state.values) };
    for r in (1..R).filter(|r| n[*r] > n[0]) {
        // SAFETY: r is less than R, and the `count` pages cover the first n[r] positions.
        unsafe {
            let p = Factors {
                at: p.at.add(r * STRIDE),
                ..p
            };
            let out = state.values.add(r * padded);
            add_to_row::<V, T>(call, task, table, p, n[0]..n[r], out);
        }
    }
}

/// Returns a function that finds the keys of the task's KV head in page number i of `table`. The
/// head's values follow its keys.
#[inline(always)]
fn head_pages<T: KvElement>(
    call: &ForwardContext<'_>,
    task: &Task,
    table: &[u32],
) -> impl Fn(usize) -> *const T + Copy {
    let at = task.key_head * call.shape.head();
    move |i| elements::<T>(call.pages.page(call.layer, table[i]))[at..].as_ptr()
}

/// Adds the weighted values of some positions of a chunk to one row of results.
///
/// # Safety
/// `out` has `padded` floats, and `table` and `p` cover the positions.
#[inline(always)]
unsafe fn add_to_row<V: Lanes, T: KvElement>(
    call: &ForwardContext<'_>,
    task: &Task,
    table: &[u32],
    p: Factors,
    Range { start, end }: Range<usize>,
    out: *mut f32,
) {
    let (page, padded) = (head_pages::<T>(call, task, table), call.shape.padded);
    V::outline(
        #[inline(always)]
        || {
            for at in (0..padded).step_by(LANES) {
                let values = |i: usize| page(i).wrapping_add(call.shape.keys() + at);
                // SAFETY: `at` is less than `padded`, which is a multiple of `LANES`.
                unsafe { sum_values::<V, T, 1, 1>(p, values, start, end, padded, out.add(at)) };
            }
        },
    );
}

/// Computes the attention-weighted sum of the first `n` value vectors of a chunk of positions, for
/// R query rows that all attend to those `n` positions.
///
/// # Safety
/// As for [`tile::sum_rows`].
#[inline(always)]
unsafe fn sum_columns<V: Lanes, T: KvElement, const R: usize, const C: usize>(
    p: Factors,
    values: impl Fn(usize, usize) -> *const T,
    n: usize,
    padded: usize,
    out: *mut f32,
) {
    let columns = padded / LANES;
    let mut c = 0;
    // SAFETY: the values and the R rows of `out` have `padded` floats each, and `c` stays below
    // `padded / LANES`.
    unsafe {
        while const { C > 1 } && c + C <= columns {
            sum_values::<V, T, R, C>(p, |i| values(i, c), 0, n, padded, out.add(c * LANES));
            c += C;
        }
        while c < columns {
            sum_values::<V, T, R, 1>(p, |i| values(i, c), 0, n, padded, out.add(c * LANES));
            c += 1;
        }
    }
}

/// Adds the weighted values of positions `from..to` of a chunk to R rows of C registers, or
/// overwrites them if `from` is 0. `page` returns a pointer to a page's values.
///
/// # Safety
/// As for [`tile::sum_rows`].
#[inline(always)]
unsafe fn sum_values<V: Lanes, T: KvElement, const R: usize, const C: usize>(
    p: Factors,
    page: impl Fn(usize) -> *const T,
    from: usize,
    to: usize,
    padded: usize,
    out: *mut f32,
) {
    // SAFETY: `out` has R rows of C registers, `p` has factors up to position `to`, and each step
    // reads only within one page.
    unsafe {
        let mut acc = if from == 0 {
            [[V::splat(0.0); C]; R]
        } else {
            tile::load::<V, R, C>(out, padded)
        };
        let mut j = from;
        while j < to {
            let lane = j % PAGE;
            let n = (PAGE - lane).min(to - j);
            let rows = page(j / PAGE).add(lane * padded);
            // In a KV page, the next head's keys follow this head's values, so prefetch those keys.
            let ahead = Some(PAGE * padded);
            tile::sum_rows(&mut acc, p.from(j), rows, padded, n, ahead);
            j += n;
        }
        tile::store(&acc, out, padded);
    }
}

/// Replaces the first n scores by exp(score - largest), or by 0 if they lie before the sliding
/// window, and pads the last register with zeros. Returns the largest score and the sum.
///
/// # Safety
/// `scores` has n floats and space for whole registers, and n is above 0.
#[inline(always)]
unsafe fn softmax<V: Lanes>(scores: *mut f32, n: usize, hidden: usize) -> (f32, f32) {
    V::outline(
        #[inline(always)]
        // SAFETY: the caller guarantees the same.
        || unsafe { softmax_body::<V>(scores, n, hidden) },
    )
}

/// # Safety
/// As for [`softmax`].
#[inline(always)]
unsafe fn softmax_body<V: Lanes>(scores: *mut f32, n: usize, hidden: usize) -> (f32, f32) {
    if hidden >= n {
        // SAFETY: `scores` is valid for n floats.
        unsafe { std::slice::from_raw_parts_mut(scores, n) }.fill(0.0);
        return (f32::NEG_INFINITY, 0.0);
    }
    // SAFETY: `scores` is valid for n floats, and `hidden` is less than n.
    unsafe { std::slice::from_raw_parts_mut(scores, hidden) }.fill(f32::NEG_INFINITY);
    let last = (n - 1) / LANES;
    let (mut max, mut sum) = (V::splat(f32::NEG_INFINITY), V::splat(0.0));
    // SAFETY: `scores` has room for n floats rounded up to whole registers, and `last` is the last
    // of these registers.
    unsafe {
        let end = scores.add(last * LANES);
        let masked = V::load(end).first(n - last * LANES, f32::NEG_INFINITY);
        masked.store(end);
        for i in 0..=last {
            max = max.max(V::load(scores.add(i * LANES)));
        }
        let largest = max.largest();
        let max = V::splat(largest);
        for i in 0..=last {
            let at = scores.add(i * LANES);
            let p = V::load(at).sub(max).exp();
            p.store(at);
            sum = sum.add(p);
        }
        (largest, sum.sum())
    }
}

/// Merges the online softmax state (largest score, sum of exponentials, weighted values) of one
/// chunk of keys into the state of the earlier chunks.
///
/// # Safety
/// Both `values` have `padded` floats.
#[inline(always)]
pub(super) unsafe fn combine<V: Lanes>(
    max: f32,
    sum: f32,
    values: *mut f32,
    add: (f32, f32, *const f32),
    padded: usize,
) -> (f32, f32) {
    V::outline(
        #[inline(always)]
        || {
            let larger = if add.0 > max { add.0 } else { max };
            let old = V::splat(max - larger).exp();
            let new = V::splat(add.0 - larger).exp();
            let total = V::splat(sum).fma(old, V::splat(add.1).mul(new));
            for at in (0..padded).step_by(LANES) {
                // SAFETY: both rows of values have `padded` floats, which is a multiple of `LANES`.
                unsafe {
                    let more = V::load(add.2.add(at)).mul(new);
                    V::load(values.add(at)).fma(old, more).store(values.add(at));
                }
            }
            (larger, total.array()[0])
        },
    )
}
