//! Sequence packing: the sequences of a training pass are concatenated without padding.

use std::ops::Range;

use crate::kernels::{attention::Segment, scatter::mix};

/// A token whose log-prob is wanted, and the row whose logits predict it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    pub row: u32,
    /// The ID of the token whose log-prob is computed, which is the next token after the row.
    pub token: u32,
}

/// Several sequences, packed with one row for each token. A shared prefix is stored and computed
/// only once.
#[derive(Clone, Debug, Default)]
pub struct PackedRows {
    pub(crate) tokens: Vec<u32>,
    pub(crate) positions: Vec<u32>,
    pub(crate) segments: Vec<Segment>,
    /// For each row, the hash of the token prefix that ends there ([`prefix_hashes`]). The hashes
    /// seed dropout, so a sequence has the same mask in every pass.
    pub(crate) keys: Vec<u64>,
}

impl PackedRows {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Adds one sequence, and returns its rows.
    pub fn push_sequence(&mut self, tokens: &[u32]) -> Range<usize> {
        self.push(tokens, 0, Vec::new())
    }

    /// Adds sequences, and returns the row of each of their tokens. All common prefixes are shared,
    /// which requires [`Decoder::supports_branches`](crate::Decoder::supports_branches).
    pub fn push_texts(&mut self, texts: &[Vec<u32>]) -> Vec<Vec<u32>> {
        let mut order: Vec<usize> = (0..texts.len()).collect();
        // After sorting, each sequence shares its longest prefix with the one before it.
        order.sort_by_key(|text| &texts[*text]);
        let mut rows = vec![Vec::new(); texts.len()];
        let mut before: (&[u32], Vec<(usize, usize)>) = (&[], Vec::new());
        for text in order {
            let tokens = &texts[text][..];
            let pairs = before.0.iter().zip(tokens);
            let common = pairs.take_while(|(a, b)| a == b).count();
            let mut rest = common;
            let mut runs = before.1;
            for run in &mut runs {
                run.1 = run.1.min(rest);
                rest -= run.1;
            }
            runs.retain(|(_, len)| *len > 0);
            let own = self.push(tokens, common, runs.clone());
            runs.extend((!own.is_empty()).then_some((own.start, own.len())));
            let all = runs.iter().flat_map(|(start, len)| *start..start + len);
            rows[text] = all.map(|row| row as u32).collect();
            before = (tokens, runs);
        }
        rows
    }

    /// Adds sequences whose first `shared` tokens are the same, and returns the row of each of
    /// their tokens.
    pub fn push_with_shared_prefix(&mut self, texts: &[Vec<u32>], shared: usize) -> Vec<Vec<u32>> {
        let prefix = texts.first().map_or(&[][..], |text| &text[..shared]);
        let prefix_rows = self.push_sequence(prefix);
        let mut runs = Vec::new();
        if shared > 0 {
            runs.push((prefix_rows.start, shared));
        }
        let mut rows = Vec::with_capacity(texts.len());
        for text in texts {
            let own = self.push(text, shared, runs.clone());
            rows.push(
                prefix_rows
                    .clone()
                    .chain(own)
                    .map(|row| row as u32)
                    .collect(),
            );
        }
        rows
    }

    /// Adds a prompt and its completions, and returns a target for each token of each completion.
    pub fn push_group(&mut self, prompt: &[u32], completions: &[&[u32]]) -> Vec<Vec<Target>> {
        // A completion's last token predicts no further token, so it isn't fed to the model.
        let text = |own: &&[u32]| [prompt, &own[..own.len().saturating_sub(1)]].concat();
        let texts: Vec<Vec<u32>> = completions.iter().map(text).collect();
        let rows = self.push_with_shared_prefix(&texts, prompt.len());
        let targets = completions.iter().zip(rows).map(|(completion, rows)| {
            let pairs = rows.into_iter().skip(prompt.len() - 1).zip(*completion);
            let target = |(row, token): (u32, &u32)| Target { row, token: *token };
            pairs.map(target).collect()
        });
        targets.collect()
    }

