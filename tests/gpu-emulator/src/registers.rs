//! A warp's register file. A row holds one 32-bit register for all 32 lanes, and a 64-bit register
//! takes two rows, with the lower half first. Predicates are masks with one bit per lane. Constants
//! and `%tid` also have rows, so that every operand is a row.

/// The number of threads in a warp.
pub(crate) const LANES: usize = 32;
/// An index into a warp's register file. For a 64-bit register it is the index of the lower half,
/// and for a predicate it is the predicate's number.
pub(crate) type Row = u16;
/// The mask of all lanes.
pub(crate) const ALL: u32 = u32::MAX;

#[derive(Clone, Default)]
pub(crate) struct Registers {
    pub(crate) rows: Vec<[u32; LANES]>,
    pub(crate) predicates: Vec<u32>,
}

impl Registers {
    pub(crate) fn set(&mut self, row: Row, lane: usize, value: u32) {
        self.rows[usize::from(row)][lane] = value;
    }

    pub(crate) fn get(&self, row: Row, lane: usize) -> u32 {
        self.rows[usize::from(row)][lane]
    }

    pub(crate) fn get64(&self, row: Row, lane: usize) -> u64 {
        u64::from(self.get(row, lane)) | u64::from(self.get(row + 1, lane)) << 32
    }
}

/// Iterates over the lanes that are set in a mask.
pub(crate) fn lanes(mask: u32) -> impl Iterator<Item = usize> {
    (0..LANES).filter(move |lane| mask >> lane & 1 == 1)
}

/// A type that an instruction computes in.
pub(crate) trait Lane: Copy + Default {
    fn read(registers: &Registers, row: Row) -> [Self; LANES];
    /// Writes `values` to a register, only in the lanes whose bits are set in `mask`.
    fn write(registers: &mut Registers, row: Row, values: [Self; LANES], mask: u32);
}

/// Builds an array with one value per lane. `array::from_fn` isn't used, because the compiler
/// doesn't inline it for 32 elements.
#[inline(always)]
fn each<T: Lane>(value: impl Fn(usize) -> T) -> [T; LANES] {
    let mut all = [T::default(); LANES];
    for lane in 0..LANES {
        all[lane] = value(lane);
    }
    all
}

#[inline(always)]
fn blend(row: &mut [u32; LANES], values: [u32; LANES], mask: u32) {
    if mask == ALL {
        *row = values;
        return;
    }
    for lane in 0..LANES {
        let keep = (mask >> lane & 1).wrapping_sub(1);
        row[lane] = row[lane] & keep | values[lane] & !keep;
    }
}

macro_rules! lane {
    ($($kind:ty: $from:expr, $to:expr;)*) => { $(impl Lane for $kind {
        #[inline]
        fn read(registers: &Registers, row: Row) -> [Self; LANES] {
            let row = &registers.rows[usize::from(row)];
            each(|lane| $from(row[lane]))
        }
        #[inline]
        fn write(registers: &mut Registers, row: Row, values: [Self; LANES], mask: u32) {
            blend(&mut registers.rows[usize::from(row)], each(|lane| $to(values[lane])), mask);
        }
    })* };
}

lane! {
    u32: u32::from, u32::from;
    i32: (|bits| bits as i32), (|value| value as u32);
    f32: f32::from_bits, f32::to_bits;
    u16: (|bits| bits as u16), u32::from;
    i16: (|bits| bits as i16), (|value| u32::from(value as u16));
    u8: (|bits| bits as u8), u32::from;
    i8: (|bits| bits as i8), (|value| value as i32 as u32);
}

impl Lane for u64 {
    #[inline]
    fn read(registers: &Registers, row: Row) -> [Self; LANES] {
        let low = &registers.rows[usize::from(row)];
        let high = &registers.rows[usize::from(row) + 1];
        each(|lane| u64::from(low[lane]) | u64::from(high[lane]) << 32)
    }

