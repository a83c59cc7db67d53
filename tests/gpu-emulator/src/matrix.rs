//! Tensor core instructions (PTX manual, "Warp-Level Matrix Instructions"). The fragment layouts
//! follow the manual, and `tests/emulator/fragments.rs` checks them independently. `group` is the
//! lane number / 4, and `pair` is the lane number % 4.

use crate::fault::Result;
use crate::ptx::{Address, from_bf16};
use crate::registers::{LANES, Row};
use crate::rounding::perturbed;
use crate::warp::{Block, Warp};

impl Warp {
    /// Executes `ldmatrix` for up to four 8 x 8 matrices. Lane `8 i + r` supplies the address of
    /// row r of matrix i.
    pub(crate) fn load_matrix(
        &mut self,
        block: &mut Block<'_>,
        transposed: bool,
        to: &[Row],
        from: &Address,
    ) -> Result<()> {
        for (matrix, target) in to.iter().enumerate() {
            let mut rows = [[0; 16]; 8];
            for (row, values) in rows.iter_mut().enumerate() {
                let lane = 8 * matrix + row;
                let loaded = block.shared.load(self.address(from, lane), self.who(lane));
                *values = loaded.map_err(|fault| fault.in_lane(lane))?;
            }
            let element = |row: usize, column: usize| {
                u32::from(rows[row][2 * column]) | u32::from(rows[row][2 * column + 1]) << 8
            };
            for lane in 0..LANES {
                let (group, pair) = (lane / 4, lane % 4);
                let halves = if transposed {
                    [element(2 * pair, group), element(2 * pair + 1, group)]
                } else {
                    [element(group, 2 * pair), element(group, 2 * pair + 1)]
                };
                self.registers
                    .set(*target, lane, halves[0] | halves[1] << 16);
            }
        }
        Ok(())
    }

    /// Executes `mma.m16n8k16` on bf16: D [16 x 8] = A [16 x 16] B [16 x 8] + C, accumulated in f32
    /// in order of k.
    pub(crate) fn multiply(&mut self, d: &[Row; 4], a: &[Row; 4], b: &[Row; 2], c: &[Row; 4]) {
        let halves = |row: Row, lane| {
            let bits = self.registers.get(row, lane);
            [from_bf16(bits as u16), from_bf16((bits >> 16) as u16)]
        };
        let (mut left, mut right) = ([[0.0; 16]; 16], [[0.0; 8]; 16]);
        let mut sums = [[0.0; 8]; 16];
        for lane in 0..LANES {
            let (group, pair) = (lane / 4, lane % 4);
            for (index, register) in a.iter().enumerate() {
                let (row, k) = (group + 8 * (index % 2), 2 * pair + 8 * (index / 2));
                [left[row][k], left[row][k + 1]] = halves(*register, lane);
            }
            for (index, register) in b.iter().enumerate() {
                let k = 2 * pair + 8 * index;
                [right[k][group], right[k + 1][group]] = halves(*register, lane);
            }
            for (index, register) in c.iter().enumerate() {
                let value = f32::from_bits(self.registers.get(*register, lane));
                sums[group + 8 * (index / 2)][2 * pair + index % 2] = value;
            }
        }
        // A spoiled instruction drops its second half of the terms.
        let terms = if self.defect.is_some() { 8 } else { 16 };
        // The rows don't depend on each other, so the processor overlaps their additions.
        for (k, column) in right.iter().enumerate().take(terms) {
            for (row, sums) in left.iter().zip(&mut sums) {
                for (sum, other) in sums.iter_mut().zip(column) {
                    *sum += row[k] * other;
                }
            }
        }
        for lane in 0..LANES {
            let (group, pair) = (lane / 4, lane % 4);
            for (index, register) in d.iter().enumerate() {
                let value = perturbed(sums[group + 8 * (index / 2)][2 * pair + index % 2]);
                self.registers.set(*register, lane, value.to_bits());
            }
        }
    }
}
