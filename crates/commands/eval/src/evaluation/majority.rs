//! Majority voting (maj@k): the accuracy of the most frequent answer among k completions.

use serde::Serialize;
use tina_results::statistics::{Estimate, mean_share, powers};
use tina_reward::{ReferenceAnswer, VerifyOutcome};

/// With fewer completions, every disagreement is a tie.
const MIN_VOTES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct MajorityAtK {
    pub k: u32,
    #[serde(flatten)]
    pub accuracy: Estimate,
}

/// The answer that one completion votes for. Equivalent answers, such as 1/2 and 0.5, are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vote {
    Correct,
    /// The number tells the incorrect answers of an example apart.
    Incorrect(usize),
    /// No answer could be extracted.
    Abstains,
}

/// Turns the completions of one example into votes.
#[derive(Default)]
pub(super) struct Ballot {
    incorrect: Vec<ReferenceAnswer>,
}

impl Ballot {
    /// Returns the vote of an incorrect completion from which `answer` was extracted.
    pub(super) fn incorrect(&mut self, answer: &str) -> Vote {
        let is_same = |earlier: &ReferenceAnswer| {
            earlier.text() == answer || earlier.verify(answer, None).outcome == VerifyOutcome::Equal
        };
        Vote::Incorrect(self.incorrect.iter().position(is_same).unwrap_or_else(|| {
            self.incorrect.push(ReferenceAnswer::read(answer));
            self.incorrect.len() - 1
        }))
    }
}

/// Computes maj@k for k = 4, 8, 16, … and for the number of completions that every example has.
/// An example's completions are divided into groups of k, each of which votes on its own.
pub(super) fn at_powers(examples: &[Vec<Vote>]) -> Vec<MajorityAtK> {
    let samples = examples.iter().map(Vec::len).min().unwrap_or(0) as u32;
    let mut sizes: Vec<u32> = powers(samples).chain([samples]).collect();
    sizes.dedup();
    sizes.retain(|k| *k >= MIN_VOTES);
    let at = |k: u32| {
        let of_example = |votes: &Vec<Vote>| {
            let groups = votes.chunks_exact(k as usize);
            groups.clone().map(chance_of_correct).sum::<f64>() / groups.len() as f64
        };
        let shares: Vec<f64> = examples.iter().map(of_example).collect();
        MajorityAtK {
            k,
            accuracy: mean_share(&shares),
        }
    };
    sizes.into_iter().map(at).collect()
}

/// Returns the probability that the correct answer wins, if ties are broken at random.
fn chance_of_correct(votes: &[Vote]) -> f64 {
    let count = |answer: Vote| votes.iter().filter(|vote| **vote == answer).count();
    let correct = count(Vote::Correct);
    let cast = votes.iter().filter(|vote| **vote != Vote::Abstains);
    if correct == 0 || cast.clone().any(|vote| count(*vote) > correct) {
        return 0.0;
    }
    // Each of the tied answers has `correct` of these votes.
    let for_leaders = cast.filter(|vote| count(**vote) == correct).count();
    correct as f64 / for_leaders as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `+` is correct, `-` has no answer, and other characters are incorrect answers.
    fn votes(text: &str) -> Vec<Vote> {
        let vote = |letter| match letter {
            '+' => Vote::Correct,
            '-' => Vote::Abstains,
            other => Vote::Incorrect(other as usize),
        };
        text.chars().map(vote).collect()
    }

    #[test]
    fn a_plurality_wins_and_ties_are_shared() {
        for (text, chance) in [
            ("++abc", 1.0),
            ("++aaa", 0.0),
            ("++aab", 0.5),
            ("+abc", 0.25),
            ("+----", 1.0),
            ("----", 0.0),
        ] {
            assert_eq!(chance_of_correct(&votes(text)), chance, "{text}");
        }
    }

    #[test]
    fn smaller_votes_use_disjoint_groups_of_completions() {
        let found = at_powers(&[votes("+++aaaa+b"), votes("+++++++++")]);
        let found: Vec<(u32, f64)> = found.iter().map(|one| (one.k, one.accuracy.mean)).collect();
        assert_eq!(found, [(4, 0.75), (8, 0.75), (9, 0.75)]);
        assert!(at_powers(&[votes("+a")]).is_empty());
    }

    #[test]
    fn equivalent_incorrect_answers_vote_together() {
        let mut ballot = Ballot::default();
        let found = ["1/2", "3", "0.5", "\\frac{1}{2}"].map(|answer| ballot.incorrect(answer));
        assert_eq!(found, [0, 1, 0, 0].map(Vote::Incorrect));
    }
}
