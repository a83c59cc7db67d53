//! The real AMX instructions, on Linux. Stable Rust has no intrinsics for them. The compiler never
//! uses tile registers itself, so they keep their values from one `asm!` block to the next.

use std::{
    arch::{asm, x86_64::__cpuid_count},
    ffi::c_long,
    io,
    marker::PhantomData,
};

use super::{
    registers::{SIDE, Tile, TileRegisters},
    unit::{AmxPermission, AmxUnavailable},
};

/// The number of bytes in one row of a tile.
const ROW_BYTES: usize = size_of::<Tile>() / SIDE;

/// Like `asm!`, for an instruction that changes tile registers. Rust requires that they are declared,
/// and a declaration can't depend on a constant, so it names all eight.
macro_rules! tile_asm {
    ($($arguments:tt)*) => {
        asm!(
            $($arguments)*,
            out("tmm0") _, out("tmm1") _, out("tmm2") _, out("tmm3") _,
            out("tmm4") _, out("tmm5") _, out("tmm6") _, out("tmm7") _,
        )
    };
}

unsafe extern "C" {
    /// The function syscall(2), which the standard library links.
    fn syscall(number: c_long, ...) -> c_long;
}

/// Whether the processor reports AMX with bf16. A hypervisor can hide it.
pub(super) fn has_instructions() -> bool {
    const AMX_BF16: u32 = 1 << 22;
    const AMX_TILE: u32 = 1 << 24;
    const BOTH: u32 = AMX_BF16 | AMX_TILE;
    const FEATURES_LEAF: u32 = 7;

    let highest_leaf = __cpuid_count(0, 0).eax;
    highest_leaf >= FEATURES_LEAF && __cpuid_count(FEATURES_LEAF, 0).edx & BOTH == BOTH
}

/// Asks Linux to let all threads of this process use the tile registers.
pub(super) fn request_permission() -> Result<(), AmxUnavailable> {
    const ARCH_PRCTL: c_long = 158;
    const ARCH_REQ_XCOMP_PERM: c_long = 0x1023;
    const XFEATURE_XTILEDATA: c_long = 18;

    if !has_instructions() {
        return Err(AmxUnavailable::NoInstructions);
    }
    // SAFETY: this system call takes only integers, and changes no memory of the process.
    if unsafe { syscall(ARCH_PRCTL, ARCH_REQ_XCOMP_PERM, XFEATURE_XTILEDATA) } != 0 {
        return Err(AmxUnavailable::Refused(io::Error::last_os_error()));
    }
    Ok(())
}

/// The operand of `ldtilecfg`. It has room for 16 registers, of which palette 1 has eight.
#[repr(C, align(64))]
struct TileConfig {
    palette: u8,
    start_row: u8,
    reserved: [u8; 14],
    row_bytes: [u16; 16],
    rows: [u8; 16],
}

/// Gives all eight registers the full size. Operands are padded with zeros to fit.
static FULL_TILES: TileConfig = {
    let mut config = TileConfig {
        palette: 1,
        start_row: 0,
        reserved: [0; 14],
        row_bytes: [0; 16],
        rows: [0; 16],
    };
    let mut register = 0;
    while register < 8 {
        config.row_bytes[register] = ROW_BYTES as u16;
        config.rows[register] = SIDE as u8;
        register += 1;
    }
    config
};

/// The calling thread's tile registers, which stay configured until this value is dropped. It can't
/// be sent to another thread.
pub(super) struct Amx(PhantomData<*const ()>);

impl Amx {
    /// # Safety
    /// The calling thread must have no other value of this type.
    pub(super) unsafe fn configure(_: AmxPermission) -> Self {
        // SAFETY: the permission shows that AMX can be used, and the configuration is valid.
        unsafe {
            tile_asm!(
                "ldtilecfg [{config}]",
                config = in(reg) &raw const FULL_TILES,
                options(readonly, nostack, preserves_flags)
            );
        }
        Self(PhantomData)
    }
}

impl Drop for Amx {
    /// Releases the registers, so that Linux needn't save their 8 KiB when it switches threads.
    fn drop(&mut self) {
        // SAFETY: AMX can be used, and nothing else on this thread relies on the registers.
        unsafe { tile_asm!("tilerelease", options(nomem, nostack, preserves_flags)) };
    }
}

impl TileRegisters for Amx {
    #[inline(always)]
    fn zero<const REGISTER: usize>(&mut self) {
        // SAFETY: the registers are configured while `self` lives.
        unsafe {
            tile_asm!(
                "tilezero tmm{register}",
                register = const REGISTER,
                options(nomem, nostack, preserves_flags)
            );
        }
    }

    #[inline(always)]
    fn load<const REGISTER: usize>(&mut self, tile: &Tile) {
        // SAFETY: the registers are configured to the size of `tile`, so nothing else is read.
        unsafe {
            tile_asm!(
                "tileloadd tmm{register}, [{tile} + {stride} * 1]",
                register = const REGISTER,
                tile = in(reg) tile.as_ptr(),
                stride = in(reg) ROW_BYTES,
                options(readonly, nostack, preserves_flags)
            );
        }
    }

    #[inline(always)]
    fn store<const REGISTER: usize>(&mut self, tile: &mut Tile) {
        // SAFETY: the registers are configured to the size of `tile`, so nothing else is written.
        unsafe {
            asm!(
                "tilestored [{tile} + {stride} * 1], tmm{register}",
                register = const REGISTER,
                tile = in(reg) tile.as_mut_ptr(),
                stride = in(reg) ROW_BYTES,
                options(nostack, preserves_flags)
            );
        }
    }

    #[inline(always)]
    fn multiply_add<const SUMS: usize, const X: usize, const W: usize>(&mut self) {
        // SAFETY: the registers are configured while `self` lives, and their shapes match.
        unsafe {
            tile_asm!(
                "tdpbf16ps tmm{sums}, tmm{x}, tmm{w}",
                sums = const SUMS,
                x = const X,
                w = const W,
                options(nomem, nostack, preserves_flags)
            );
        }
    }
}
