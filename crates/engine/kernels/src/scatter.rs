//! Counter-based pseudo-random numbers. Each is a hash of an index, so threads can compute them in
//! any order.

/// SplitMix64's finalizer: a bijective hash that maps consecutive integers to unrelated values.
pub fn mix(x: u64) -> u64 {
    let mut z = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
