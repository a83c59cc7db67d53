//! Tests the edge cases of instructions that the PTX manual specifies and compilers rely on.

use crate::gpu::Gpu;

/// Asserts the value that an instruction writes to `%r9`, given inputs in `%r4`, `%r5` and `%r6`.
#[track_caller]
fn gives(instruction: &str, inputs: [u32; 3], expected: u32) {
    let mut gpu = Gpu::new();
    let (to, from) = (gpu.put(&[0]), gpu.put(&inputs));
    let body = format!(
        "ld.global.u32 %r4, [%b]; ld.global.u32 %r5, [%b+4]; ld.global.u32 %r6, [%b+8];
        {instruction};
        st.global.u32 [%address], %r9;"
    );
    if let Err(fault) = gpu.run(&body, 1, 1, [to, from]) {
        panic!("{fault}");
    }
    let found = gpu.get(to, 1).unwrap()[0];
    assert_eq!(
        found, expected,
        "{instruction} gives {found:#x}, not {expected:#x}"
    );
}

const NAN: u32 = 0x7fc0_0000;

fn f(value: f32) -> u32 {
    value.to_bits()
}

#[test]
fn floats() {
    gives("cvt.sat.f32.f32 %r9, %r4", [NAN, 0, 0], 0);
    gives("cvt.sat.f32.f32 %r9, %r4", [f(-3.0), 0, 0], 0);
    gives("max.f32 %r9, %r4, %r5", [NAN, f(-2.0), 0], f(-2.0));
    // The sum 1 + 2^-24 isn't representable in f32, so the result shows which rounding mode is
    // used.
    let tiny = f(2.0f32.powi(-24));
    gives(
        "fma.rn.f32 %r9, %r4, %r5, %r6",
        [tiny, f(3.0), f(1.0)],
        f(1.0) + 2,
    );
    gives(
        "fma.rm.f32 %r9, %r4, %r5, %r6",
        [tiny, f(3.0), f(1.0)],
        f(1.0) + 1,
    );
    gives("cvt.rni.s32.f32 %r9, %r4", [f(2.5), 0, 0], 2);
    gives(
        "cvt.rzi.s32.f32 %r9, %r4",
        [f(-1e20), 0, 0],
        i32::MIN as u32,
    );
    // When two floats are packed as bf16, the first source operand goes to the upper 16 bits, and
    // ties round to even.
    gives(
        "cvt.rn.bf16x2.f32 %r9, %r4, %r5",
        [f(1.0), 0x3f80_8000, 0],
        0x3f80_3f80,
    );
}

#[test]
fn comparisons_with_a_nan() {
    for (how, expected) in [
        ("le", 0),
        ("leu", 1),
        ("ne", 0),
        ("neu", 1),
        ("gt", 0),
        ("nan", 1),
    ] {
        let text = format!("setp.{how}.f32 %p1, %r4, %r5; selp.b32 %r9, 1, 0, %p1");
        gives(&text, [f(1.0), NAN, 0], expected);
    }
}

#[test]
fn bits() {
    gives("shl.b32 %r9, %r4, %r5", [1, 32, 0], 0);
    gives("shr.s32 %r9, %r4, %r5", [0x8000_0000, 99, 0], u32::MAX);
    gives("bfi.b32 %r9, %r4, %r5, 8, 4", [0x3, 0xffff, 0], 0xf3ff);
    gives(
        "prmt.b32 %r9, %r4, %r5, %r6",
        [0x3322_1180, 0x7766_5544, 0x8740],
        0xff77_4480,
    );
    gives("mul.hi.u32 %r9, %r4, %r5", [0x8000_0000, 6, 0], 3);
    gives(
        "mov.b32 {%h1, %h2}, %r4; mov.b32 %r9, {%h2, %h1}",
        [0x1234_5678, 0, 0],
        0x5678_1234,
    );
}

#[test]
fn lanes_exchange() {
    let mut gpu = Gpu::new();
    let words = gpu.put(&[0; 32]);
    let mut run = |what: &str| {
        let body = format!("{what}; st.global.u32 [%address], %r9;");
        gpu.run(&body, 1, 32, [words, 0]).unwrap();
        gpu.get(words, 32).unwrap()
    };
    let expected = |f: fn(u32) -> u32| (0..32).map(f).collect::<Vec<_>>();
    assert_eq!(
        run("shfl.sync.bfly.b32 %r9, %r0, 5, 31, -1"),
        expected(|i| i ^ 5)
    );
    // A lane whose source is out of range keeps its own value.
    assert_eq!(
        run("shfl.sync.up.b32 %r9, %r0, 3, 0, -1"),
        expected(|i| if i < 3 { i } else { i - 3 })
    );
    // The clamp's upper byte is 0b11000, which splits the warp into segments of 8 lanes.
    assert_eq!(
        run("shfl.sync.idx.b32 %r9, %r0, 1, 0x181f, -1"),
        expected(|i| i / 8 * 8 + 1)
    );
    assert_eq!(run("redux.sync.max.u32 %r9, %r0, -1"), [31; 32]);
    let ballot = "setp.gt.u32 %p1, %r0, 29; vote.sync.ballot.b32 %r9, !%p1, -1";
    assert_eq!(run(ballot), [0x3fff_ffff; 32]);
}
