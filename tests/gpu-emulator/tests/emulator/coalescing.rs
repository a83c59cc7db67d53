//! Tests that checking a warp's accesses together finds what checking each lane would find.

use crate::gpu::Gpu;
use tina_gpu_emulator::FaultKind;

const READ: &str = "ld.global.u32 %r4, [%address];";
const WRITE: &str = "st.global.u32 [%address], %r1;";

#[test]
fn a_fault_in_the_middle_of_a_warp_names_its_thread() {
    let mut gpu = Gpu::new();
    let words = gpu.memory.allocate(4 * 32);
    let all_but_one = format!("setp.ne.u32 %p0, %r0, 13; @%p0 {WRITE}");
    gpu.run(&all_but_one, 1, 32, [words, 0]).unwrap();
    let fault = gpu.run(READ, 1, 32, [words, 0]).unwrap_err();
    assert_eq!(fault.kind(), FaultKind::Unwritten);
    assert!(fault.to_string().contains("thread 13,"), "{fault}");

    let short = gpu.put(&[1; 20]);
    for access in [READ, WRITE] {
        let fault = gpu.run(access, 1, 32, [short, 0]).unwrap_err();
        assert_eq!(fault.kind(), FaultKind::OutOfBounds);
        assert!(fault.to_string().contains("thread 20,"), "{fault}");
    }
}

/// Two streams write one half each of 32 words, in consecutive launches. A third stream waits for
/// only one of them, and then accesses all words with one warp.
#[test]
fn ordered_work_doesnt_hide_its_unordered_neighbour() {
    for access in [READ, WRITE] {
        for (awaited_half, is_awaited_first) in [(0, true), (0, false), (1, true), (1, false)] {
            let mut gpu = Gpu::new();
            let words = gpu.memory.allocate(4 * 32);
            let [idle, awaited, other, last] = [(); 4].map(|()| gpu.memory.streams.create());
            // Nothing waits for this launch, so all later timestamps have to be looked up.
            gpu.stream = idle;
            gpu.run("", 1, 1, [0, 0]).unwrap();

            let mut writers = [(awaited, awaited_half), (other, 1 - awaited_half)];
            if !is_awaited_first {
                writers.reverse();
            }
            for (stream, half) in writers {
                gpu.stream = stream;
                gpu.run(WRITE, 1, 16, [words + 64 * half, 0]).unwrap();
            }

            gpu.stream = last;
            let event = gpu.memory.streams.record(awaited);
            gpu.memory.streams.wait(last, &event);
            let fault = gpu.run(access, 1, 32, [words, 0]).unwrap_err();
            assert_eq!(fault.kind(), FaultKind::Unordered, "{fault}");
            let thread = format!("thread {},", 16 * (1 - awaited_half));
            assert!(fault.to_string().contains(&thread), "{fault}");

            let event = gpu.memory.streams.record(other);
            gpu.memory.streams.wait(last, &event);
            gpu.run(access, 1, 32, [words, 0]).unwrap();
        }
    }
}

#[test]
fn work_that_the_host_has_waited_for_doesnt_hide_later_work() {
    let mut gpu = Gpu::new();
    let [writer, reader] = [(); 2].map(|()| gpu.memory.streams.create());
    let words = gpu.put(&[1; 32]);
    gpu.memory.streams.host_waits_for_all();
    gpu.stream = writer;
    gpu.run(WRITE, 1, 16, [words + 64, 0]).unwrap();

    gpu.stream = reader;
    gpu.run(READ, 1, 16, [words, 0]).unwrap();
    let fault = gpu.run(READ, 1, 32, [words, 0]).unwrap_err();
    assert_eq!(fault.kind(), FaultKind::Unordered, "{fault}");
}

#[test]
fn ordered_work_doesnt_hide_a_race_between_blocks() {
    let mut gpu = Gpu::new();
    let own = gpu.stream;
    gpu.stream = gpu.memory.streams.create();
    gpu.run("", 1, 1, [0, 0]).unwrap();
    gpu.stream = own;
    let words = gpu.put(&[1; 64]);
    let body = format!("{READ} st.global.u32 [%b], %r4;");
    let fault = gpu.run(&body, 2, 16, [words, words + 252]).unwrap_err();
    assert_eq!(fault.kind(), FaultKind::Race, "{fault}");
}

/// Each block writes three halfwords, so the second word has two writers.
#[test]
fn blocks_may_write_different_halves_of_a_word() {
    let mut gpu = Gpu::new();
    let words = gpu.put(&[0; 3]);
    let body = "mul.wide.u32 %rd1, %r1, 2; add.s64 %rd1, %b, %rd1; st.global.u16 [%rd1], %r1;";
    gpu.run(body, 2, 3, [0, words]).unwrap();
    assert_eq!(gpu.get(words, 3).unwrap(), [0x1_0000, 0x3_0002, 0x5_0004]);
}

#[test]
fn every_word_of_a_read_only_vector_is_checked() {
    let mut gpu = Gpu::new();
    let words = gpu.put(&[1; 2]);
    let body = "st.global.u32 [%b + 4], %r1; ld.global.nc.v2.u32 {%r4, %r5}, [%b];";
    let fault = gpu.run(body, 1, 1, [0, words]).unwrap_err();
    assert_eq!(fault.kind(), FaultKind::Race, "{fault}");
}

#[test]
fn a_broadcast_is_read_once_and_loaded_by_every_lane() {
    let mut gpu = Gpu::new();
    let word = gpu.put(&[7]);
    let counts = gpu.run("ld.global.u32 %r4, [%b];", 1, 20, [0, word]);
    assert_eq!(counts.unwrap().read, 4);
    assert_eq!(gpu.memory.loaded(word).unwrap(), 20 * 4);
}

#[test]
fn narrow_elements_keep_their_places_and_signs() {
    let mut gpu = Gpu::new();
    let from = gpu.put(&[0x8001_7f80, 0x0403_0201, 0x0807_0605, 0xfc0b_0a09]);
    let to = gpu.put(&[0; 8]);
    let body = "ld.global.s8 %r4, [%b];
        ld.global.u8 %r5, [%b];
        ld.global.v2.s16 {%r6, %r7}, [%b];
        st.global.v4.u32 [%address], {%r4, %r5, %r6, %r7};
        ld.global.s32 %rd1, [%b + 12];
        st.global.u64 [%address + 16], %rd1;
        ld.global.v4.u8 {%r4, %r5, %r6, %r7}, [%b + 4];
        st.global.v4.u16 [%address + 24], {%r7, %r6, %r5, %r4};";
    gpu.run(body, 1, 1, [to, from]).unwrap();
    let stored = gpu.get(to, 8).unwrap();
    assert_eq!(stored[..4], [0xffff_ff80, 0x80, 0x7f80, 0xffff_8001]);
    assert_eq!(stored[4..], [0xfc0b_0a09, u32::MAX, 0x3_0004, 0x1_0002]);
}
