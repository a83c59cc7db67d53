//! The reduction tree, a binary tree that fixes the order of gradient accumulation over
//! micro-batches. The functions here have no side effects.
//!
//! Floating-point addition isn't associative, so the order must depend only on the number of
//! micro-batches. Then any rank can compute any node, and the total is bit-identical. Each range is
//! split in half, with the first half being longer if the count is odd.

/// A node of the reduction tree, which covers the micro-batches `start..end`. A range is a valid
/// node only if it results from repeatedly halving [`Node::root`].
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Node {
    pub start: usize,
    pub end: usize,
}

impl Node {
    /// Returns the node that covers all micro-batches, or `None` if there are none.
    pub fn root(passes: usize) -> Option<Self> {
        (passes > 0).then_some(Self {
            start: 0,
            end: passes,
        })
    }

    /// Returns the indices of the node's micro-batches.
    pub fn passes(self) -> std::ops::Range<usize> {
        self.start..self.end
    }

    /// Returns the node's two children, or `None` for a leaf.
    pub fn halves(self) -> Option<(Self, Self)> {
        let count = self.end - self.start;
        let middle = self.start + count.div_ceil(2);
        let node = |start, end| Self { start, end };
        (count > 1).then_some((node(self.start, middle), node(middle, self.end)))
    }

    /// Returns whether this node is `above` or one of its descendants.
    pub fn is_below(self, above: Self) -> bool {
        if self == above {
            return true;
        }
        above
            .halves()
            .is_some_and(|(a, b)| self.is_below(if self.start < b.start { a } else { b }))
    }

    /// Collects the largest subtrees of this node that lie within `start..end`.
    fn within(self, start: usize, end: usize, found: &mut Vec<Self>) {
        if self.end <= start || self.start >= end {
            return;
        }
        match self.halves() {
            Some((a, b)) if self.start < start || self.end > end => {
                a.within(start, end, found);
                b.within(start, end, found);
            }
            _ => found.push(self),
        }
    }

    /// Returns how many levels below this node the micro-batches `pass - 1` and `pass` end up in
    /// different subtrees. Both must be covered by this node.
    fn depth_of_cut(self, pass: usize) -> usize {
        match self.halves() {
            Some((_, b)) if b.start == pass => 0,
            Some((a, b)) => 1 + if pass < b.start { a } else { b }.depth_of_cut(pass),
            None => 0,
        }
    }
}

/// Computes the sum at a node. `leaf` returns a micro-batch's value, and `join` adds two values.
pub(crate) fn fold<T, E>(
    node: Node,
    leaf: &mut impl FnMut(usize) -> Result<T, E>,
    join: &mut impl FnMut(T, T) -> Result<T, E>,
) -> Result<T, E> {
    fold_from(node, &mut |_| None, leaf, join)
}

/// Works like [`fold`], but uses the sums that `known` already has.
pub(crate) fn fold_from<T, E>(
    node: Node,
    known: &mut impl FnMut(Node) -> Option<T>,
    leaf: &mut impl FnMut(usize) -> Result<T, E>,
    join: &mut impl FnMut(T, T) -> Result<T, E>,
) -> Result<T, E> {
    if let Some(sum) = known(node) {
        return Ok(sum);
    }
    match node.halves() {
        None => leaf(node.start),
        Some((a, b)) => {
            let left = fold_from(a, known, leaf, join)?;
            let right = fold_from(b, known, leaf, join)?;
            join(left, right)
        }
    }
}

/// Reorders micro-batches so that the two halves of every node cost about the same. [`share`] can
/// then give each of 2, 4 or 8 ranks a single node. The order doesn't depend on the ranks.
pub(crate) fn balance<T>(passes: &mut [T], cost: fn(&T) -> usize) {
    let Some((first_half, _)) = Node::root(passes.len()).and_then(Node::halves) else {
        return;
    };
    let total: usize = passes.iter().map(cost).sum();
    let imbalance = |left_cost: usize| total.abs_diff(2 * left_cost);

    let (left, right) = passes.split_at_mut(first_half.end);
    let mut left_cost: usize = left.iter().map(cost).sum();
    for a in left.iter_mut() {
        for b in right.iter_mut() {
            let swapped = left_cost - cost(a) + cost(b);
            if imbalance(swapped) < imbalance(left_cost) {
                std::mem::swap(a, b);
                left_cost = swapped;
            }
        }
    }

    balance(left, cost);
    balance(right, cost);
}

