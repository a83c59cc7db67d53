//! Matmuls in bf16 on Intel's Advanced Matrix Extensions (AMX).
//!
//! One instruction multiplies a tile of 16 rows by 32 inputs with a tile of 32 inputs by 16
//! columns, and adds the result to a tile of f32 sums. Each sum depends only on its own row and
//! column, so these matmuls are batch-invariant like the others.
//!
//! - `unit`: the choice of AMX, its emulation or neither; `self_test`: the check before first use
//! - `registers`: the instructions as a trait, and their scalar model; `hardware`: the real ones
//! - `operands`: x and LoRA's factors, laid out as tiles
//! - `task`: the division into tasks, the microkernel and the epilogue
//! - `block`: products of square blocks, for attention

pub(crate) mod block;
#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
mod hardware;
mod operands;
mod registers;
mod self_test;
mod task;
#[cfg(test)]
mod tests;
mod unit;

use std::cell::RefCell;

pub(super) use self::operands::lines_in_panel;
pub use self::{
    operands::TiledRows,
    unit::{
        AmxUnavailable, MatrixUnit, amx_fallback, has_amx_instructions, is_amx_requested,
        matrix_unit,
    },
};
use self::{
    operands::{SplitFactor, Weights},
    task::{Job, Product},
};
use super::{Epilogue, FrozenMatrix, MatmulInput, Packed, tile::Finish};
use crate::thread_pool::Shared;

thread_local! {
    /// These buffers are reused from one matmul to the next.
    static INPUT: RefCell<TiledRows> = RefCell::default();
    static LORA_HIDDEN: RefCell<TiledRows> = RefCell::default();
    static FACTOR: RefCell<SplitFactor> = RefCell::default();
}

/// The unit that multiplies AMX weights. The emulation lets any processor do so.
pub(super) fn unit_in_use() -> MatrixUnit {
    matrix_unit().unwrap_or(MatrixUnit::Emulated)
}

/// Computes `out = x · W + lora_hidden · B + bias + add` for frozen weights. The caller has checked
/// the shapes.
pub(super) fn multiply(
    unit: MatrixUnit,
    x: MatmulInput<'_>,
    w: &FrozenMatrix,
    out: &mut [f32],
    finish: Finish<'_>,
) {
    let MatmulInput::Tiles(x) = x else {
        return INPUT.with_borrow_mut(|tiles| {
            tiles.fill(x, w.inner());
            multiply(unit, MatmulInput::Tiles(tiles), w, out, finish);
        });
    };
    assert_eq!(x.inner(), w.inner(), "matmul: x has the wrong width");

    let mut job = Job {
        base: Product {
            x,
            w: Weights::frozen(w),
        },
        lora: None,
        columns: w.columns(),
        out: Shared::new(out),
        finish,
    };
    let Some(lora) = finish.epilogue.lora else {
        return task::run(unit, &job);
    };
    let mut hidden = LORA_HIDDEN.take();
    let mut factor = FACTOR.take();
    hidden.fill_strided(lora.lora_hidden, x.rows(), lora.b.inner(), lora.stride);
    job.lora = Some(Product {
        x: &hidden,
        w: factor.split(lora.b),
    });
    task::run(unit, &job);
    LORA_HIDDEN.set(hidden);
    FACTOR.set(factor);
}

/// Computes `out = scale · (x · W)` for a LoRA factor W. The caller has checked the shapes.
pub(super) fn multiply_factor(
    unit: MatrixUnit,
    x: &TiledRows,
    w: &Packed,
    out: &mut [f32],
    scale: f32,
) {
    FACTOR.with_borrow_mut(|factor| {
        let job = Job {
            base: Product {
                x,
                w: factor.split(w),
            },
            lora: None,
            columns: w.columns(),
            out: Shared::new(out),
            finish: Finish {
                scale,
                epilogue: Epilogue::default(),
            },
        };
        task::run(unit, &job);
    });
}
