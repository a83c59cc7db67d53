//! Measures how fast this machine's cores read main memory together.

use std::{hint::black_box, thread, time::Instant};

use tina_model::kernels::memory::zeros;

/// The buffer has 2 GiB, which is more than the caches of any processor hold.
const FLOATS: usize = 1 << 29;
/// The best of these rounds counts, because other load can only make a round slower.
const ROUNDS: usize = 5;

pub(super) fn bytes_per_second(cores: usize) -> f64 {
    let mut floats = zeros::<f32>(FLOATS);
    let buffer: &mut [u8] = bytemuck::cast_slice_mut(&mut floats);
    // Pages that were never written would all be the same page of zeros.
    buffer.fill(1);

    let mut seconds = f64::INFINITY;
    for _ in 0..ROUNDS {
        let start = Instant::now();
        thread::scope(|scope| {
            for part in buffer.chunks(buffer.len().div_ceil(cores)) {
                // Comparing bytes calls the C library, which is fast even in an unoptimised build.
                let half = part.len() / 2;
                scope.spawn(move || black_box(part[..half] == part[half..2 * half]));
            }
        });
        seconds = seconds.min(start.elapsed().as_secs_f64());
    }
    buffer.len() as f64 / seconds
}
