//! Tells a rating such as `4/5`, which means 4, from a fraction.

use num_traits::{One, Zero};
use regex::{Captures, regex};

use crate::math::expr::Expr;

use super::{question::Labels, read::ParsedAnswer, rules};

/// Models rate out of these even if the question doesn't state a scale.
const CUSTOMARY_MAXIMA: [u64; 3] = [5, 10, 100];

/// The scale of a question that may request a rating.
pub(super) struct RatingScale {
    /// The values that the top of the scale may have.
    maxima: Vec<u64>,
}

impl RatingScale {
    /// Returns `None` if neither the question nor the reference answer suggests a rating.
    pub(super) fn from_question(question: &str, reference: &ParsedAnswer) -> Option<Self> {
        if !can_be_rating(reference.tree.as_ref()?) || rules::ASKS_FOR_QUOTIENT.is_match(question) {
            return None;
        }
        let labels = Labels::from_question(question, &reference.text);
        if labels.is_none() && !rules::RATING.is_match(question) {
            return None;
        }
        let stated = rules::SCALE_MAXIMUM.captures_iter(question);
        let stated =
            stated.filter_map(|found| found.get(1).or(found.get(2))?.as_str().parse().ok());
        let mut maxima: Vec<u64> = stated.collect();
        maxima.extend(labels.and_then(|labels| labels.largest_number()));
        maxima.extend(CUSTOMARY_MAXIMA);
        Some(Self { maxima })
    }

    /// Replaces each rating on this scale with its value. Other fractions stay as they are.
    pub(super) fn without_denominators(&self, text: &str) -> String {
        let replacement = |found: &Captures<'_>| match (found[1].parse(), found[2].parse()) {
            (Ok(value), Ok(maximum)) if self.contains(value, maximum) => found[1].to_owned(),
            _ => found[0].to_owned(),
        };
        let fraction = regex!(r"\b(\d+(?:\.\d+)?)\s*/\s*(\d+)(?:\.0+)?\b");
        fraction.replace_all(text, replacement).into_owned()
    }

    fn contains(&self, value: f64, maximum: u64) -> bool {
        self.maxima.contains(&maximum) && value <= maximum as f64
    }
}

/// Math problems mention scores too. A fraction that looks like a rating is between 0 and 1, so a
/// reference answer in that range, or a percentage, shows that the fraction's value is wanted.
fn can_be_rating(reference: &Expr) -> bool {
    match reference {
        Expr::Number(value) | Expr::Decimal(value) => value.is_zero() || *value >= One::one(),
        _ => false,
    }
}
