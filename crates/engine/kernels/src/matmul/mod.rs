//! Matrix multiplication (GEMM): `out = x · W`, where W is prepacked in panels of 16 columns.
//!
//! Every output is summed over k from 0 to K in order, regardless of batch size, threads and
//! blocking. It therefore depends only on its row of x and its column of W. A fused epilogue
//! applies the scale, the bias, the LoRA term and a residual in a fixed order while the sums are
//! still in registers.
//!
//! - `packed`: the layouts of W; `quantised`: the block-quantized layout
//! - `tasks`: the division of matmuls among threads; `tile`: of a task into register tiles
//! - `kernel`: the float microkernels for all SIMD levels; `integer` and `int8`: the quantized
//!   ones; `activations`: the quantization of x for them
//! - `amx`: the same matmuls on Intel's matrix unit, with their own tasks and order of summation
//! - `lora_gradient`: the gradient of a LoRA factor, `uᵀ · x`

mod activations;
pub(crate) mod amx;
mod int8;
mod integer;
mod kernel;
mod lora_gradient;
#[cfg(target_arch = "aarch64")]
mod neon;
mod packed;
#[cfg(not(target_arch = "aarch64"))]
mod plain;
mod quantised;
mod tasks;
mod tile;

use std::cell::RefCell;

use half::bf16;

use self::{
    activations::RowBlock,
    tile::{Finish, Job, Kind},
};
pub use self::{
    amx::{
        AmxUnavailable, MatrixUnit, TiledRows, amx_fallback, has_amx_instructions,
        is_amx_requested, matrix_unit,
    },
    lora_gradient::{LoraGradient, lora_gradient, lora_gradient_at, lora_gradients},
    packed::{FrozenMatrix, Packed, WeightFormat},
};
use super::{
    SimdLevel,
    bf16::{to_bf16, to_f32},
    simd_level,
};

/// The left operand x of a matmul, with shape `[rows, K]`.
#[derive(Clone, Copy, Debug)]
pub enum MatmulInput<'a> {
    F32(&'a [f32]),
    Bf16(&'a [bf16]),
    /// Only weights in [`WeightFormat::Amx`] can be multiplied by this layout.
    Tiles(&'a TiledRows),
}

impl MatmulInput<'_> {
    fn len(&self) -> usize {
        match self {
            Self::F32(x) => x.len(),
            Self::Bf16(x) => x.len(),
            Self::Tiles(x) => x.rows() * x.inner(),
        }
    }
}

/// The LoRA term that is added to the matmul with the frozen weights: `+ lora_hidden · B`.
#[derive(Clone, Copy, Debug)]
pub struct LoraTerm<'a> {
    /// The output of LoRA's down-projection, `s · x Aᵀ`. Rows are `stride` floats apart, and only
    /// the first `b.inner()` floats (the rank) of each are read. Modules that have the same input
    /// can therefore share one buffer, with each module's slice starting at its own first column.
    pub lora_hidden: &'a [f32],
    /// The row stride of `lora_hidden`, in floats.
    pub stride: usize,
    /// LoRA's up-projection, `[rank, N]`.
    pub b: &'a Packed,
}

/// An optional term, such as a residual, that is added to a matmul's result after the bias and the
/// LoRA term.
#[derive(Clone, Copy, Debug, Default)]
pub enum Addend<'a> {
    /// Nothing is added, and out is overwritten.
    #[default]
    Nothing,
    /// The previous content of out is added.
    Out,
    /// The given matrix, with shape `[rows, N]`, is added to the result.
    Rows(&'a [f32]),
}

/// The fused operations after a matmul, in this order: `x · W + bias + lora_hidden · B + add`.
/// AMX sums the same terms in another fixed order.
#[derive(Clone, Copy, Debug, Default)]
pub struct Epilogue<'a> {
    /// The bias, `[N]`.
    pub bias: Option<&'a [f32]>,
    /// The contribution of a LoRA adapter.
    pub lora: Option<LoraTerm<'a>>,
    /// A final term, such as a residual connection.
    pub add: Addend<'a>,
}

/// The weights, the output and the epilogue of one of several matmuls that have the same x.
#[derive(Debug)]
pub struct Projection<'a> {
    pub w: &'a FrozenMatrix,
    pub out: &'a mut [f32],
    pub epilogue: Epilogue<'a>,
}

