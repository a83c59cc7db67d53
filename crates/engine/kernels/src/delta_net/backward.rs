//! The backward pass of Gated DeltaNet.
//!
//! It stores no states. With the error e = v − α S'ᵀk, where S' is the state before a token, and with D
//! as the gradient of the state after it, four sweeps over the tokens give:
//!
//! ```text
//! forwards,  with S:   e
//! backwards, with D:   du = Dᵀk, and so dv = β du and dβ = du·e
//! forwards,  with Sᵀ:  dq = S d_out, and −α S' dv, which is one term of dk
//! backwards, with Dᵀ:  β D e, which is the other
//! ```
//!
//! Scaling a token's decay equals scaling all later outputs and dividing all values from that token on
//! by the same factor. So the gradient of log α is the sum of q·dq − v·dv from that token on.

use std::ops::Range;

use super::{
    DeltaHeads, DeltaRows, HeadRows, Recurrence, each_from_the_start,
    tile::{Sweep, Tile, for_each_tile, scaled},
};
use crate::{
    attention::{
        Segment,
        lanes::{LANES, Lanes, dispatch_simd},
        trees, with_scratch,
    },
    dispatch,
    math::{self, dot},
    simd_level,
    thread_pool::{self, Shared},
};

impl DeltaHeads {
    /// The scratch memory, in floats, that one thread needs in [`backward()`] for `rows` tokens.
    pub fn backward_scratch(&self, rows: usize) -> usize {
        let keys = self.padded_key_width();
        2 * keys * self.value_width + 2 * rows * (keys + self.value_width)
    }

    fn padded_key_width(&self) -> usize {
        self.key_width.next_multiple_of(LANES)
    }
}

/// The output buffers for the gradients. Each is as long as the corresponding input.
struct Gradients<'a> {
    q: Shared<'a, f32>,
    k: Shared<'a, f32>,
    v: Shared<'a, f32>,
    gates: Shared<'a, f32>,
}

/// One vector for each token of a prompt and its completions.
struct Vectors<'a> {
    first_row: usize,
    width: usize,
    floats: &'a mut [f32],
}

impl Vectors<'_> {
    fn of(&self, row: usize) -> &[f32] {
        &self.floats[(row - self.first_row) * self.width..][..self.width]
    }

    fn of_mut(&mut self, row: usize) -> &mut [f32] {
        &mut self.floats[(row - self.first_row) * self.width..][..self.width]
    }
}

/// The inputs and results of the sweeps for one value head.
struct HeadBackward<'a> {
    head: HeadRows<'a>,
    d_out: &'a [f32],
    errors: Vectors<'a>,
    d_updates: Vectors<'a>,
    d_q: Vectors<'a>,
    d_k: Vectors<'a>,
}

/// Computes the gradients of [`forward`](super::forward()) with respect to q, k, v, the logarithm of each
/// decay, and each rate. `d_out` is the gradient of its result. Every float of the gradients is written.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes.
pub fn backward(
    input: DeltaRows<'_>,
    segments: &[Segment],
    d_out: &[f32],
    [d_q, d_k, d_v, d_gates]: [&mut [f32]; 4],
) {
    let (heads, trees) = (input.heads, trees(segments));
    let gradients = Gradients {
        q: Shared::new(d_q),
        k: Shared::new(d_k),
        v: Shared::new(d_v),
        gates: Shared::new(d_gates),
    };
    let share = heads.values / heads.keys;
    thread_pool::for_each(trees.len() * heads.keys, |task| {
        let tree = trees[task / heads.keys];
        let first = task % heads.keys * share;
        for head in first..first + share {
            tree_backward(input.head(head), tree, d_out, &gradients);
        }
    });
}

/// Computes one value head's gradients for a prompt and its completions.
fn tree_backward(head: HeadRows<'_>, tree: &[Segment], d_out: &[f32], gradients: &Gradients<'_>) {
    let heads = head.rows.heads;
    let (keys, values) = (heads.padded_key_width(), heads.value_width);
    let first_row = tree[0].start;
    let rows = tree[tree.len() - 1].rows().end - first_row;
    with_scratch(heads.backward_scratch(rows), |scratch| {
        let (matrices, rest) = scratch.split_at_mut(2 * keys * values);
        let (errors, rest) = rest.split_at_mut(rows * values);
        let (d_updates, rest) = rest.split_at_mut(rows * values);
        let (d_q, d_k) = rest.split_at_mut(rows * keys);
        let vectors = |floats, width| Vectors {
            first_row,
            width,
            floats,
        };
        let mut work = HeadBackward {
            head,
            d_out,
            errors: vectors(errors, values),
            d_updates: vectors(d_updates, values),
            d_q: vectors(d_q, keys),
            d_k: vectors(d_k, keys),
        };
        let mut sweep = |matrix| {
            let size = match matrix {
                Matrix::State | Matrix::Gradient => heads.head_state(),
                Matrix::TransposedState | Matrix::TransposedGradient => keys * values,
            };
            let run = |rows, floats: &mut [f32]| {
                run_sweep(simd_level(), &mut work, matrix, rows, floats);
            };
            let matrices = &mut matrices[..2 * size];
            match matrix {
                Matrix::State | Matrix::TransposedState => each_from_the_start(tree, matrices, run),
                _ => each_from_the_end(tree, matrices, run),
            }
        };
        sweep(Matrix::State);
        sweep(Matrix::Gradient);
        sweep(Matrix::TransposedState);
        sweep(Matrix::TransposedGradient);
        work.write_gradients(tree, gradients);
    });
}

