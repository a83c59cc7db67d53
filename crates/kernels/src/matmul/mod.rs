//! Products with a packed matrix: `out = x · W`, where W is packed once in panels of 16 columns.
//!
//! Every output is summed over k from 0 to K in order, whatever the batch, the threads and the blocks. So its bits
//! depend only on its row of x and its column of W. Scale, bias, the thin product of LoRA and a residual are added in a
//! fixed order while the sums are still in registers.
//!
//! - `packed`: the layouts of W; `quantised`: the layout with blocks of whole numbers
//! - `tile`: the division of a product into tasks, blocks and tiles
//! - `kernel`: the computation of a tile, for all levels; `integer`: the same for whole numbers
//! - `thin`: the gradient of a thin factor, `uᵀ · x`

mod integer;
mod kernel;
#[cfg(target_arch = "aarch64")]
mod neon;
mod packed;
#[cfg(not(target_arch = "aarch64"))]
mod plain;
mod quantised;
#[cfg(test)]
mod tests;
mod thin;
mod tile;

use std::cell::RefCell;

use half::bf16;

use self::{
    integer::RowBlock,
    tile::{Finish, Job, Kind},
};
pub use self::{
    packed::{Format, Frozen, Packed},
    thin::thin_gradient,
};
use super::{
    SimdLevel,
    bf16::{to_bf16, to_f32},
    simd_level,
};

/// Rows of x, `[rows, K]`.
#[derive(Clone, Copy, Debug)]
pub enum Rows<'a> {
    F32(&'a [f32]),
    Bf16(&'a [bf16]),
}

impl Rows<'_> {
    fn len(&self) -> usize {
        match self {
            Self::F32(x) => x.len(),
            Self::Bf16(x) => x.len(),
        }
    }
}

/// A narrow product that is added to the frozen one: `+ low · B`.
#[derive(Clone, Copy, Debug)]
pub struct Thin<'a> {
    /// Rows of `stride` floats, of which the first `b.inner()` are read: `s · x Aᵀ`. Modules that have the same x can
    /// use the same rows. Each then gets the slice that begins with its first column.
    pub low: &'a [f32],
    /// The number of floats from one row of `low` to the next.
    pub stride: usize,
    /// `[rank, N]`.
    pub b: &'a Packed,
}

/// The last summand.
#[derive(Clone, Copy, Debug, Default)]
pub enum Add<'a> {
    /// Nothing is added, and out is overwritten.
    #[default]
    Nothing,
    /// The previous content of out is added.
    Out,
    /// These rows, `[rows, N]`, are added.
    Rows(&'a [f32]),
}

/// The steps after the product, in this order: `x · W + bias + low · B + add`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Then<'a> {
    /// `[N]`.
    pub bias: Option<&'a [f32]>,
    /// The product with a LoRA adapter.
    pub lora: Option<Thin<'a>>,
    /// For example a residual.
    pub add: Add<'a>,
}

/// Identifies the arithmetic of products in a format. If two processes have the same name, they get the same bits.
pub fn numerics(format: Format) -> &'static str {
    match format {
        Format::F32 => "f32",
        Format::Bf16 => "bf16-dot",
        Format::Blocks => "int16",
    }
}

/// The fastest format on this machine, if f32's precision isn't needed.
pub fn fastest_format() -> Format {
    if simd_level() == SimdLevel::Avx512Bf16 {
        Format::Bf16
    } else {
        Format::Blocks
    }
}

/// `out = x · W + bias + low · B + add`: x `[rows, K]`, out `[rows, N]`, both row-major. Rows are
/// rounded as w's [`Format`] says.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes, or the processor has no products of w's format.
pub fn product(x: Rows<'_>, w: &Frozen, out: &mut [f32], then: Then<'_>) {
    matmul_at(simd_level(), x, w, out, then);
}

fn matmul_at(level: SimdLevel, x: Rows<'_>, w: &Frozen, out: &mut [f32], then: Then<'_>) {
    let finish = Finish { scale: 1.0, then };
    multiply(level, x, w, out, finish);
}