/// Returns a label for the arithmetic that matmuls use with this weight format on this machine. Two
/// processes that report the same label get bit-identical results.
pub fn numerics(format: WeightFormat) -> &'static str {
    match format {
        WeightFormat::F32 => "f32",
        WeightFormat::Bf16 => "bf16-dot",
        WeightFormat::Blocks => "int16",
        WeightFormat::Int8 => "int8",
        WeightFormat::Amx => match amx::unit_in_use() {
            MatrixUnit::Amx(_) => "bf16-amx",
            MatrixUnit::Emulated => "bf16-amx-emulated",
        },
    }
}

/// Returns the matrix unit that multiplies weights of this format, unless vector instructions do.
pub fn unit_of(format: WeightFormat) -> Option<MatrixUnit> {
    (format == WeightFormat::Amx).then(amx::unit_in_use)
}

/// Returns the weight format with the fastest matmuls on this machine. The format may be less precise
/// than f32.
pub fn fastest_format() -> WeightFormat {
    if matrix_unit().is_some() {
        WeightFormat::Amx
    } else {
        fastest_vector_format()
    }
}

/// Does the same as [`fastest_format`], as if the machine had no matrix unit.
pub fn fastest_vector_format() -> WeightFormat {
    if simd_level() == SimdLevel::Avx512Bf16 {
        WeightFormat::Bf16
    } else {
        WeightFormat::Blocks
    }
}

/// Whether this machine multiplies [`WeightFormat::Int8`] faster than [`fastest_format`].
pub fn has_fast_int8() -> bool {
    matrix_unit().is_none() && int8::is_supported(simd_level())
}

/// Computes `out = x · W + bias + lora_hidden · B + add`, with x `[rows, K]` and out `[rows, N]`,
/// both row-major. x is rounded as the [`WeightFormat`] of w requires.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes, or the processor doesn't support the format
/// of w.
pub fn matmul(x: MatmulInput<'_>, w: &FrozenMatrix, out: &mut [f32], epilogue: Epilogue<'_>) {
    matmul_at(simd_level(), x, w, out, epilogue);
}

/// Runs [`matmul`] at the given SIMD level, and panics if the processor doesn't support it.
pub fn matmul_at(
    level: SimdLevel,
    x: MatmulInput<'_>,
    w: &FrozenMatrix,
    out: &mut [f32],
    epilogue: Epilogue<'_>,
) {
    multiply(level, x, &mut [Projection { w, out, epilogue }], 1.0);
}

/// Does the same as one [`matmul`] for each of the `projections`, with `x · W` multiplied by `scale`.
/// Without a matrix unit, consecutive weights of one kind share the conversion of x and one parallel loop.
///
/// # Panics
/// As [`matmul`].
pub fn project_all(x: MatmulInput<'_>, projections: &mut [Projection<'_>], scale: f32) {
    // The matrices of a GGUF file may have different types, for which x is converted differently.
    for same_kind in projections.chunk_by_mut(|a, b| a.w.kind() == b.w.kind()) {
        multiply(simd_level(), x, same_kind, scale);
    }
}

/// Computes `out = scale · (x · W)`. x has the shape `[rows, K]` and out `[rows, N]`, both
/// row-major.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes.
pub fn matmul_scaled(x: &[f32], w: &Packed, out: &mut [f32], scale: f32) {
    matmul_scaled_at(simd_level(), x, w, out, scale);
}

/// Does the same as [`matmul_scaled`] on the matrix unit. W keeps 16 of its 24 significant bits.
///
/// # Panics
/// When the shapes of x, w and out don't fit.
pub fn matmul_scaled_tiles(x: &TiledRows, w: &Packed, out: &mut [f32], scale: f32) {
    assert!(
        x.inner() == w.inner() && out.len() == x.rows() * w.columns(),
        "matmul: x or out has the wrong length"
    );
    if !out.is_empty() {
        amx::multiply_factor(amx::unit_in_use(), x, w, out, scale);
    }
}

/// Runs [`matmul_scaled`] at the given SIMD level, and panics if the processor doesn't support it.
pub fn matmul_scaled_at(level: SimdLevel, x: &[f32], w: &Packed, out: &mut [f32], scale: f32) {
    let epilogue = Epilogue::default();
    let projection = Projection { w, out, epilogue };
    multiply(level, MatmulInput::F32(x), &mut [projection], scale);
}