/// Divides the micro-batches of the disjoint `nodes` among `ranks` ranks, so that each rank gets
/// about the same cost. `costs` has one entry per micro-batch.
///
/// Each node's gradient is sent separately, so fewer nodes mean less traffic. Of the split points
/// that are nearly balanced, the one closest to the root is therefore chosen. If there are fewer
/// micro-batches than ranks, the last ranks get none.
pub(crate) fn share(nodes: &[Node], costs: &[usize], ranks: usize) -> Vec<Vec<Node>> {
    /// A split point may deviate from perfect balance by `1/TOLERANCE` of one rank's cost.
    const TOLERANCE: usize = 20;

    let passes: Vec<usize> = nodes.iter().flat_map(|node| node.passes()).collect();
    let mut before = vec![0];
    for pass in &passes {
        let sum = before[before.len() - 1];
        before.push(sum + costs.get(*pass).copied().unwrap_or(1).max(1));
    }
    let total = before[passes.len()];

    let shares = ranks.min(passes.len()).max(1);
    let mut cuts = vec![0];
    for rank in 1..shares {
        // The split point must leave at least one micro-batch for every rank on either side.
        let low = cuts[rank - 1] + 1;
        let high = passes.len() - (shares - rank);
        let imbalance = |place: &usize| (before[*place] * shares).abs_diff(total * rank);
        let best = (low..=high)
            .map(|place| imbalance(&place))
            .min()
            .unwrap_or(0);
        let allowed = best.max(total / TOLERANCE);
        let balanced = (low..=high).filter(|place| imbalance(place) <= allowed);
        let cut = balanced.min_by_key(|place| {
            let depth = depth_between(nodes, passes[place - 1], passes[*place]);
            (depth, imbalance(place))
        });
        cuts.push(cut.unwrap_or(low));
    }
    cuts.push(passes.len());

    cuts.array_windows()
        .map(|&[start, end]| covering_nodes(nodes, &passes[start..end]))
        .collect()
}

/// Returns the tree depth at which the adjacent micro-batches `last` and `next` are separated. The
/// depth is 0 if they belong to different entries of `nodes`.
fn depth_between(nodes: &[Node], last: usize, next: usize) -> usize {
    let parent = nodes
        .iter()
        .find(|node| node.passes().contains(&last) && node.passes().contains(&next));
    parent.map_or(0, |node| 1 + node.depth_of_cut(next))
}

/// Returns the largest subtrees of `nodes` that together cover exactly `passes`.
fn covering_nodes(nodes: &[Node], passes: &[usize]) -> Vec<Node> {
    let mut covering = Vec::new();
    for node in nodes {
        let mut inside = passes.iter().filter(|pass| node.passes().contains(pass));
        let Some(first) = inside.next() else {
            continue;
        };
        let last = inside.next_back().unwrap_or(first);
        node.within(*first, last + 1, &mut covering);
    }
    covering
}

#[cfg(test)]
mod tests {
    use tina_model::reduction_depth;

    use std::{collections::BTreeMap, convert::Infallible};

    use super::*;

    /// Returns values whose floating-point sum depends on the order of addition.
    fn values(count: usize) -> Vec<f32> {
        let wild = |i: usize| ((i * 7919 + 13) as f32).sin() * 10f32.powi((i * 31 % 9) as i32 - 4);
        (0..count).map(wild).collect()
    }

    fn sum(node: Node, values: &[f32]) -> f32 {
        let leaf = &mut |pass: usize| Ok::<_, Infallible>(values[pass]);
        fold(node, leaf, &mut |a, b| Ok(a + b)).unwrap()
    }

    #[test]
    fn the_reduction_order_is_fixed_by_the_tree() {
        let text = |count: usize| {
            let leaf = &mut |pass: usize| Ok::<_, Infallible>(pass.to_string());
            let join = &mut |a: String, b: String| Ok(format!("({a}{b})"));
            fold(Node::root(count).unwrap(), leaf, join).unwrap()
        };
        assert_eq!(
            [1, 2, 3, 5, 8].map(text),
            [
                "0",
                "(01)",
                "((01)2)",
                "(((01)2)(34))",
                "(((01)(23))((45)(67)))"
            ]
        );
        assert_eq!(Node::root(0), None);
        assert_eq!(
            [0, 1, 2, 3, 4, 5, 64, 65].map(reduction_depth),
            [0, 0, 1, 2, 2, 3, 6, 7]
        );
    }

