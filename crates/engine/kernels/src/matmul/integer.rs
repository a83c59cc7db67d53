//! Integer matmul kernels. x and w are quantized, their products are summed exactly over each block
//! of 32 values, and one multiply-add then applies both scales. Weights that are stored quantized
//! need no conversion.

#[cfg(target_arch = "x86_64")]
mod x86;

use super::{
    activations::{PAIRS, RowBlock},
    int8,
    kernel::{Kernel, begin, end, prefetch_output_row},
    quantised::{Width, block_lines},
    tile::Tile,
};
#[cfg(target_arch = "x86_64")]
use crate::attention::lanes::{Avx2, Avx512};
use crate::{
    SimdLevel,
    attention::lanes::{Lanes, Portable},
    blocks::BLOCK,
    math::LANES,
};

/// SIMD operations on sixteen words that hold two 16-bit integers each, or on sixteen 32-bit sums.
/// The processor requirements of [`Lanes`] apply.
pub(super) trait Integers: Lanes {
    type Words: Copy;
    /// The number of vectors of sixteen lanes that fit into the processor's registers.
    const REGISTERS: usize = 8;
    fn zero() -> Self::Words;
    /// Broadcasts the word at `at`, in the layout that [`dot`](Self::dot) expects for x.
    ///
    /// # Safety
    /// `at` must be valid for reading one word.
    unsafe fn spread(at: *const u32) -> Self::Words;
    /// # Safety
    /// `at` must be valid for reading 64 bytes.
    unsafe fn words(at: *const f32) -> Self::Words;
    /// Reads sixteen words, and extracts the 4-bit field number `PLACE` (0 to 3) from each 16-bit
    /// half.
    ///
    /// # Safety
    /// `at` must be valid for reading 64 bytes.
    unsafe fn nibbles<const PLACE: usize>(at: *const f32) -> Self::Words;
    /// Reads 16 pairs of i8.
    ///
    /// # Safety
    /// `at` must be valid for reading 32 bytes.
    unsafe fn bytes(at: *const f32) -> Self::Words;
    /// Reads sixteen words, extracts the lower or the `UPPER` byte from each 16-bit half, and
    /// subtracts the bias of 128.
    ///
    /// # Safety
    /// `at` must be valid for reading 64 bytes.
    #[inline(always)]
    unsafe fn biased_bytes<const UPPER: bool>(at: *const f32) -> Self::Words {
        // SAFETY: `at` is valid for reading 64 bytes, which hold 32 pairs.
        let pairs = unsafe { at.cast::<[[u8; 2]; BLOCK]>().read() };
        let levels = pairs.map(|pair| i16::from(pair[usize::from(UPPER)]) - 128);
        // SAFETY: `levels` has 64 bytes, and `words` needs no alignment.
        unsafe { Self::words(levels.as_ptr().cast()) }
    }
    /// Treats each word as two 16-bit integers, and computes `sum + x[0] * w[0] + x[1] * w[1]`.
    /// With `VNNI` this takes one instruction, which only newer processors have.
    fn dot<const VNNI: bool>(x: Self::Words, w: Self::Words, sum: Self::Words) -> Self::Words;
    /// Does the same as [`dot`](Self::dot) with a sum of zero, which saves the addition.
    #[inline(always)]
    fn first_dot(x: Self::Words, w: Self::Words) -> Self::Words {
        Self::dot::<false>(x, w, Self::zero())
    }
    fn floats(sum: Self::Words) -> Self;
    /// # Safety
    /// `at` must be aligned, and valid for reading.
    #[inline(always)]
    unsafe fn load_volatile(at: *const Self) -> Self {
        // SAFETY: `at` is aligned, and valid for reading.
        unsafe { at.read_volatile() }
    }
    /// # Safety
    /// `at` must be aligned, and valid for writing.
    #[inline(always)]
    unsafe fn store_volatile(self, at: *mut Self) {
        // SAFETY: `at` is aligned, and valid for writing.
        unsafe { at.write_volatile(self) }
    }
}

/// The storage layout of quantized weight blocks in a panel (a group of 16 columns of the weight
/// matrix).
pub(super) trait Levels {
    const BITS: Width;
    /// Loads one pair of quantized weights for each of a block's 16 columns. The pair's index is
    /// `4*four+PLACE`.
    ///
    /// # Safety
    /// The block can be read, and the processor has V's instructions.
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words;
    /// Loads the quantization scale of each of a block's 16 columns.
    ///
    /// # Safety
    /// `block` must be valid for reading a block, and the processor must have V's instructions.
    #[inline(always)]
    unsafe fn scales<V: Integers>(block: *const f32) -> V {
        // SAFETY: the block starts with a cache line that holds sixteen f16 scales.
        unsafe { V::load_f16(block.cast()) }
    }
}

