//! The gradients of attention for one strip of keys and one KV head, with the matmuls on AMX.
//!
//! The gradients of keys and values are summed transposed, so the attention weights needn't be.
//!
//! The forward pass computes scores in f32, and the weights are recomputed from its statistics. Scores
//! reach thousands in some models, where an error of bf16's size would change a weight many times over.
//! So queries and keys are each split into rounded values and remainders, and a score has three products.
//!
//! Such scores come from a bias that all keys share, which would also multiply the rounding errors in
//! the gradients of queries. The gradients of a row's scores sum to zero, so subtracting one vector
//! from all keys doesn't change the gradient of its query. We subtract the sequence's first key.

use std::{cell::RefCell, ops::Range};

use super::{
    backward::{BackwardContext, QueryGradients},
    lanes::{LANES, Lanes, dispatch_simd},
    panels::{Output, load},
    pass::{SeenBy, Strip},
    query_row::QueryRow,
};
use crate::{
    matmul::{
        MatrixUnit,
        amx::block::{BLOCK_SIDE, Block, BlockMultiplier, Left, Right},
    },
    memory::{ZeroBytes, resize_buffer},
};

/// The maximum number of query rows that are processed together, unless one token has more.
const ROWS: usize = 192;

/// A matrix of blocks. Those with the same first index are consecutive, so a matmul can sum over them.
struct Grid<T> {
    blocks: Vec<T>,
    inner: usize,
}

impl<T> Default for Grid<T> {
    fn default() -> Self {
        Self {
            blocks: Vec::new(),
            inner: 0,
        }
    }
}

impl<T: ZeroBytes> Grid<T> {
    /// Changes the shape. The contents are then unspecified.
    fn resize(&mut self, outer: usize, inner: usize) {
        self.inner = inner;
        resize_buffer(&mut self.blocks, outer * inner);
    }

    fn line(&self, outer: usize) -> &[T] {
        &self.blocks[outer * self.inner..][..self.inner]
    }

    fn at(&mut self, outer: usize, inner: usize) -> &mut T {
        &mut self.blocks[outer * self.inner + inner]
    }
}

/// A thread keeps these from one strip to the next. A "part" is 32 floats of a head's width.
#[derive(Default)]
struct Buffers {
    /// These are indexed by block of keys and by part, and their blocks are transposed.
    k_transposed: Grid<Right>,
    k_remainders: Grid<Right>,
    v_transposed: Grid<Right>,
    d_k: Grid<Block>,
    d_v: Grid<Block>,
    /// The keys minus the sequence's first, indexed by part and by block of keys.
    k: Grid<Right>,

    /// The current query rows.
    rows: Vec<QueryRow>,
    /// These are indexed by block of rows and by part. The queries are scaled.
    q: Grid<Left>,
    q_remainders: Grid<Left>,
    d_out: Grid<Left>,
    /// These are indexed by part and by block of rows.
    q_transposed: Grid<Left>,
    d_out_transposed: Grid<Left>,

    /// The attention weights of one block of keys and the gradients of its scores, by block of rows.
    weights: Vec<Right>,
    d_scores: Vec<Right>,
    /// The gradients of all scores, by block of rows and by block of keys.
    all_d_scores: Grid<Left>,
}

thread_local! {
    static BUFFERS: RefCell<Buffers> = RefCell::default();
}

struct StripBackward<'a> {
    call: &'a BackwardContext<'a>,
    strip: &'a Strip,
    key_head: usize,
    multiplier: BlockMultiplier,
    buffers: &'a mut Buffers,
    /// Two blocks for intermediate results.
    scratch: [Block; 2],
}

/// Writes the gradients of the strip's keys and values, and adds its share to those of the queries.
pub(super) fn compute(
    unit: MatrixUnit,
    call: &BackwardContext<'_>,
    strip: &Strip,
    key_head: usize,
    queries: &QueryGradients<'_>,
) {
    BUFFERS.with_borrow_mut(|buffers| {
        let mut backward = StripBackward {
            call,
            strip,
            key_head,
            // SAFETY: a strip is one task of the thread pool, and it starts no other kernel.
            multiplier: unsafe { BlockMultiplier::new(unit) },
            buffers,
            scratch: [Block::ZERO; 2],
        };
        backward.resize_buffers();
        run(call.level, &mut backward, queries);
    });
}

