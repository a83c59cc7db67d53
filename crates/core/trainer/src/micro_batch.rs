//! Sequence packing: divides sequences into micro-batches with a bounded number of rows (token
//! positions). The functions here have no side effects.
//!
//! Consecutive sequences with a shared prefix, such as the completions of a prompt, form a group
//! whose prefix is computed once. Groups keep their order, and are only split if they exceed the
//! budget. The prefix is then recomputed for each slice. If the device supports branches, groups in
//! one micro-batch also share their common prefix, such as a system message.

use std::sync::Arc;

use tina_model::Distribution;

use crate::TrainingSequence;

/// The minimum shared prefix, in tokens, for grouping sequences that have no common prompt.
const MIN_SHARED_PREFIX: usize = 8;

/// The sequences of one group that are in one micro-batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupSlice {
    pub(crate) group: usize,
    /// The length of the shared prefix in tokens.
    pub(crate) shared: usize,
    /// The indices of the sequences in the batch.
    pub(crate) sequences: Vec<usize>,
}

/// A micro-batch may exceed the token budget until its length reaches this multiple of its shared
/// prefix's length. Splitting it would recompute the prefix, which can be long, such as a list of
/// tool definitions.
pub(crate) const MAX_PREFIX_MULTIPLE: usize = 4;

/// The layout of one forward and backward pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MicroBatch {
    /// The groups, or slices of groups, in this micro-batch.
    pub(crate) parts: Vec<GroupSlice>,
    /// The number of token positions (rows) in the micro-batch.
    pub(crate) rows: usize,
}

impl MicroBatch {
    /// Returns the indices of the micro-batch's sequences in order.
    pub(crate) fn sequences(&self) -> impl Iterator<Item = usize> {
        self.parts.iter().flat_map(|part| &part.sequences).copied()
    }
}

/// The token counts of a group of sequences with a shared prefix, which decide how the group is
/// packed into micro-batches.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GroupShape {
    /// The length of the shared prefix in tokens.
    pub(crate) shared: usize,
    /// The number of prefix tokens that this group has in common with the previous group. They are
    /// computed only once if both groups are in the same micro-batch.
    pub(crate) known: usize,
    /// The number of tokens that must be recomputed if the group is split, or is separated from the
    /// previous group. It is 0 on devices where a micro-batch must never exceed the token budget.
    pub(crate) repeated: usize,
    /// The index of each sequence to compute, with its number of rows after the shared prefix.
    pub(crate) sequences: Vec<(usize, usize)>,
    /// The sampling distribution (temperature, top-p and so on). Groups with different
    /// distributions never share a micro-batch.
    pub(crate) distribution: Distribution,
}

/// Which sequences of a micro-batch can share the rows of a common prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PrefixSharing {
    WithinGroups,
    AcrossGroups,
}

/// Divides `sequences` into groups with a shared prefix.
pub(crate) fn groups(sequences: &[TrainingSequence], sharing: PrefixSharing) -> Vec<GroupShape> {
    let mut groups: Vec<GroupShape> = Vec::new();
    let mut previous_prefix: Vec<u32> = Vec::new();
    let mut first = 0;
    while first < sequences.len() {
        let (count, shared) = first_group(&sequences[first..]);
        let rows: Vec<(usize, usize)> = (first..first + count)
            .filter(|index| !sequences[*index].has_zero_weight())
            .map(|index| (index, sequences[index].rows_after(shared)))
            .collect();

        let prefix: Vec<u32> = sequences[first].text().take(shared).collect();
        let pairs = previous_prefix.iter().zip(&prefix);
        let overlap = pairs.take_while(|(a, b)| a == b).count();
        if !rows.is_empty() {
            previous_prefix = prefix;
        }

        let known = match sharing {
            PrefixSharing::WithinGroups => 0,
            PrefixSharing::AcrossGroups => overlap,
        };
        let repeated = match sharing {
            PrefixSharing::WithinGroups => 0,
            PrefixSharing::AcrossGroups if rows.len() <= 1 => overlap,
            PrefixSharing::AcrossGroups => shared,
        };
        groups.push(GroupShape {
            shared,
            known,
            repeated,
            sequences: rows,
            distribution: sequences[first].distribution,
        });
        first += count;
    }
    groups
}

/// Returns the number of sequences in the first group, and the length of their shared prefix.
fn first_group(sequences: &[TrainingSequence]) -> (usize, usize) {
    let first = &sequences[0];
    let candidates = sequences[1..]
        .iter()
        .take_while(|other| can_share_group(first, other));
    if first.targets.is_none() {
        let same_prompt = candidates.take_while(|other| Arc::ptr_eq(&first.prompt, &other.prompt));
        let count = 1 + same_prompt.count();
        return (count, first.prompt.len());
    }

    let text: Vec<u32> = first.text().collect();
    let mut count = 1;
    let mut shared = text.len();
    for next in candidates {
        let pairs = text[..shared].iter().zip(next.text());
        let common = pairs.take_while(|(a, b)| **a == *b).count();

        // The second sequence of a group determines the length of the shared prefix. A later
        // sequence joins the group only if it shortens that prefix by at most a quarter.
        let least = match count {
            1 => MIN_SHARED_PREFIX,
            _ => shared * 3 / 4,
        };
        if common < least.max(1) {
            break;
        }
        count += 1;
        shared = common;
    }
    (count, shared)
}