    #[inline]
    fn write(registers: &mut Registers, row: Row, values: [Self; LANES], mask: u32) {
        let row = usize::from(row);
        blend(
            &mut registers.rows[row],
            each(|lane| values[lane] as u32),
            mask,
        );
        blend(
            &mut registers.rows[row + 1],
            each(|lane| (values[lane] >> 32) as u32),
            mask,
        );
    }
}

impl Lane for i64 {
    #[inline]
    fn read(registers: &Registers, row: Row) -> [Self; LANES] {
        let values = u64::read(registers, row);
        each(|lane| values[lane] as i64)
    }

    #[inline]
    fn write(registers: &mut Registers, row: Row, values: [Self; LANES], mask: u32) {
        u64::write(registers, row, each(|lane| values[lane] as u64), mask);
    }
}

impl Lane for bool {
    #[inline]
    fn read(registers: &Registers, row: Row) -> [Self; LANES] {
        let bits = registers.predicates[usize::from(row)];
        each(|lane| bits >> lane & 1 == 1)
    }

    #[inline]
    fn write(registers: &mut Registers, row: Row, values: [Self; LANES], mask: u32) {
        let bits = (0..LANES).fold(0, |bits, lane| bits | u32::from(values[lane]) << lane);
        let old = &mut registers.predicates[usize::from(row)];
        *old = *old & !mask | bits & mask;
    }
}

/// The implementation of an instruction that each lane computes independently. The destination row
/// comes first, followed by the source rows.
pub(crate) type Compute = Box<dyn Fn(&mut Registers, &[Row; 5], u32) + Send + Sync>;

/// Builds an instruction with one source operand.
pub(crate) fn one<A: Lane, D: Lane>(f: impl Fn(A) -> D + Send + Sync + 'static) -> Compute {
    Box::new(move |registers, rows, mask| {
        let a = A::read(registers, rows[1]);
        D::write(registers, rows[0], each(|lane| f(a[lane])), mask);
    })
}

/// Builds an instruction with two source operands.
pub(crate) fn two<A: Lane, B: Lane, D: Lane>(
    f: impl Fn(A, B) -> D + Send + Sync + 'static,
) -> Compute {
    Box::new(move |registers, rows, mask| {
        let (a, b) = (A::read(registers, rows[1]), B::read(registers, rows[2]));
        D::write(registers, rows[0], each(|lane| f(a[lane], b[lane])), mask);
    })
}

/// Builds an instruction with three source operands.
pub(crate) fn three<A: Lane, B: Lane, C: Lane, D: Lane>(
    f: impl Fn(A, B, C) -> D + Send + Sync + 'static,
) -> Compute {
    Box::new(move |registers, rows, mask| {
        let (a, b) = (A::read(registers, rows[1]), B::read(registers, rows[2]));
        let c = C::read(registers, rows[3]);
        D::write(
            registers,
            rows[0],
            each(|lane| f(a[lane], b[lane], c[lane])),
            mask,
        );
    })
}

/// Builds an instruction with four source operands.
pub(crate) fn four<A: Lane, B: Lane, C: Lane, E: Lane, D: Lane>(
    f: impl Fn(A, B, C, E) -> D + Send + Sync + 'static,
) -> Compute {
    Box::new(move |registers, rows, mask| {
        let (a, b) = (A::read(registers, rows[1]), B::read(registers, rows[2]));
        let (c, e) = (C::read(registers, rows[3]), E::read(registers, rows[4]));
        let value = each(|lane| f(a[lane], b[lane], c[lane], e[lane]));
        D::write(registers, rows[0], value, mask);
    })
}

/// Builds an instruction that splits one source register into two destination registers. The first
/// destination gets the lower half.
pub(crate) fn split<A: Lane, D: Lane>(f: impl Fn(A) -> (D, D) + Send + Sync + 'static) -> Compute {
    Box::new(move |registers, rows, mask| {
        let a = A::read(registers, rows[2]);
        D::write(registers, rows[0], each(|lane| f(a[lane]).0), mask);
        D::write(registers, rows[1], each(|lane| f(a[lane]).1), mask);
    })
}
