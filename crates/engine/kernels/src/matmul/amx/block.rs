//! Square blocks of a matrix and their products, for kernels that prepare both operands themselves.
//!
//! The instruction reads two inputs from each word. Here a word holds the inputs p and p + 16 of a
//! block, so that packing an operand moves no value to another lane of a vector.

use super::{
    MatrixUnit,
    registers::{Emulated, SIDE, Tile, TileRegisters, ZERO_TILE},
};
use crate::{attention::lanes::Lanes, memory::ZeroBytes};

/// The number of rows and of columns in a block.
pub(crate) const BLOCK_SIDE: usize = 2 * SIDE;

/// A block in f32, as two rows of two tiles.
#[derive(Clone, Copy)]
pub(crate) struct Block([[Tile; 2]; 2]);

/// A block in bf16, laid out as the left operand of a matmul. Each tile has 16 of its rows.
#[derive(Clone, Copy)]
pub(crate) struct Left([Tile; 2]);

/// A block in bf16, laid out as the right operand of a matmul. Each tile has 16 of its columns.
#[derive(Clone, Copy)]
pub(crate) struct Right([Tile; 2]);

// SAFETY: the type consists of integers, for which all-zero bytes are a valid value.
unsafe impl ZeroBytes for Block {}
// SAFETY: the type consists of integers, for which all-zero bytes are a valid value.
unsafe impl ZeroBytes for Left {}
// SAFETY: the type consists of integers, for which all-zero bytes are a valid value.
unsafe impl ZeroBytes for Right {}

impl Block {
    pub(crate) const ZERO: Self = Self([[ZERO_TILE; 2]; 2]);

    /// Returns the first or the second half of a row.
    #[inline(always)]
    pub(crate) fn vector(&self, row: usize, half: usize) -> &[f32; SIDE] {
        self.0[row / SIDE][half][row % SIDE].floats()
    }

    #[inline(always)]
    pub(crate) fn vector_mut(&mut self, row: usize, half: usize) -> &mut [f32; SIDE] {
        self.0[row / SIDE][half][row % SIDE].floats_mut()
    }

    #[inline(always)]
    pub(crate) fn transpose<V: Lanes>(&self, to: &mut Self) {
        V::outline(
            #[inline(always)]
            || {
                for (i, j) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
                    let mut lines = [std::ptr::null(); SIDE];
                    for (pointer, line) in lines.iter_mut().zip(&self.0[i][j]) {
                        *pointer = line.0.as_ptr().cast();
                    }
                    // SAFETY: a line has sixteen floats, and a tile has sixteen consecutive lines.
                    unsafe { V::transpose(&lines, to.0[j][i].as_mut_ptr().cast()) };
                }
            },
        );
    }

    #[inline(always)]
    pub(crate) fn round_to_left<V: Lanes>(&self, to: &mut Left) {
        for (to, [first, second]) in to.0.iter_mut().zip(&self.0) {
            pack::<V>(first, second, to);
        }
    }

    #[inline(always)]
    pub(crate) fn round_to_right<V: Lanes>(&self, to: &mut Right) {
        for (half, to) in to.0.iter_mut().enumerate() {
            pack::<V>(&self.0[0][half], &self.0[1][half], to);
        }
    }

    /// Replaces each value with what rounding it to bf16 leaves over.
    #[inline(always)]
    pub(crate) fn keep_remainders<V: Lanes>(&mut self) {
        V::outline(
            #[inline(always)]
            || {
                for line in self.0.as_flattened_mut().as_flattened_mut() {
                    let values = line.load::<V>();
                    *line.floats_mut() = values.sub(values.round_to_bf16()).array();
                }
            },
        );
    }
}

/// Rounds two tiles of f32, and joins their values at each position into one word.
#[inline(always)]
fn pack<V: Lanes>(first: &Tile, second: &Tile, to: &mut Tile) {
    V::outline(
        #[inline(always)]
        || {
            for line in 0..SIDE {
                let first = first[line].load::<V>().round_to_bf16();
                let second = second[line].load::<V>().round_to_bf16();
                to[line].0 = first.bf16_pairs(second);
            }
        },
    );
}

/// A row of blocks of the left operand, and the equally long column of the right one.
pub(crate) type BlockProduct<'a> = (&'a [Left], &'a [Right]);

/// Multiplies blocks on the calling thread's tile registers.
pub(crate) struct BlockMultiplier(Registers);

enum Registers {
    #[cfg(all(target_arch = "x86_64", target_os = "linux"))]
    Amx(super::hardware::Amx),
    Emulated(Box<Emulated>),
}

impl BlockMultiplier {
    /// # Safety
    /// The calling thread must run no other AMX kernel while the result lives.
    pub(crate) unsafe fn new(unit: MatrixUnit) -> Self {
        Self(match unit {
            #[cfg(all(target_arch = "x86_64", target_os = "linux"))]
            MatrixUnit::Amx(permission) => {
                // SAFETY: the caller promises that nothing else uses the registers.
                Registers::Amx(unsafe { super::hardware::Amx::configure(permission) })
            }
            _ => Registers::Emulated(Box::new(Emulated::new())),
        })
    }

    /// Sets `out` to the sum of the products.
    pub(crate) fn multiply(&mut self, products: &[BlockProduct<'_>], out: &mut Block) {
        self.run(products, out, false);
    }

    /// Adds the product to `out`.
    pub(crate) fn multiply_add(&mut self, product: BlockProduct<'_>, out: &mut Block) {
        self.run(&[product], out, true);
    }

    fn run(&mut self, products: &[BlockProduct<'_>], out: &mut Block, accumulates: bool) {
        match &mut self.0 {
            #[cfg(all(target_arch = "x86_64", target_os = "linux"))]
            Registers::Amx(registers) => multiply(registers, products, out, accumulates),
            Registers::Emulated(registers) => {
                multiply(&mut **registers, products, out, accumulates);
            }
        }
    }
}

/// Registers 0 to 3 hold the sums, 4 and 5 the left operand, and 6 and 7 the right one.
fn multiply(
    registers: &mut impl TileRegisters,
    products: &[BlockProduct<'_>],
    out: &mut Block,
    accumulates: bool,
) {
    if accumulates {
        registers.load::<0>(&out.0[0][0]);
        registers.load::<1>(&out.0[0][1]);
        registers.load::<2>(&out.0[1][0]);
        registers.load::<3>(&out.0[1][1]);
    } else {
        registers.zero::<0>();
        registers.zero::<1>();
        registers.zero::<2>();
        registers.zero::<3>();
    }

    for (left, right) in products {
        assert_eq!(left.len(), right.len(), "the operands differ in length");
        for (left, right) in left.iter().zip(*right) {
            registers.load::<4>(&left.0[0]);
            registers.load::<6>(&right.0[0]);
            registers.multiply_add::<0, 4, 6>();
            registers.load::<7>(&right.0[1]);
            registers.multiply_add::<1, 4, 7>();
            registers.load::<5>(&left.0[1]);
            registers.multiply_add::<2, 5, 6>();
            registers.multiply_add::<3, 5, 7>();
        }
    }

    registers.store::<0>(&mut out.0[0][0]);
    registers.store::<1>(&mut out.0[0][1]);
    registers.store::<2>(&mut out.0[1][0]);
    registers.store::<3>(&mut out.0[1][1]);
}