pub(super) struct Four;
pub(super) struct Eight;
pub(super) struct Sixteen;
pub(super) struct Byte;

impl Levels for Four {
    const BITS: Width = Width::Four;
    #[inline(always)]
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words {
        // SAFETY: a 4-bit block has five cache lines, and `1 + four` is at most 4.
        unsafe { V::nibbles::<PLACE>(block.add((1 + four) * LANES)) }
    }
}

impl Levels for Eight {
    const BITS: Width = Width::Eight;
    #[inline(always)]
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words {
        // SAFETY: an 8-bit block has 32 bytes for each of its 16 pairs after the line of scales,
        // and the pair index is below 16.
        unsafe { V::bytes(block.add(LANES + (4 * four + PLACE) * LANES / 2)) }
    }
}

impl Levels for Sixteen {
    const BITS: Width = Width::Sixteen;
    #[inline(always)]
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words {
        // SAFETY: a 16-bit block has one cache line for each of its 16 pairs after the line of
        // scales, and the pair index is below 16.
        unsafe { V::words(block.add((1 + 4 * four + PLACE) * LANES)) }
    }
    #[inline(always)]
    unsafe fn scales<V: Integers>(block: *const f32) -> V {
        // SAFETY: a 16-bit block starts with a cache line that holds sixteen f32 scales.
        unsafe { V::load(block) }
    }
}

impl Levels for Byte {
    const BITS: Width = Width::Byte;
    #[inline(always)]
    unsafe fn pair<V: Integers, const PLACE: usize>(block: *const f32, four: usize) -> V::Words {
        // SAFETY: the block has one cache line for every two of its 16 pairs after the line of
        // scales, and the pair index is below 16.
        unsafe {
            let line = block.add((1 + 2 * four + PLACE / 2) * LANES);
            if PLACE.is_multiple_of(2) {
                V::biased_bytes::<false>(line)
            } else {
                V::biased_bytes::<true>(line)
            }
        }
    }
    #[inline(always)]
    unsafe fn scales<V: Integers>(block: *const f32) -> V {
        // SAFETY: the block starts with a cache line that holds sixteen f32 scales.
        unsafe { V::load(block) }
    }
}

/// A way to compute the integer sums of one quantization block.
pub(super) trait BlockDots<V: Integers, L: Levels> {
    /// Whether a block's prefetches are spread over its pairs, instead of being issued at once.
    const SPREADS_PREFETCHES: bool = false;

    /// Returns the sums of products of `H` rows with the 16 columns of each of `P` blocks.
    /// With `SPREADS_PREFETCHES`, it must call `before_pair` with the number of each pair.
    ///
    /// # Safety
    /// `x` must point to `H` consecutive blocks, the blocks of weights must be readable, and the
    /// processor must have the instructions.
    unsafe fn dots<const H: usize, const P: usize>(
        x: *const RowBlock,
        blocks: [*const f32; P],
        before_pair: &impl Fn(usize),
    ) -> [[V::Words; P]; H];
}

/// Multiplies two values of k with each instruction, as 16-bit integers.
struct Pairs<const VNNI: bool>;

impl<V: Integers, L: Levels, const VNNI: bool> BlockDots<V, L> for Pairs<VNNI> {
    // This gains with AVX-512 but without VNNI, where the load ports have time to spare.
    const SPREADS_PREFETCHES: bool =
        !VNNI && V::REGISTERS == 32 && matches!(L::BITS, Width::Sixteen);

    #[inline(always)]
    unsafe fn dots<const H: usize, const P: usize>(
        x: *const RowBlock,
        blocks: [*const f32; P],
        before_pair: &impl Fn(usize),
    ) -> [[V::Words; P]; H] {
        let mut dots = [[V::zero(); P]; H];
        // Without VNNI the first step needs no addition, so it is compiled apart from the loop.
        let peeled = usize::from(!VNNI);
        // SAFETY: this function has the contract of `four_steps`, and `four` is below 4.
        unsafe {
            if !VNNI {
                four_steps::<V, L, H, P, VNNI>(x, blocks, 0, &mut dots, before_pair);
            }
            for four in peeled..PAIRS / 4 {
                four_steps::<V, L, H, P, VNNI>(x, blocks, four, &mut dots, before_pair);
            }
        }
        dots
    }
}