/// Calls `run` for each segment, with the gradient of its last state, which `run` must turn into that of
/// the state before it. `matrices` has room for two.
fn each_from_the_end(
    tree: &[Segment],
    matrices: &mut [f32],
    mut run: impl FnMut(Range<usize>, &mut [f32]),
) {
    let (of_prompt, own) = matrices.split_at_mut(matrices.len() / 2);
    of_prompt.fill(0.0);
    for segment in tree.iter().rev() {
        if segment.prompt().is_some() {
            own.fill(0.0);
            run(segment.rows(), own);
            math::add(own, of_prompt);
        } else {
            run(segment.rows(), of_prompt);
        }
    }
}

/// The matrix that a sweep keeps up to date.
#[derive(Clone, Copy)]
enum Matrix {
    State,
    Gradient,
    TransposedState,
    TransposedGradient,
}

#[inline(always)]
fn run_sweep_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    work: &mut HeadBackward<'_>,
    matrix: Matrix,
    rows: Range<usize>,
    floats: &mut [f32],
) {
    let (keys, values) = (work.d_k.width, work.errors.width);
    match matrix {
        Matrix::State => for_each_tile::<V, C>(&mut Errors(work), rows, floats, values),
        Matrix::Gradient => for_each_tile::<V, C>(&mut Updates(work), rows, floats, values),
        Matrix::TransposedState => for_each_tile::<V, C>(&mut Reads(work), rows, floats, keys),
        Matrix::TransposedGradient => for_each_tile::<V, C>(&mut Writes(work), rows, floats, keys),
    }
}

