//! Measures how fast this machine's cores read main memory together.

use std::{hint::black_box, thread, time::Instant};

use tina_model::kernels::{math::dot, memory::filled};

/// The buffer has 2 GiB, which is more than the caches of any processor hold.
const FLOATS: usize = 1 << 29;
/// The best of these rounds counts, because other load can only make a round slower.
const ROUNDS: usize = 5;

pub(super) fn bytes_per_second(cores: usize) -> f64 {
    let buffer = filled(1.0f32, FLOATS);
    let mut seconds = f64::INFINITY;
    for _ in 0..ROUNDS {
        let start = Instant::now();
        thread::scope(|scope| {
            for part in buffer.chunks(FLOATS.div_ceil(cores)) {
                scope.spawn(move || black_box(dot(part, part)));
            }
        });
        seconds = seconds.min(start.elapsed().as_secs_f64());
    }
    size_of_val(buffer.as_slice()) as f64 / seconds
}