fn can_share_group(a: &TrainingSequence, b: &TrainingSequence) -> bool {
    a.targets.is_some() == b.targets.is_some() && a.distribution == b.distribution
}

/// Packs `groups` into micro-batches of at most `budget` rows. A longer sequence gets its own
/// micro-batch, and groups with a long shared prefix may [exceed the budget](MAX_PREFIX_MULTIPLE).
/// Groups with nothing to compute are skipped.
pub(crate) fn pack_sequences(groups: &[GroupShape], budget: usize) -> Vec<MicroBatch> {
    let mut passes = Vec::new();
    let mut open = MicroBatch::default();
    let mut sampled_from = Distribution::FULL;
    let computed = groups.iter().enumerate();
    for (group, shape) in computed.filter(|(_, shape)| !shape.sequences.is_empty()) {
        let suffix_rows: usize = shape.sequences.iter().map(|(_, rows)| rows).sum();
        let whole = shape.shared - shape.known + suffix_rows;
        let limit = budget.max(MAX_PREFIX_MULTIPLE * shape.repeated);
        let fits = open.rows + whole <= limit && sampled_from == shape.distribution;
        if !open.parts.is_empty() && !fits {
            passes.push(std::mem::take(&mut open));
        }
        let known = if open.parts.is_empty() {
            0
        } else {
            shape.known
        };
        sampled_from = shape.distribution;

        // A group that fits into the token budget stays whole. A larger group is split each time
        // the budget is reached.
        let mut part = GroupSlice {
            group,
            shared: shape.shared,
            sequences: Vec::new(),
        };
        open.rows += shape.shared - known;
        for &(sequence, rows) in &shape.sequences {
            if !part.sequences.is_empty() && open.rows + rows > limit {
                open.parts.push(GroupSlice {
                    sequences: std::mem::take(&mut part.sequences),
                    ..part
                });
                passes.push(std::mem::take(&mut open));
                open.rows = shape.shared;
            }
            part.sequences.push(sequence);
            open.rows += rows;
        }
        open.parts.push(part);
    }

    if !open.parts.is_empty() {
        passes.push(open);
    }
    passes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a group with completions of the given lengths. A completion's last token is not an
    /// input to the model, so it isn't counted.
    fn shape(prompt: usize, lengths: &[usize]) -> GroupShape {
        let rows = lengths.iter().map(|length| length - 1);
        GroupShape {
            shared: prompt,
            known: 0,
            repeated: 0,
            sequences: rows.enumerate().collect(),
            distribution: Distribution::FULL,
        }
    }

    /// In these tests every sequence is computed, and its index is its position in its group.
    fn part(group: usize, prompt: usize, sequences: &[usize]) -> GroupSlice {
        GroupSlice {
            group,
            shared: prompt,
            sequences: sequences.to_vec(),
        }
    }

    #[test]
    fn groups_that_fit_share_a_pass_and_stay_whole() {
        // Each group has 4 + 2 + 2 = 8 rows, so two fit into 16 and the third starts a new
        // micro-batch.
        let groups = [shape(4, &[3, 3]), shape(4, &[3, 3]), shape(4, &[3, 3])];
        let passes = pack_sequences(&groups, 16);
        assert_eq!(
            passes,
            [
                MicroBatch {
                    parts: vec![part(0, 4, &[0, 1]), part(1, 4, &[0, 1])],
                    rows: 16
                },
                MicroBatch {
                    parts: vec![part(2, 4, &[0, 1])],
                    rows: 8
                },
            ]
        );
    }

    #[test]
    fn a_group_over_the_budget_is_split_and_its_prompt_repeated() {
        let passes = pack_sequences(&[shape(1, &[2]), shape(4, &[4, 4, 4]), shape(1, &[2])], 10);
        assert_eq!(
            passes,
            [
                MicroBatch {
                    parts: vec![part(0, 1, &[0])],
                    rows: 2
                },
                MicroBatch {
                    parts: vec![part(1, 4, &[0, 1])],
                    rows: 10
                },
                MicroBatch {
                    parts: vec![part(1, 4, &[2]), part(2, 1, &[0])],
                    rows: 9
                },
            ]
        );
    }

    #[test]
    fn a_sequence_over_the_budget_goes_alone() {
        let passes = pack_sequences(&[shape(5, &[9, 2, 9])], 6);
        let samples: Vec<_> = passes
            .iter()
            .map(|p| p.parts[0].sequences.clone())
            .collect();
        assert_eq!(samples, [vec![0], vec![1], vec![2]]);
    }

    #[test]
    fn every_sample_is_in_exactly_one_pass_and_no_pass_is_over_the_budget() {
        let groups: Vec<GroupShape> = (0..40)
            .map(|g| {
                let lengths: Vec<usize> = (0..g % 7).map(|s| 1 + (g * 13 + s * 29) % 17).collect();
                shape(1 + g % 5, &lengths)
            })
            .collect();
        for budget in [1, 8, 21, 22, 64, 1000] {
            let passes = pack_sequences(&groups, budget);
            let mut seen = Vec::new();
            for pass in &passes {
                let mut rows = 0;
                for part in &pass.parts {
                    let shape = &groups[part.group];
                    rows += shape.shared;
                    for sequence in &part.sequences {
                        rows += shape.sequences[*sequence].1;
                        seen.push((part.group, *sequence));
                    }
                }
                let alone = pass.parts.len() == 1 && pass.parts[0].sequences.len() == 1;
                assert_eq!(rows, pass.rows);
                assert!(rows <= budget || alone, "{pass:?} over {budget}");
            }
            let all: Vec<_> = groups
                .iter()
                .enumerate()
                .flat_map(|(g, shape)| shape.sequences.iter().map(move |(s, _)| (g, *s)))
                .collect();
            assert_eq!(seen, all);
        }
    }

    #[test]
    fn what_prompts_have_in_common_counts_once_in_a_pass() {
        let prompt = |own| -> Arc<[u32]> { [1, 2, 3, own].into() };
        let sequences = [4, 5, 6].map(|own| TrainingSequence::new(prompt(own), [7, 8]));
        let rows = |sharing| -> Vec<usize> {
            let passes = pack_sequences(&groups(&sequences, sharing), 9);
            passes.iter().map(|pass| pass.rows).collect()
        };
        assert_eq!(rows(PrefixSharing::WithinGroups), [5, 5, 5]);
        assert_eq!(rows(PrefixSharing::AcrossGroups), [7 + 2]);
    }

    #[test]
    fn a_long_shared_prefix_is_not_recomputed_for_each_text() {
        let rows = |common: u32, is_text: bool, sharing| -> Vec<usize> {
            let sequence = |own: u32| {
                let prompt: Vec<u32> = (0..common).chain([1000 + own]).collect();
                if !is_text {
                    return TrainingSequence::new(prompt, [7, 8, 9]);
                }
                let text = [&prompt[..], &[7, 8]].concat();
                TrainingSequence {
                    targets: Some(text.clone().into()),
                    ..TrainingSequence::new([], text)
                }
            };
            let sequences: Vec<TrainingSequence> = (0..60).map(sequence).collect();
            let passes = pack_sequences(&groups(&sequences, sharing), 100);
            passes.iter().map(|pass| pass.rows).collect()
        };
        for is_text in [false, true] {
            assert_eq!(
                rows(90, is_text, PrefixSharing::AcrossGroups),
                [90 + 60 * 3]
            );
            assert!(
                rows(10, is_text, PrefixSharing::AcrossGroups)
                    .iter()
                    .all(|rows| *rows <= 100)
            );
            assert!(
                rows(90, is_text, PrefixSharing::WithinGroups)
                    .iter()
                    .all(|rows| *rows <= 100)
            );
        }
    }

    #[test]
    fn groups_of_different_kinds_share_no_pass() {
        let groups = [
            shape(1, &[2]),
            GroupShape {
                distribution: Distribution {
                    temperature: 0.5,
                    ..Distribution::FULL
                },
                ..shape(1, &[2])
            },
        ];
        assert_eq!(pack_sequences(&groups, 100).len(), 2);
        assert!(pack_sequences(&[shape(3, &[])], 100).is_empty());
    }

    #[test]
    fn completions_of_one_prompt_and_texts_with_a_shared_prefix_are_groups() {
        let prompt: Arc<[u32]> = [1, 2, 3].into();
        let completion = |tokens: &[u32]| TrainingSequence::new(prompt.clone(), tokens);
        let text = |own: &[u32]| {
            let tokens = [&(0..20).collect::<Vec<u32>>(), own].concat();
            TrainingSequence {
                targets: Some(tokens.clone().into()),
                ..TrainingSequence::new([], tokens)
            }
        };
        let left_out = TrainingSequence {
            weight: 0.0.into(),
            ..completion(&[9, 9])
        };
        let sequences = [
            completion(&[4, 5]),
            left_out,
            completion(&[6]),
            // This prompt has the same tokens but is a different `Arc`, so it starts a new group.
            TrainingSequence::new([1, 2, 3], [7, 8, 9]),
            text(&[5, 6]),
            text(&[7]),
            text(&[]),
            TrainingSequence {
                targets: Some([1, 2].into()),
                ..TrainingSequence::new([], [3, 4])
            },
        ];
        let found: Vec<_> = groups(&sequences, PrefixSharing::WithinGroups)
            .into_iter()
            .map(|group| (group.shared, group.sequences))
            .collect();
        assert_eq!(
            found,
            [
                (3, vec![(0, 1), (2, 0)]),
                (3, vec![(3, 2)]),
                (20, vec![(4, 2), (5, 1), (6, 0)]),
                (2, vec![(7, 0)]),
            ]
        );
    }
}