dispatch_simd! {
    fn run(backward: &mut StripBackward<'_>, queries: &QueryGradients<'_>) = run_body
}

#[inline(always)]
fn run_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    backward: &mut StripBackward<'_>,
    queries: &QueryGradients<'_>,
) {
    let (call, strip) = (backward.call, backward.strip);
    backward.load_keys::<V>();

    for run in &strip.seen_by {
        for tokens in call.active_rows(run).chunks(backward.tokens_at_once()) {
            backward.load_rows::<V>(run, tokens);
            for keys in visible_blocks(&backward.buffers.rows) {
                backward.add_block::<V>(keys);
            }
            backward.write_query_gradients::<V>(tokens, queries);
        }
    }

    backward.write_key_gradients::<V>();
}

/// The blocks of keys that any of these consecutive rows attends to.
fn visible_blocks(rows: &[QueryRow]) -> Range<usize> {
    rows[0].visible.start / BLOCK_SIDE..rows[rows.len() - 1].visible.end.div_ceil(BLOCK_SIDE)
}

/// The indices that belong to block number `block`, out of `count`.
#[inline(always)]
fn block_range(block: usize, count: usize) -> Range<usize> {
    block * BLOCK_SIDE..count.min((block + 1) * BLOCK_SIDE)
}

/// Fills a block with `scale` times the given rows, and pads it with zeros.
#[inline(always)]
fn fill<'a, V: Lanes>(block: &mut Block, mut rows: impl Iterator<Item = &'a [f32]>, scale: f32) {
    for r in 0..BLOCK_SIDE {
        let (whole, rest) = rows.next().unwrap_or_default().as_chunks::<LANES>();
        for half in 0..2 {
            let to = block.vector_mut(r, half);
            if let Some(from) = whole.get(half) {
                *to = load::<V>(from).mul(V::splat(scale)).array();
                continue;
            }
            *to = [0.0; LANES];
            if half == whole.len() {
                for (to, from) in to.iter_mut().zip(rest) {
                    *to = from * scale;
                }
            }
        }
    }
}

/// Subtracts up to 32 values from the start of each row of a block.
#[inline(always)]
fn subtract_from_rows<V: Lanes>(block: &mut Block, values: &[f32]) {
    let mut padded = [[0.0; LANES]; 2];
    padded.as_flattened_mut()[..values.len()].copy_from_slice(values);
    for r in 0..BLOCK_SIDE {
        for (half, values) in padded.iter().enumerate() {
            let vector = block.vector_mut(r, half);
            *vector = load::<V>(vector).sub(load(values)).array();
        }
    }
}

/// Writes `scale` times the start of a block's row to `to`, or adds it.
#[inline(always)]
fn write_row<V: Lanes>(block: &Block, row: usize, scale: f32, output: Output, to: &mut [f32]) {
    let adds = output == Output::Accumulate;
    let (whole, rest) = to.as_chunks_mut::<LANES>();
    for (half, to) in whole.iter_mut().enumerate() {
        let term = load::<V>(block.vector(row, half)).mul(V::splat(scale));
        *to = if adds { term.add(load(to)) } else { term }.array();
    }
    for (lane, to) in rest.iter_mut().enumerate() {
        let term = block.vector(row, whole.len())[lane] * scale;
        *to = if adds { term + *to } else { term };
    }
}