    /// Adds a sequence whose first `shared` tokens are already in the batch, in the row ranges
    /// `prefix`. Only the remaining tokens get new rows.
    fn push(&mut self, text: &[u32], shared: usize, prefix: Vec<(usize, usize)>) -> Range<usize> {
        let start = self.tokens.len();
        self.keys.extend(prefix_hashes(0, text).skip(shared));
        let len = text.len().saturating_sub(shared);
        self.tokens.extend(text.iter().skip(shared));
        self.positions
            .extend((shared..shared + len).map(|position| position as u32));
        if len > 0 {
            self.segments.push(Segment { start, len, prefix });
        }
        start..start + len
    }
}

/// Hashes the prefix that ends at each token. `before` is the hash of the preceding tokens, or 0.
pub(crate) fn prefix_hashes(before: u64, tokens: &[u32]) -> impl Iterator<Item = u64> {
    tokens.iter().scan(before, |key, token| {
        *key = mix(*key ^ mix(u64::from(*token)));
        Some(*key)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_packed_as_its_prompt_and_then_its_completions() {
        let mut rows = PackedRows::new();
        rows.push_sequence(&[1, 2]);
        let targets = rows.push_group(&[10, 11, 12], &[&[20, 21], &[30], &[40, 41, 42]]);
        assert_eq!(rows.tokens, [1, 2, 10, 11, 12, 20, 40, 41]);
        assert_eq!(rows.positions, [0, 1, 0, 1, 2, 3, 3, 4]);
        let rows_and_tokens: Vec<Vec<_>> = targets
            .iter()
            .map(|t| t.iter().map(|t| (t.row, t.token)).collect())
            .collect();
        assert_eq!(rows_and_tokens[0], [(4, 20), (5, 21)]);
        assert_eq!(rows_and_tokens[1], [(4, 30)]);
        assert_eq!(rows_and_tokens[2], [(4, 40), (6, 41), (7, 42)]);
    }

    #[test]
    fn every_shared_prefix_is_computed_once() {
        let texts = [
            vec![1, 2, 3, 4, 5],
            vec![1, 2, 9],
            vec![1, 2, 3, 7],
            vec![1, 2, 3, 7],
            vec![8],
            vec![1, 2, 3, 4, 6, 6],
        ];
        let mut branches = PackedRows::new();
        branches.push_sequence(&[7, 7]);
        let rows = branches.push_texts(&texts);
        assert_eq!(branches.len(), 2 + 10);
        for (text, rows) in texts.iter().zip(&rows) {
            let of = |row: &u32| branches.tokens[*row as usize];
            assert_eq!(rows.iter().map(of).collect::<Vec<u32>>(), *text);
            let position = |row: &u32| branches.positions[*row as usize];
            assert!(rows.iter().map(position).eq(0..text.len() as u32));
            // The last token attends to exactly the rows of its own sequence.
            let last = rows[text.len() - 1] as usize;
            let mut segments = branches.segments.iter();
            let segment = segments.rfind(|segment| segment.start <= last).unwrap();
            let before = segment.prefix.iter().flat_map(|(at, len)| *at..at + len);
            let seen = before.chain(segment.start..=last).map(|row| row as u32);
            assert!(seen.eq(rows.iter().copied()), "{text:?}");
        }
    }

    #[test]
    fn a_text_has_the_same_keys_in_every_pass() {
        let (mut whole, mut part) = (PackedRows::new(), PackedRows::new());
        whole.push_group(&[1, 2], &[&[3, 4], &[5, 6]]);
        part.push_group(&[1, 2], &[&[5, 6]]);
        assert_eq!(whole.keys[3], part.keys[2]);
        assert_eq!(whole.keys[..2], part.keys[..2]);
        assert_ne!(whole.keys[2], whole.keys[3]);
    }
}
