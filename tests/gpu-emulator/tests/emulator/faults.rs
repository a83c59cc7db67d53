//! Tests each kind of fault with a kernel that triggers it and a corrected kernel that doesn't.

use crate::gpu::Gpu;
use tina_gpu_emulator::FaultKind;

/// Runs a kernel in one block on a buffer of 64 ones, and returns the fault that it triggers.
#[track_caller]
fn fault(threads: u32, body: &str) -> FaultKind {
    let mut gpu = Gpu::new();
    let words = gpu.put(&[1; 64]);
    let fault = gpu
        .run(body, 1, threads, [words, 0])
        .map(|_| ())
        .unwrap_err();
    println!("{fault}");
    fault.kind()
}

#[track_caller]
fn passes(threads: u32, body: &str) {
    let mut gpu = Gpu::new();
    let words = gpu.put(&[1; 64]);
    if let Err(fault) = gpu.run(body, 1, threads, [words, 0]) {
        panic!("{fault}");
    }
}

#[test]
fn out_of_bounds_access_is_detected() {
    passes(64, "ld.global.u32 %r4, [%address];");
    assert_eq!(
        fault(65, "ld.global.u32 %r4, [%address];"),
        FaultKind::OutOfBounds
    );
    assert_eq!(
        fault(1, "st.global.u32 [%address + -4], %r1;"),
        FaultKind::OutOfBounds
    );
    assert_eq!(
        fault(1, "st.shared.u32 [shared+1024], %r1;"),
        FaultKind::OutOfBounds
    );
}

#[test]
fn misaligned_access_is_detected() {
    assert_eq!(
        fault(1, "ld.global.v2.u32 {%r4, %r5}, [%address+4];"),
        FaultKind::Misaligned
    );
    assert_eq!(
        fault(1, "st.shared.u32 [shared+2], %r1;"),
        FaultKind::Misaligned
    );
}

#[test]
fn memory_that_was_freed() {
    let mut gpu = Gpu::new();
    let words = gpu.put(&[1; 64]);
    gpu.memory.free(words, gpu.stream).unwrap();
    // A new allocation must not reuse the freed address.
    gpu.put(&[1; 64]);
    let fault = gpu
        .run("ld.global.u32 %r4, [%address];", 1, 1, [words, 0])
        .unwrap_err();
    assert_eq!(fault.kind(), FaultKind::OutOfBounds);
    assert!(fault.to_string().contains("freed"), "{fault}");
    assert_eq!(gpu.memory.left(0).count(), 1);
}

#[test]
fn reading_uninitialized_memory_is_detected() {
    let mut gpu = Gpu::new();
    let words = gpu.memory.allocate(256);
    let fault = gpu
        .run("ld.global.u32 %r4, [%address];", 1, 1, [words, 0])
        .unwrap_err();
    assert_eq!(fault.kind(), FaultKind::Unwritten);
    assert!(
        fault
            .to_string()
            .contains("line 15: ld.global.u32 %r4 , [ %address ]"),
        "{fault}"
    );
    gpu.run("st.global.u32 [%address], %r1;", 1, 32, [words, 0])
        .unwrap();
    assert_eq!(gpu.get(words, 32).unwrap()[31], 31);
    assert_eq!(gpu.get(words, 33).unwrap_err().kind(), FaultKind::Unwritten);
}

#[test]
fn shared_memory_of_the_block_before() {
    // Only block 0 writes shared memory, so block 1 reads it uninitialized.
    let body = "setp.ne.u32 %p0, %ctaid.x, 0;
        @%p0 bra read;
        st.shared.u32 [shared], %r1;
        read: ld.shared.u32 %r4, [shared];";
    let mut gpu = Gpu::new();
    for _ in 0..2 {
        gpu.run(body, 1, 1, [0, 0]).unwrap();
    }
    assert_eq!(
        gpu.run(body, 2, 1, [0, 0]).unwrap_err().kind(),
        FaultKind::Unwritten
    );
}

/// Each thread writes its own word of shared memory and reads another thread's.
const EXCHANGE: &str = "
    mov.u32 %r3, shared;
    add.s32 %r4, %r3, %r2;
    st.shared.u32 [%r4], %r0;
    BARRIER
    OTHER;
    add.s32 %r5, %r3, %r5;
    ld.shared.u32 %r6, [%r5];";