/// `out = scale · (x · W)`: x `[rows, K]`, out `[rows, N]`, both row-major.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes.
pub fn matmul(x: &[f32], w: &Packed, out: &mut [f32], scale: f32) {
    matmul_scaled_at(simd_level(), x, w, out, scale);
}

fn matmul_scaled_at(level: SimdLevel, x: &[f32], w: &Packed, out: &mut [f32], scale: f32) {
    let then = Then::default();
    multiply(level, Rows::F32(x), w, out, Finish { scale, then });
}

/// Converts x to the type that the kernels read, and computes the product.
fn multiply(level: SimdLevel, x: Rows<'_>, w: &Frozen, out: &mut [f32], finish: Finish<'_>) {
    let (kind, inner, columns) = (w.kind(), w.inner(), w.columns());
    let rows = out.len().checked_div(columns).unwrap_or(0);
    assert!(
        x.len() == rows * inner && out.len() == rows * columns,
        "product: x or out has the wrong length"
    );
    if out.is_empty() {
        return;
    }
    check(level, kind, rows, columns, &finish.then);
    assert!(inner > 0, "product: a sum over nothing");
    let height = tile::height(level, rows);
    let mut go = |x: *const u8| {
        let job = Job {
            level,
            kind,
            x,
            w: w.groups(),
            rows,
            height,
            inner,
            columns,
            out: out.as_mut_ptr(),
            finish,
        };
        // SAFETY: the lengths were checked above, and `out` is borrowed for the call.
        unsafe { tile::run(&job) }
    };
    match (kind, x) {
        (Kind::F32, Rows::F32(x)) => go(x.as_ptr().cast()),
        (Kind::Dot, Rows::Bf16(x)) => go(x.as_ptr().cast()),
        (Kind::Dot, Rows::F32(x)) => ROUNDED.with_borrow_mut(|scratch| {
            let rounded = first(scratch, x.len());
            to_bf16(x, rounded);
            go(rounded.as_ptr().cast());
        }),
        (Kind::Blocks(bits), Rows::F32(x)) => LEVELS.with_borrow_mut(|scratch| {
            let levels = first(scratch, rows * integer::blocks(inner));
            integer::round_rows(x, inner, bits, height, levels);
            go(levels.as_ptr().cast());
        }),
        (_, Rows::Bf16(x)) => WIDENED.with_borrow_mut(|scratch| {
            let wide = first(scratch, x.len());
            to_f32(x, wide);
            multiply(level, Rows::F32(wide), w, out, finish);
        }),
    }
}

/// The first elements of a buffer. The buffer never shrinks: a product may be wider than the last
/// one, and filling the buffer again would take longer than writing the product.
fn first<T: Clone + Default>(buffer: &mut Vec<T>, len: usize) -> &mut [T] {
    if buffer.len() < len {
        buffer.resize(len, T::default());
    }
    &mut buffer[..len]
}

/// Panics if the processor can't compute this kind, or if a summand has the wrong shape.
fn check(level: SimdLevel, kind: Kind, rows: usize, columns: usize, then: &Then<'_>) {
    assert!(
        kind != Kind::Dot || level == SimdLevel::Avx512Bf16,
        "product: this processor has no products of bf16"
    );
    assert!(
        then.bias.is_none_or(|b| b.len() == columns),
        "product: the bias has the wrong length"
    );
    if let Some(Thin { low, stride, b }) = then.lora {
        let rank = b.inner();
        assert!(
            b.columns() == columns
                && stride >= rank
                && low.len() >= rows.saturating_sub(1) * stride + rank,
            "product: the thin product has the wrong shape"
        );
    }
    if let Add::Rows(add) = then.add {
        assert!(
            add.len() == rows * columns,
            "product: what is added has the wrong length"
        );
    }
}

thread_local! {
    /// The caller's rows in the type that the kernels read.
    static ROUNDED: RefCell<Vec<bf16>> = const { RefCell::new(Vec::new()) };
    static LEVELS: RefCell<Vec<RowBlock>> = const { RefCell::new(Vec::new()) };
    static WIDENED: RefCell<Vec<f32>> = const { RefCell::new(Vec::new()) };
}