dispatch_simd! {
    fn run_sweep(work: &mut HeadBackward<'_>, matrix: Matrix, rows: Range<usize>, floats: &mut [f32]) = run_sweep_body
}

/// Repeats the forward pass, to get each token's error.
struct Errors<'a, 'b>(&'a mut HeadBackward<'b>);

impl Sweep for Errors<'_, '_> {
    #[inline(always)]
    fn run<V: Lanes, const N: usize>(&mut self, rows: Range<usize>, tile: Tile<'_, N>) {
        let work = &mut *self.0;
        let mut recurrence = Recurrence::<V, N>::new(work.head, tile, &rows);
        for row in rows {
            let (error, _) = recurrence.advance::<false>(row);
            recurrence.tile.store(error, work.errors.of_mut(row));
        }
    }
}

/// Computes the gradient of each token's update u.
struct Updates<'a, 'b>(&'a mut HeadBackward<'b>);

impl Sweep for Updates<'_, '_> {
    #[inline(always)]
    fn run<V: Lanes, const N: usize>(&mut self, rows: Range<usize>, mut tile: Tile<'_, N>) {
        let work = &mut *self.0;
        let head = work.head;
        // A token's effect on D is applied together with the output of the token before it.
        let (mut decay, mut later) = (1.0, (head.k(rows.start), [V::splat(0.0); N]));
        for row in rows.rev() {
            work.prefetch::<V>(row.wrapping_sub(2));
            let output = (head.q(row), tile.load(work.d_out(row), 1.0));
            let [d_update] = tile.update(decay, [later, output], [head.k(row)]);
            tile.store(d_update, work.d_updates.of_mut(row));
            let (own_decay, rate) = head.gates(row);
            decay = own_decay;
            later = (head.k(row), scaled(d_update, -decay * rate));
        }
        tile.update(decay, [later], []);
    }
}

/// Computes the gradients of the queries and keys with which tokens read the state.
struct Reads<'a, 'b>(&'a mut HeadBackward<'b>);

impl Sweep for Reads<'_, '_> {
    #[inline(always)]
    fn run<V: Lanes, const N: usize>(&mut self, rows: Range<usize>, mut tile: Tile<'_, N>) {
        let work = &mut *self.0;
        let head = work.head;
        let [mut read] = tile.update::<V, 0, 1>(1.0, [], [work.d_updates.of(rows.start)]);
        for row in rows.clone() {
            work.prefetch::<V>(row + 2);
            let (decay, rate) = head.gates(row);
            tile.store(scaled(read, -decay * rate), work.d_k.of_mut(row));
            let update = (work.errors.of(row), tile.load(head.k(row), rate));
            let next = work.d_updates.of((row + 1).min(rows.end - 1));
            let [d_q, next_read] = tile.update(decay, [update], [work.d_out(row), next]);
            tile.store(d_q, work.d_q.of_mut(row));
            read = next_read;
        }
    }
}

/// Adds the gradients of the keys with which tokens write to the state.
struct Writes<'a, 'b>(&'a mut HeadBackward<'b>);

impl Sweep for Writes<'_, '_> {
    #[inline(always)]
    fn run<V: Lanes, const N: usize>(&mut self, rows: Range<usize>, mut tile: Tile<'_, N>) {
        let work = &mut *self.0;
        let head = work.head;
        let (mut decay, mut later) = (1.0, (work.d_updates.of(rows.start), [V::splat(0.0); N]));
        for row in rows.rev() {
            work.prefetch::<V>(row.wrapping_sub(2));
            let output = (work.d_out(row), tile.load(head.q(row), 1.0));
            let [written] = tile.update(decay, [later, output], [work.errors.of(row)]);
            let (own_decay, rate) = head.gates(row);
            let mut d_k: [V; N] = tile.load(work.d_k.of(row), 1.0);
            for (d_k, written) in d_k.iter_mut().zip(written) {
                *d_k = written.fma(V::splat(rate), *d_k);
            }
            tile.store(d_k, work.d_k.of_mut(row));
            decay = own_decay;
            let key = tile.load(head.k(row), -decay * rate);
            later = (work.d_updates.of(row), key);
        }
        tile.update(decay, [later], []);
    }
}

impl<'a> HeadBackward<'a> {
    fn d_out(&self, row: usize) -> &'a [f32] {
        &self.d_out[self.head.value_range(row)]
    }

    /// Prefetches the inputs of a token, which need not exist.
    #[inline(always)]
    fn prefetch<V: Lanes>(&self, row: usize) {
        if row < self.head.len() {
            self.head.prefetch::<V>(row);
            super::prefetch::<V>(self.d_out(row));
        }
    }

    fn write_gradients(&self, tree: &[Segment], all: &Gradients<'_>) {
        let mut of_completions = 0.0;
        for segment in tree.iter().rev() {
            let is_completion = segment.prompt().is_some();
            let mut d_log_decay = if is_completion { 0.0 } else { of_completions };
            for row in segment.rows().rev() {
                self.write_row(row, &mut d_log_decay, all);
            }
            of_completions += d_log_decay;
        }
    }

    /// `d_log_decay` is that of the next token, and becomes that of this one.
    fn write_row(&self, row: usize, d_log_decay: &mut f64, all: &Gradients<'_>) {
        let (head, heads) = (self.head, self.head.rows.heads);
        let (keys, values) = (head.key_range(row), head.value_range(row));
        let gate = 2 * row * heads.values + head.head;
        // SAFETY: one task owns a row's key head and all the value heads that it serves, so no
        // other task accesses these slices.
        let (d_q, d_k, d_v, d_decay, d_rate) = unsafe {
            (
                all.q.part(keys.start, keys.len()),
                all.k.part(keys.start, keys.len()),
                all.v.part(values.start, values.len()),
                &mut all.gates.part(gate, 1)[0],
                &mut all.gates.part(gate + heads.values, 1)[0],
            )
        };
        let own_d_q = &self.d_q.of(row)[..keys.len()];
        let is_first_of_key_head = head.head.is_multiple_of(heads.values / heads.keys);
        for (own, sum) in [(own_d_q, d_q), (&self.d_k.of(row)[..keys.len()], d_k)] {
            if is_first_of_key_head {
                sum.copy_from_slice(own);
            } else {
                math::add(own, sum);
            }
        }
        let d_update = self.d_updates.of(row);
        math::scale(head.gates(row).1, d_update, d_v);
        let mut products = [0.0; 3];
        let pairs = [
            [head.q(row), own_d_q],
            [head.v(row), d_v],
            [self.errors.of(row), d_update],
        ];
        dots(&pairs, &mut products);
        *d_log_decay += f64::from(products[0]) - f64::from(products[1]);
        *d_decay = *d_log_decay as f32;
        *d_rate = products[2];
    }
}

dispatch!(
    fn dots(pairs: &[[&[f32]; 2]], out: &mut [f32]) {
        for (out, [a, b]) in out.iter_mut().zip(pairs) {
            *out = dot(a, b);
        }
    }
);
