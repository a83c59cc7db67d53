//! Groups the accesses of a warp's lanes, as a GPU does. Neighbouring lanes mostly access
//! consecutive addresses or the same one, and checking such a group at once is much faster than
//! checking each lane.

use std::ops::Range;

use crate::fault::Result;
use crate::registers::LANES;

/// `count` accesses of `size` bytes each, which begin `stride` bytes apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) address: u64,
    pub(crate) size: usize,
    /// This is either `size` or 0, so a span has no gaps.
    pub(crate) stride: usize,
    pub(crate) count: usize,
}

impl Span {
    pub(crate) fn single(address: u64, size: usize) -> Self {
        Self {
            address,
            size,
            stride: size,
            count: 1,
        }
    }

    /// The number of distinct bytes that are accessed.
    pub(crate) fn len(self) -> usize {
        self.size + (self.count - 1) * self.stride
    }
}

/// Calls `access` for each group of neighbouring active lanes whose accesses form a span.
///
/// If a group faults, its lanes are repeated one by one to find the lane at fault. `access` must
/// therefore give the same fault when it is repeated.
#[inline]
pub(crate) fn for_each_span(
    addresses: &[u64; LANES],
    active: u32,
    size: usize,
    mut access: impl FnMut(Range<usize>, Span) -> Result<()>,
) -> Result<()> {
    let mut remaining = active;
    let mut max_lanes = LANES;
    while remaining != 0 {
        let first = remaining.trailing_zeros() as usize;
        let neighbours = max_lanes.min((remaining >> first).trailing_ones() as usize);
        let span = longest_span(&addresses[first..first + neighbours], size);

        let end = first + span.count;
        match access(first..end, span) {
            Ok(()) => remaining &= u32::MAX.unbounded_shl(end as u32),
            Err(fault) if span.count == 1 => return Err(fault.in_lane(first)),
            Err(_) => max_lanes = 1,
        }
    }
    Ok(())
}

/// Returns the longest span that begins with the first of the addresses.
fn longest_span(addresses: &[u64], size: usize) -> Span {
    let address = addresses[0];
    let is_broadcast = addresses.get(1) == Some(&address);
    let stride = if is_broadcast { 0 } else { size };
    let count = (0..addresses.len())
        .take_while(|&index| addresses[index].wrapping_sub(address) == (index * stride) as u64)
        .count();
    Span {
        address,
        size,
        stride,
        count,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Fault;
    use crate::registers::ALL;

    /// Returns the lanes, the first address and the stride of each span of 4-byte accesses.
    fn spans(address: fn(u64) -> u64, active: u32) -> Vec<(Range<usize>, u64, usize)> {
        let addresses = std::array::from_fn(|lane| address(lane as u64));
        let mut found = Vec::new();
        for_each_span(&addresses, active, 4, |lanes, span| {
            assert_eq!(lanes.len(), span.count);
            found.push((lanes, span.address, span.stride));
            Ok(())
        })
        .unwrap();
        found
    }

    #[test]
    fn consecutive_or_equal_addresses_form_one_span() {
        assert_eq!(spans(|lane| 64 + 4 * lane, ALL), [(0..32, 64, 4)]);
        assert_eq!(spans(|_| 64, ALL), [(0..32, 64, 0)]);
        assert_eq!(
            spans(|lane| lane / 16 * 4, ALL),
            [(0..16, 0, 0), (16..32, 4, 0)]
        );
    }

    #[test]
    fn a_span_ends_at_a_gap_or_an_inactive_lane() {
        assert_eq!(spans(|lane| 8 * lane, 0b11), [(0..1, 0, 4), (1..2, 8, 4)]);
        assert_eq!(
            spans(|lane| 4 * lane, 1 << 31 | 0b1101),
            [(0..1, 0, 4), (2..4, 8, 4), (31..32, 124, 4)]
        );
    }

    #[test]
    fn a_fault_names_the_first_lane_that_causes_it() {
        let addresses = std::array::from_fn(|lane| 4 * lane as u64);
        let fault = for_each_span(&addresses, ALL, 4, |_, span| {
            if span.address as usize + span.len() > 40 {
                return Err(Fault::refused("past the end"));
            }
            Ok(())
        });
        let fault = fault.unwrap_err().at(|lane| format!("{lane:?}"));
        assert_eq!(fault.place(), "Some(10)");
    }
}