#[test]
fn a_barrier_that_is_missing() {
    let with =
        |barrier: &str, other: &str| EXCHANGE.replace("BARRIER", barrier).replace("OTHER", other);
    let (first_warps, neighbours) = ("and.b32 %r5, %r2, 124", "xor.b32 %r5, %r2, 4");
    passes(64, &with("bar.sync 0;", first_warps));
    assert_eq!(fault(64, &with("", first_warps)), FaultKind::Race);
    assert_eq!(
        fault(64, &with("bar.warp.sync -1;", first_warps)),
        FaultKind::Race
    );
    // Lanes of one warp also need a barrier, but a warp barrier is enough.
    passes(64, &with("bar.warp.sync -1;", neighbours));
    assert_eq!(fault(64, &with("", neighbours)), FaultKind::Race);
    // A word must not be overwritten until all threads have read it.
    let again = format!(
        "{} st.shared.u32 [%r4], %r6;",
        with("bar.sync 0;", first_warps)
    );
    assert_eq!(fault(64, &again), FaultKind::Race);
    passes(
        64,
        &again.replace(
            "st.shared.u32 [%r4], %r6",
            "bar.sync 0; st.shared.u32 [%r4], %r6",
        ),
    );
}

#[test]
fn blocks_that_read_what_others_write() {
    let mut gpu = Gpu::new();
    let (words, other) = (gpu.put(&[1; 64]), gpu.put(&[0; 64]));
    // There is no race if all blocks read the same word and write to separate words.
    let body = "ld.global.u32 %r4, [%b]; st.global.u32 [%address], %r4;";
    gpu.run(body, 2, 32, [other, words]).unwrap();
    let race = gpu.run(body, 2, 32, [other, other]).unwrap_err();
    assert_eq!(race.kind(), FaultKind::Race, "{race}");
    // All blocks may add to the same word if they use an atomic.
    gpu.run("red.global.add.u32 [%b], 1;", 2, 32, [other, words])
        .unwrap();
    assert_eq!(gpu.get(words, 1).unwrap(), [65]);
    let body = "ld.global.u32 %r4, [%b]; add.s32 %r4, %r4, 1; st.global.u32 [%b], %r4;";
    assert_eq!(
        gpu.run(body, 2, 32, [other, words]).unwrap_err().kind(),
        FaultKind::Race
    );
}

/// The last thread block to finish sums the results of the other blocks. That is a race unless the
/// writers fence before their atomic and the reader fences after its atomic.
#[test]
fn a_fence_that_is_missing() {
    let body = "st.global.u32 [%address], %r1;
        FIRST
        atom.global.add.u32 %r4, [%b], 1;
        setp.ne.u32 %p0, %r4, 3;
        @%p0 ret;
        SECOND
        st.global.u32 [%b], 0;
        ld.global.v4.u32 {%r4, %r5, %r6, %r7}, [%b + 16];
        add.u32 %r4, %r4, %r5;
        add.u32 %r6, %r6, %r7;
        add.u32 %r4, %r4, %r6;
        st.global.u32 [%b + 4], %r4;";
    let run = |gpu: &mut Gpu, words: u64, first: &str, second: &str| {
        let body = body.replace("FIRST", first).replace("SECOND", second);
        gpu.run(&body, 4, 1, [words + 16, words]).map(|_| ())
    };
    let mut gpu = Gpu::new();
    let words = gpu.put(&[0; 8]);
    // Writes from an earlier launch are ordered before this launch, so repeating it is not a race.
    for _ in 0..3 {
        run(&mut gpu, words, "membar.gl;", "membar.gl;").unwrap();
        assert_eq!(gpu.get(words, 8).unwrap(), [0, 6, 0, 0, 0, 1, 2, 3]);
    }
    for (first, second) in [("membar.gl;", ""), ("", "membar.gl;")] {
        let words = gpu.put(&[0; 8]);
        let fault = run(&mut gpu, words, first, second).unwrap_err();
        assert_eq!(fault.kind(), FaultKind::Race, "{fault}");
    }
}

/// Without a barrier, thread 0 signals that its block is done while another warp is still writing.
#[test]
fn a_barrier_that_is_missing_before_an_atomic() {
    let body = "st.global.u32 [%address], %r1;
        membar.gl;
        BARRIER
        setp.ne.u32 %p0, %r0, 0;
        @%p0 ret;
        atom.global.add.u32 %r4, [%b], 1;
        setp.ne.u32 %p0, %r4, 1;
        @%p0 ret;
        membar.gl;
        ld.global.u32 %r4, [%b + 128];
        ld.global.u32 %r4, [%b + 256];
        ld.global.u32 %r4, [%b + 384];";
    let mut gpu = Gpu::new();
    let mut run = |barrier: &str| {
        let words = gpu.put(&[0; 160]);
        let body = body.replace("BARRIER", barrier);
        gpu.run(&body, 2, 64, [words + 128, words]).map(|_| ())
    };
    for _ in 0..2 {
        run("bar.sync 0;").unwrap();
    }
    // The second launch runs the warps in reverse order, which happens to hide the missing barrier,
    // so only one launch reports a fault.
    let faults = [run(""), run("")].map(|outcome| outcome.err().map(|fault| fault.kind()));
    assert_eq!(faults, [Some(FaultKind::Race), None]);
}

