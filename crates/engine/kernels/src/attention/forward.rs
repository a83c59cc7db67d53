//! Attention over the paged KV cache, for decoding, chunked prefill and training.

use std::{collections::HashSet, ops::Range};

use half::f16;

use super::{
    CHUNK, Heads, PAGE, Pages,
    chunk::{STRIDE, SoftmaxState, combine, one_chunk},
    dtype::{KvDtype, KvElement},
    lanes::{Lanes, dispatch_simd},
    pages::PageLayout,
    prefill,
    tile::by_rows,
    with_scratch,
};
use crate::{
    SimdLevel, loop_trace, simd_level,
    thread_pool::{self, Shared},
};

/// Query rows at consecutive positions of one sequence.
#[derive(Clone, Copy, Debug)]
pub struct Span<'a> {
    /// The index of the span's first row in q and out.
    pub start: usize,
    /// The number of rows.
    pub len: usize,
    /// The position of the first row in its sequence.
    pub first: usize,
    /// The sequence's page table, indexed by position / [`PAGE`]. The pages must already contain
    /// the keys of these rows.
    pub table: &'a [u32],
    /// The sliding window: how many positions a row attends to, including its own. With
    /// [`NO_WINDOW`](super::NO_WINDOW) a row attends to all earlier positions.
    pub window: usize,
}

impl Span<'_> {
    /// The indices of the chunks (groups of `CHUNK` key positions) that the span's first query
    /// attends to.
    fn chunks(&self) -> Range<usize> {
        let seen = self.first + 1;
        seen.saturating_sub(self.window) / CHUNK..seen.div_ceil(CHUNK)
    }
}

/// The most rows that one thread pool task computes, rounded up to whole tokens. Each token
/// contributes one row for every query head that shares the KV head.
const TASK_ROWS: usize = 192;

/// A task gains from copying keys and values, as [`prefill`] does, if it has at least this many rows
/// and keys. Fewer keys stay in the cache anyway.
const MIN_PREFILL_ROWS: usize = 24;
const MIN_PREFILL_KEYS: usize = 192;

/// The maximum number of query rows whose results are kept in SIMD registers at once.
const ROWS: usize = 6;

/// The inputs and outputs that all parallel tasks of one attention forward pass share.
pub(super) struct ForwardContext<'a> {
    pub(super) q: &'a [f32],
    pub(super) heads: Heads,
    pub(super) shape: PageLayout,
    pub(super) pages: &'a Pages,
    pub(super) layer: usize,
    pub(super) spans: &'a [Span<'a>],
    out: Shared<'a, f32>,
    stats: Option<Shared<'a, f32>>,
    /// The partial results of tasks that each process a single chunk of keys, as in flash decoding.
    /// For each query row they hold the largest score, the sum of exponentials and the weighted sum
    /// of values.
    parts: Shared<'a, f32>,
}

impl ForwardContext<'_> {
    fn is_prefill(&self, task: &Task) -> bool {
        let rows = task.rows.len() * self.heads.group_size();
        let keys = self.spans[task.span].first + task.rows.end;
        task.part.is_none() && rows >= MIN_PREFILL_ROWS && keys >= MIN_PREFILL_KEYS
    }

    /// Returns the row in q and out, and the query head, of a task's row `r`.
    #[inline(always)]
    pub(super) fn row_and_head(&self, task: &Task, r: usize) -> (usize, usize) {
        let group_size = self.heads.group_size();
        let row = self.spans[task.span].start + task.rows.start + r / group_size;
        (row, task.key_head * group_size + r % group_size)
    }
}

/// The work of one thread pool task: consecutive query rows of one sequence, for one KV head.
pub(super) struct Task {
    pub(super) span: usize,
    pub(super) rows: Range<usize>,
    pub(super) key_head: usize,
    /// Set if the task processes only one chunk of keys. Holds the chunk's index and the index in
    /// `parts` at which the task stores its partial result.
    part: Option<(usize, usize)>,
}