impl StripBackward<'_> {
    fn tokens_at_once(&self) -> usize {
        (ROWS / self.call.heads.group_size()).max(1)
    }

    fn parts(&self) -> usize {
        self.call.heads.width.div_ceil(BLOCK_SIDE)
    }

    fn key_blocks(&self) -> usize {
        self.strip.keys.len().div_ceil(BLOCK_SIDE)
    }

    fn resize_buffers(&mut self) {
        let (parts, key_blocks) = (self.parts(), self.key_blocks());
        let rows = self.tokens_at_once() * self.call.heads.group_size();
        let row_blocks = rows.div_ceil(BLOCK_SIDE);
        let b = &mut *self.buffers;

        for grid in [
            &mut b.k_transposed,
            &mut b.k_remainders,
            &mut b.v_transposed,
        ] {
            grid.resize(key_blocks, parts);
        }
        for grid in [&mut b.d_k, &mut b.d_v] {
            grid.resize(key_blocks, parts);
            grid.blocks.fill(Block::ZERO);
        }
        b.k.resize(parts, key_blocks);

        for grid in [&mut b.q, &mut b.q_remainders, &mut b.d_out] {
            grid.resize(row_blocks, parts);
        }
        for grid in [&mut b.q_transposed, &mut b.d_out_transposed] {
            grid.resize(parts, row_blocks);
        }
        resize_buffer(&mut b.weights, row_blocks);
        resize_buffer(&mut b.d_scores, row_blocks);
        b.all_d_scores.resize(row_blocks, key_blocks);
    }

    #[inline(always)]
    fn load_keys<V: Lanes>(&mut self) {
        let (call, strip, key_head) = (self.call, self.strip, self.key_head);
        let (parts, key_blocks) = (self.parts(), self.key_blocks());
        let (b, [block, transposed]) = (&mut *self.buffers, &mut self.scratch);
        let first_key =
            &call.rows.k[strip.root * call.heads.key_row() + key_head * call.heads.width..];
        for keys in 0..key_blocks {
            for part in 0..parts {
                let columns = block_range(part, call.heads.width);
                let starts = block_range(keys, strip.keys.len())
                    .map(|key| call.key_offset(strip, key_head, key));

                let k = starts.clone().map(|at| &call.rows.k[at..][columns.clone()]);
                fill::<V>(block, k, 1.0);
                block.transpose::<V>(transposed);
                transposed.round_to_right::<V>(b.k_transposed.at(keys, part));
                transposed.keep_remainders::<V>();
                transposed.round_to_right::<V>(b.k_remainders.at(keys, part));
                subtract_from_rows::<V>(block, &first_key[columns.clone()]);
                block.round_to_right::<V>(b.k.at(part, keys));

                let v = starts.map(|at| &call.rows.v[at..][columns.clone()]);
                fill::<V>(block, v, 1.0);
                block.transpose::<V>(transposed);
                transposed.round_to_right::<V>(b.v_transposed.at(keys, part));
            }
        }
    }

    /// Makes the query rows of `tokens`, which belong to `run`, the current ones.
    #[inline(always)]
    fn load_rows<V: Lanes>(&mut self, run: &SeenBy, tokens: &[usize]) {
        let (call, heads, parts) = (self.call, self.call.heads, self.parts());
        let (b, [block, transposed]) = (&mut *self.buffers, &mut self.scratch);
        let first_head = self.key_head * heads.group_size();
        b.rows.clear();
        for &token in tokens {
            for head in first_head..first_head + heads.group_size() {
                b.rows.push(QueryRow::new::<V>(call, run, token, head));
            }
        }

        for (index, rows) in b.rows.chunks(BLOCK_SIDE).enumerate() {
            for part in 0..parts {
                let columns = block_range(part, heads.width);
                let starts = rows.iter().map(|row| row.place.start);

                let q = starts.clone().map(|at| &call.rows.q[at..][columns.clone()]);
                fill::<V>(block, q, heads.scale());
                block.round_to_left::<V>(b.q.at(index, part));
                block.transpose::<V>(transposed);
                transposed.round_to_left::<V>(b.q_transposed.at(part, index));
                block.keep_remainders::<V>();
                block.round_to_left::<V>(b.q_remainders.at(index, part));

                let d_out = starts.map(|at| &call.d_out[at..][columns.clone()]);
                fill::<V>(block, d_out, 1.0);
                block.round_to_left::<V>(b.d_out.at(index, part));
                block.transpose::<V>(transposed);
                transposed.round_to_left::<V>(b.d_out_transposed.at(part, index));
            }
        }
    }

    /// Adds the terms of the current rows to the gradients of one block of keys and of its values, and
    /// keeps the gradients of the scores.
    #[inline(always)]
    fn add_block<V: Lanes>(&mut self, keys: usize) {
        let (parts, first_key) = (self.parts(), keys * BLOCK_SIDE);
        let (b, [weights, d_scores]) = (&mut *self.buffers, &mut self.scratch);
        let first_row = b.rows.partition_point(|row| row.visible.end <= first_key);
        let row_blocks = first_row / BLOCK_SIDE..b.rows.len().div_ceil(BLOCK_SIDE);

        for index in row_blocks.clone() {
            let (q, k) = (b.q.line(index), b.k_transposed.line(keys));
            let scores = [
                (b.q_remainders.line(index), k),
                (q, b.k_remainders.line(keys)),
                (q, k),
            ];
            self.multiplier.multiply(&scores, weights);
            let d_weights = (b.d_out.line(index), b.v_transposed.line(keys));
            self.multiplier.multiply(&[d_weights], d_scores);

            // The rows of the padding have zeros in both blocks, and keep them.
            for (r, row) in b.rows[block_range(index, b.rows.len())].iter().enumerate() {
                for half in 0..2 {
                    let (scores, d) = (weights.vector_mut(r, half), d_scores.vector_mut(r, half));
                    row.softmax_backward::<V>(first_key + half * LANES, scores, d);
                }
            }
            weights.round_to_right::<V>(&mut b.weights[index]);
            d_scores.round_to_right::<V>(&mut b.d_scores[index]);
            d_scores.round_to_left::<V>(b.all_d_scores.at(index, keys));
        }

        for part in 0..parts {
            let q = &b.q_transposed.line(part)[row_blocks.clone()];
            let product = (q, &b.d_scores[row_blocks.clone()]);
            self.multiplier.multiply_add(product, b.d_k.at(keys, part));

            let d_out = &b.d_out_transposed.line(part)[row_blocks.clone()];
            let product = (d_out, &b.weights[row_blocks.clone()]);
            self.multiplier.multiply_add(product, b.d_v.at(keys, part));
        }
    }

    /// Computes the gradients of the current rows, and adds them to those from earlier strips.
    #[inline(always)]
    fn write_query_gradients<V: Lanes>(&mut self, tokens: &[usize], queries: &QueryGradients<'_>) {
        let (heads, parts) = (self.call.heads, self.parts());
        let (group_size, scale) = (heads.group_size(), heads.scale());
        let output = if self.call.is_first(self.strip) {
            Output::Overwrite
        } else {
            Output::Accumulate
        };
        let (b, d_q) = (&*self.buffers, &mut self.scratch[0]);
        for (index, rows) in b.rows.chunks(BLOCK_SIDE).enumerate() {
            let mut starts = [0; BLOCK_SIDE];
            for (start, r) in starts.iter_mut().zip(block_range(index, b.rows.len())) {
                *start = queries.at(tokens[r / group_size]) + r % group_size * heads.width;
            }

            let keys = visible_blocks(rows);
            let d_scores = &b.all_d_scores.line(index)[keys.clone()];
            for part in 0..parts {
                let k = &b.k.line(part)[keys.clone()];
                self.multiplier.multiply(&[(d_scores, k)], d_q);

                let columns = block_range(part, heads.width);
                for (r, start) in starts[..rows.len()].iter().enumerate() {
                    // SAFETY: concurrent tasks write different rows, different heads or different buffers.
                    let to = unsafe { queries.to.part(start + columns.start, columns.len()) };
                    write_row::<V>(d_q, r, scale, output, to);
                }
            }
        }
    }

    #[inline(always)]
    fn write_key_gradients<V: Lanes>(&mut self) {
        let (call, strip, key_blocks) = (self.call, self.strip, self.key_blocks());
        let (b, block) = (&*self.buffers, &mut self.scratch[0]);
        for (all, own) in [(&call.d_k, &b.d_k), (&call.d_v, &b.d_v)] {
            for keys in 0..key_blocks {
                for (part, transposed) in own.line(keys).iter().enumerate() {
                    transposed.transpose::<V>(block);
                    let columns = block_range(part, call.heads.width);
                    for (r, key) in block_range(keys, strip.keys.len()).enumerate() {
                        let at = call.key_offset(strip, self.key_head, key) + columns.start;
                        // SAFETY: no two tasks have the same strip and KV head, so the slices don't overlap.
                        let to = unsafe { all.part(at, columns.len()) };
                        write_row::<V>(block, r, 1.0, Output::Overwrite, to);
                    }
                }
            }
        }
    }
}