/// Adds the products of the four pairs from number `4*four` on to `dots`.
///
/// # Safety
/// As [`BlockDots::dots`], and `four` must be below 4.
#[inline(always)]
unsafe fn four_steps<V: Integers, L: Levels, const H: usize, const P: usize, const VNNI: bool>(
    x: *const RowBlock,
    blocks: [*const f32; P],
    four: usize,
    dots: &mut [[V::Words; P]; H],
    before_pair: &impl Fn(usize),
) {
    // SAFETY: this function has the contract of `step`.
    unsafe {
        before_pair(4 * four);
        step::<V, L, H, P, VNNI, 0>(x, blocks, four, dots);
        before_pair(4 * four + 1);
        step::<V, L, H, P, VNNI, 1>(x, blocks, four, dots);
        before_pair(4 * four + 2);
        step::<V, L, H, P, VNNI, 2>(x, blocks, four, dots);
        before_pair(4 * four + 3);
        step::<V, L, H, P, VNNI, 3>(x, blocks, four, dots);
    }
}

/// Adds the products of pair number `4*four+PLACE` to `dots`.
///
/// # Safety
/// As [`BlockDots::dots`], and the pair's number must be below 16.
#[inline(always)]
unsafe fn step<
    V: Integers,
    L: Levels,
    const H: usize,
    const P: usize,
    const VNNI: bool,
    const PLACE: usize,
>(
    x: *const RowBlock,
    blocks: [*const f32; P],
    four: usize,
    dots: &mut [[V::Words; P]; H],
) {
    let mut w = [V::zero(); P];
    for p in 0..P {
        // SAFETY: the block is readable, and has this pair.
        w[p] = unsafe { L::pair::<V, PLACE>(blocks[p], four) };
    }
    for r in 0..H {
        // SAFETY: there are `H` blocks at x, and each starts with its 16 pairs.
        let x = unsafe { V::spread(x.add(r).cast::<u32>().add(4 * four + PLACE)) };
        for p in 0..P {
            dots[r][p] = if !VNNI && four == 0 && PLACE == 0 {
                V::first_dot(x, w[p])
            } else {
                V::dot::<VNNI>(x, w[p], dots[r][p])
            };
        }
    }
}

/// The prefetch distance, in blocks of weights. With few input rows, loading a block takes longer
/// than multiplying by it.
const AHEAD: usize = 4;

/// Brings one pair's share of the next blocks of x and w from the L2 into the L1 cache.
#[inline(always)]
fn prefetch_operands<V: Lanes, const H: usize, const P: usize>(
    x: *const RowBlock,
    blocks: [*const f32; P],
    pair: usize,
) {
    const LINES_AHEAD: usize = 20;

    let bytes_per_pair = H * size_of::<RowBlock>() / PAIRS;
    let later_rows = x.wrapping_add(2 * H);
    V::prefetch_to_l1(later_rows.wrapping_byte_add(pair * bytes_per_pair).cast());
    for block in blocks {
        V::prefetch_to_l1(block.wrapping_add((pair + LINES_AHEAD) * LANES));
    }
}

/// Multiplies `H` rows of x by `P` panels (16 columns each) of quantized weights, and applies the
/// epilogue.
///
/// # Safety
/// The tile lies inside x, w and out, and the processor has the instructions of V and D.
#[inline(always)]
pub(super) unsafe fn multiply<
    V: Integers,
    L: Levels,
    D: BlockDots<V, L>,
    const H: usize,
    const P: usize,
>(
    tile: &Tile<'_>,
) {
    let lines = block_lines(L::BITS);
    // In most tiles the integer sums need all the registers. Volatile accesses then keep the float
    // sums in memory, where the compiler would otherwise spill registers around every block.
    let in_memory = 2 * H * P > V::REGISTERS;
    // SAFETY: the tile lies inside x, w and out, and only its `H` rows, its `P` panels and its
    // blocks up to `tile.k` are accessed.
    unsafe {
        let mut sums = begin::<V, H, P>(tile);
        for b in 0..tile.k.div_ceil(BLOCK) {
            let mut blocks = [tile.w; P];
            for p in 0..P {
                blocks[p] = tile.w.add(p * tile.w_stride + b * lines * LANES);
            }
            if P == 1 && tile.fetch_lines == 0 {
                for line in 0..lines {
                    V::prefetch(blocks[0].wrapping_add((AHEAD * lines + line) * LANES));
                }
            }
            let fetch = tile.fetch.wrapping_add(b * tile.fetch_lines * LANES);
            if !D::SPREADS_PREFETCHES {
                for line in 0..tile.fetch_lines {
                    V::prefetch(fetch.wrapping_add(line * LANES));
                }
            }
            if b < H && tile.last {
                prefetch_output_row::<V, P>(tile, b);
            }
            let x = tile.x.add(b * tile.x_stride).cast::<RowBlock>();
            let dots = D::dots::<H, P>(x, blocks, &|pair| {
                if D::SPREADS_PREFETCHES {
                    V::prefetch(fetch.wrapping_add(pair * tile.fetch_lines * (LANES / PAIRS)));
                    prefetch_operands::<V, H, P>(x, blocks, pair);
                }
            });
            for p in 0..P {
                let d = L::scales::<V>(blocks[p]);
                for r in 0..H {
                    let (x, at) = (&*x.add(r), &raw mut sums[r][p]);
                    let before = if in_memory { V::load_volatile(at) } else { *at };
                    let scale = d.mul(V::splat(x.scale));
                    let mut sum = V::floats(dots[r][p]).fma(scale, before);
                    if L::BITS == Width::Four {
                        let m = V::load_f16(blocks[p].add(LANES / 2).cast());
                        sum = m.fma(V::splat(x.sum), sum);
                    }
                    if in_memory {
                        sum.store_volatile(at);
                    } else {
                        *at = sum;
                    }
                }
            }
        }
        end(tile, sums);
    }
}

