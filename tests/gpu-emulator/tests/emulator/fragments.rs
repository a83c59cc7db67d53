//! Checks the tensor core fragment layouts against the PTX manual ("Matrix Fragments for
//! mma.m16n8k16 with floating point type" and "ldmatrix"), independently of the emulator's code.
//! Verify these first on a real GPU, because the kernels and the emulator could share a misreading
//! of the manual.

use crate::gpu::Gpu;
use half::bf16;

const M: usize = 16;
const N: usize = 8;
const K: usize = 16;

/// Returns the row and column of a lane's element `i` of A. In the manual, the row is groupID for i
/// in 0..2 and 4..6, and groupID + 8 otherwise. The column is threadID_in_group * 2 + (i & 1), plus
/// 8 if i >= 4.
fn of_a(lane: usize, i: usize) -> (usize, usize) {
    let row = if (0..2).contains(&i) || (4..6).contains(&i) {
        lane >> 2
    } else {
        (lane >> 2) + 8
    };
    let column = (lane % 4) * 2 + (i & 1);
    (row, if i < 4 { column } else { column + 8 })
}

/// Returns the row and column of a lane's element `i` of B. The row is threadID_in_group * 2 + (i &
/// 1), plus 8 if i >= 2. The column is groupID.
fn of_b(lane: usize, i: usize) -> (usize, usize) {
    let row = (lane % 4) * 2 + (i & 1);
    (if i < 2 { row } else { row + 8 }, lane >> 2)
}

/// Returns the row and column of a lane's element `i` of C or D. The row is groupID, plus 8 if i >=
/// 2. The column is threadID_in_group * 2 + (i & 1).
fn of_c(lane: usize, i: usize) -> (usize, usize) {
    let row = lane >> 2;
    (if i < 2 { row } else { row + 8 }, (lane % 4) * 2 + (i & 1))
}

/// Returns small integers, so that every sum is exact. No two rows or columns are equal.
fn value(row: usize, column: usize, seed: usize) -> f32 {
    ((row * 7 + column * 13 + row * column * 3 + seed) % 31) as f32 - 15.0
}

fn pairs(lane_values: impl Fn(usize) -> f32, count: usize) -> Vec<u32> {
    let bits = |i| u32::from(bf16::from_f32(lane_values(i)).to_bits());
    (0..count / 2)
        .map(|i| bits(2 * i) | bits(2 * i + 1) << 16)
        .collect()
}

#[test]
fn mma_multiplies_the_manuals_matrices() {
    let (a, b, c) = (
        |r, k| value(r, k, 1),
        |k, n| value(k, n, 2),
        |r, n| value(r, n, 3),
    );
    let mut words = Vec::new();
    for lane in 0..32 {
        words.extend(pairs(
            |i| {
                let (r, k) = of_a(lane, i);
                a(r, k)
            },
            8,
        ));
        words.extend(pairs(
            |i| {
                let (k, n) = of_b(lane, i);
                b(k, n)
            },
            4,
        ));
        words.extend((0..4).map(|i| {
            let (r, n) = of_c(lane, i);
            c(r, n).to_bits()
        }));
        words.extend([0; 2]);
    }
    let mut gpu = Gpu::new();
    let (from, to) = (gpu.put(&words), gpu.put(&[0; 128]));
    let body = "mul.wide.u32 %rd1, %r0, 48;
        add.s64 %rd1, %b, %rd1;
        ld.global.v4.u32 {%r10, %r11, %r12, %r13}, [%rd1];
        ld.global.v2.u32 {%r14, %r15}, [%rd1+16];
        ld.global.v2.f32 {%f0, %f1}, [%rd1+24];
        ld.global.v2.f32 {%f2, %f3}, [%rd1+32];
        mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32
            {%f4, %f5, %f6, %f7}, {%r10, %r11, %r12, %r13}, {%r14, %r15}, {%f0, %f1, %f2, %f3};
        mul.wide.u32 %rd1, %r0, 12;
        add.s64 %rd1, %address, %rd1;
        st.global.v4.f32 [%rd1], {%f4, %f5, %f6, %f7};";
    let counts = gpu.run(body, 1, 32, [to, from]).unwrap();
    assert_eq!(counts.operations, (2 * M * N * K) as u64);
    assert_eq!((counts.read, counts.written), (32 * 40, 512));
    for (index, word) in gpu.get(to, 128).unwrap().into_iter().enumerate() {
        let (row, column) = of_c(index / 4, index % 4);
        let sum: f32 = (0..K).map(|k| a(row, k) * b(k, column)).sum();
        assert_eq!(
            f32::from_bits(word),
            c(row, column) + sum,
            "[{row}][{column}]"
        );
    }
}

/// According to the manual, threads 0 to 7 supply the row addresses of matrix 0, threads 8 to 15
/// those of matrix 1, and so on. From each matrix, thread t receives elements 2 (t % 4) and 2 (t %
/// 4) + 1 of row t / 4. `.trans` swaps rows and columns.
#[test]
fn ldmatrix_deals_out_rows() {
    let mut gpu = Gpu::new();
    // Matrix i, row r, column c is the number 64 i + 8 r + c.
    let halves: Vec<u32> = (0..128)
        .map(|word| (2 * word) | ((2 * word + 1) << 16))
        .collect();
    let (from, to) = (gpu.put(&halves), gpu.put(&[0; 128]));
    for trans in [false, true] {
        let body = "shl.b32 %r3, %r0, 4;
            cvt.u64.u32 %rd1, %r3;
            add.s64 %rd2, %b, %rd1;
            mov.u32 %r4, shared;
            add.s32 %r4, %r4, %r3;
            ld.global.v4.u32 {%r10, %r11, %r12, %r13}, [%rd2];
            st.shared.v4.u32 [%r4], {%r10, %r11, %r12, %r13};
            bar.warp.sync -1;
            ldmatrix.sync.aligned.m8n8.x4TRANS.shared.b16 {%r14, %r15, %r16, %r17}, [%r4];
            mul.wide.u32 %rd1, %r0, 12;
            add.s64 %rd1, %address, %rd1;
            st.global.v4.u32 [%rd1], {%r14, %r15, %r16, %r17};";
        let body = body.replace("TRANS", if trans { ".trans" } else { "" });
        gpu.run(&body, 1, 32, [to, from]).unwrap();
        for (index, word) in gpu.get(to, 128).unwrap().into_iter().enumerate() {
            let (thread, matrix) = (index as u32 / 4, index as u32 % 4);
            let element = |c| {
                let (row, column) = (thread / 4, 2 * (thread % 4) + c);
                64 * matrix
                    + if trans {
                        8 * column + row
                    } else {
                        8 * row + column
                    }
            };
            assert_eq!(
                word,
                element(0) | element(1) << 16,
                "thread {thread}, matrix {matrix}"
            );
        }
    }
}