/// Converts x to the type that the kernels read, and runs matmuls whose weights are of one kind.
fn multiply(level: SimdLevel, x: MatmulInput<'_>, projections: &mut [Projection<'_>], scale: f32) {
    let Some(Projection { w, out, .. }) = projections.first() else {
        return;
    };
    let (kind, inner) = (w.kind(), w.inner());
    let rows = out.len().checked_div(w.columns()).unwrap_or(0);
    for Projection { w, out, epilogue } in projections.iter() {
        assert!(
            w.inner() == inner && x.len() == rows * inner && out.len() == rows * w.columns(),
            "matmul: x or out has the wrong length"
        );
        if rows > 0 {
            check(level, kind, rows, w.columns(), epilogue);
        }
    }
    if rows == 0 {
        return;
    }
    assert!(inner > 0, "matmul: the inner dimension is zero");

    let height = tile::height(level, kind, rows);
    let mut go = |x: *const u8| {
        let mut jobs = Vec::with_capacity(projections.len());
        for Projection { w, out, epilogue } in projections.iter_mut() {
            let epilogue = *epilogue;
            jobs.push(Job {
                level,
                kind,
                x,
                w: w.groups(),
                rows,
                height,
                inner,
                columns: w.columns(),
                out: out.as_mut_ptr(),
                finish: Finish { scale, epilogue },
            });
        }
        // SAFETY: the lengths were checked above, and each `out` is borrowed for the call.
        unsafe { tasks::run(&jobs) }
    };
    match (kind, x) {
        (Kind::Amx, _) => {
            for Projection { w, out, epilogue } in projections {
                let epilogue = *epilogue;
                amx::multiply(amx::unit_in_use(), x, w, out, Finish { scale, epilogue });
            }
        }
        (_, MatmulInput::Tiles(_)) => unreachable!("matmul: only AMX weights accept a tiled x"),
        (Kind::F32, MatmulInput::F32(x)) => go(x.as_ptr().cast()),
        (Kind::Dot, MatmulInput::Bf16(x)) => go(x.as_ptr().cast()),
        (Kind::Dot, MatmulInput::F32(x)) => ROUNDED.with_borrow_mut(|scratch| {
            let rounded = first(scratch, x.len());
            to_bf16(x, rounded);
            go(rounded.as_ptr().cast());
        }),
        (Kind::Blocks(bits), MatmulInput::F32(x)) => LEVELS.with_borrow_mut(|scratch| {
            let levels = first(scratch, rows * activations::blocks(inner));
            activations::round_rows(level, x, inner, bits, height, levels);
            go(levels.as_ptr().cast());
        }),
        (_, MatmulInput::Bf16(x)) => WIDENED.with_borrow_mut(|scratch| {
            let wide = first(scratch, x.len());
            to_f32(x, wide);
            multiply(level, MatmulInput::F32(wide), projections, scale);
        }),
    }
}

/// Returns the first `len` elements of a buffer, growing it if needed. The buffer never shrinks,
/// because zeroing it again for a wider matmul would cost more than writing its contents.
fn first<T: Clone + Default>(buffer: &mut Vec<T>, len: usize) -> &mut [T] {
    if buffer.len() < len {
        buffer.resize(len, T::default());
    }
    &mut buffer[..len]
}

/// Panics if the processor doesn't support this arithmetic, or if a term of the epilogue has the
/// wrong shape.
fn check(level: SimdLevel, kind: Kind, rows: usize, columns: usize, epilogue: &Epilogue<'_>) {
    level.assert_supported();
    assert!(
        kind != Kind::Dot || level == SimdLevel::Avx512Bf16,
        "matmul: this processor has no bf16 dot products"
    );
    assert!(
        epilogue.bias.is_none_or(|b| b.len() == columns),
        "matmul: the bias has the wrong length"
    );
    if let Some(lora) = epilogue.lora {
        let rank = lora.b.inner();
        assert!(
            lora.b.columns() == columns
                && lora.stride >= rank
                && lora.lora_hidden.len() >= rows.saturating_sub(1) * lora.stride + rank,
            "matmul: the LoRA term has the wrong shape"
        );
    }
    if let Addend::Rows(add) = epilogue.add {
        assert!(
            add.len() == rows * columns,
            "matmul: the addend has the wrong length"
        );
    }
}

thread_local! {
    /// Scratch buffers for x, converted to the type that the kernels read.
    static ROUNDED: RefCell<Vec<bf16>> = const { RefCell::new(Vec::new()) };
    static LEVELS: RefCell<Vec<RowBlock>> = const { RefCell::new(Vec::new()) };
    static WIDENED: RefCell<Vec<f32>> = const { RefCell::new(Vec::new()) };
}