/// Returns the integer matmul kernel for a tile of `height` rows and `width` panels of 16 columns.
/// Kernels of one panel exist for all heights up to [`rows`](super::kernel::rows), but wider ones
/// may exist only for the full height.
pub(super) fn select(level: SimdLevel, bits: Width, height: usize, width: usize) -> Option<Kernel> {
    if bits == Width::Byte && int8::is_supported(level) {
        return int8::select(level, height, width);
    }
    let shape = (height, width);
    match level {
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx512 | SimdLevel::Avx512Bf16 if is_x86_feature_detected!("avx512vnni") => {
            avx512_vnni::tile(bits, shape)
        }
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx512 | SimdLevel::Avx512Bf16 => avx512::tile(bits, shape),
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx2 if is_x86_feature_detected!("avxvnni") => avx2_vnni::tile(bits, shape),
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx2 => avx2::tile(bits, shape),
        _ => portable::tile(bits, shape),
    }
}

/// Defines the integer matmul kernels for one set of CPU features.
macro_rules! class {
    ($name:ident, $lanes:ty, $vnni:literal, [$($h:literal x $p:literal),+] $(, $features:literal)?) => {
        mod $name {
            use super::*;

            $(#[target_feature(enable = $features)])?
            unsafe fn multiply<L: Levels, const H: usize, const P: usize>(tile: &Tile<'_>) {
                // SAFETY: the tile lies inside x, w and out, and `select` returns this kernel only
                // if the processor has its features.
                unsafe { super::multiply::<$lanes, L, Pairs<$vnni>, H, P>(tile) }
            }

            fn select<L: Levels>(shape: (usize, usize)) -> Option<Kernel> {
                match shape {
                    $(($h, $p) => Some(multiply::<L, $h, $p>),)+
                    _ => None,
                }
            }

            pub(super) fn tile(bits: Width, shape: (usize, usize)) -> Option<Kernel> {
                match bits {
                    Width::Four => select::<Four>(shape),
                    Width::Eight => select::<Eight>(shape),
                    Width::Sixteen => select::<Sixteen>(shape),
                    // With VNNI, `int8` has the kernels for these weights.
                    Width::Byte if $vnni => None,
                    Width::Byte => select::<Byte>(shape),
                }
            }
        }
    };
}

#[cfg(target_arch = "x86_64")]
class!(
    avx512_vnni,
    Avx512,
    true,
    [8 x 3, 1 x 1, 2 x 1, 3 x 1, 4 x 1, 5 x 1, 6 x 1, 7 x 1, 8 x 1],
    "avx512f,avx512bw,avx512dq,avx512vl,avx512vnni,avx2,fma,f16c"
);
#[cfg(target_arch = "x86_64")]
class!(
    avx512,
    Avx512,
    false,
    [8 x 3, 1 x 1, 2 x 1, 3 x 1, 4 x 1, 5 x 1, 6 x 1, 7 x 1, 8 x 1],
    "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c"
);
#[cfg(target_arch = "x86_64")]
class!(
    avx2_vnni,
    Avx2,
    true,
    [1 x 1, 2 x 1, 3 x 1, 4 x 1, 5 x 1, 6 x 1],
    "avxvnni,avx2,fma,f16c"
);
#[cfg(target_arch = "x86_64")]
class!(
    avx2,
    Avx2,
    false,
    [1 x 1, 2 x 1, 3 x 1, 4 x 1, 5 x 1, 6 x 1],
    "avx2,fma,f16c"
);
#[cfg(target_arch = "x86_64")]
class!(portable, Portable, false, [1 x 1]);
#[cfg(not(target_arch = "x86_64"))]
class!(portable, Portable, false, [1 x 1, 2 x 1, 3 x 1, 4 x 1, 5 x 1, 6 x 1]);