    #[test]
    fn the_tree_sum_is_bit_identical_for_any_ranks_and_close_to_the_naive_sum() {
        let mut differs_from_the_running_sum = 0;
        for count in 1..70 {
            let values = values(count);
            let root = Node::root(count).unwrap();
            let whole = sum(root, &values);
            let running = values.iter().fold(0.0, |sum: f32, value| sum + value);
            differs_from_the_running_sum += usize::from(whole.to_bits() != running.to_bits());
            let exact: f64 = values.iter().map(|value| f64::from(*value)).sum();
            let scale: f64 = values.iter().map(|value| f64::from(value.abs())).sum();
            assert!((f64::from(whole) - exact).abs() <= 1e-6 * scale, "{count}");

            for ranks in 1..9 {
                let costs: Vec<usize> = (0..count).map(|i| 1 + i * ranks * 37 % 11).collect();
                let shares = share(&[root], &costs, ranks);
                let mut known: BTreeMap<Node, f32> = BTreeMap::new();
                for node in shares.iter().flatten() {
                    assert!(node.is_below(root));
                    known.insert(*node, sum(*node, &values));
                }
                let found = fold_from(
                    root,
                    &mut |node| known.remove(&node),
                    &mut |pass| Err(format!("nobody has pass {pass}")),
                    &mut |a, b| Ok(a + b),
                );
                assert_eq!(found.unwrap().to_bits(), whole.to_bits(), "{count} {ranks}");
                assert!(known.is_empty(), "a node was computed for nothing");
            }
        }
        assert!(
            differs_from_the_running_sum > 40,
            "the test needs values whose sum depends on the order"
        );
    }

    #[test]
    fn shares_are_fair_and_of_few_nodes() {
        for count in [8, 13, 64, 100] {
            for ranks in [2, 3, 4, 8] {
                let costs = vec![1000; count];
                let root = Node::root(count).unwrap();
                let shares = share(&[root], &costs, ranks);
                assert_eq!(shares.len(), ranks);
                let passes = |nodes: &Vec<Node>| -> usize {
                    nodes.iter().map(|node| node.passes().len()).sum()
                };
                assert_eq!(shares.iter().map(passes).sum::<usize>(), count);
                for own in &shares {
                    // A rank's number of micro-batches may differ from an equal split by one, plus
                    // the tolerance.
                    let off = passes(own) as f64 - count as f64 / ranks as f64;
                    assert!(
                        off.abs() <= 1.0 + count as f64 / 20.0,
                        "{count} {ranks}: {own:?}"
                    );
                    assert!(
                        own.len() <= 2 * reduction_depth(count),
                        "{count} {ranks}: {own:?}"
                    );
                }
                if count.is_power_of_two() && ranks.is_power_of_two() {
                    assert!(shares.iter().all(|own| own.len() == 1), "{shares:?}");
                }
            }
        }
        // Two ranks get one half each, although another cut would be slightly better balanced.
        let costs: Vec<usize> = (0..64).map(|i| if i < 32 { 95 } else { 100 }).collect();
        let two = share(&[Node { start: 0, end: 64 }], &costs, 2);
        assert_eq!(
            two,
            [[Node { start: 0, end: 32 }], [Node { start: 32, end: 64 }]]
        );
        // A split point deeper in the tree is chosen if it balances the ranks' costs much better.
        let two = share(&[Node { start: 0, end: 4 }], &[900, 100, 100, 100], 2);
        assert_eq!(two[0], [Node { start: 0, end: 1 }]);
    }

    #[test]
    fn the_nodes_of_a_lost_rank_are_redistributed() {
        let costs = vec![1; 16];
        let missing = [Node { start: 4, end: 8 }, Node { start: 12, end: 14 }];
        let shares = share(&missing, &costs, 2);
        let all: Vec<usize> = shares.iter().flatten().flat_map(|n| n.passes()).collect();
        assert_eq!(all, [4, 5, 6, 7, 12, 13]);
        assert!(
            shares
                .iter()
                .flatten()
                .all(|node| missing.iter().any(|m| node.is_below(*m)))
        );
        assert_eq!(
            share(&[Node { start: 3, end: 4 }], &costs, 5),
            [[Node { start: 3, end: 4 }]]
        );
    }

    #[test]
    fn only_ranges_made_by_halving_are_tree_nodes() {
        let root = Node::root(8).unwrap();
        assert!(Node { start: 4, end: 6 }.is_below(root));
        for (start, end) in [(3, 5), (0, 3), (7, 9), (8, 9)] {
            assert!(!Node { start, end }.is_below(root), "{start} {end}");
        }
    }

    #[test]
    fn after_balancing_each_of_two_ranks_has_one_node() {
        let mut split_without_balancing = 0;
        for count in 8..20 {
            for seed in 0..20 {
                let rows = |pass: usize| 2000 + (pass + 20 * seed).pow(2) * 7919 % 6192;
                let mut original: Vec<usize> = (0..count).map(rows).collect();
                let root = [Node::root(count).unwrap()];
                let nodes = |costs: &[usize]| share(&root, costs, 2).concat().len();
                split_without_balancing += usize::from(nodes(&original) > 2);

                let mut balanced = original.clone();
                balance(&mut balanced, |rows| *rows);
                assert_eq!(nodes(&balanced), 2, "{balanced:?}");
                balanced.sort_unstable();
                original.sort_unstable();
                assert_eq!(balanced, original);
            }
        }
        assert!(split_without_balancing > 50, "{split_without_balancing}");
    }
}
