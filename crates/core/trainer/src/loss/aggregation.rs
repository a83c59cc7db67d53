//! Loss aggregation, which reduces the per-token losses to the loss of the batch.

/// The ways to normalise the sum of the token losses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aggregation {
    /// Mean over a completion's tokens, then over the batch's completions.
    SequenceMean,
    /// Sum over a completion's tokens, mean over the batch's completions.
    SequenceSum,
    /// Mean over the tokens of a group, then over the batch's groups.
    GroupTokenMean,
    /// Mean over all tokens of the batch.
    TokenMean,
    /// Sum over all tokens of the batch, divided by the number of completions times the token
    /// limit. The divisor is constant, so there is no length bias towards short correct completions
    /// or long incorrect ones.
    Constant,
}

/// The denominators of the loss. They are counted over the whole batch before any forward pass, so
/// that gradient accumulation over micro-batches gives the gradient of one large batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Normaliser {
    /// The number of completions, including those excluded from the loss, multiplied by the maximum
    /// completion length.
    token_capacity: u64,
    /// The number of completions in the loss, including those with advantage 0.
    completions: u64,
    /// The number of tokens in the loss.
    tokens: u64,
    /// The number of tokens in the loss for each group.
    by_group: Vec<u64>,
}

impl Normaliser {
    /// Creates empty counts for a batch of `completions`, each sampled with a limit of
    /// `max_tokens`.
    pub fn new(completions: usize, max_tokens: usize) -> Self {
        Self {
            token_capacity: completions as u64 * max_tokens as u64,
            completions: 0,
            tokens: 0,
            by_group: Vec::new(),
        }
    }

    /// Counts one completion of length `tokens` in the group with index `group`.
    pub fn count(&mut self, group: usize, tokens: usize) {
        self.completions += 1;
        self.tokens += tokens as u64;
        if self.by_group.len() <= group {
            self.by_group.resize(group + 1, 0);
        }
        self.by_group[group] += tokens as u64;
    }

    /// The weight of each token's loss in a completion of `tokens` tokens.
    pub fn token_weight(&self, aggregation: Aggregation, group: usize, tokens: usize) -> f64 {
        let completions = self.completions as f64;
        1.0 / match aggregation {
            Aggregation::SequenceMean => completions * tokens as f64,
            Aggregation::SequenceSum => completions,
            Aggregation::GroupTokenMean => {
                let groups = self.by_group.iter().filter(|tokens| **tokens > 0).count();
                let own = self.by_group.get(group).copied().unwrap_or(0);
                groups as f64 * own as f64
            }
            Aggregation::TokenMean => self.tokens as f64,
            Aggregation::Constant => self.token_capacity as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One group has completions of 1 and 3 tokens, the other has one of 4. The token limit is 10.
    #[test]
    fn weights_in_closed_form() {
        let mut normaliser = Normaliser::new(4, 10);
        for (group, tokens) in [(0, 1), (0, 3), (1, 4)] {
            normaliser.count(group, tokens);
        }
        for (aggregation, expected) in [
            (
                Aggregation::SequenceMean,
                [1.0 / 3.0, 1.0 / 9.0, 1.0 / 12.0],
            ),
            (Aggregation::SequenceSum, [1.0 / 3.0; 3]),
            (Aggregation::GroupTokenMean, [1.0 / 8.0; 3]),
            (Aggregation::TokenMean, [1.0 / 8.0; 3]),
            (Aggregation::Constant, [1.0 / 40.0; 3]),
        ] {
            let found = [(0, 1), (0, 3), (1, 4)]
                .map(|(group, tokens)| normaliser.token_weight(aggregation, group, tokens));
            assert_eq!(found, expected, "{aggregation:?}");
        }
        // Every group has the same total weight, however long its completions are.
        normaliser.count(1, 12);
        let weight = |group| normaliser.token_weight(Aggregation::GroupTokenMean, group, 1);
        assert_eq!([weight(0), weight(1)], [1.0 / 8.0, 1.0 / 32.0]);
    }
}