/// Computes attention for the query rows in `spans`, over one layer of the paged KV cache. The
/// spans must be sorted by row. `q` and `out` have the shape `[rows, queries * width]`. `stats` has
/// the shape `[rows, queries, 2]`, and receives each head's largest score and the reciprocal of its
/// softmax denominator, `1/Σexp(score-largest)`.
///
/// # Panics
/// When a span lies outside of q, out or its page table, or starts before the end of the previous
/// span.
pub fn attend(
    pages: &Pages,
    layer: usize,
    spans: &[Span<'_>],
    q: &[f32],
    out: &mut [f32],
    stats: Option<&mut [f32]>,
) {
    attend_at(simd_level(), pages, layer, spans, q, out, stats);
}

/// Runs [`attend`] at the given SIMD level, or at the one in use if that is lower.
pub fn attend_at(
    level: SimdLevel,
    pages: &Pages,
    layer: usize,
    spans: &[Span<'_>],
    q: &[f32],
    out: &mut [f32],
    stats: Option<&mut [f32]>,
) {
    let heads = pages.heads();
    let rows = out.len() / heads.query_row();
    assert!(
        q.len() == out.len()
            && stats
                .as_ref()
                .is_none_or(|s| s.len() == rows * heads.stats_row()),
        "attend: q, out or stats has the wrong length"
    );
    let mut end = 0;
    for s in spans {
        assert!(
            end <= s.start && s.start + s.len <= rows && s.first + s.len <= s.table.len() * PAGE,
            "attend: a span of query rows is out of order, or extends past the end of q or of its page table"
        );
        end = s.start + s.len;
    }
    let shape = PageLayout::new(heads);
    let (tasks, parts) = split_tasks(spans, heads);
    let mut part_memory = vec![0f32; parts * heads.group_size() * (shape.padded + 2)];
    let call = ForwardContext {
        q,
        heads,
        shape,
        pages,
        layer,
        spans,
        out: Shared::new(out),
        stats: stats.map(Shared::new),
        parts: Shared::new(&mut part_memory),
    };
    let room = ROWS * (STRIDE + 3 * shape.padded);
    let compute = |task: &Task| {
        if call.is_prefill(task) {
            prefill::compute(level, &call, task);
        } else {
            with_scratch(room, |scratch| block(level, &call, task, scratch));
        }
    };
    if tasks.iter().any(|task| call.is_prefill(task)) {
        // Later rows attend to more keys. Their tasks run first, so that the threads end together.
        thread_pool::for_each(tasks.len(), |i| compute(&tasks[tasks.len() - 1 - i]));
    } else {
        loop_trace::next_loop_streams(|| cached_bytes(pages, spans));
        // Decoding is bound by memory, and each task prefetches the keys of the next head.
        thread_pool::for_each_in_ranges(tasks.len(), |i| compute(&tasks[i]));
    }
    if parts > 0 {
        join(level, &call, &tasks);
    }
}

/// Returns the size of the keys and values that the spans attend to. Shared pages count once.
fn cached_bytes(pages: &Pages, spans: &[Span<'_>]) -> usize {
    let mut seen = HashSet::<u32>::new();
    for span in spans {
        let first = (span.first + 1).saturating_sub(span.window) / PAGE;
        seen.extend(&span.table[first..(span.first + span.len).div_ceil(PAGE)]);
    }
    seen.len() * Pages::page_bytes(pages.heads(), pages.dtype(), 1)
}

/// Splits the query rows into thread pool tasks. Also returns the number of tasks that process only
/// one chunk of keys, and so produce a partial result.
fn split_tasks(spans: &[Span<'_>], heads: Heads) -> (Vec<Task>, usize) {
    let count_blocks = |tokens| spans.iter().map(|s| s.len.div_ceil(tokens)).sum::<usize>();
    let are_few = |blocks: usize| blocks * heads.keys < 4 * thread_pool::threads();
    // Each block of rows reads all of its keys again, so blocks shrink only to keep the threads busy.
    let mut tokens = TASK_ROWS.div_ceil(heads.group_size());
    while are_few(count_blocks(tokens)) && tokens / 2 * heads.group_size() > MIN_PREFILL_ROWS {
        tokens /= 2;
    }
    let blocks = count_blocks(tokens);
    // In a small decoding batch, the chunks of a long sequence are split across threads, as in
    // flash decoding.
    let few = are_few(blocks);
    let (mut tasks, mut parts) = (Vec::with_capacity(blocks * heads.keys), 0);
    for (i, span) in spans.iter().enumerate() {
        let chunks = span.chunks();
        for from in (0..span.len).step_by(tokens) {
            let rows = from..span.len.min(from + tokens);
            for key_head in 0..heads.keys {
                let task = |part| Task {
                    span: i,
                    rows: rows.clone(),
                    key_head,
                    part,
                };
                if few && span.len == 1 && chunks.len() > 1 {
                    let places = parts..parts + chunks.len();
                    tasks.extend(chunks.clone().zip(places).map(|part| task(Some(part))));
                    parts += chunks.len();
                } else {
                    tasks.push(task(None));
                }
            }
        }
    }
    (tasks, parts)
}

#[inline(always)]
fn block_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    call: &ForwardContext<'_>,
    task: &Task,
    scratch: &mut [f32],
) {
    let rows = task.rows.len() * call.heads.group_size();
    // Divide the rows about evenly among the register tiles.
    let tiles = rows.div_ceil(M);
    for t in 0..tiles {
        let (from, to) = (t * rows / tiles, (t + 1) * rows / tiles);
        by_rows!(to - from, M, |R| match call.pages.dtype() {
            KvDtype::F32 => outlined_tile::<V, f32, R, P, C>(call, task, from, scratch),
            KvDtype::F16 => outlined_tile::<V, f16, R, P, C>(call, task, from, scratch),
        });
    }
}

#[inline(always)]
fn outlined_tile<V: Lanes, T: KvElement, const R: usize, const P: usize, const C: usize>(
    call: &ForwardContext<'_>,
    task: &Task,
    from: usize,
    scratch: &mut [f32],
) {
    V::outline(
        #[inline(always)]
        || tile_rows::<V, T, R, P, C>(call, task, from, scratch),
    );
}

dispatch_simd! {
    fn block(call: &ForwardContext<'_>, task: &Task, scratch: &mut [f32]) = block_body
}

/// Computes attention for rows `from..from + R` of a task. Each token contributes one row for every
/// query head that shares the KV head.
#[inline(always)]
fn tile_rows<V: Lanes, T: KvElement, const R: usize, const P: usize, const C: usize>(
    call: &ForwardContext<'_>,
    task: &Task,
    from: usize,
    scratch: &mut [f32],
) {
    let padded = call.shape.padded;
    let (share, span) = (call.heads.group_size(), &call.spans[task.span]);
    let row = |r: usize| task.rows.start + (from + r) / share;
    let (q, rest) = scratch.split_at_mut(R * padded);
    let (scores, rest) = rest.split_at_mut(R * STRIDE);
    let (values, rest) = rest.split_at_mut(R * padded);
    let more = &mut rest[..R * padded];
    scale_queries::<V>(call, task, from, q);
    let seen: [usize; R] = std::array::from_fn(|r| span.first + row(r) + 1);
    // For each query row, count the key positions that are masked because they lie before its
    // sliding window.
    let hidden = seen.map(|n| n.saturating_sub(span.window));
    let mut state = SoftmaxState::<R> {
        max: [0.0; R],
        sum: [0.0; R],
        values: values.as_mut_ptr(),
    };
    let more = more.as_mut_ptr();
    let chunks = match task.part {
        Some((chunk, _)) => chunk..chunk + 1,
        None => hidden[0] / CHUNK..seen[R - 1].div_ceil(CHUNK),
    };
    let first = chunks.start;
    for chunk in chunks {
        let inside = |n: usize| n.saturating_sub(chunk * CHUNK).min(CHUNK);
        let (n, hidden) = (seen.map(inside), hidden.map(inside));
        let mut next = SoftmaxState::<R> {
            max: [0.0; R],
            sum: [0.0; R],
            values: if chunk == first { state.values } else { more },
        };
        // SAFETY: `q`, `scores`, `values` and `more` were split from the scratch memory with R rows
        // each.
        unsafe {
            one_chunk::<V, T, R, P, C>(call, task, chunk, n, hidden, q, scores, &mut next);
            if chunk == first {
                state = next;
                continue;
            }
            for r in (0..R).filter(|r| n[*r] > hidden[*r]) {
                let (to, from) = (state.values.add(r * padded), next.values.add(r * padded));
                let add = (next.max[r], next.sum[r], from.cast_const());
                (state.max[r], state.sum[r]) =
                    combine::<V>(state.max[r], state.sum[r], to, add, padded);
            }
        }
    }
    // SAFETY: `state.values` holds R rows of `padded` floats.
    let values = unsafe { std::slice::from_raw_parts(state.values, R * padded) };
    write_rows::<V>(call, task, from, &state.max, &state.sum, values);
}

/// Fills the rows of `q` with the task's queries from row `from` on, times the softmax scale.
#[inline(always)]
fn scale_queries<V: Lanes>(call: &ForwardContext<'_>, task: &Task, from: usize, q: &mut [f32]) {
    let PageLayout { width, padded, .. } = call.shape;
    V::outline(
        #[inline(always)]
        || {
            let scale = call.heads.scale();
            for (r, to) in q.chunks_mut(padded).enumerate() {
                let (row, head) = call.row_and_head(task, from + r);
                let at = row * call.heads.query_row() + head * width;
                for (to, x) in to.iter_mut().zip(&call.q[at..at + width]) {
                    *to = x * scale;
                }
            }
        },
    );
}

/// Writes the results of the task's rows from row `from` on.
#[inline(always)]
fn write_rows<V: Lanes>(
    call: &ForwardContext<'_>,
    task: &Task,
    from: usize,
    max: &[f32],
    sum: &[f32],
    values: &[f32],
) {
    V::outline(
        #[inline(always)]
        || {
            for (r, values) in values.chunks(call.shape.padded).enumerate() {
                write_row(call, task, from + r, max[r], sum[r], values);
            }
        },
    );
}

/// Writes the result of a task's row `r` to `out`. If the task processed only one chunk of keys,
/// the result is partial and goes to `parts` instead.
#[inline(always)]
fn write_row(call: &ForwardContext<'_>, task: &Task, r: usize, max: f32, sum: f32, values: &[f32]) {
    let share = call.heads.group_size();
    if let Some((_, part)) = task.part {
        let size = values.len() + 2;
        // SAFETY: each partial result is written by exactly one task.
        let part = unsafe { call.parts.part((part * share + r) * size, size) };
        (part[0], part[1]) = (max, sum);
        part[2..].copy_from_slice(values);
    } else {
        let (row, head) = call.row_and_head(task, r);
        finish(call, row, head, max, sum, values);
    }
}

/// Writes the attention output of one row and head: the weighted sum of values divided by the
/// softmax denominator.
#[inline(always)]
pub(super) fn finish(
    call: &ForwardContext<'_>,
    row: usize,
    head: usize,
    max: f32,
    sum: f32,
    values: &[f32],
) {
    let width = call.shape.width;
    let inverse = 1.0 / sum;
    let at = row * call.heads.query_row() + head * width;
    // SAFETY: each row and head is written once, either by its task or by the thread that combines
    // partial results.
    let out = unsafe { call.out.part(at, width) };
    for (o, v) in out.iter_mut().zip(values) {
        *o = v * inverse;
    }
    if let Some(stats) = &call.stats {
        // SAFETY: the statistics of each row and head are written once, by the thread that writes
        // its output.
        let stats = unsafe { stats.part((row * call.heads.queries + head) * 2, 2) };
        stats.copy_from_slice(&[max, inverse]);
    }
}

#[inline(always)]
fn join_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    call: &ForwardContext<'_>,
    tasks: &[Task],
) {
    let (share, padded) = (call.heads.group_size(), call.shape.padded);
    let size = padded + 2;
    let chunks = |task: &Task| call.spans[task.span].chunks();
    let first = |t: &&Task| t.part.is_some_and(|(chunk, _)| chunk == chunks(t).start);
    for task in tasks.iter().filter(first) {
        let span = &call.spans[task.span];
        let part = task.part.map_or(0, |p| p.1);
        let chunks = chunks(task).len();
        for r in 0..share {
            // SAFETY: all tasks have finished, so only this thread accesses the partial results.
            let state = unsafe { call.parts.part((part * share + r) * size, size) };
            let (head, values) = state.split_at_mut(2);
            let (mut max, mut sum) = (head[0], head[1]);
            for chunk in 1..chunks {
                // SAFETY: this chunk's partial result doesn't overlap the first chunk's, and both
                // hold `padded` values.
                unsafe {
                    let add = call.parts.part(((part + chunk) * share + r) * size, size);
                    let add = (add[0], add[1], add[2..].as_ptr());
                    (max, sum) = combine::<V>(max, sum, values.as_mut_ptr(), add, padded);
                }
            }
            let row = span.start + task.rows.start;
            finish(call, row, task.key_head * share + r, max, sum, values);
        }
    }
}

dispatch_simd! {
    /// Merges the partial attention results of sequences whose keys were split across several
    /// tasks.
    fn join(call: &ForwardContext<'_>, tasks: &[Task]) = join_body
}