#[test]
fn a_constant_that_is_written() {
    let body = "st.global.u32 [%address], %r1; ld.global.nc.u32 %r4, [%address];";
    assert_eq!(fault(1, body), FaultKind::Race);
    passes(1, "ld.global.nc.u32 %r4, [%address];");
}

/// Global memory races within a block are not detected, but every second launch reverses the order
/// of the warps.
#[test]
fn warp_order_alternates_between_launches() {
    let body = "st.global.u32 [%b], %r0;";
    let mut gpu = Gpu::new();
    let word = gpu.put(&[0]);
    let mut last = || {
        gpu.run(body, 1, 64, [0, word]).unwrap();
        gpu.get(word, 1).unwrap()[0] / 32
    };
    assert_eq!([last(), last(), last()], [1, 0, 1]);
}

#[test]
fn a_copy_that_nobody_waited_for() {
    let body = "shl.b32 %r3, %r0, 4;
        mov.u32 %r4, shared;
        add.s32 %r3, %r3, %r4;
        cp.async.cg.shared.global [%r3], [%b], 16;
        cp.async.commit_group;
        WAIT
        ld.shared.v4.u32 {%r4, %r5, %r6, %r7}, [%r3];
        st.global.u32 [%address], %r7;";
    let mut gpu = Gpu::new();
    let (words, from) = (gpu.put(&[0; 64]), gpu.put(&[5, 6, 7, 8]));
    let mut run = |wait: &str| gpu.run(&body.replace("WAIT", wait), 1, 32, [words, from]);
    run("cp.async.wait_group 0;").unwrap();
    for missing in ["", "cp.async.wait_group 1;"] {
        assert_eq!(run(missing).unwrap_err().kind(), FaultKind::CopyInFlight);
    }
    assert_eq!(gpu.get(words, 32).unwrap(), [8; 32]);
    let forgotten = "cp.async.ca.shared.global [shared], [%b], 4;";
    assert_eq!(
        gpu.run(forgotten, 1, 1, [words, from]).unwrap_err().kind(),
        FaultKind::CopyInFlight
    );
}

#[test]
fn divergence_at_a_barrier_or_shuffle_is_detected() {
    let half = "setp.lt.u32 %p0, %r0, 16; @%p0 bra end; WHAT end:";
    for what in [
        "bar.sync 0;",
        "shfl.sync.bfly.b32 %r4, %r0, 1, 31, -1;",
        "bar.warp.sync -1;",
    ] {
        assert_eq!(
            fault(32, &half.replace("WHAT", what)),
            FaultKind::Diverged,
            "{what}"
        );
    }
    passes(
        32,
        &half.replace("WHAT", "shfl.sync.bfly.b32 %r4, %r0, 1, 31, 0xFFFF0000;"),
    );
    // One warp exits while the other waits at the barrier.
    assert_eq!(
        fault(64, "setp.lt.u32 %p0, %r0, 32; @%p0 ret; bar.sync 0;"),
        FaultKind::Diverged
    );
}

#[test]
fn two_streams_without_an_order() {
    let mut gpu = Gpu::new();
    let words = gpu.put(&[1; 64]);
    let (first, second) = (gpu.stream, gpu.memory.streams.create());
    let write = "st.global.u32 [%address], %r1;";
    let read = "ld.global.u32 %r4, [%address];";
    gpu.memory.streams.host_waits_for_all();
    gpu.run(write, 1, 32, [words, 0]).unwrap();
    gpu.stream = second;
    let fault = gpu.run(read, 1, 32, [words, 0]).unwrap_err();
    assert_eq!(fault.kind(), FaultKind::Unordered, "{fault}");
    let event = gpu.memory.streams.record(first);
    gpu.memory.streams.wait(second, &event);
    gpu.run(read, 1, 32, [words, 0]).unwrap();
    // The first stream must not overwrite or free the memory until the second stream has read it.
    gpu.stream = first;
    assert_eq!(
        gpu.run(write, 1, 32, [words, 0]).unwrap_err().kind(),
        FaultKind::Unordered
    );
    assert_eq!(
        gpu.memory.free(words, first).unwrap_err().kind(),
        FaultKind::Unordered
    );
    gpu.memory.streams.host_waits_for_all();
    gpu.run(write, 1, 32, [words, 0]).unwrap();
}

#[test]
fn launches_that_a_driver_refuses() {
    assert_eq!(fault(1025, ""), FaultKind::Refused);
    assert_eq!(fault(0, ""), FaultKind::Refused);
    assert_eq!(fault(1, "sin.approx.f64 %rd1, %rd2;"), FaultKind::Refused);
}
