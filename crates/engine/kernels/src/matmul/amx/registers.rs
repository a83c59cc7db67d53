//! AMX's tile registers and instructions as a trait, and a scalar model that any processor can run.

use crate::{
    dispatch,
    math::LANES,
    matmul::packed::{Line, widen_pair},
};

/// The number of rows in a tile, and also the number of columns in a tile of sums.
pub(super) const SIDE: usize = LANES;

/// The number of inputs (values of k) that one instruction sums over.
pub(super) const DEPTH: usize = 2 * SIDE;

/// The contents of a tile register: 16 lines of 16 words.
///
/// - In a tile of x, a line is a row, and word p holds its inputs 2p and 2p + 1 in bf16.
/// - In a tile of weights, line p holds the inputs 2p and 2p + 1, with a word for each column.
/// - In a tile of sums, a line is a row, with an f32 for each column.
pub(super) type Tile = [Line; SIDE];

pub(super) const ZERO_TILE: Tile = [Line([0; LANES]); SIDE];

/// The eight tile registers of one thread. The const parameters are register numbers.
pub(super) trait TileRegisters {
    fn zero<const REGISTER: usize>(&mut self);
    fn load<const REGISTER: usize>(&mut self, tile: &Tile);
    fn store<const REGISTER: usize>(&mut self, tile: &mut Tile);
    /// Adds the product of the tiles `X` and `W` to the tile `SUMS`. The three must differ.
    fn multiply_add<const SUMS: usize, const X: usize, const W: usize>(&mut self);
}

/// Tile registers in memory. Unlike the hardware, the model doesn't flush subnormal numbers to zero.
pub(super) struct Emulated([Tile; 8]);

impl Emulated {
    pub(super) fn new() -> Self {
        Self([ZERO_TILE; 8])
    }
}

impl TileRegisters for Emulated {
    fn zero<const REGISTER: usize>(&mut self) {
        self.0[REGISTER] = ZERO_TILE;
    }

    fn load<const REGISTER: usize>(&mut self, tile: &Tile) {
        self.0[REGISTER] = *tile;
    }

    fn store<const REGISTER: usize>(&mut self, tile: &mut Tile) {
        *tile = self.0[REGISTER];
    }

    fn multiply_add<const SUMS: usize, const X: usize, const W: usize>(&mut self) {
        let Ok([sums, x, w]) = self.0.get_disjoint_mut([SUMS, X, W]) else {
            unreachable!("the hardware refuses an instruction that names a register twice");
        };
        multiply_add(sums, x, w);
    }
}

dispatch!(
    /// Models `tdpbf16ps`. It sums the even and the odd products separately, starting from zero,
    /// and then adds their sum to the accumulator.
    fn multiply_add(sums: &mut Tile, x: &Tile, w: &Tile) {
        for (sums, x) in sums.iter_mut().zip(x) {
            let mut even = [0f32; SIDE];
            let mut odd = [0f32; SIDE];
            for (x, w) in x.0.iter().zip(w) {
                let x = widen_pair(*x);
                for column in 0..SIDE {
                    let w = widen_pair(w.0[column]);
                    even[column] = x[0].mul_add(w[0], even[column]);
                    odd[column] = x[1].mul_add(w[1], odd[column]);
                }
            }

            for column in 0..SIDE {
                let sum = f32::from_bits(sums.0[column]) + (even[column] + odd[column]);
                sums.0[column] = sum.to_bits();
            }
        }
    }
);
