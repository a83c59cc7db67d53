//! Adds `algorithm.entropy_bonus` to the advantages of a group's tokens.
//!
//! The gradient of a position's entropy is a policy gradient whose reward is the token's surprisal, its
//! negative log-prob, so the bonus needs no code in any of the backends. The baseline is the mean
//! surprisal among the completions with the same prefix. A position's bonuses therefore sum to 0, and
//! a completion earns nothing for what it writes after it has parted from all the others.

use std::collections::HashMap;

use tina_trainer::TrainingSequence;

/// Less likely tokens, below about 1 in 400, are mostly gibberish, so they get no larger bonus.
const MAX_SURPRISAL: f32 = 6.0;

/// Holds a prefix tree of a group's sequences, whose root is the first node.
pub(crate) struct EntropyBonus {
    coefficient: f64,
    nodes: Vec<Prefix>,
}

#[derive(Default)]
struct Prefix {
    /// The node that each next token leads to.
    children: HashMap<u32, usize>,
    /// The surprisal of the next token in each sequence that sampled one here.
    surprisals: Vec<f64>,
}

impl EntropyBonus {
    pub(crate) fn new<'a>(
        coefficient: f64,
        group: impl Iterator<Item = &'a TrainingSequence>,
    ) -> Self {
        let mut bonus = Self {
            coefficient,
            nodes: vec![Prefix::default()],
        };
        if coefficient > 0.0 {
            group.for_each(|sequence| bonus.insert(sequence));
        }
        bonus
    }

    fn insert(&mut self, sequence: &TrainingSequence) {
        let mut node = 0;
        for (token, surprisal) in with_surprisals(sequence) {
            let new = self.nodes.len();
            self.nodes[node].surprisals.extend(surprisal);
            node = *self.nodes[node].children.entry(token).or_insert(new);
            if node == new {
                self.nodes.push(Prefix::default());
            }
        }
    }

    /// Leaves a sequence unchanged if it isn't in the tree.
    pub(crate) fn add_to(&self, sequence: &mut TrainingSequence) {
        let mut advantages = Vec::new();
        let mut prefix = &self.nodes[0];
        for (token, surprisal) in with_surprisals(sequence) {
            let Some(next) = prefix.children.get(&token) else {
                return;
            };
            if let Some(surprisal) = surprisal {
                let bonus = self.coefficient * prefix.centred(surprisal);
                advantages.push((sequence.advantage.at(advantages.len()) + bonus) as f32);
            }
            prefix = &self.nodes[*next];
        }
        sequence.advantage = advantages.into();
    }
}

impl Prefix {
    fn centred(&self, surprisal: f64) -> f64 {
        // If all chose the same token, its log-probs differ only by worker or policy version, which is noise.
        if self.children.len() < 2 || self.surprisals.is_empty() {
            return 0.0;
        }
        surprisal - self.surprisals.iter().sum::<f64>() / self.surprisals.len() as f64
    }
}

/// Returns every token from the start of the prompt, with its surprisal if it is trained on.
fn with_surprisals(sequence: &TrainingSequence) -> impl Iterator<Item = (u32, Option<f64>)> {
    let mut surprisals = sequence
        .logprobs
        .iter()
        .map(|logprob| f64::from((-logprob).min(MAX_SURPRISAL)));
    let prompt = sequence.prompt.iter().map(|token| (*token, None));
    prompt.chain(sequence.tokens.iter().enumerate().map(move |(at, token)| {
        let surprisal = if sequence.is_trained(at) {
            surprisals.next()
        } else {
            None
        };
        (*token, surprisal)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sequence(tokens: &[u32], logprobs: &[f32]) -> TrainingSequence {
        TrainingSequence {
            advantage: 0.0.into(),
            logprobs: logprobs.into(),
            ..TrainingSequence::new([9], tokens)
        }
    }

    fn bonuses(mut group: Vec<TrainingSequence>) -> Vec<Vec<f64>> {
        let bonus = EntropyBonus::new(1.0, group.iter());
        let mut all = Vec::new();
        for one in &mut group {
            bonus.add_to(one);
            all.push(Vec::from_iter(
                (0..one.target_count()).map(|at| one.advantage.at(at)),
            ));
        }
        all
    }

    #[test]
    fn the_policy_gradient_of_the_bonus_is_the_gradient_of_the_entropy() {
        let (likely, rare) = (0.75f32, 0.25f32);
        let mut group = vec![sequence(&[1], &[likely.ln()]); 3];
        group.push(sequence(&[2], &[rare.ln()]));
        let found = bonuses(group);

        // Both derivatives are with respect to the rare token's logit.
        let gradient = (found[3][0] * 0.75 - 3.0 * found[0][0] * 0.25) / 4.0;
        let of_entropy = likely * rare * (likely / rare).ln();
        assert!((gradient - f64::from(of_entropy)).abs() < 1e-6);
    }

    #[test]
    fn neither_length_nor_gibberish_earns_more() {
        let found = bonuses(vec![
            sequence(&[1], &[0.0]),
            sequence(&[2], &[-6.0]),
            sequence(&[3; 3584], &[-20.0; 3584]),
        ]);
        assert_eq!([found[0][0], found[1][0], found[2][0]], [-4.0, 2.0, 2.0]);
        assert_eq!(found[2][1..], [0.0; 3583]);
    }

    #[test]
    fn only_choices_after_the_same_text_are_compared() {
        let episode = |tool_result, reply, logprobs: [f32; 2]| TrainingSequence {
            is_target: Some([true, false, true].into()),
            ..sequence(&[1, tool_result, reply], &logprobs)
        };
        let found = bonuses(vec![
            episode(5, 2, [-0.5, -1.0]),
            episode(5, 3, [-0.6, -3.0]),
            episode(6, 4, [-0.7, -5.0]),
        ]);
        assert_eq!(found, [[0.0, -1.0], [0.0, 1.0], [0.0, 0.0]]);
    }
}
